//! The two peer connections of a client, on the `webrtc` crate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::{Bytes, BytesMut};
use livekit_protocol as proto;
use prost::Message as _;
use rtc::data_channel::RTCDataChannelInit;
use rtc::ice::mdns::MulticastDnsMode;
use rtc::media_stream::MediaStreamTrack;
use rtc::peer_connection::configuration::RTCOfferOptions;
use rtc::peer_connection::configuration::interceptor_registry::{
    configure_nack, configure_rtcp_reports, configure_twcc_sender_only,
};
use rtc::peer_connection::transport::RTCDtlsRole;
use rtc::rtp_transceiver::rtp_sender::{
    RTCPFeedback, RTCRtpCodec, RTCRtpCodecParameters, RTCRtpCodingParameters,
    RTCRtpEncodingParameters, RTCRtpHeaderExtensionCapability, RtpCodecKind,
};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use webrtc::data_channel::{DataChannel, DataChannelEvent};
use webrtc::media_stream::track_local::TrackLocal;
use webrtc::media_stream::track_local::static_rtp::TrackLocalStaticRTP;
use webrtc::media_stream::track_remote::{TrackRemote, TrackRemoteEvent};
use webrtc::peer_connection::{
    MediaEngine, PeerConnection, PeerConnectionBuilder, PeerConnectionEventHandler,
    RTCConfigurationBuilder, RTCIceCandidateInit, RTCPeerConnectionState, RTCSessionDescription,
    Registry, SettingEngineBuilder, register_default_interceptors,
};
use webrtc::runtime::default_runtime;

use super::resume::{Opened, Received, Sent, State};
use super::tap::{Streams, TWCC, Tapped};
use super::{Message, Options, Packet, SharedChannel};

/// Timeout for the server to acknowledge outstanding reliable data. The session fails when it
/// expires.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

/// Publisher and subscriber connection of one client.
pub(super) struct Peers {
    publisher: Arc<dyn PeerConnection>,
    subscriber: Arc<dyn PeerConnection>,
    pub(super) channels: Channels,
    offers: u32,
    /// See [`Options::candidate`].
    candidate: Option<SocketAddr>,
    /// Whether an offer awaits its answer.
    pub(super) is_offering: bool,
    /// Receive statistics for building RTCP feedback. Set only for load test clients, which count
    /// packets at the socket.
    streams: Option<Arc<Streams>>,
    /// Remote candidates that arrived before the remote description, indexed by `SignalTarget`.
    pending_candidates: [Option<Vec<RTCIceCandidateInit>>; 2],
    /// The server's DTLS fingerprints, indexed by `SignalTarget`.
    fingerprints: [Option<String>; 2],
    /// The state to send in `SyncState` after a resume.
    pub(super) state: State,
    /// Total bytes that the server has acknowledged on the reliable channel, and when that total
    /// last changed. `None` if no data is outstanding.
    ack_progress: Option<(u64, Instant)>,
    /// The states of the peer connections in use.
    connection_states: Vec<watch::Receiver<RTCPeerConnectionState>>,
}

/// The publisher's data channels, which open after the first offer.
#[derive(Clone)]
pub(super) struct Channels {
    reliable: SharedChannel,
    lossy: SharedChannel,
    open: watch::Receiver<u8>,
    sequence: Arc<AtomicU32>,
    sent: Sent,
    /// Total bytes written to the reliable channel.
    bytes_sent: Arc<AtomicU64>,
    /// After a resume, this lock holds back new messages until the retransmissions are sent.
    /// Otherwise the server would drop the retransmissions as duplicates.
    send_lock: Arc<Mutex<()>>,
}

/// Sends RTP packets of one published track.
pub struct Sender {
    track: Arc<TrackLocalStaticRTP>,
    ssrc: u32,
    payload_type: u8,
    sequence: Mutex<u16>,
}

impl Sender {
    /// Sends one packet with the next sequence number.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    pub async fn write(&self, timestamp: u32, marker: bool, payload: Bytes) -> Result<()> {
        let mut sequence = self.sequence.lock().await;
        *sequence = sequence.wrapping_add(1);
        let header = rtc::rtp::header::Header {
            version: 2,
            marker,
            payload_type: self.payload_type,
            sequence_number: *sequence,
            timestamp,
            ssrc: self.ssrc,
            ..Default::default()
        };
        self.track
            .write_rtp(rtc::rtp::Packet { header, payload })
            .await
            .context("write_rtp")
    }
}

fn codec(mime: &str) -> (RTCRtpCodec, RtpCodecKind, u8) {
    let audio = mime.starts_with("audio/");
    let codec = RTCRtpCodec {
        mime_type: mime.to_owned(),
        clock_rate: if audio { 48_000 } else { 90_000 },
        channels: if audio { 2 } else { 0 },
        sdp_fmtp_line: if audio {
            "minptime=10;useinbandfec=1".to_owned()
        } else {
            String::new()
        },
        rtcp_feedback: vec![],
    };
    if audio {
        (codec, RtpCodecKind::Audio, 111)
    } else {
        (codec, RtpCodecKind::Video, 96)
    }
}

#[derive(Clone)]
struct Handler {
    packets: mpsc::Sender<Packet>,
    messages: mpsc::Sender<Message>,
    received: Option<Received>,
    opened: Opened,
    up: Arc<Mutex<Option<oneshot::Sender<()>>>>,
    connection_state: watch::Sender<RTCPeerConnectionState>,
    streams: Option<Arc<Streams>>,
}

/// Interval between the transport-wide feedback packets of a load test client. Matches libwebrtc.
const FEEDBACK_INTERVAL: Duration = Duration::from_millis(100);

#[async_trait::async_trait]
impl PeerConnectionEventHandler for Handler {
    async fn on_connection_state_change(&self, state: RTCPeerConnectionState) {
        self.connection_state.send_replace(state);
        if state == RTCPeerConnectionState::Connected
            && let Some(up) = self.up.lock().await.take()
        {
            let _ = up.send(());
        }
    }

    async fn on_track(&self, track: Arc<dyn TrackRemote>) {
        let packets = self.packets.clone();
        if let Some(streams) = self.streams.clone() {
            tokio::spawn(report(track.clone(), streams));
        }
        tokio::spawn(async move {
            let sid = track.track_id().await;
            while let Some(event) = track.poll().await {
                if let TrackRemoteEvent::OnRtpPacket(packet) = event {
                    let _ = packets.try_send(Packet {
                        track: sid.clone(),
                        ssrc: packet.header.ssrc,
                        sequence: packet.header.sequence_number,
                        timestamp: packet.header.timestamp,
                        marker: packet.header.marker,
                        payload: packet.payload,
                        at: Instant::now(),
                    });
                }
            }
        });
    }

    async fn on_data_channel(&self, channel: Arc<dyn DataChannel>) {
        let label = channel.label().await.unwrap_or_default();
        self.opened.note(&label, stream_id(&*channel, true));
        let reliable = label == "_reliable";
        let messages = self.messages.clone();
        let received = self.received.clone();
        tokio::spawn(async move {
            while let Some(event) = channel.poll().await {
                if let DataChannelEvent::OnMessage(message) = event
                    && let Ok(packet) = proto::DataPacket::decode(&message.data[..])
                    && (!reliable || received.as_ref().is_none_or(|all| all.is_new(&packet)))
                {
                    let _ = messages.try_send(Message {
                        reliable,
                        packet,
                        at: Instant::now(),
                    });
                }
            }
        });
    }
}

/// Sends a load test client's RTCP feedback for a track until the connection closes. Other clients
/// use the webrtc-rs interceptors instead.
async fn report(track: Arc<dyn TrackRemote>, streams: Arc<Streams>) {
    let mut tick = tokio::time::interval(FEEDBACK_INTERVAL);
    for count in 0_usize.. {
        tick.tick().await;
        for ssrc in track.ssrcs().await {
            let mut packets = streams.feedback(ssrc);
            if count.is_multiple_of(streams.feedbacks_per_report()) {
                packets.extend(streams.report(ssrc));
            }
            if !packets.is_empty() && track.write_rtcp(packets).await.is_err() {
                return;
            }
        }
    }
}

/// Registers the RTCP feedback types and header extensions that browsers negotiate.
fn register_feedback(media: &mut MediaEngine) -> Result<()> {
    let kinds = [
        ("nack", ""),
        ("nack", "pli"),
        ("ccm", "fir"),
        ("transport-cc", ""),
    ];
    for (kind, parameter) in kinds {
        let feedback = RTCPFeedback {
            typ: kind.to_owned(),
            parameter: parameter.to_owned(),
        };
        media.register_feedback(feedback, RtpCodecKind::Video);
    }
    for uri in [
        TWCC,
        "http://www.webrtc.org/experiments/rtp-hdrext/abs-send-time",
        "urn:ietf:params:rtp-hdrext:sdes:mid",
    ] {
        let extension = RTCRtpHeaderExtensionCapability {
            uri: uri.to_owned(),
        };
        media.register_header_extension(extension, RtpCodecKind::Video, None)?;
    }
    Ok(())
}

async fn connection(
    options: &Options,
    handler: Handler,
    publishes: bool,
) -> Result<Arc<dyn PeerConnection>> {
    let mut media = MediaEngine::default();
    for mime in ["audio/opus", "video/VP8"] {
        let (rtp_codec, kind, payload_type) = codec(mime);
        let parameters = RTCRtpCodecParameters {
            rtp_codec,
            payload_type,
        };
        media.register_codec(parameters, kind)?;
    }
    let registry = match (options.feedback, &options.tap) {
        (true, None) => register_default_interceptors(Registry::new(), &mut media)?,
        (true, Some(_)) if publishes && options.sends_transport_cc => {
            let registry = configure_rtcp_reports(configure_nack(Registry::new(), &mut media));
            configure_twcc_sender_only(registry, &mut media)?
        }
        (true, Some(_)) => {
            register_feedback(&mut media)?;
            Registry::new()
        }
        (false, _) => Registry::new(),
    };
    // Answer `a=setup:actpass` as the DTLS client, as browsers do. By default, webrtc-rs takes the
    // server role if the offerer is ICE-lite.
    let settings = SettingEngineBuilder::new()
        .with_answering_dtls_role(RTCDtlsRole::Client)
        // All candidates are IP addresses, so mDNS is not needed.
        .with_multicast_dns_mode(MulticastDnsMode::Disabled)
        .build();
    let streams = handler.streams.clone();
    let mut builder = PeerConnectionBuilder::new()
        .with_configuration(RTCConfigurationBuilder::new().build())
        .with_media_engine(media)
        .with_interceptor_registry(registry)
        .with_setting_engine(settings)
        .with_handler(Arc::new(handler))
        .with_udp_addrs(vec![options.bind.clone()]);
    let tunnel = options.tunnel.clone();
    if streams.is_some() || tunnel.is_some() {
        let inner = default_runtime().context("the crate is built with tokio")?;
        builder = builder.with_runtime(Arc::new(Tapped {
            inner,
            streams,
            tunnel,
        }));
    }
    Ok(Arc::new(builder.build().await?))
}

impl Peers {
    pub(super) async fn new(
        options: &Options,
        packets: mpsc::Sender<Packet>,
        messages: mpsc::Sender<Message>,
        up: oneshot::Sender<()>,
    ) -> Result<Self> {
        let streams = options.tap.clone().map(Streams::new);
        let received = Received::default();
        let opened = Opened::default();
        let (subscribed, subscriber_state) = watch::channel(RTCPeerConnectionState::New);
        let (published, publisher_state) = watch::channel(RTCPeerConnectionState::New);
        let mut connection_states = vec![subscriber_state];
        if options.publishes {
            connection_states.push(publisher_state);
        }
        let handler = |up, connection_state| Handler {
            received: options.sdk.tracks_received().then(|| received.clone()),
            opened: opened.clone(),
            packets: packets.clone(),
            messages: messages.clone(),
            up: Arc::new(Mutex::new(up)),
            connection_state,
            streams: streams.clone(),
        };
        let subscriber = connection(options, handler(Some(up), subscribed), false).await?;
        let publisher = connection(options, handler(None, published), true).await?;
        let reliable = publisher.create_data_channel("_reliable", None).await?;
        let lossy = publisher
            .create_data_channel(
                "_lossy",
                Some(RTCDataChannelInit {
                    ordered: false,
                    max_retransmits: Some(0),
                    ..Default::default()
                }),
            )
            .await?;
        let (has_opened, open) = watch::channel(0);
        for channel in [reliable.clone(), lossy.clone()] {
            let has_opened = has_opened.clone();
            tokio::spawn(async move {
                while let Some(event) = channel.poll().await {
                    if matches!(event, DataChannelEvent::OnOpen) {
                        has_opened.send_modify(|count| *count += 1);
                    }
                }
            });
        }
        let sequence = Arc::new(AtomicU32::new(0));
        let channels = Channels {
            reliable,
            lossy,
            open,
            sequence,
            sent: Sent::default(),
            bytes_sent: Arc::default(),
            send_lock: Arc::default(),
        };
        Ok(Self {
            state: State::new(received, opened),
            connection_states,
            publisher,
            subscriber,
            channels,
            offers: 0,
            candidate: options.candidate,
            is_offering: false,
            streams: if options.feedback { streams } else { None },
            pending_candidates: [Some(vec![]), Some(vec![])],
            fingerprints: [None, None],
            ack_progress: None,
        })
    }

    /// Records the server's DTLS fingerprint, and fails if it changed. A change requires a new
    /// handshake (RFC 8842 §5.5), and this client can only start one by rejoining.
    fn note_certificate(&mut self, target: proto::SignalTarget, sdp: &str) -> Result<()> {
        let fingerprint = sdp
            .lines()
            .find_map(|line| line.strip_prefix("a=fingerprint:"))
            .context("a description without a fingerprint")?;
        let before = &mut self.fingerprints[target as usize % 2];
        if before
            .as_deref()
            .is_some_and(|before| before != fingerprint)
        {
            bail!("the server wants a new handshake, for which this client needs a new connection");
        }
        *before = Some(fingerprint.to_owned());
        Ok(())
    }

    fn with_candidate(&self, sdp: &str) -> String {
        let Some(address) = self.candidate else {
            return sdp.to_owned();
        };
        let only = format!(
            "a=candidate:1 1 udp 1 {} {} typ host\r\n",
            address.ip(),
            address.port()
        );
        sdp.split_inclusive('\n')
            .map(|line| {
                if line.starts_with("a=candidate:") {
                    &only
                } else {
                    line
                }
            })
            .collect()
    }

    /// Returns true if outstanding reliable data has had no acknowledgement for [`ACK_TIMEOUT`].
    pub(super) async fn is_stuck(&mut self) -> bool {
        let Ok(waiting) = self.channels.reliable.outstanding_bytes().await else {
            return false;
        };
        let bytes_sent = self.channels.bytes_sent.load(Ordering::Relaxed);
        let acknowledged = bytes_sent.saturating_sub(waiting as u64);
        if waiting == 0 {
            self.ack_progress = None;
            return false;
        }
        let ack_progress = self
            .ack_progress
            .filter(|(before, _)| *before == acknowledged);
        let (_, since) = *self
            .ack_progress
            .insert(ack_progress.unwrap_or((acknowledged, Instant::now())));
        since.elapsed() > ACK_TIMEOUT
    }

    /// Applies the server's SDP offer to the subscriber connection and returns the answer.
    pub(super) async fn answer(
        &mut self,
        offer: &proto::SessionDescription,
    ) -> Result<proto::SessionDescription> {
        if let Some(streams) = &self.streams {
            streams.offered(&offer.sdp);
        }
        self.note_certificate(proto::SignalTarget::Subscriber, &offer.sdp)?;
        self.state.offer = Some(offer.clone());
        let remote = RTCSessionDescription::offer(self.with_candidate(&offer.sdp))?;
        self.subscriber
            .set_remote_description(remote)
            .await
            .context("server's offer")?;
        self.add_early(proto::SignalTarget::Subscriber).await?;
        let answer = self.subscriber.create_answer(None).await?;
        self.subscriber
            .set_local_description(answer.clone())
            .await?;
        let answer = description("answer", answer.sdp, offer.id);
        self.state.answer = Some(answer.clone());
        Ok(answer)
    }

    /// Applies the server's SDP answer.
    pub(super) async fn answered(&mut self, answer: &proto::SessionDescription) -> Result<()> {
        self.note_certificate(proto::SignalTarget::Publisher, &answer.sdp)?;
        self.is_offering = false;
        let remote = RTCSessionDescription::answer(self.with_candidate(&answer.sdp))?;
        self.publisher
            .set_remote_description(remote)
            .await
            .context("server's answer")?;
        self.add_early(proto::SignalTarget::Publisher).await
    }

    /// Adds a trickled remote candidate. Ignores candidates that are not UDP.
    pub(super) async fn trickled(&mut self, trickle: &proto::TrickleRequest) -> Result<()> {
        let candidate: RTCIceCandidateInit =
            serde_json::from_str(&trickle.candidate_init).context("server's candidate")?;
        let transport = candidate.candidate.split(' ').nth(2);
        if !transport.is_some_and(|transport| transport.eq_ignore_ascii_case("udp")) {
            return Ok(());
        }
        match &mut self.pending_candidates[trickle.target as usize % 2] {
            Some(pending_candidates) => pending_candidates.push(candidate),
            None => self.add_candidate(trickle.target(), candidate).await?,
        }
        Ok(())
    }

    async fn add_early(&mut self, target: proto::SignalTarget) -> Result<()> {
        for candidate in self.pending_candidates[target as usize]
            .take()
            .into_iter()
            .flatten()
        {
            self.add_candidate(target, candidate).await?;
        }
        Ok(())
    }

    async fn add_candidate(
        &self,
        target: proto::SignalTarget,
        candidate: RTCIceCandidateInit,
    ) -> Result<()> {
        let connection = match target {
            proto::SignalTarget::Publisher => &self.publisher,
            proto::SignalTarget::Subscriber => &self.subscriber,
        };
        connection
            .add_ice_candidate(candidate)
            .await
            .context("server's candidate")
    }

    /// Adds a track and returns its sender and the new offer.
    pub(super) async fn add_track(
        &mut self,
        mime: &str,
        cid: &str,
    ) -> Result<(Sender, proto::SessionDescription)> {
        let (codec, kind, payload_type) = codec(mime);
        let ssrc = rand::random::<u32>().max(1);
        let coding = RTCRtpCodingParameters {
            ssrc: Some(ssrc),
            ..Default::default()
        };
        let encoding = RTCRtpEncodingParameters {
            rtp_coding_parameters: coding,
            codec,
            ..Default::default()
        };
        let track = Arc::new(TrackLocalStaticRTP::new(MediaStreamTrack::new(
            "-".to_owned(),
            cid.to_owned(),
            cid.to_owned(),
            kind,
            vec![encoding],
        )));
        self.publisher.add_track(track.clone()).await?;
        let sender = Sender {
            track,
            ssrc,
            payload_type,
            sequence: Mutex::new(rand::random()),
        };
        Ok((sender, self.offer().await?))
    }

    /// Returns true if every peer connection in use is connected.
    pub(super) fn are_up(&self) -> bool {
        let is_up = |connection_state: &watch::Receiver<_>| {
            *connection_state.borrow() == RTCPeerConnectionState::Connected
        };
        self.connection_states.iter().all(is_up)
    }

    /// Records a published track, so that `SyncState` lists it after a resume.
    pub(super) fn note_published(&mut self, published: proto::TrackPublishedResponse) {
        self.state.published.push(published);
    }

    /// Creates an ICE restart offer for the publisher connection. ICE candidates are then buffered
    /// until the next remote description arrives.
    pub(super) async fn offer_ice_restart(&mut self) -> Result<proto::SessionDescription> {
        self.pending_candidates[proto::SignalTarget::Publisher as usize] = Some(vec![]);
        let options = RTCOfferOptions { ice_restart: true };
        self.offer_with(Some(options)).await
    }

    /// Creates a new SDP offer for the publisher connection.
    pub(super) async fn offer(&mut self) -> Result<proto::SessionDescription> {
        self.offer_with(None).await
    }

    async fn offer_with(
        &mut self,
        options: Option<RTCOfferOptions>,
    ) -> Result<proto::SessionDescription> {
        let offer = self.publisher.create_offer(options).await?;
        self.publisher.set_local_description(offer.clone()).await?;
        self.offers += 1;
        self.is_offering = true;
        Ok(description("offer", offer.sdp, self.offers))
    }

    pub(super) async fn close(&self) {
        let _ = self.publisher.close().await;
        let _ = self.subscriber.close().await;
    }
}

impl Channels {
    /// Sends a user packet once the channels are open.
    pub(super) async fn send(
        &self,
        value: proto::data_packet::Value,
        destination_identities: Vec<String>,
        reliable: bool,
    ) -> Result<()> {
        let mut open = self.open.clone();
        tokio::time::timeout(Duration::from_secs(10), open.wait_for(|count| *count >= 2))
            .await
            .context("the data channels did not open")?
            .context("the session has ended")?;
        let _guard = self.send_lock.lock().await;
        let sequence = if reliable {
            self.sequence.fetch_add(1, Ordering::Relaxed) + 1
        } else {
            0
        };
        let packet = proto::DataPacket {
            sequence,
            value: Some(value),
            destination_identities,
            ..Default::default()
        };
        let bytes = packet.encode_to_vec();
        let channel = if reliable {
            self.sent.add(sequence, &bytes);
            &self.reliable
        } else {
            &self.lossy
        };
        channel
            .send(BytesMut::from(&bytes[..]))
            .await
            .context("the data channel is gone")?;
        if reliable {
            self.count_sent(&bytes);
        }
        Ok(())
    }

    /// Bytes on the reliable channel that the server has not acknowledged yet.
    pub(super) async fn waiting_bytes(&self) -> usize {
        self.reliable.outstanding_bytes().await.unwrap_or(0)
    }

    fn count_sent(&self, bytes: &[u8]) {
        self.bytes_sent
            .fetch_add(bytes.len() as u64, Ordering::Relaxed);
    }

    /// Retransmits the reliable messages with a sequence number above `after`.
    pub(super) async fn retransmit(&self, after: u32) -> Result<()> {
        let _guard = self.send_lock.lock().await;
        for bytes in self.sent.after(after) {
            self.reliable.send(BytesMut::from(&bytes[..])).await?;
            self.count_sent(&bytes);
        }
        Ok(())
    }

    /// Returns the publisher's data channels for `SyncState`.
    pub(super) fn infos(&self) -> Vec<proto::DataChannelInfo> {
        [("_reliable", &self.reliable), ("_lossy", &self.lossy)]
            .into_iter()
            .map(|(label, channel)| proto::DataChannelInfo {
                label: label.to_owned(),
                id: stream_id(&**channel, false),
                target: proto::SignalTarget::Publisher as i32,
            })
            .collect()
    }
}

/// Returns the SCTP stream id of `channel`. webrtc 0.21 only tells the order in which channels opened.
/// The DTLS client, which is this client, takes the even ids in that order (RFC 8832 §4).
fn stream_id(channel: &dyn DataChannel, is_opened_by_server: bool) -> u32 {
    2 * u32::try_from(channel.id()).unwrap_or(0) + u32::from(is_opened_by_server)
}

fn description(kind: &str, sdp: String, id: u32) -> proto::SessionDescription {
    proto::SessionDescription {
        r#type: kind.to_owned(),
        sdp,
        id,
        ..Default::default()
    }
}
