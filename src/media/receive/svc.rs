//! Splits an SVC stream into one stream per spatial layer, at the publisher's node.
//!
//! ```text
//! publisher ─ S0 S1 S2 ─▶ source ─┬─▶ layer 0: S0
//!                                 ├─▶ layer 1: S1, and the frames of S0 that it needs
//!                                 └─▶ layer 2: S2, and the frames of S0 and S1 that it needs
//! ```
//! Each stream is decodable alone and has its own sequence numbers. Relays, the key frame cache and
//! the allocator therefore treat SVC as simulcast. A packet that is missing at the source keeps its
//! number in each stream that may need it. If it then belongs elsewhere, it becomes padding there.

use std::collections::VecDeque;
use std::ops::Range;

use flotilla_model::track::Layer;
use flotilla_model::unit::Size;
use smallvec::SmallVec;

use crate::codec::{Inspection, SPATIAL_LAYERS_MAX, SpatialFrame, SpatialLayers};
use crate::receive::ring::StoredPacket;
use crate::receive::stream::Stream;

/// Number of gaps whose packets can still be forwarded when they arrive.
const GAPS_MAX: usize = 128;
/// Maximum number of stored packets that are split when their key frame's first packet arrives late.
const BACKLOG_MAX: u64 = 256;
const ALL_LAYERS: u8 = (1 << SPATIAL_LAYERS_MAX) - 1;

/// One packet of one layer's stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    /// Index of the track's layer.
    pub layer: usize,
    /// The extended sequence number in that layer's stream.
    pub sequence: u64,
    /// The packet's extended sequence number at the source.
    pub source: u64,
    /// Whether the packet ends the layer's picture.
    pub marker: bool,
    /// Whether the layer does not need the payload.
    pub is_padding: bool,
}

/// The result of splitting one packet.
pub type Parts = SmallVec<Part, SPATIAL_LAYERS_MAX>;

/// Missing packets, with the first number that each layer's stream keeps for them.
struct Gap {
    missing: Range<u64>,
    reserved: [Option<u64>; SPATIAL_LAYERS_MAX],
}

/// A stored packet whose layers are known.
#[derive(Clone, Copy)]
struct Placed {
    stored: StoredPacket,
    frame: SpatialFrame,
    /// Bitmask of the track's layers that get the packet.
    layers: u8,
}

/// The receive state of an SVC stream.
pub struct Splitter {
    /// The publisher's stream. It has the SSRC, and sends the NACKs and receiver reports.
    pub source: Stream,
    /// The layer that the publisher's SSRC is bound to.
    pub bound_layer: usize,
    /// The source's generation, to which all sequence numbers here belong.
    generation: u32,
    /// The track's layer for spatial layer 0.
    lowest: u8,
    /// Bitmask of the track's layers that the encoder produces.
    active: u8,
    /// The next source packet to split. `None` until a key frame has declared the layers.
    next: Option<u64>,
    /// The source packet that declared the layers.
    declared_in: u64,
    /// The newest packet with a payload that was split.
    newest: Option<Placed>,
    /// The next sequence number of each layer's stream.
    numbers: [u64; SPATIAL_LAYERS_MAX],
    gaps: VecDeque<Gap>,
}

impl Splitter {
    /// Takes over the stream of the layer `bound_layer`.
    #[must_use]
    pub fn new(source: Stream, bound_layer: usize) -> Self {
        Self {
            generation: source.generation,
            source,
            bound_layer,
            lowest: 0,
            active: 0,
            next: None,
            declared_in: 0,
            newest: None,
            numbers: [1 << 16; SPATIAL_LAYERS_MAX],
            gaps: VecDeque::new(),
        }
    }

    /// Returns whether the source has restarted, which invalidates this splitter.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.generation != self.source.generation
    }

    /// Returns the bitmask of the track's layers that the encoder produces.
    #[must_use]
    pub fn active(&self) -> u8 {
        self.active
    }

    /// Splits the packet `sequence`, which the source has just stored. `announced` are the layers in
    /// the publisher's `AddTrackRequest`.
    pub fn split(&mut self, sequence: u64, announced: &[Layer]) -> Parts {
        let mut parts = Parts::new();
        let declared_in = self.declared_in;
        if !self.split_one(sequence, announced, &mut parts) && self.source.nack.deadline().is_none()
        {
            // No retransmission will bring the structure that this packet refers to.
            self.source.key_frames.request();
        }
        if self.declared_in != declared_in {
            let highest = self.source.highest().unwrap_or(sequence);
            for later in sequence + 1..=highest.min(sequence + BACKLOG_MAX) {
                self.split_one(later, announced, &mut parts);
            }
        }
        parts
    }

    /// Returns false if the packet is missing or its layers are unknown.
    fn split_one(&mut self, sequence: u64, announced: &[Layer], parts: &mut Parts) -> bool {
        let Some((stored, inspection)) = self.source.inspect_stored(sequence) else {
            return false;
        };
        self.read_layers(sequence, &inspection, announced);
        let frame = inspection
            .spatial
            .or(stored.is_padding().then(SpatialFrame::default));
        let Some((frame, next)) = frame.zip(self.next) else {
            return false;
        };
        let packet = Placed {
            stored,
            frame,
            layers: frame.needed_by << self.lowest & self.active,
        };
        let mut numbers = [None; SPATIAL_LAYERS_MAX];
        if sequence >= next {
            self.reserve(next..sequence, &packet);
            numbers = self.take_numbers(packet.layers, 1);
            self.next = Some(sequence + 1);
            if !stored.is_padding() {
                self.newest = Some(packet);
            }
        } else if let Some(gap) = self.gaps.iter().find(|gap| gap.missing.contains(&sequence)) {
            let offset = sequence - gap.missing.start;
            numbers = gap.reserved.map(|first| Some(first? + offset));
        }
        for (layer, number) in numbers.into_iter().enumerate() {
            let is_padding = packet.layers & 1 << layer == 0;
            let ends_layer = frame.is_end && usize::from(frame.layer + self.lowest) == layer;
            if self.active & 1 << layer == 0 {
                continue;
            }
            parts.extend(number.map(|number| Part {
                layer,
                sequence: number,
                source: sequence,
                marker: !is_padding && (stored.marker || ends_layer),
                is_padding,
            }));
        }
        true
    }

    /// Follows the layers that a packet declares. They move among the track's layers only at a key
    /// frame.
    fn read_layers(&mut self, sequence: u64, inspection: &Inspection, announced: &[Layer]) {
        let single = inspection.is_key_frame.then_some(SpatialLayers {
            count: 1,
            active: 1,
            ..SpatialLayers::default()
        });
        let Some(layers) = inspection.layers.or(single) else {
            return;
        };
        if sequence <= self.declared_in {
            return;
        }
        if inspection.is_key_frame {
            self.lowest = lowest_layer(&layers, announced);
            self.next.get_or_insert(sequence);
        }
        self.active = layers.active << self.lowest & ALL_LAYERS;
        self.declared_in = sequence;
    }

    /// Keeps numbers for the `missing` packets before `after`, in each stream that may need them.
    fn reserve(&mut self, missing: Range<u64>, after: &Placed) {
        if missing.is_empty() {
            return;
        }
        let layers = self
            .newest
            .map_or(ALL_LAYERS, |before| layers_between(&before, after));
        let reserved = self.take_numbers(layers, missing.end - missing.start);
        if self.gaps.len() == GAPS_MAX {
            self.gaps.pop_front();
        }
        self.gaps.push_back(Gap { missing, reserved });
    }

    /// Takes `count` numbers from each stream in the bitmask `layers`, and returns the first ones.
    fn take_numbers(&mut self, layers: u8, count: u64) -> [Option<u64>; SPATIAL_LAYERS_MAX] {
        std::array::from_fn(|layer| {
            (layers & 1 << layer != 0).then(|| {
                self.numbers[layer] += count;
                self.numbers[layer] - count
            })
        })
    }
}

/// Returns the bitmask of the layers that may need the packets between two packets.
fn layers_between(before: &Placed, after: &Placed) -> u8 {
    let is_same_picture = before.stored.timestamp == after.stored.timestamp;
    let numbers = before.stored.frame_number.zip(after.stored.frame_number);
    let frames_apart = match numbers {
        _ if after.stored.is_padding() => None,
        Some((before, after)) => Some(after.wrapping_sub(before)),
        None => is_same_picture.then(|| after.frame.layer.wrapping_sub(before.frame.layer).into()),
    };
    let unless = |is_whole: bool, layers: u8| if is_whole { 0 } else { layers };
    match frames_apart {
        Some(0) => before.layers,
        // The first packet of a key frame may be missing, and declare other layers.
        Some(1) if is_same_picture || after.stored.is_frame_start => {
            unless(before.frame.is_end, before.layers)
                | unless(after.stored.is_frame_start, after.layers)
        }
        _ => ALL_LAYERS,
    }
}

/// Returns the track's layer for spatial layer 0. The top spatial layer gets the announced quality
/// with the nearest size, because an encoder leaves out layers that would be too small.
fn lowest_layer(layers: &SpatialLayers, announced: &[Layer]) -> u8 {
    let area = |size: Size| (u64::from(size.width) * u64::from(size.height)).max(1);
    let top = layers.sizes[usize::from(layers.count - 1)].map_or(u64::from(u32::MAX), area);
    let nearest = announced.iter().min_by_key(|layer| {
        let own = area(layer.size);
        own.max(top).saturating_mul(16) / own.min(top)
    });
    let count_max = SPATIAL_LAYERS_MAX as u8;
    let above = nearest.map_or(count_max, |layer| (layer.quality as u8 + 1).min(count_max));
    above.saturating_sub(layers.count)
}
