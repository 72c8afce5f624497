//! Sends a track to one downstream node, with redundancy while that link loses packets.

use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;
use flotilla_model::track::Quality;

use super::{FanOutContext, cache};
use crate::forward::rewrite::SharedPacket;
use crate::forward::select::LAYERS_MAX;
use crate::receive::ring::StoredPacket;
use crate::receive::stream::Stream;
use crate::relay::fec::{Group, Xor};
use crate::relay::message::{Media, Parity, TrackRef, write_media, write_parity, write_redundant};
use crate::rtp::sequence::extend_32;
use crate::send::retransmit::Retransmissions;
use crate::wire::Wire;

/// Maximum payload bytes of two audio packets in one message, so that it needs no IP fragments.
const REDUNDANT_LEN_MAX: usize = 1_100;

/// State of a track's relay to a downstream node.
pub struct Outbound {
    /// The downstream node.
    pub node: NodeId,
    /// Bitmask of the simulcast layers that the downstream node requested.
    pub layers: u8,
    /// Highest quality that the downstream node needs of the primary and of the backup codec.
    pub qualities: [Quality; 2],
    /// Whether the downstream node reports [`super::Track::has_subscriber`].
    pub has_subscriber: bool,
    /// When the downstream node last requested layers of this track.
    pub last_request: Option<Instant>,
    /// When the next track status message to the downstream node is due.
    pub status_at: Instant,
    /// Packets relayed, excluding retransmissions.
    pub packets: u64,
    /// Payload bytes relayed, excluding retransmissions.
    pub bytes: u64,
    /// Retransmission rate limiter of each layer.
    pub retransmissions: [Retransmissions; 2 * LAYERS_MAX],
    /// Set for each layer whose cached packets the downstream node gets instead of live ones.
    pub catch_up: [Option<cache::RelayCatchUp>; 2 * LAYERS_MAX],
    /// Number of parity packets and repeated audio packets.
    pub redundant_packets: u64,
    /// For each layer, the stream's generation and the sent packets that no parity covers yet.
    unprotected: [(u32, Group); 2 * LAYERS_MAX],
}

impl Outbound {
    /// Creates the state of a relay to `node`, which has not requested any layer yet.
    #[must_use]
    pub fn new(now: Instant, node: NodeId) -> Self {
        Self {
            node,
            layers: 0,
            qualities: [Quality::Off; 2],
            has_subscriber: false,
            last_request: None,
            status_at: now,
            packets: 0,
            bytes: 0,
            retransmissions: Default::default(),
            catch_up: Default::default(),
            redundant_packets: 0,
            unprotected: Default::default(),
        }
    }

    /// Stops relaying until the downstream node sends another request.
    pub fn stop(&mut self) {
        self.layers = 0;
        self.qualities = [Quality::Off; 2];
        self.has_subscriber = false;
        self.last_request = None;
    }

    pub(super) fn send<W: Wire>(
        &mut self,
        track: TrackRef,
        layer: usize,
        stream: &Stream,
        packet: &SharedPacket<'_>,
        is_repair: bool,
        context: &mut FanOutContext<'_, W>,
    ) {
        let Some(link) = context.links.get_mut(&self.node) else {
            return;
        };
        let now = context.now;
        let stored = packet.stored;
        let is_video = stored.codec.has_key_frames();
        let media = media_head(now, track, layer, stream, packet, is_repair);
        self.packets += 1;
        self.bytes += packet.payload.len() as u64;
        if !is_video
            && link.protection.repeats_audio()
            && let Some(previous) =
                SharedPacket::find(&stream.ring, stored.sequence.wrapping_sub(1), now)
            && !previous.stored.is_padding()
            && previous.payload.len() + packet.payload.len() <= REDUNDANT_LEN_MAX
        {
            let copy = media_head(now, track, layer, stream, &previous, true);
            link.send(context.wire, |buffer| {
                write_redundant(buffer, [(copy, previous.payload), (media, packet.payload)])
            });
            self.redundant_packets += 1;
            return;
        }
        link.send(context.wire, |buffer| {
            write_media(buffer, &media, packet.payload)
        });
        if is_video && let Some(len) = link.protection.group_len() {
            for group in self.protect(layer, stream, stored).interleave(len) {
                let parity = Parity {
                    track,
                    layer: media.layer,
                    generation: media.generation,
                    group,
                    age: media.age,
                };
                let xor = xor_stored(now, &parity, stream);
                link.send(context.wire, |buffer| {
                    write_parity(buffer, &parity, xor.parity())
                });
                self.redundant_packets += 1;
            }
        }
    }

    /// Notes a sent video packet. Returns the packets whose parity is due, at the latest with their frame's end.
    fn protect(&mut self, layer: usize, stream: &Stream, stored: &StoredPacket) -> Group {
        let (generation, open) = &mut self.unprotected[layer];
        if std::mem::replace(generation, stream.generation) != stream.generation {
            *open = Group::default();
        }
        let is_covered = !stored.is_padding() && !stored.is_late;
        if is_covered && (open.insert(stored.sequence as u32) || stored.marker) {
            std::mem::take(open)
        } else {
            Group::default()
        }
    }
}

/// Builds the relay header of a media packet. `is_repair` marks a packet that was retransmitted on
/// any hop, so that receivers exclude it from jitter.
#[must_use]
pub fn media_head<'a>(
    now: Instant,
    track: TrackRef,
    layer: usize,
    stream: &Stream,
    packet: &SharedPacket<'a>,
    is_repair: bool,
) -> Media<'a> {
    Media {
        track,
        layer: layer as u8,
        generation: stream.generation as u8,
        codec: packet.stored.codec,
        clock_rate: stream.clock_rate,
        marker: packet.stored.marker,
        is_repair,
        extensions: packet.stored.extensions,
        dependencies: packet.dependencies,
        sequence: packet.stored.sequence as u32,
        timestamp: packet.stored.timestamp,
        age: now.saturating_duration_since(packet.stored.arrived),
    }
}

/// Returns the XOR of the packets of `parity`'s group that `stream` has. It leaves out the fields that
/// differ from node to node.
#[must_use]
pub fn xor_stored(now: Instant, parity: &Parity, stream: &Stream) -> Xor {
    let mut xor = Xor::default();
    let find = |low| SharedPacket::find(&stream.ring, extend_32(stream.highest()?, low), now);
    for packet in parity.group.sequences().filter_map(find) {
        let media = Media {
            generation: parity.generation,
            age: Duration::ZERO,
            ..media_head(
                now,
                parity.track,
                parity.layer.into(),
                stream,
                &packet,
                false,
            )
        };
        xor.add(|buffer| write_media(buffer, &media, packet.payload));
    }
    xor
}
