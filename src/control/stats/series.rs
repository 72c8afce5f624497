//! A hop's measurements over time, in a fixed amount of memory, and the limits above which they are bad.
//!
//! A full series merges two neighbours. It thus covers a whole call, and its newest part has the finest resolution.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use flotilla_media::stats::{Hop, HopSample, LayerReason, Measured};
use flotilla_model::id::UnixMillis;
use minicbor::{Decode, Encode};

/// Maximum number of intervals in a series. One takes 72 bytes.
pub(super) const INTERVALS_MAX: usize = 48;
/// From this loss on, LiveKit's clients no longer call a connection excellent.
const BAD_LOSS_PERMILLE: u16 = 20;
/// Fewer lost packets in one sample say nothing about a rate.
const BAD_LOST_MIN: u32 = 3;
/// With this on both clients' hops, speech takes the 400 ms that ITU-T G.114 calls unacceptable.
const BAD_RTT_MS: u16 = 400;
/// A receiver then buffers several times as long.
const BAD_JITTER_MS: u16 = 50;

/// What is wrong with a hop, mildest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Debug)]
pub enum Symptom {
    /// The jitter is 50 ms or more.
    #[n(0)]
    Jitter,
    /// The round trip takes 400 ms or more.
    #[n(1)]
    Delay,
    /// The publisher has stopped a video layer that subscribers want.
    #[n(2)]
    StoppedLayers,
    /// The subscriber's bandwidth is too low for the video that it wants.
    #[n(3)]
    Bandwidth,
    /// The loss before repair is 2 % or more.
    #[n(4)]
    Loss,
    /// No packet arrives.
    #[n(5)]
    Silence,
    /// The node's own media thread has stalled for 400 ms or more, so the figures say little about the network.
    #[n(6)]
    Stall,
}

impl Symptom {
    /// All symptoms.
    pub const ALL: [Self; 7] = [
        Self::Jitter,
        Self::Delay,
        Self::StoppedLayers,
        Self::Bandwidth,
        Self::Loss,
        Self::Silence,
        Self::Stall,
    ];

    /// Returns the name in metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Jitter => "jitter",
            Self::Delay => "delay",
            Self::StoppedLayers => "stopped_layers",
            Self::Bandwidth => "bandwidth",
            Self::Loss => "loss",
            Self::Silence => "silence",
            Self::Stall => "stall",
        }
    }
}

/// The measurements of one or more samples. The counters are those of [`flotilla_media::stats::Counts`].
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Interval {
    /// The start of the first sample, on its node's clock.
    #[n(0)]
    pub start: UnixMillis,
    /// The end of the last sample.
    #[n(1)]
    pub end: UnixMillis,
    /// The time that the samples cover, without the gaps between them.
    #[n(2)]
    pub duration_ms: u32,
    /// Media bytes.
    #[n(3)]
    pub bytes: u64,
    /// Distinct RTP packets.
    #[n(4)]
    pub packets: u32,
    /// The packets of which it is known whether they arrived.
    #[n(5)]
    pub expected: u32,
    /// Those of them whose first transmission was lost.
    #[n(6)]
    pub lost: u32,
    /// Requested sequence numbers.
    #[n(7)]
    pub nacks: u32,
    /// Key frame requests.
    #[n(8)]
    pub plis: u32,
    /// The highest loss of a sample.
    #[n(9)]
    pub loss_permille_max: u16,
    /// The highest round-trip time.
    #[n(10)]
    pub rtt_ms: Option<u16>,
    /// The highest jitter.
    #[n(11)]
    pub jitter_ms: Option<u16>,
    /// The lowest bandwidth estimate.
    #[n(12)]
    pub estimate_bps: Option<u32>,
    /// The time that the samples with a symptom cover.
    #[n(13)]
    pub bad_ms: u32,
    /// The prevailing symptom.
    #[n(14)]
    pub symptom: Option<Symptom>,
}

impl Interval {
    pub(super) fn new(period: &Range<UnixMillis>, measured: &Measured) -> Self {
        let millis = |time: Duration| u16::try_from(time.as_millis()).unwrap_or(u16::MAX);
        let counts = &measured.counts;
        let lost = counts.lost.min(counts.expected);
        Self {
            start: period.start,
            end: period.end,
            duration_ms: clamp(period.end.0.saturating_sub(period.start.0)),
            bytes: counts.bytes,
            packets: clamp(counts.packets),
            expected: clamp(counts.expected),
            lost: clamp(lost),
            nacks: clamp(counts.nacks),
            plis: clamp(counts.plis),
            loss_permille_max: (lost * 1000 / counts.expected.max(1)) as u16,
            rtt_ms: measured.rtt.map(millis),
            jitter_ms: measured.jitter.map(millis),
            estimate_bps: None,
            bad_ms: 0,
            symptom: None,
        }
    }

    /// Converts a hop's sample, and finds its worst symptom.
    pub(super) fn of_hop(period: &Range<UnixMillis>, hop: Hop, sample: &HopSample) -> Self {
        let own = Self::new(period, &sample.measured);
        let has = |reason| {
            sample
                .tracks
                .iter()
                .any(|one| one.reason == reason && !one.has_ended)
        };
        let symptom = Symptom::ALL.into_iter().rfind(|symptom| match symptom {
            Symptom::Jitter => own.jitter_ms >= Some(BAD_JITTER_MS),
            Symptom::Delay => own.rtt_ms >= Some(BAD_RTT_MS),
            Symptom::StoppedLayers => matches!(hop, Hop::Uplink(_)) && has(LayerReason::Stopped),
            Symptom::Bandwidth => has(LayerReason::Bandwidth),
            Symptom::Loss => own.lost >= BAD_LOST_MIN && own.loss_permille_max >= BAD_LOSS_PERMILLE,
            Symptom::Silence => sample.measured.is_silent,
            Symptom::Stall => sample.has_stalled,
        });
        Self {
            estimate_bps: sample.estimate.map(|estimate| clamp(estimate.0)),
            bad_ms: if symptom.is_some() {
                own.duration_ms
            } else {
                0
            },
            symptom,
            ..own
        }
    }

    /// Returns the interval that covers both.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            start: self.start.min(other.start),
            end: self.end.max(other.end),
            duration_ms: self.duration_ms.saturating_add(other.duration_ms),
            bytes: self.bytes.saturating_add(other.bytes),
            packets: self.packets.saturating_add(other.packets),
            expected: self.expected.saturating_add(other.expected),
            lost: self.lost.saturating_add(other.lost),
            nacks: self.nacks.saturating_add(other.nacks),
            plis: self.plis.saturating_add(other.plis),
            loss_permille_max: self.loss_permille_max.max(other.loss_permille_max),
            rtt_ms: self.rtt_ms.max(other.rtt_ms),
            jitter_ms: self.jitter_ms.max(other.jitter_ms),
            estimate_bps: self
                .estimate_bps
                .into_iter()
                .chain(other.estimate_bps)
                .min(),
            bad_ms: self.bad_ms.saturating_add(other.bad_ms),
            symptom: (self.bad_ms, self.symptom)
                .max((other.bad_ms, other.symptom))
                .1,
        }
    }

    /// Returns the mean bitrate.
    #[must_use]
    pub fn bitrate_bps(&self) -> u64 {
        self.bytes
            .saturating_mul(8_000)
            .checked_div(self.duration_ms.into())
            .unwrap_or(0)
    }

    /// Returns the mean loss before repair, or `None` if the receiver has not reported it.
    #[must_use]
    pub fn loss_percent(&self) -> Option<f64> {
        (self.expected > 0).then(|| 100.0 * f64::from(self.lost) / f64::from(self.expected))
    }

    /// Whether the two have a moment in common.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.start < other.end && other.start < self.end
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} kbit/s", self.bitrate_bps() / 1000)?;
        if let Some(percent) = self.loss_percent() {
            write!(f, ", loss {percent:.1} %")?;
        }
        for (name, ms) in [("round trip", self.rtt_ms), ("jitter", self.jitter_ms)] {
            if let Some(ms) = ms {
                write!(f, ", {name} up to {ms} ms")?;
            }
        }
        Ok(())
    }
}

fn clamp(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Appends `newest`. A full series first merges the pair that is shortest for its age.
pub(super) fn push(series: &mut Vec<Interval>, newest: Interval) {
    if series.len() == INTERVALS_MAX {
        let cost = |at: &usize| {
            let since_start = |time: UnixMillis| time.0.saturating_sub(series[at - 1].start.0);
            since_start(series[*at].end) * 1024 / since_start(newest.end).max(1)
        };
        let at = (1..INTERVALS_MAX).min_by_key(cost).unwrap_or(1);
        let later = series.remove(at);
        series[at - 1] = series[at - 1].merge(later);
    } else if series.len() == series.capacity() {
        // Doubling would exceed the maximum.
        series.reserve_exact(INTERVALS_MAX / 8);
    }
    series.push(newest);
}
