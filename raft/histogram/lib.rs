//! Stands in for the crate `base2histogram`, in which openraft counts the sizes of its batches.
//!
//! Without its feature `runtime-stats`, openraft never shows what it counted. The first histogram of
//! the original fills tables of 26 MB, which is more than the rest of an idle node takes. Here are the
//! names that openraft compiles against; they keep nothing. See
//! `docs/adr/2026-12-24-idle-memory.md`.

use std::fmt::{self, Display};

/// Forgets what it is told.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Histogram<T = ()>(T);

impl Histogram {
    /// An empty histogram.
    #[must_use]
    pub const fn new() -> Self {
        Self(())
    }

    /// Takes a value and forgets it.
    pub const fn record(&mut self, _value: u64) {}

    /// The same for a value that came several times.
    pub const fn record_n(&mut self, _value: u64, _count: u64) {}

    /// All zeros.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// Values below which a share of all recorded values lies, in per cent; `p0_1` means 0.1 %.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[expect(missing_docs, reason = "the names say it")]
pub struct PercentileStats {
    /// How many values were recorded.
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

impl Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// An empty chart.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// An empty chart.
    #[must_use]
    pub const fn new() -> Self {
        Self
    }

    /// The same chart.
    #[must_use]
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }
}

impl Display for AsciiChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}
