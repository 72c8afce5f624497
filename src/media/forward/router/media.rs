//! The RTP hot path: demultiplexes, buffers and fans out received packets, without allocation or
//! locks.

use std::time::{Duration, Instant};

use flotilla_model::track::Kind;

use crate::codec::{Codec, h264, opus, red};
use crate::command::PeerId;
use crate::discard::Discard;
use crate::event::Event;
use crate::forward::numbering::Numbering;
use crate::forward::router::{Router, describe};
use crate::forward::track::{FanOutContext, Track};
use crate::receive::demux::{Binding, Section, UnboundPacket};
use crate::receive::nack::Origin;
use crate::receive::stream::{Accepted, Arrival, SequenceNumber};
use crate::rtp::extension::{self, ForwardedExtensions, ReceiveExtensions};
use crate::rtp::packet::Header;
use crate::stats::TrackSource;
use crate::wire::Wire;

/// Assumed duration of an audio packet in codecs other than Opus.
const AUDIO_PACKET: Duration = Duration::from_millis(20);

/// The parts of a publisher's RTP packet.
struct Parsed<'a> {
    header: Header,
    extensions: ForwardedExtensions,
    dependencies: &'a [u8],
    payload: &'a [u8],
}

impl Router {
    pub(super) fn receive_rtp<W: Wire>(
        &mut self,
        now: Instant,
        peer_id: PeerId,
        packet: &mut [u8],
        wire: &mut W,
    ) -> Result<(), Discard> {
        let packet: &[u8] = packet;
        let header = Header::parse(packet)?;
        let peer = self.peers.get_mut(&peer_id).ok_or(Discard::UnknownPeer)?;
        peer.quality.is_heard = true;
        let (identity, extensions) = match &header.extension {
            Some((profile, elements)) => {
                extension::read(peer.demux.extensions(), *profile, &packet[elements.clone()])
            }
            None => (ReceiveExtensions::default(), ForwardedExtensions::default()),
        };
        if let (Some(arrivals), Some(sequence)) = (&mut peer.arrivals, identity.twcc) {
            let at = now.saturating_duration_since(self.started_at);
            arrivals.record(sequence, at.as_micros() as u64 + 1);
        }
        let payload = &packet[header.payload.clone()];
        let unbound = UnboundPacket {
            ssrc: header.ssrc,
            payload_type: header.payload_type,
            identity: &identity,
            original_sequence: payload
                .first_chunk()
                .map(|bytes| u16::from_be_bytes(*bytes)),
        };
        if let Some((track, rid, size)) = peer.demux.measure(now, &unbound, payload) {
            self.events.push_back(Event::LayerMeasured {
                peer: peer_id,
                track,
                rid,
                size,
            });
        }
        let binding = match peer.demux.get(header.ssrc) {
            Some(binding) => binding,
            None => self.learn_stream(peer_id, unbound)?,
        };
        let parsed = Parsed {
            payload,
            header,
            extensions,
            dependencies: identity.dependencies,
        };
        self.receive_media(now, peer_id, parsed, binding, wire)
    }

    #[cold]
    fn learn_stream(
        &mut self,
        peer_id: PeerId,
        unknown: UnboundPacket<'_>,
    ) -> Result<Binding, Discard> {
        let peer = self.peers.get_mut(&peer_id).ok_or(Discard::UnknownPeer)?;
        let tracks = &self.tracks;

        let has_gap_at = |section: &Section, layer: usize, sequence: u16| {
            tracks
                .get(section.track)
                .and_then(|track| track.received_stream(layer))
                .is_some_and(|stream| stream.has_gap_at(sequence))
        };
        let binding = peer.demux.learn(unknown, has_gap_at)?;
        let section = &peer.demux.sections()[binding.section];
        if let Some(track) = self.tracks.get_mut(section.track) {
            describe::record_ssrc(
                track,
                peer_id,
                binding.layer,
                unknown.ssrc,
                binding.is_repair,
                &mut self.events,
            );
        }
        Ok(binding)
    }

    fn receive_media<W: Wire>(
        &mut self,
        now: Instant,
        peer_id: PeerId,
        packet: Parsed<'_>,
        binding: Binding,
        wire: &mut W,
    ) -> Result<(), Discard> {
        let header = &packet.header;
        let mut payload = packet.payload;
        let peer = self.peers.get_mut(&peer_id).ok_or(Discard::UnknownPeer)?;
        let section = &peer.demux.sections()[binding.section];
        let track = self
            .tracks
            .get_mut(section.track)
            .filter(|track| {
                track.source == TrackSource::Local(peer_id) && track.sid == section.negotiated.track
            })
            .ok_or(Discard::UnknownTrack)?;
        // An RTX payload starts with the original sequence number (RFC 4588). A shorter payload is
        // a bandwidth probe.
        let mut sequence = header.sequence;
        if binding.is_repair {
            let (original, rest) = payload.split_first_chunk().ok_or(Discard::Probe)?;
            sequence = u16::from_be_bytes(*original);
            payload = rest;
        }
        let (codec, clock_rate, has_repair) = section
            .codec(header.payload_type, binding.is_repair)
            .ok_or(Discard::UnknownPayloadType)?;
        if !binding.is_repair && !payload.is_empty() {
            track.end_svc_unless(binding.layer, codec);
            describe::record_codec(track, peer_id, section, codec, &mut self.events);
            if codec == Codec::H264
                && !track.has_b_frames
                && !track.is_encrypted
                && h264::starts_b_frame(payload)
            {
                track.has_b_frames = true;
                self.events.push_back(Event::BFrames {
                    peer: peer_id,
                    track: track.sid.clone(),
                });
            }
        }
        if payload.is_empty() && !track.receives_on(binding.layer) {
            return Err(Discard::Probe);
        }
        let stream = track
            .received_stream_mut(binding.layer)
            .ok_or(Discard::UnknownStream)?;
        if binding.is_repair {
            if stream.highest().is_none() || stream.ssrc == 0 {
                return Err(Discard::UnknownStream);
            }
            stream.repair_ssrc = header.ssrc;
        } else if stream.ssrc != header.ssrc {
            if stream.ssrc != 0 {
                stream.restart();
            }
            stream.ssrc = header.ssrc;
            peer.any_ssrc = header.ssrc;
        }
        let mut arrival = Arrival {
            numbering: SequenceNumber::Wire(sequence),
            timestamp: header.timestamp,
            marker: header.marker,
            codec,
            clock_rate,
            extensions: packet.extensions,
            dependencies: packet.dependencies,
            origin: if binding.is_repair {
                Origin::Repair
            } else if has_repair {
                Origin::Original
            } else {
                Origin::Unknown
            },
            arrived: now,
        };
        let key = section.track;
        if codec == Codec::Red {
            let blocks = red::parse(payload)?;
            arrival.codec = Codec::Opus;
            payload = blocks.primary;
            self.fill_gaps(now, key, (sequence, &arrival), &blocks, wire);
        }
        let round_trip = self.accept(now, key, binding.layer, &arrival, payload, wire)?;
        if let (Some(sample), Some(peer)) = (round_trip, self.peers.get_mut(&peer_id)) {
            peer.update_rtt(sample);
        }
        Ok(())
    }

    /// Recovers lost packets from the redundant blocks of a RED packet.
    fn fill_gaps<W: Wire>(
        &mut self,
        now: Instant,
        key: usize,
        (sequence, arrival): (u16, &Arrival<'_>),
        blocks: &red::Blocks<'_>,
        wire: &mut W,
    ) {
        // Use layer 0, because RED carries audio, which has no simulcast layers.
        const LAYER: usize = 0;
        for (index, block) in blocks.redundant.iter().enumerate().rev() {
            let sequence = sequence.wrapping_sub(index as u16 + 1);
            let layer = self
                .tracks
                .get(key)
                .and_then(|track| track.layers.get(LAYER));
            let is_missing = layer.is_some_and(|layer| layer.stream.is_missing(sequence));
            let Some((ticks, payload)) = *block else {
                continue;
            };
            if !is_missing {
                continue;
            }
            let redundant = Arrival {
                numbering: SequenceNumber::Wire(sequence),
                timestamp: arrival.timestamp.wrapping_sub(ticks),
                marker: false,
                extensions: ForwardedExtensions::default(),
                origin: Origin::Repair,
                ..*arrival
            };
            // RED recovery is not a response to a NACK, so ignore the RTT sample.
            let _ = self.accept(now, key, LAYER, &redundant, payload, wire);
        }
    }

    /// Buffers a packet, relays it, and queues it for [`Router::forward`]. Returns an RTT sample if
    /// the packet answered a NACK.
    pub(super) fn accept<W: Wire>(
        &mut self,
        now: Instant,
        key: usize,
        layer_index: usize,
        arrival: &Arrival<'_>,
        payload: &[u8],
        wire: &mut W,
    ) -> Result<Option<Duration>, Discard> {
        let track = self.tracks.get_mut(key).ok_or(Discard::UnknownTrack)?;
        let is_relayed = matches!(track.source, TrackSource::Relay(_));
        let has_nack = (track.has_nack || is_relayed) && !track.is_muted;
        // Store a muted track's packets without their payload. Receiver reports stay correct, and
        // neither a retransmission nor RED can leak the payload later.
        let payload = if track.is_muted { &[] } else { payload };
        let stream = track
            .received_stream_mut(layer_index)
            .ok_or(Discard::UnknownStream)?;
        let accepted = stream.receive(now, arrival, payload, has_nack)?;
        if let Some(at) = stream.nack.deadline() {
            self.timers.schedule_nack(at);
        }
        if !track.is_started {
            self.events.push_back(started(track));
            track.is_started = true;
        }
        if let Some(level) = arrival.extensions.audio_level
            && !track.is_muted
        {
            let duration = match arrival.codec {
                Codec::Opus => opus::duration(payload),
                _ => AUDIO_PACKET,
            };
            track.level.observe(now, level, duration);
        }
        let active = track.svc.as_ref().map(|svc| svc.active());
        let Some(parts) = track.split(layer_index, &accepted) else {
            let layer = &mut track.layers[layer_index];
            layer.is_declared = true;
            let wait = self.config.audio_repair_wait;
            let is_ordered =
                !wait.is_zero() && track.kind == Kind::Audio && track.inbound.is_none();
            // Only a NACK can fill the gap.
            let deadline = if has_nack { now + wait } else { now };
            if is_ordered && layer.stream.in_order.hold(accepted, deadline) {
                self.release(now, key, wire);
            } else {
                self.distribute(now, key, layer_index, &accepted, wire);
            }
            return Ok(accepted.round_trip);
        };
        for part in parts {
            let is_repair = accepted.is_repair && part.source == accepted.sequence;
            if let Some(accepted) = self.tracks[key].receive_part(now, part, is_repair) {
                self.distribute(now, key, part.layer, &accepted, wire);
            }
        }
        let track = &mut self.tracks[key];
        if track.svc.as_ref().map(|svc| svc.active()) != active {
            track.select(now);
            self.timers.select_soon(track);
        }
        Ok(accepted.round_trip)
    }

    /// Distributes the packets of an audio track that no longer wait for an earlier one.
    pub(super) fn release<W: Wire>(&mut self, now: Instant, key: usize, wire: &mut W) {
        while let Some(track) = self.tracks.get_mut(key) {
            let stream = &mut track.layers[0].stream;
            let Some(accepted) = stream.in_order.poll(now) else {
                self.timers
                    .releases
                    .extend(stream.in_order.deadline().map(|at| (at, key)));
                return;
            };
            stream.ring.mark_forwarded(now, accepted.sequence, false);
            self.distribute(now, key, 0, &accepted, wire);
        }
    }

    /// Relays a packet that a layer has stored, and queues it for [`Router::forward`].
    fn distribute<W: Wire>(
        &mut self,
        now: Instant,
        key: usize,
        layer: usize,
        accepted: &Accepted,
        wire: &mut W,
    ) {
        let track = &mut self.tracks[key];
        if accepted.is_new_frame && track.record_frame(layer) {
            // Run layer selection immediately, so that subscribers do not miss a key frame at the
            // start of a newly active layer.
            track.select(now);
            self.timers.select_soon(track);
        }
        let mut context = FanOutContext {
            now,
            started_at: self.started_at,
            links: &mut self.links,
            wire: &mut Numbering::new(now, track.kind, &mut self.peers, wire),
            events: &mut self.events,
        };
        let before = track.pending();
        if !track.is_muted && track.enqueue(layer, accepted, &mut context) {
            self.pending.push_back(key);
        }
        self.pending_datagrams = self.pending_datagrams.saturating_sub(before) + track.pending();
    }
}

impl Router {
    /// Sends pending packets to subscribers. Returns `false` if the transmit queue filled up. Drain
    /// the queue and call again before handling more packets.
    pub fn forward<W: Wire>(&mut self, now: Instant, wire: &mut W) -> bool {
        while let Some(key) = self.pending.front() {
            // The track may have been removed since it was queued.
            if let Some(track) = self.tracks.get_mut(*key) {
                let wire = &mut Numbering::new(now, track.kind, &mut self.peers, wire);
                let datagrams = track.pending();
                if !track.fan_out(self.started_at, wire, &mut self.events) {
                    return false;
                }
                self.pending_datagrams = self.pending_datagrams.saturating_sub(datagrams);
                track.is_queued = false;
            }
            self.pending.pop_front();
        }
        // Subscribers or tracks may have left since their packets were counted.
        self.pending_datagrams = 0;
        true
    }

    /// Estimates the number of datagrams that [`Self::forward`] would send.
    #[must_use]
    pub const fn pending(&self) -> usize {
        self.pending_datagrams
    }

    /// Returns whether a video frame pending [`Self::forward`] still lacks its last packet.
    #[must_use]
    pub fn awaits_end_of_frame(&self) -> bool {
        let mut tracks = self.pending.iter().filter_map(|key| self.tracks.get(*key));
        tracks.any(Track::awaits_end_of_frame)
    }
}

fn started(track: &Track) -> Event {
    match track.source {
        TrackSource::Relay(from) => Event::RelayStarted {
            track: track.sid.clone(),
            from,
        },
        TrackSource::Local(peer) => Event::TrackStarted {
            peer,
            track: track.sid.clone(),
        },
        TrackSource::Pending => unreachable!("a track without a source accepts no packets"),
    }
}
