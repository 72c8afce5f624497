//! The RTP hot path: demultiplexes, buffers and fans out received packets, without allocation or
//! locks.

use std::time::{Duration, Instant};

use crate::codec::{Codec, opus, red};
use crate::command::PeerId;
use crate::discard::Discard;
use crate::event::Event;
use crate::forward::numbering::Numbering;
use crate::forward::router::{Router, describe};
use crate::forward::track::{FanOutContext, Track};
use crate::receive::demux::{Binding, Section, UnboundPacket};
use crate::receive::nack::Origin;
use crate::receive::stream::{Arrival, SequenceNumber};
use crate::rtp::extension::{self, ForwardedExtensions, ReceiveExtensions};
use crate::rtp::packet::Header;
use crate::stats::TrackSource;
use crate::wire::Wire;

/// Assumed duration of an audio packet in codecs other than Opus.
const AUDIO_PACKET: Duration = Duration::from_millis(20);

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
        let binding = match peer.demux.get(header.ssrc) {
            Some(binding) => binding,
            None => self.learn_stream(peer_id, &header, &identity, packet)?,
        };
        self.receive_media(now, peer_id, &header, extensions, binding, packet, wire)
    }

    #[cold]
    fn learn_stream(
        &mut self,
        peer_id: PeerId,
        header: &Header,
        identity: &ReceiveExtensions<'_>,
        packet: &[u8],
    ) -> Result<Binding, Discard> {
        let peer = self.peers.get_mut(&peer_id).ok_or(Discard::UnknownPeer)?;
        let tracks = &self.tracks;
        let unknown = UnboundPacket {
            ssrc: header.ssrc,
            payload_type: header.payload_type,
            identity,
            original_sequence: packet[header.payload.clone()]
                .first_chunk()
                .map(|bytes| u16::from_be_bytes(*bytes)),
        };
        let has_gap_at = |section: &Section, layer: usize, sequence: u16| {
            tracks
                .get(section.track)
                .and_then(|track| track.layers.get(layer))
                .is_some_and(|layer| layer.stream.has_gap_at(sequence))
        };
        let binding = peer.demux.learn(unknown, has_gap_at)?;
        let section = &peer.demux.sections()[binding.section];
        if let Some(track) = self.tracks.get_mut(section.track) {
            describe::record_ssrc(
                track,
                peer_id,
                binding.layer,
                header.ssrc,
                binding.is_repair,
                &mut self.events,
            );
        }
        Ok(binding)
    }

    #[expect(clippy::too_many_arguments, reason = "the parsed parts of one packet")]
    fn receive_media<W: Wire>(
        &mut self,
        now: Instant,
        peer_id: PeerId,
        header: &Header,
        extensions: ForwardedExtensions,
        binding: Binding,
        packet: &[u8],
        wire: &mut W,
    ) -> Result<(), Discard> {
        let peer = self.peers.get_mut(&peer_id).ok_or(Discard::UnknownPeer)?;
        let section = &peer.demux.sections()[binding.section];
        let track = self
            .tracks
            .get_mut(section.track)
            .filter(|track| {
                track.source == TrackSource::Local(peer_id) && track.sid == section.negotiated.track
            })
            .ok_or(Discard::UnknownTrack)?;
        let layer = track
            .layers
            .get_mut(binding.layer)
            .ok_or(Discard::UnknownStream)?;
        let mut payload = &packet[header.payload.clone()];
        let mut sequence = header.sequence;
        if binding.is_repair {
            // An RTX payload starts with the original sequence number (RFC 4588). A shorter payload
            // is a bandwidth probe.
            let (original, rest) = payload.split_first_chunk().ok_or(Discard::Probe)?;
            if layer.stream.highest().is_none() {
                return Err(Discard::UnknownStream);
            }
            sequence = u16::from_be_bytes(*original);
            payload = rest;
            layer.stream.repair_ssrc = header.ssrc;
        } else if layer.stream.ssrc != header.ssrc {
            if layer.stream.ssrc != 0 {
                layer.stream.restart();
            }
            layer.stream.ssrc = header.ssrc;
            peer.any_ssrc = header.ssrc;
        }
        let (codec, clock_rate, has_repair) = section
            .codec(header.payload_type, binding.is_repair)
            .ok_or(Discard::UnknownPayloadType)?;
        let mut arrival = Arrival {
            numbering: SequenceNumber::Wire(sequence),
            timestamp: header.timestamp,
            marker: header.marker,
            codec,
            clock_rate,
            extensions,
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
        (sequence, arrival): (u16, &Arrival),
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
            let Some((ticks, payload)) = block.filter(|_| is_missing) else {
                continue;
            };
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
        arrival: &Arrival,
        payload: &[u8],
        wire: &mut W,
    ) -> Result<Option<Duration>, Discard> {
        let track = self.tracks.get_mut(key).ok_or(Discard::UnknownTrack)?;
        let has_nack = track.has_nack && !track.is_muted;
        // Store a muted track's packets without their payload. Receiver reports stay correct, and
        // neither a retransmission nor RED can leak the payload later.
        let payload = if track.is_muted { &[] } else { payload };
        let layer = track
            .layers
            .get_mut(layer_index)
            .ok_or(Discard::UnknownStream)?;
        let accepted = layer.stream.receive(now, arrival, payload, has_nack)?;
        layer.is_declared = true;
        if let Some(at) = layer.stream.nack.deadline() {
            self.timers.schedule_nack(at);
        }
        if !track.is_started {
            self.events.push_back(started(track));
            track.is_started = true;
        }
        if accepted.is_new_frame && track.record_frame(layer_index) {
            // Run layer selection immediately, so that subscribers do not miss a key frame at the
            // start of a newly active layer.
            track.select(now);
            self.timers.run_soon();
        }
        if track.is_muted {
            return Ok(accepted.round_trip);
        }
        if let Some(level) = arrival.extensions.audio_level {
            let duration = match arrival.codec {
                Codec::Opus => opus::duration(payload),
                _ => AUDIO_PACKET,
            };
            track.level.observe(now, level, duration);
        }
        let mut context = FanOutContext {
            now,
            started_at: self.started_at,
            links: &mut self.links,
            wire: &mut Numbering::new(now, track.kind, &mut self.peers, wire),
            events: &mut self.events,
        };
        if track.enqueue(layer_index, &accepted, &mut context) {
            self.pending.push_back(key);
        }
        Ok(accepted.round_trip)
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
                if !track.fan_out(self.started_at, wire, &mut self.events) {
                    return false;
                }
                track.is_queued = false;
            }
            self.pending.pop_front();
        }
        true
    }

    /// Estimates the number of datagrams that [`Self::forward`] would send.
    #[must_use]
    pub fn pending(&self) -> usize {
        let tracks = self.pending.iter().filter_map(|key| self.tracks.get(*key));
        tracks.map(Track::pending).sum()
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
