//! What each hop has carried since the previous sample. A shard takes the samples every few seconds.
//!
//! A hop's loss and jitter are its own: they exclude what the hops before it have caused.

use std::time::Duration;

use flotilla_model::id::{NodeId, TrackSid};
use flotilla_model::media::ConnectionQuality;
use flotilla_model::track::{Kind, Quality, Source};
use flotilla_model::unit::Bitrate;
use minicbor::{Decode, Encode};

use crate::id::PeerId;

/// A network path that ends or begins at this shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Hop {
    /// From a publisher.
    Uplink(PeerId),
    /// From another node.
    Relay(NodeId),
    /// To a subscriber.
    Downlink(PeerId),
}

/// Packet and feedback counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Counts {
    /// Distinct RTP packets.
    pub packets: u64,
    /// Their payload bytes. A downlink also counts the RTP headers.
    pub bytes: u64,
    /// The packets of which it is known whether they arrived.
    pub expected: u64,
    /// Those of them whose first transmission was lost.
    pub lost: u64,
    /// Packets that arrived out of order. Only an uplink counts them.
    pub reordered: u64,
    /// Retransmitted packets. Only a downlink counts them.
    pub retransmitted: u64,
    /// Their bytes.
    pub retransmitted_bytes: u64,
    /// Sequence numbers that the receiver requested, including retries.
    pub nacks: u64,
    /// Key frame requests of the receiver, by PLI or FIR.
    pub plis: u64,
    /// The FIRs among them.
    pub firs: u64,
}

impl Counts {
    /// Replaces these totals by `totals`, and returns the increase.
    pub(crate) fn advance(&mut self, totals: Self) -> Self {
        totals.combine(std::mem::replace(self, totals), u64::saturating_sub)
    }

    fn combine(self, other: Self, apply: fn(u64, u64) -> u64) -> Self {
        Self {
            packets: apply(self.packets, other.packets),
            bytes: apply(self.bytes, other.bytes),
            expected: apply(self.expected, other.expected),
            lost: apply(self.lost, other.lost),
            reordered: apply(self.reordered, other.reordered),
            retransmitted: apply(self.retransmitted, other.retransmitted),
            retransmitted_bytes: apply(self.retransmitted_bytes, other.retransmitted_bytes),
            nacks: apply(self.nacks, other.nacks),
            plis: apply(self.plis, other.plis),
            firs: apply(self.firs, other.firs),
        }
    }
}

impl std::iter::Sum for Counts {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| {
            sum.combine(one, u64::saturating_add)
        })
    }
}

/// The measurements of a track or a hop in one interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct Measured {
    /// The increase of the counters.
    pub counts: Counts,
    /// The latest round-trip time.
    pub rtt: Option<Duration>,
    /// Interarrival jitter (RFC 3550 §6.4.1). For a relay, it is that of the link's pings.
    pub jitter: Option<Duration>,
    /// Whether nothing arrives although it should.
    pub is_silent: bool,
}

/// Why a hop carries no higher layer of a track.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub enum LayerReason {
    /// The publisher has no higher layer.
    #[n(0)]
    Highest,
    /// No receiver asks for a higher layer.
    #[n(1)]
    Requested,
    /// The subscriber's bandwidth allows no more.
    #[n(2)]
    Bandwidth,
    /// The node is still measuring the subscriber's bandwidth.
    #[n(3)]
    Probing,
    /// The publisher has stopped a higher layer, usually for lack of bandwidth or CPU time.
    #[n(4)]
    Stopped,
    /// The hop waits for its connection, a first packet or a key frame.
    #[n(5)]
    Waiting,
    /// The subscriber has disabled the track.
    #[n(6)]
    Disabled,
    /// The track is muted.
    #[n(7)]
    Muted,
}

/// One track on one hop.
#[derive(Clone, Debug)]
pub struct TrackSample {
    /// The track's sid.
    pub track: TrackSid,
    /// Audio or video.
    pub kind: Kind,
    /// The capture source.
    pub source: Source,
    /// On a relay, only the whole hop has a loss, a round-trip time and a jitter.
    pub measured: Measured,
    /// The highest layer that flows. Audio has `High` or `Off`.
    pub layer: Quality,
    /// Why it is no higher one.
    pub reason: LayerReason,
    /// Whether the track has left this hop.
    pub has_ended: bool,
}

/// One hop with its tracks.
#[derive(Clone, Debug, Default)]
pub struct HopSample {
    /// All tracks together. The jitter is that of audio, because frame sizes dominate that of video.
    pub measured: Measured,
    /// The bandwidth estimate of a downlink with video.
    pub estimate: Option<Bitrate>,
    /// The quality of a client's peer connection.
    pub quality: Option<ConnectionQuality>,
    /// Whether the shard's own thread has stalled. The shard sets it.
    pub has_stalled: bool,
    /// The tracks, including those that have ended in this interval.
    pub tracks: Vec<TrackSample>,
}
