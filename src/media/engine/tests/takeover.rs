//! Tests of planned and unplanned takeover by ICE restart, with and without the previous home's
//! keys.

use std::collections::BTreeSet;
use std::str::FromStr as _;

use proptest::prelude::*;

use super::*;
use crate::command::{Quirks, Restore};
use crate::peer::dtls::Fingerprint;
use crate::peer::snapshot::{decode, encode};
use crate::rtp::rtcp::{Packet, packets};

mod checkpoints;

const V0_VIDEO_CID: &str = "b86d86f1-3479-4e06-b430-7fce90dad66f";
const V0_AUDIO_CID: &str = "9087e8d2-2268-4e86-8fba-7cab58891f06";
const V0_AUDIO_SSRC: u32 = 3_177_281_995;
/// SCTP stream ids of the clients' data channels.
pub(super) const RELIABLE: u16 = 3;
const LOSSY: u16 = 1;

/// LiveKit's connection mode: dual peer connection (`V0`) or single peer connection (`V1`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Protocol {
    V0,
    V1,
}

impl Protocol {
    pub(super) const fn publisher(self) -> PeerRole {
        match self {
            Self::V0 => PeerRole::Publisher,
            Self::V1 => PeerRole::Single,
        }
    }

    pub(super) const fn subscriber(self) -> PeerRole {
        match self {
            Self::V0 => PeerRole::Subscriber,
            Self::V1 => PeerRole::Single,
        }
    }

    /// Returns the publisher's captured SDP offer for this protocol version.
    const fn offer(self) -> &'static str {
        match self {
            Self::V0 => captures::JS_V0_DATA,
            Self::V1 => captures::JS_V1_BOTH,
        }
    }

    /// Returns the audio MID, the audio SSRC and the video MID.
    const fn mids_and_audio_ssrc(self) -> (&'static [u8], u32, &'static [u8]) {
        match self {
            Self::V0 => (b"1", V0_AUDIO_SSRC, b"0"),
            Self::V1 => (b"8", JS_AUDIO_SSRC, b"7"),
        }
    }
}

/// Rewrites an RTP packet to match the captured SDP of `protocol`. MID and RID are optional,
/// because clients stop sending them once the server has learned the SSRCs.
fn adapt(protocol: Protocol, packet: &[u8], sends_mid_and_rid: bool) -> Vec<u8> {
    let (audio_mid, audio_ssrc, video_mid) = protocol.mids_and_audio_ssrc();
    let seen = seen(packet);
    let marker = packet[1] & 0x80 != 0;
    let is_audio = seen.ssrc == JS_AUDIO_SSRC;
    let ssrc = if is_audio { audio_ssrc } else { seen.ssrc };
    let rid: &[u8] = [b"q", b"h", b"f"][seen.ssrc as usize % 4 % 3];
    let level: &[u8] = &[0x80 | 20];
    let extensions: Vec<(u8, &[u8])> = match (sends_mid_and_rid, is_audio) {
        (true, true) => vec![(MID, audio_mid), (AUDIO_LEVEL, level)],
        (true, false) => vec![(MID, video_mid), (RID, rid)],
        (false, true) => vec![(AUDIO_LEVEL, level)],
        (false, false) => vec![],
    };
    rtp(
        seen.pt,
        marker,
        seen.sequence,
        seen.timestamp,
        ssrc,
        &extensions,
        &seen.payload,
    )
}

pub(super) struct Call {
    pub(super) world: World,
    pub(super) protocol: Protocol,
    pub(super) alice: usize,
    pub(super) bob: usize,
    description: Description,
    mids: world::Mids,
    sends_mid_and_rid: bool,
}

impl Call {
    /// Starts a call on engine 0. Alice publishes audio and simulcast video to Bob, and both open
    /// data channels.
    pub(super) fn new(protocol: Protocol) -> Self {
        Self::within(protocol, World::new(3))
    }

    /// Like [`Self::new`], but uses the given `world`.
    pub(super) fn within(protocol: Protocol, mut world: World) -> Self {
        let alice = world.client(0, protocol.publisher());
        let (audio_cid, video_cid) = match protocol {
            Protocol::V0 => (V0_AUDIO_CID, V0_VIDEO_CID),
            Protocol::V1 => (JS_AUDIO_CID, JS_VIDEO_CID),
        };
        for (sid, kind, cid) in [
            ("TR_AM", Kind::Audio, audio_cid),
            ("TR_VC", Kind::Video, video_cid),
        ] {
            let command = Command::Publish {
                peer: peer(alice),
                track: track(sid, kind, cid),
                epoch: Epoch(1),
            };
            world.command(0, command);
        }
        world.offer(alice, protocol.offer());
        let bob = world.client(0, protocol.subscriber());
        world.subscribe(bob, "TR_AM");
        world.subscribe(bob, "TR_VC");
        let (description, mids) = match protocol {
            Protocol::V0 => world.answer(bob),
            Protocol::V1 => world.offer(bob, captures::PY_V1_JOIN),
        };
        world.run(CONNECT_TIME);
        let mut call = Self {
            world,
            protocol,
            alice,
            bob,
            description,
            mids,
            sends_mid_and_rid: true,
        };
        for client in [alice, bob] {
            call.open_channels(client);
        }
        call
    }

    fn open_channels(&mut self, client: usize) {
        let at = self.world.now;
        self.world.clients[client].data(at, |_| ());
        self.world.run(CONNECT_TIME);
        // Skip the subscriber in dual peer connection mode, because the server opens its data
        // channels.
        if client == self.alice || self.protocol == Protocol::V1 {
            let at = self.world.now;
            self.world.clients[client].data(at, |sctp| {
                sctp.open(at, LOSSY, Channel::Lossy);
                sctp.open(at, RELIABLE, Channel::Reliable);
            });
        }
        self.world.run(CONNECT_TIME);
        assert_eq!(self.channels_opened(client), 2);
    }

    fn channels_opened(&self, client: usize) -> usize {
        let open = |event: &Event| matches!(event, Event::ChannelOpen { peer, channel: Channel::Lossy | Channel::Reliable, .. } if peer.0 == client as u64);
        self.world.count_events(open)
    }

    /// Returns a client's data channels with their SCTP stream ids. The ids depend on whether the
    /// client or the server opened the channels.
    fn channels(&self, client: usize) -> Vec<(Channel, u16)> {
        if client == self.bob && self.protocol == Protocol::V0 {
            vec![(Channel::Reliable, 1), (Channel::Lossy, 3)]
        } else {
            vec![(Channel::Reliable, RELIABLE), (Channel::Lossy, LOSSY)]
        }
    }

    pub(super) fn play(&mut self, frames: std::ops::Range<u16>) {
        for number in frames {
            let mut packets = vec![audio(number)];
            packets.extend((0..3).map(|layer| video(layer, number)));
            for packet in packets {
                let packet = adapt(self.protocol, &packet, self.sends_mid_and_rid);
                self.world.send_rtp(self.alice, &packet);
            }
            self.world.run(Duration::from_millis(20));
        }
    }

    /// Like [`Self::play`], but without video.
    pub(super) fn speak(&mut self, frames: std::ops::Range<u16>) {
        for number in frames {
            let packet = adapt(self.protocol, &audio(number), self.sends_mid_and_rid);
            self.world.send_rtp(self.alice, &packet);
            self.world.run(Duration::from_millis(20));
        }
    }

    fn restore(&self, client: usize, with_keys: bool) -> Restore {
        let descriptions = self.world.clients[client].agreed.clone();
        let is_v0_publisher = client == self.alice && self.protocol == Protocol::V0;
        Restore {
            transport: with_keys.then(|| self.world.snapshot(client).expect("a checkpoint")),
            descriptions: if is_v0_publisher {
                None
            } else {
                descriptions.map(|(offer, answer)| (offer.into(), answer.into()))
            },
            // Mobile SDKs omit the channels of their subscriber connection.
            channels: if client == self.bob && self.protocol == Protocol::V0 {
                Vec::new()
            } else {
                self.channels(client)
            },
            sequence: 0,
            logs: Vec::new(),
            sent: Vec::new(),
        }
    }

    pub(super) fn publish(&mut self, engine: usize, sids: &[&str]) {
        for sid in sids {
            let command = Command::Publish {
                peer: peer(self.alice),
                track: replicated(&self.world, sid),
                epoch: Epoch(2),
            };
            self.world.command(engine, command);
        }
    }

    /// Moves both clients to `engine` by takeover, with or without their DTLS and SRTP keys.
    pub(super) fn move_all(&mut self, engine: usize, with_keys: bool) {
        for client in [self.alice, self.bob] {
            let restore = self.restore(client, with_keys);
            let role = if client == self.alice {
                self.protocol.publisher()
            } else {
                self.protocol.subscriber()
            };
            self.world.take_over(client, engine, role, restore);
        }
        self.publish(engine, &["TR_AM", "TR_VC"]);
        self.world.subscribe(self.bob, "TR_AM");
        self.world.subscribe(self.bob, "TR_VC");
        self.world.run(Duration::from_millis(20));
        // The clients restart ICE.
        self.world.offer(self.alice, self.protocol.offer());
        self.resume_bob(engine);
        self.sends_mid_and_rid = false;
    }

    fn resume_bob(&mut self, engine: usize) {
        let (description, mids) = match self.protocol {
            Protocol::V0 => {
                let command = Command::RestartIce {
                    peer: peer(self.bob),
                };
                self.world.command(engine, command);
                self.world.answer(self.bob)
            }
            Protocol::V1 => self.world.offer(self.bob, captures::PY_V1_JOIN),
        };
        self.description = description;
        self.mids = mids;
    }

    /// Asserts that 20 messages arrive in each direction on a client's reliable channel.
    pub(super) fn assert_data_exchange(&mut self, client: usize, engine: usize, round: u8) {
        let stream = self.channels(client)[0].1;
        let at = self.world.now;
        let before = self.world.clients[client].data(at, |sctp| sctp.received.len());
        let up: Vec<_> = (0..20).map(|number| vec![round, number]).collect();
        for message in &up {
            let at = self.world.now;
            self.world.clients[client].data(at, |sctp| sctp.send(at, stream, message));
            let down = Command::SendData {
                peer: peer(client),
                channel: Channel::Reliable,
                payload: message.clone().into(),
                share: None,
                tracking: None,
            };
            self.world.command(engine, down);
        }
        self.world.run(CONNECT_TIME);
        if self.arrived(client, engine, round).is_empty() {
            // Allow time for the client's SCTP retransmission, which is needed if the takeover
            // checkpoint was stale.
            self.world.run(Duration::from_secs(2));
        }
        assert_eq!(self.arrived(client, engine, round), up);
        let at = self.world.now;
        let received = self.world.clients[client].data(at, |sctp| sctp.received.clone());
        let received: Vec<_> = received[before..].iter().map(|(_, m)| m.to_vec()).collect();
        assert_eq!(received, up);
    }

    /// Returns the data messages tagged with `round` that `engine` received from `client`.
    fn arrived(&self, client: usize, engine: usize, round: u8) -> Vec<Vec<u8>> {
        let of_round = |(at, event): &(usize, Event)| match event {
            Event::Data { peer, payload, .. }
                if *at == engine && peer.0 == client as u64 && payload[0] == round =>
            {
                Some(payload.to_vec())
            }
            _ => None,
        };
        self.world.events.iter().filter_map(of_round).collect()
    }

    pub(super) fn hellos(&self) -> Vec<usize> {
        [self.alice, self.bob]
            .map(|client| self.world.clients[client].hellos)
            .into()
    }

    pub(super) fn assert_media(&self) -> Vec<u8> {
        assert_media(&self.world, self.bob, &self.description, &self.mids)
    }
}

/// The properties of a media section that a takeover must preserve.
#[derive(PartialEq, Eq, Debug)]
struct SectionIdentity {
    mid: String,
    media: sdp::Media,
    payload_types: BTreeSet<u8>,
    extensions: Vec<u8>,
    track: Option<String>,
}

fn shape(description: &Description) -> Vec<SectionIdentity> {
    let section = |section: &sdp::Section| SectionIdentity {
        mid: section.mid.clone(),
        media: section.media.clone(),
        payload_types: section.codecs.iter().map(|codec| codec.pt).collect(),
        extensions: section.extensions.iter().map(|map| map.id).collect(),
        track: section.msid.as_ref().map(|msid| msid.track.clone()),
    };
    description.sections.iter().map(section).collect()
}

pub(super) fn key_frame_requests(world: &World, client: usize, from: usize) -> BTreeSet<u32> {
    let mut requests = BTreeSet::new();
    for compound in &world.clients[client].rtcp[from..] {
        for packet in packets(compound) {
            if let Ok(Packet::Pli { media }) = packet {
                requests.insert(media);
            }
        }
    }
    requests
}

fn a_call_continues(protocol: Protocol, with_keys: bool) {
    let mut call = Call::new(protocol);
    // Play until a checkpoint records that the subscriber sends no transport-cc feedback.
    call.play(0..160);
    call.assert_media();
    call.assert_data_exchange(call.alice, 0, 0);
    call.assert_data_exchange(call.bob, 0, 0);
    let before = shape(&call.description);
    let mids = call.mids.clone();
    let hellos = call.hellos();
    let opened = [call.alice, call.bob].map(|client| call.channels_opened(client));

    call.world.dead.push(0);
    let rtcp = call.world.clients[call.alice].rtcp.len();
    call.move_all(1, with_keys);
    assert_eq!(call.mids, mids);
    assert_eq!(shape(&call.description), before);
    // Send a data message during the takeover. It must be queued until the data channel opens.
    let early = Command::SendData {
        peer: peer(call.bob),
        channel: Channel::Reliable,
        payload: bytes::Bytes::from_static(b"\xffearly"),
        share: None,
        tracking: None,
    };
    call.world.command(1, early);
    call.world.run(CONNECT_TIME);

    for client in [call.alice, call.bob] {
        let connected =
            |event: &Event| matches!(event, Event::Connected { peer } if peer.0 == client as u64);
        assert_eq!(call.world.count_events(connected), 2, "{client}");
        assert_eq!(call.channels_opened(client), opened[client] + 2);
    }
    if with_keys {
        assert_eq!(call.hellos(), hellos, "no handshake");
    } else {
        let begun = call
            .hellos()
            .iter()
            .zip(&hellos)
            .all(|(now, before)| now > before);
        assert!(begun, "a handshake each");
    }
    // Check that the new home requests a key frame before any media arrives. Without a snapshot, it
    // does not know the subscriber's bandwidth, and starts with the lowest layer.
    let requests = key_frame_requests(&call.world, call.alice, rtcp);
    assert_eq!(
        requests,
        BTreeSet::from([if with_keys { 0x1002 } else { 0x1000 }])
    );

    let wanted =
        |e: &Event| matches!(e, Event::QualityWanted { quality, .. } if *quality == Quality::High);
    let at_new = call
        .world
        .events
        .iter()
        .filter(|(engine, event)| *engine == 1 && wanted(event));
    assert_eq!(at_new.count(), 1, "the quality is requested again");
    call.play(180..280);
    let layers = call.assert_media();
    assert_eq!(layers.last(), Some(&2), "the best layer is reached");
    call.assert_data_exchange(call.alice, 1, 1);
    call.assert_data_exchange(call.bob, 1, 1);
    let at = call.world.now;
    let received = call.world.clients[call.bob].data(at, |sctp| sctp.received.clone());
    assert!(
        received
            .iter()
            .any(|(_, message)| &message[..] == b"\xffearly")
    );
    assert_eq!(
        call.world
            .count_events(|e| matches!(e, Event::Failed { .. })),
        0
    );
    assert_eq!(
        call.world
            .count_events(|e| matches!(e, Event::TrackEnded { .. })),
        0
    );
    if with_keys {
        let shared = call
            .world
            .ssrc_senders
            .values()
            .filter(|engines| engines.len() > 1);
        assert_eq!(shared.count(), 0, "engines share no SSRC");
    }
}

#[test]
fn channels_continue_without_the_clients_report_and_despite_a_wrong_one() {
    let mut call = Call::new(Protocol::V1);
    call.assert_data_exchange(call.alice, 0, 0);
    call.world.dead.push(0);
    let restore = Restore {
        descriptions: None,
        channels: Vec::new(),
        ..call.restore(call.alice, true)
    };
    call.world
        .take_over(call.alice, 1, PeerRole::Single, restore);
    call.publish(1, &["TR_AM", "TR_VC"]);
    call.world.offer(call.alice, call.protocol.offer());

    let at = call.world.now;
    call.world.clients[call.alice].data(at, |sctp| sctp.send(at, RELIABLE, b"\x07early"));
    call.world.run(CONNECT_TIME);
    let command = Command::CorrectPeer {
        peer: peer(call.alice),
        reported: Box::new(Restore {
            channels: vec![(Channel::Reliable, LOSSY), (Channel::Lossy, 77)],
            ..call.restore(call.alice, false)
        }),
    };
    call.world.command(1, command);
    call.world.run(Duration::from_secs(3));
    assert_eq!(call.arrived(call.alice, 1, 7), [b"\x07early"]);
    call.assert_data_exchange(call.alice, 1, 1);
}

#[test]
fn single_peer_connection_call_survives_takeover_with_restored_dtls_keys() {
    a_call_continues(Protocol::V1, true);
}

#[test]
fn single_peer_connection_call_survives_takeover_with_a_new_dtls_handshake() {
    a_call_continues(Protocol::V1, false);
}

#[test]
fn dual_peer_connection_call_survives_takeover_with_restored_dtls_keys() {
    a_call_continues(Protocol::V0, true);
}

#[test]
fn dual_peer_connection_call_survives_takeover_with_a_new_dtls_handshake() {
    a_call_continues(Protocol::V0, false);
}

#[test]
fn call_survives_repeated_takeovers() {
    for protocol in [Protocol::V0, Protocol::V1] {
        let mut call = Call::new(protocol);
        call.play(0..60);
        let mids = call.mids.clone();
        let mut first = 60;
        // The first takeover restores the DTLS keys, and the second forces a new handshake. Later
        // takeovers restore the keys from that handshake.
        for (round, (engine, with_keys)) in [(1, true), (2, false), (0, true), (1, true)]
            .into_iter()
            .enumerate()
        {
            for client in [call.alice, call.bob] {
                let from = call.world.clients[client].engine;
                let close = Command::ClosePeer { peer: peer(client) };
                call.world.command(from, close);
            }
            let hellos = call.hellos();
            call.move_all(engine, with_keys);
            call.world.run(CONNECT_TIME);
            assert_eq!(call.hellos() == hellos, with_keys, "{round}");
            assert_eq!(call.mids, mids);
            call.play(first..first + 90);
            first += 90;
            call.assert_media();
            call.assert_data_exchange(call.bob, engine, round as u8 + 1);
        }
        assert_eq!(
            call.world
                .count_events(|e| matches!(e, Event::Failed { .. })),
            0
        );
    }
}

#[test]
fn previous_and_new_home_never_send_on_the_same_ssrc() {
    let mut call = Call::new(Protocol::V0);
    call.play(0..60);
    link(&mut call.world);
    // Move only the subscriber, Bob. His previous home is unaware of the takeover and keeps
    // sending.
    let restore = call.restore(call.bob, true);
    call.world
        .take_over(call.bob, 1, PeerRole::Subscriber, restore);
    relay(&mut call.world);
    call.world.subscribe(call.bob, "TR_AM");
    call.world.subscribe(call.bob, "TR_VC");
    call.resume_bob(1);
    call.world.run(CONNECT_TIME);
    let before = call.world.clients[call.bob].rtp.len();
    call.play(60..160);
    call.assert_media();
    let both = call.world.clients[call.bob].rtp.len() - before;
    assert!(both > 300, "{both}: two homes send");
    let bob = call.world.clients[call.bob].address;
    let mut homes = BTreeSet::new();
    for ((to, is_rtcp, ssrc), engines) in &call.world.ssrc_senders {
        if *to == bob {
            assert_eq!(engines.len(), 1, "{ssrc} rtcp={is_rtcp}");
            homes.extend(engines);
        }
    }
    assert_eq!(homes, BTreeSet::from([0, 1]));
}

#[test]
fn subscriber_reconnect_after_takeover_triggers_a_key_frame_request_despite_a_recent_one() {
    let mut call = Call::new(Protocol::V0);
    call.play(0..180);
    call.world.dead.push(0);
    let restore = call.restore(call.alice, true);
    call.world
        .take_over(call.alice, 1, PeerRole::Publisher, restore);
    call.publish(1, &["TR_AM", "TR_VC"]);
    let carol = call.world.client(1, PeerRole::Single);
    call.world.subscribe(carol, "TR_VC");
    call.world.offer(carol, captures::PY_V1_JOIN);
    call.world.offer(call.alice, call.protocol.offer());
    call.sends_mid_and_rid = false;
    call.world.run(CONNECT_TIME);
    // This key frame satisfies Carol's request. Further requests are throttled for a second.
    call.play(180..182);
    let restore = call.restore(call.bob, true);
    call.world
        .take_over(call.bob, 1, PeerRole::Subscriber, restore);
    call.world.subscribe(call.bob, "TR_AM");
    call.world.subscribe(call.bob, "TR_VC");
    call.resume_bob(1);
    let rtcp = call.world.clients[call.alice].rtcp.len();
    call.play(182..200);
    let requests = key_frame_requests(&call.world, call.alice, rtcp);
    assert!(requests.contains(&0x1002), "{requests:?}");
}

#[test]
fn sdp_media_section_becomes_inactive_if_its_track_is_not_resubscribed_after_takeover() {
    for protocol in [Protocol::V0, Protocol::V1] {
        let mut call = Call::new(protocol);
        call.play(0..30);
        call.world.dead.push(0);
        let restore = call.restore(call.bob, true);
        let sections = call.description.sections.len();
        call.world
            .take_over(call.bob, 1, protocol.subscriber(), restore);
        call.world.subscribe(call.bob, "TR_AM");
        call.resume_bob(1);
        assert_eq!(call.description.sections.len(), sections);
        call.world.run(Duration::from_millis(1_100));
        let (description, mids) = match protocol {
            Protocol::V0 => call.world.answer(call.bob),
            Protocol::V1 => call.world.offer(call.bob, captures::PY_V1_JOIN),
        };
        let kept: Vec<_> = mids.values().map(TrackSid::as_str).collect();
        assert_eq!(kept, ["TR_AM"]);
        let of = |sid: &str| {
            let found = call.mids.iter().find(|(_, track)| track.as_str() == sid);
            found.expect("carried before").0.clone()
        };
        assert_eq!(mids.keys().next(), Some(&of("TR_AM")));
        let section = description.sections.iter().find(|s| s.mid == of("TR_VC"));
        assert_eq!(section.expect("kept").direction, Direction::Inactive);
        // Check that the unused SDP media section is reused for the next video track after a delay.
        if protocol == Protocol::V0 {
            call.world.run(Duration::from_secs(3));
        }
        call.world.subscribe(call.bob, "TR_new");
        let new = track("TR_new", Kind::Video, "cid");
        let from = Command::RelayFrom {
            track: new,
            node: NodeId(3),
            epoch: Epoch(1),
        };
        call.world.command(1, from);
        let (description, mids) = match protocol {
            Protocol::V0 => call.world.answer(call.bob),
            Protocol::V1 => {
                call.world.run(Duration::from_millis(20));
                call.world.offer(call.bob, captures::PY_V1_JOIN)
            }
        };
        assert_eq!(description.sections.len(), sections);
        assert_eq!(mids.len(), 2);
    }
}

#[test]
fn clients_report_adds_the_media_sections_that_a_stale_checkpoint_lacks() {
    let mut call = Call::new(Protocol::V0);
    let reported = Box::new(call.restore(call.bob, true));
    let (offer, answer) = call.world.clients[call.bob].agreed.clone().expect("agreed");
    let shorter = |sdp: &str| sdp[..sdp.rfind("m=").expect("a section")].to_owned().into();
    let stale = Restore {
        descriptions: Some((shorter(&offer), shorter(&answer))),
        ..*reported.clone()
    };
    let before = shape(&call.description);
    call.world
        .take_over(call.bob, 1, PeerRole::Subscriber, stale);
    let peer = peer(call.bob);
    call.world.command(1, Command::RestartIce { peer });
    call.world
        .command(1, Command::CorrectPeer { peer, reported });
    let (description, mids) = call.world.answer(call.bob);
    assert_eq!(
        (description.sections.len(), mids),
        (before.len(), call.mids)
    );
}

#[test]
fn new_home_sends_no_sdp_offer_before_the_subscriber_resumes() {
    let mut call = Call::new(Protocol::V0);
    let restore = call.restore(call.bob, true);
    call.world
        .take_over(call.bob, 1, PeerRole::Subscriber, restore);
    call.world.subscribe(call.bob, "TR_AM");
    call.world.subscribe(call.bob, "TR_VC");
    let offers = |world: &World| {
        let at_new = |(engine, event): &&(usize, Event)| {
            *engine == 1 && matches!(event, Event::Offer { .. } | Event::Failed { .. })
        };
        world.events.iter().filter(at_new).count()
    };
    call.world.run(Duration::from_secs(60));
    assert_eq!(offers(&call.world), 0);
    call.resume_bob(1);
    assert_eq!(offers(&call.world), 1);
    assert_eq!(call.mids.len(), 2);
}

#[test]
fn takeover_rejects_invalid_sdp_and_another_sessions_keys() {
    let mut call = Call::new(Protocol::V0);
    call.play(0..10);
    let (offer, answer) = call.world.clients[call.bob].agreed.clone().expect("agreed");
    let good = call.restore(call.bob, true);
    let failed = |world: &World| world.count_events(|e| matches!(e, Event::Failed { .. }));
    for descriptions in [
        ("".to_owned(), "".to_owned()),
        (offer.clone(), "v=1\r\n".to_owned()),
        ("v=0\r\n".to_owned(), "v=0\r\n".to_owned()),
        ("v=0\r\n".repeat(10_000), answer.clone()),
        (
            offer.replace("a=mid:1", "a=mid:2"),
            answer.replace("a=mid:1", "a=mid:2"),
        ),
        (offer.clone(), answer.replace("m=audio", "m=video")),
        (captures::JS_V0_ANSWER.to_owned(), offer.clone()),
    ] {
        let before = failed(&call.world);
        let restore = Restore {
            descriptions: Some((descriptions.0.into(), descriptions.1.into())),
            ..good.clone()
        };
        // A subscriber-only connection must fail, because the server needs the previous SDP to
        // build its next offer.
        call.world
            .take_over(call.bob, 1, PeerRole::Subscriber, restore.clone());
        assert_eq!(failed(&call.world), before + 1);
        call.world.command(
            1,
            Command::ClosePeer {
                peer: peer(call.bob),
            },
        );
        // In single peer connection mode the takeover must succeed, because the client's next offer
        // lists all its media sections.
        call.world.take_over(call.bob, 1, PeerRole::Single, restore);
        assert_eq!(failed(&call.world), before + 1);
        let (_, mids) = call.world.offer(call.bob, captures::PY_V1_JOIN);
        assert!(mids.is_empty());
        call.world.command(
            1,
            Command::ClosePeer {
                peer: peer(call.bob),
            },
        );
    }
    // Simulate the transport snapshot of a different session by changing the client's certificate
    // fingerprint.
    let bytes = encode(&call.world.snapshot(call.bob).expect("a checkpoint"));
    let mut other = bytes.clone();
    let fingerprint = answer.split("sha-256 ").nth(1);
    let fingerprint = fingerprint.and_then(|rest| rest.split("\r\n").next());
    let fingerprint = Fingerprint::from_str(fingerprint.expect("a fingerprint"));
    let fingerprint = fingerprint.expect("well-formed");
    let at = bytes
        .windows(32)
        .position(|window| window == fingerprint.0)
        .expect("the client's certificate is part of it");
    other[at] ^= 1;
    let restore = Restore {
        transport: Some(decode(&other).expect("reads")),
        descriptions: None,
        channels: Vec::new(),
        sequence: 0,
        logs: Vec::new(),
        sent: Vec::new(),
    };
    call.world.take_over(call.bob, 1, PeerRole::Single, restore);
    let sdp = call.world.clients[call.bob].description(captures::PY_V1_JOIN);
    let refused = |e: &Event| matches!(e, Event::DescriptionRefused { .. });
    let offer = Command::Offer {
        peer: peer(call.bob),
        id: 9,
        sdp: Box::new(sdp.into()),
    };
    call.world.command(1, offer);
    assert_eq!(call.world.count_events(refused), 1);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    fn takeover_with_corrupted_connection_state_does_not_panic(
        which in 0..4_usize,
        cuts in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>(), 0..4_u8), 1..6),
        streams in proptest::collection::vec(any::<u16>(), 0..4),
    ) {
        thread_local! {
            static SAMPLES: (Vec<u8>, [(String, String); 2]) = {
                let bytes = Call::new(Protocol::V1);
                let v1 = bytes.world.clients[bytes.bob].agreed.clone().expect("agreed");
                let v0 = Call::new(Protocol::V0);
                let v0 = v0.world.clients[v0.bob].agreed.clone().expect("agreed");
                let snapshot = bytes.world.snapshot(bytes.bob).expect("a checkpoint");
                (encode(&snapshot), [v0, v1])
            };
        }
        let (mut snapshot, descriptions) = SAMPLES.with(Clone::clone);
        let (mut offer, mut answer) = descriptions[which % 2].clone();
        for (at, value, how) in cuts {
            let text = if which < 2 { &mut offer } else { &mut answer };
            let mut bytes = std::mem::take(text).into_bytes();
            for bytes in [&mut bytes, &mut snapshot] {
                if bytes.is_empty() {
                    continue;
                }
                let at = at.index(bytes.len());
                match how {
                    0 => bytes[at] = value,
                    1 => drop(bytes.remove(at)),
                    2 => bytes.insert(at, value),
                    // Duplicate or delete a range of bytes.
                    _ => {
                        let end = (at + usize::from(value)).min(bytes.len());
                        let part = bytes[at..end].to_vec();
                        if value % 2 == 0 {
                            bytes.drain(at..end);
                        } else {
                            bytes.splice(at..at, part);
                        }
                    }
                }
            }
            *text = String::from_utf8_lossy(&bytes).into_owned();
        }
        let channels = [Channel::Reliable, Channel::Lossy, Channel::DataTrack, Channel::Lossy];
        let restore = Restore {
            transport: decode(&snapshot).ok(),
            descriptions: Some((offer.into(), answer.into())),
            channels: channels.into_iter().zip(streams).collect(),
            sequence: 0, logs: Vec::new(),
 sent: Vec::new(),
        };
        let mut world = World::new(1);
        for (index, role) in [PeerRole::Subscriber, PeerRole::Single, PeerRole::Publisher]
            .into_iter()
            .enumerate()
        {
            let id = PeerId(100 + index as u64);
            let create = Command::CreatePeer {
                peer: id,
                role,
                negotiated_channels: false,
                quirks: Quirks::default(),
                restore: Some(Box::new(restore.clone())),
            };
            world.command(0, create);
            for track in ["TR_AM", "TR_VC", "TR_new"] {
                let subscribe = Command::Subscribe {
                    peer: id,
                    track: track.into(),
                    stream: "PA_x".to_owned(),
                    settings: Settings::default(),
                };
                world.command(0, subscribe);
            }
            world.command(0, Command::RestartIce { peer: id });
            let sdp = Box::new(captures::JS_V1_BOTH.into());
            world.command(0, Command::Offer { peer: id, id: 1, sdp });
        }
        world.run(Duration::from_secs(3));
    }
}
