//! Router statistics for metrics and the admin interface. [`crate::forward::Router::stats`] copies
//! them from the live state on request.

use std::net::SocketAddr;
use std::time::Duration;

use flotilla_model::id::{Epoch, NodeId, TrackSid};
use flotilla_model::track::{Kind, Quality};
use flotilla_model::unit::{Bitrate, Size};

use crate::discard::DiscardCounts;
use crate::id::PeerId;

mod sample;

pub use sample::{Counts, Hop, HopSample, LayerReason, Measured, TrackSample};

/// The bytes of a peer connection that no [`HopSample`] has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Transferred {
    /// RTP packets and data messages from the client.
    pub received: u64,
    /// Data messages to the client.
    pub sent_data: u64,
}

/// A snapshot of the router's statistics.
#[derive(Clone, Debug, Default)]
pub struct Stats {
    /// Tracks that are published or relayed here, in no particular order.
    pub tracks: Vec<TrackStats>,
    /// One entry per track and local subscriber.
    pub subscriptions: Vec<SubscriptionStats>,
    /// One entry per relayed track and destination node.
    pub relays: Vec<RelayStats>,
    /// Relay links to other nodes.
    pub links: Vec<LinkStats>,
    /// Total packets that this node forwarded as the intermediate node of a detour.
    pub transit_packets: u64,
    /// Discarded packets, by reason.
    pub discards: DiscardCounts,
    /// Traffic since the router started, including ended tracks, subscriptions and relays.
    pub traffic: Traffic,
}

/// Monotonic RTP traffic counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traffic {
    /// Distinct packets received from publishers and other nodes.
    pub received_packets: u64,
    /// Payload bytes received, excluding muted tracks.
    pub received_bytes: u64,
    /// Inbound packets that NACKs did not recover.
    pub received_packets_lost: u64,
    /// Packets sent to subscribers, excluding retransmissions.
    pub sent_packets: u64,
    /// Bytes sent to subscribers, including RTP headers.
    pub sent_bytes: u64,
    /// Packets retransmitted to subscribers.
    pub sent_retransmissions: u64,
    /// Parity packets and repeated audio packets sent on lossy relay links.
    pub relayed_redundant_packets: u64,
    /// Audio packets sent a second time to subscribers with bursty loss.
    pub sent_audio_copies: u64,
    /// Packets relayed to other nodes, excluding retransmissions.
    pub relayed_packets: u64,
    /// Payload bytes relayed to other nodes.
    pub relayed_bytes: u64,
}

impl std::ops::AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        self.received_packets += other.received_packets;
        self.received_bytes += other.received_bytes;
        self.received_packets_lost += other.received_packets_lost;
        self.sent_packets += other.sent_packets;
        self.sent_bytes += other.sent_bytes;
        self.sent_retransmissions += other.sent_retransmissions;
        self.relayed_redundant_packets += other.relayed_redundant_packets;
        self.sent_audio_copies += other.sent_audio_copies;
        self.relayed_packets += other.relayed_packets;
        self.relayed_bytes += other.relayed_bytes;
    }
}

/// Where a track comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrackSource {
    /// The track has subscribers but is not published yet.
    Pending,
    /// The track is published by a peer connection on this shard.
    Local(PeerId),
    /// The track is relayed from another node.
    Relay(NodeId),
}

/// Statistics of one track.
#[derive(Clone, Debug)]
pub struct TrackStats {
    /// The track's sid.
    pub track: TrackSid,
    /// Audio or video.
    pub kind: Kind,
    /// The origin of the track's packets.
    pub source: TrackSource,
    /// Publisher's epoch.
    pub epoch: Epoch,
    /// Whether the track is muted.
    pub is_muted: bool,
    /// The highest quality that any subscriber requests.
    pub wanted: Quality,
    /// Statistics of each simulcast layer, lowest quality first.
    pub layers: Vec<LayerStats>,
}

/// Receive statistics of one layer of a track.
#[derive(Clone, Debug)]
pub struct LayerStats {
    /// RTP stream id; empty without simulcast.
    pub rid: String,
    /// The layer's quality.
    pub quality: Quality,
    /// The video resolution, known after the first key frame.
    pub size: Option<Size>,
    /// Whether packets are currently arriving.
    pub is_live: bool,
    /// Number of media packets received, excluding duplicates.
    pub packets: u64,
    /// Payload bytes received.
    pub bytes: u64,
    /// The bitrate over about one second.
    pub bitrate: Bitrate,
    /// Packets never received.
    pub packets_lost: u64,
    /// Packets received by retransmission.
    pub packets_repaired: u64,
    /// Packets received twice.
    pub packets_duplicate: u64,
    /// Sequence numbers requested by NACK, including retries.
    pub nacks: u64,
    /// Key-frame requests sent.
    pub plis: u64,
    /// Key frames received.
    pub key_frames: u64,
    /// Interarrival jitter in RTP clock units (RFC 3550).
    pub jitter: u32,
}

/// Send statistics of one subscription.
#[derive(Clone, Debug)]
pub struct SubscriptionStats {
    /// The subscriber.
    pub peer: PeerId,
    /// The subscribed track.
    pub track: TrackSid,
    /// Quality of the simulcast layer being forwarded, or `Off` if no layer is forwarded.
    pub quality: Quality,
    /// Packets sent, excluding retransmissions.
    pub packets: u64,
    /// Bytes sent, including RTP headers but excluding SRTP overhead and retransmissions.
    pub bytes: u64,
    /// Sequence numbers that the subscriber requested by NACK.
    pub nacks: u64,
    /// Packets retransmitted.
    pub retransmissions: u64,
    /// Number of key frame requests from the subscriber.
    pub plis: u64,
    /// Number of simulcast layer switches.
    pub switches: u64,
    /// Cumulative number of lost packets, from the subscriber's receiver reports.
    pub packets_lost: u32,
    /// Fraction lost in the last receiver report, from 0 to 1.
    pub fraction_lost: f32,
    /// The smoothed RTT, computed from the subscriber's receiver reports.
    pub rtt: Option<Duration>,
}

/// Statistics of one track relayed to another node.
#[derive(Clone, Debug)]
pub struct RelayStats {
    /// The destination node.
    pub to: NodeId,
    /// The relayed track.
    pub track: TrackSid,
    /// Whether the destination node currently requests packets.
    pub is_active: bool,
    /// The highest quality that the destination node requests.
    pub wanted: Quality,
    /// Packets sent, excluding retransmissions.
    pub packets: u64,
    /// Payload bytes sent, excluding retransmissions.
    pub bytes: u64,
    /// Packets retransmitted.
    pub retransmissions: u64,
}

/// Statistics of the relay link to one node.
#[derive(Clone, Debug)]
pub struct LinkStats {
    /// The remote node.
    pub node: NodeId,
    /// The remote node's relay address.
    pub address: SocketAddr,
    /// Whether a ping on the link was answered within the last few seconds.
    pub is_up: bool,
    /// Whether it is down, and has had time to come up.
    pub has_timed_out: bool,
    /// The smoothed RTT, measured by pings on the link.
    pub rtt: Option<Duration>,
    /// Number of relay packets sent on this link.
    pub packets_sent: u64,
    /// Number of relay packets received on this link that passed authentication.
    pub packets_received: u64,
    /// Inbound packets lost, inferred from gaps in the packet counter.
    pub packets_lost: u64,
}
