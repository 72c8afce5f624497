//! The router's state for one peer connection: inbound streams, outbound SDP media sections and
//! congestion control.

use std::time::{Duration, Instant};

use rand::{Rng, RngExt};

use crate::bwe::Estimator;
use crate::forward::quality::QualityMeter;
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
    pub sections: Vec<SendSection>,
    /// Maps each outbound media or RTX SSRC to the hash of its track's sid.
    pub sent: IdMap<u32, u64>,
    /// Outbound RTP state from the previous home. Each entry is applied once its subscription has a
    /// negotiated media section.
    pub restored_streams: Vec<SentStream>,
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
            sections: vec![],
            sent: IdMap::default(),
            restored_streams: Vec::new(),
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
