//! The router's state for one peer connection: inbound streams, outbound SDP media sections and
//! congestion control.

use std::cell::Cell;
use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

use flotilla_model::id::TrackSid;
use flotilla_model::track::Kind;
use indexmap::IndexMap;
use slab::Slab;

use crate::bwe::Estimator;
use crate::codec::Codec;
use crate::forward::quality::QualityMeter;
use crate::forward::track::{Track, hash_of};
use crate::id::PeerId;
use crate::index::IdMap;
use crate::parameters::SendSection;
use crate::peer::snapshot::SentStream;
use crate::receive::demux::Demux;
use crate::rtp::twcc::Arrivals;
use crate::send::redundancy::Redundancy;
use crate::send::stall::Stall;

/// Assumed RTT to a publisher, until the delay between a NACK and its retransmission has been
/// measured.
const RTT_DEFAULT: Duration = Duration::from_millis(100);
/// Reported loss in 1/256 from which a second counts as unstable: 25%, as in LiveKit.
const UNSTABLE_LOSS: u8 = 63;
/// Number of unstable seconds among the last 32 from which a path is unstable.
const UNSTABLE_SECONDS: u32 = 20;

/// For each of this many sections, a peer omits one periodic allocation, up to [`OMITTED_MAX`]. Congestion and
/// changes still cause an allocation at once.
const SECTIONS_PER_ALLOCATION: usize = 64;
const OMITTED_MAX: usize = 4;
/// See [`Peer::audio_checks`]. A new subscription of a muted track gets packets for six seconds.
const AUDIO_CHECKS: u8 = 8;

/// Leads from a media section to its subscription. Periodic work reads these instead of the larger sections.
pub struct Slot {
    /// The hash of the track's sid.
    pub hash: u64,
    /// The subscription's last known index in its track.
    hint: Cell<usize>,
    /// Audio or video.
    pub kind: Kind,
    /// Whether the codec is RED.
    pub is_red: bool,
    /// Whether the subscription exists and is enabled.
    pub is_enabled: bool,
    /// The SSRCs of the media and of its retransmissions.
    pub ssrcs: [u32; 2],
}

impl Slot {
    /// Creates the slot of a section.
    #[must_use]
    pub fn new(section: &SendSection) -> Self {
        Self {
            hash: hash_of(&section.track),
            hint: Cell::new(0),
            kind: section.kind,
            is_red: Codec::from_mime(&section.mime) == Codec::Red,
            is_enabled: false,
            ssrcs: [section.ssrc, section.rtx_ssrc],
        }
    }

    /// Returns the index of the slot's track, and that of the subscription of `peer` in it.
    #[must_use]
    pub fn locate(
        &self,
        peer: PeerId,
        by_hash: &IdMap<u64, usize>,
        tracks: &Slab<Track>,
    ) -> Option<(usize, usize)> {
        let key = *by_hash.get(&self.hash)?;
        let track = &tracks[key];
        let hinted = track.subscriptions.get(self.hint.get());
        // A search would miss the CPU cache at each step.
        if hinted.is_none_or(|one| one.peer != peer) {
            self.hint.set(track.find_subscription(peer).ok()?);
        }
        Some((key, self.hint.get()))
    }
}

/// The receiver reports of all of a client's subscriptions.
#[derive(Default)]
pub struct Reception {
    /// The highest fraction lost, in 1/256.
    pub loss: u8,
    /// The same for video.
    pub video_loss: u8,
    /// The highest smoothed RTT.
    pub rtt: Option<Duration>,
    /// The lowest of the latest RTT samples.
    pub latest_rtt: Option<Duration>,
}

/// Routing state of one peer connection.
pub struct Peer {
    /// Sender SSRC of the RTCP feedback to this peer. Each home picks a new SSRC, because reusing
    /// one with the same SRTCP keys could repeat a nonce.
    pub ssrc: u32,
    /// Whether the transport is connected.
    pub is_connected: bool,
    /// Whether the peer is a recorder on this node, whose bandwidth has no limit.
    pub is_recorder: bool,
    /// Maps inbound SSRCs to tracks and layers.
    pub demux: Demux,
    /// Packet arrival times for TWCC feedback, if negotiated.
    pub arrivals: Option<Arrivals>,
    /// One of the peer's SSRCs, used as the media source in TWCC feedback.
    pub any_ssrc: u32,
    /// The SDP media sections on which the router sends tracks to the client.
    pub sections: IndexMap<TrackSid, SendSection>,
    /// One entry for each of `sections`, in the same order.
    pub slots: Vec<Slot>,
    /// Maps each outbound media or RTX SSRC to the hash of its track's sid.
    pub sent: IdMap<u32, u64>,
    /// Whether a stream is paused for lack of send credit.
    pub has_blocked: bool,
    /// The periodic allocations to omit before the next one.
    omitted_allocations: u8,
    /// For how many further checkpoint intervals an audio stream may differ from the standby's copy.
    pub audio_checks: u8,
    /// What the client has reported on its subscriptions, while the router samples the quality.
    pub reception: Reception,
    /// Outbound RTP state from the previous home, by SSRC. Each entry is applied once its subscription has a
    /// negotiated media section.
    pub restored_streams: IdMap<u32, SentStream>,
    /// When the connection was restored on this node.
    pub restored_at: Option<Instant>,
    /// By SSRC, the last state of each outbound stream that another track may continue, and its time.
    pub kept_streams: IdMap<u32, (Instant, SentStream)>,
    /// The bandwidth estimate, from the first video section on.
    pub estimator: Option<Box<Estimator>>,
    /// The id of the transport-cc extension on outbound video, if negotiated.
    pub transport_cc: Option<u8>,
    /// The video pause of a client that reads its TCP connection too slowly.
    pub stall: Stall,
    /// Whether the client gets delayed copies of its audio.
    pub redundancy: Redundancy,
    /// Measures the connection quality.
    pub quality: QualityMeter,
    /// When the next receiver report is due.
    pub report_at: Instant,
    /// Last REMB estimate sent to the peer, in bits per second.
    pub remb_bps: u64,
    /// The RTT from the peer's receiver reports, or from its answer to an RRTR.
    pub reported_rtt: Option<Duration>,
    /// Whether the peer's receiver reports give the RTT, so that it needs no RRTR.
    pub has_reports: bool,
    /// When the next RRTR is due.
    pub reference_time_at: Instant,
    rtt: Option<Duration>,
    /// One bit for each of the last 32 seconds, set if the loss was high.
    unstable: u32,
}

impl Peer {
    /// Creates the state of a peer connection that is not yet established or negotiated.
    #[must_use]
    pub fn new(now: Instant, rng: &mut impl Rng) -> Self {
        Self {
            ssrc: rng.random_range(1..u32::MAX),
            is_connected: false,
            is_recorder: false,
            demux: Demux::default(),
            arrivals: None,
            any_ssrc: 0,
            sections: IndexMap::new(),
            slots: Vec::new(),
            sent: IdMap::default(),
            has_blocked: false,
            omitted_allocations: 0,
            audio_checks: 0,
            reception: Reception::default(),
            restored_streams: IdMap::default(),
            restored_at: None,
            kept_streams: IdMap::default(),
            estimator: None,
            transport_cc: None,
            stall: Stall::default(),
            redundancy: Redundancy::default(),
            quality: QualityMeter::default(),
            report_at: now,
            remb_bps: 0,
            reported_rtt: None,
            has_reports: false,
            reference_time_at: now,
            rtt: None,
            unstable: 0,
        }
    }

    /// Returns whether this periodic allocation includes the peer.
    pub fn take_allocation_turn(&mut self) -> bool {
        let left = self.omitted_allocations.checked_sub(1);
        let next = (self.slots.len() / SECTIONS_PER_ALLOCATION).min(OMITTED_MAX);
        self.omitted_allocations = left.unwrap_or(next as u8);
        left.is_none()
    }

    /// Records that a subscription has begun, changed or ended.
    pub fn handle_change(&mut self, track: &TrackSid, is_enabled: bool) {
        self.expect_audio_change();
        if let Some(index) = self.sections.get_index_of(track) {
            self.slots[index].is_enabled = is_enabled;
        }
    }

    /// Makes the next checkpoints compare all streams.
    pub const fn expect_audio_change(&mut self) {
        self.audio_checks = AUDIO_CHECKS;
    }

    /// Returns the smoothed RTT, measured from NACK to retransmission.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        self.rtt.unwrap_or(RTT_DEFAULT)
    }

    /// Returns the RTT for statistics.
    #[must_use]
    pub fn measured_rtt(&self) -> Option<Duration> {
        self.reported_rtt.or(self.rtt)
    }

    /// Adds a sample to the smoothed RTT.
    pub fn update_rtt(&mut self, sample: Duration) {
        self.rtt = Some(self.rtt.map_or(sample, |rtt| (rtt * 7 + sample) / 8));
    }

    /// Records the reported loss in 1/256; call once a second. Returns true if the path is
    /// unstable, and then starts a new measurement.
    pub fn note_loss(&mut self, fraction_lost: u8) -> bool {
        self.unstable = (self.unstable << 1) | u32::from(fraction_lost >= UNSTABLE_LOSS);
        let is_unstable = self.unstable.count_ones() >= UNSTABLE_SECONDS;
        if is_unstable {
            self.unstable = 0;
        }
        is_unstable
    }

    /// Returns whether the peer has no media sections in either direction.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.demux.sections().is_empty() && self.sections.is_empty()
    }
}
