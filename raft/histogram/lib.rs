//! A no-op replacement for `base2histogram`, which openraft uses for batch size statistics.
//!
//! openraft never reports these without its `runtime-stats` feature. The original crate allocates
//! 26 MB of tables, more than the rest of an idle node. This stub provides only the API that
//! openraft compiles against. See `docs/adr/2026-12-24-idle-memory.md`.

use std::fmt::{self, Display};

/// A histogram that records nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Histogram<T = ()>(T);

impl Histogram {
    /// Creates the stub histogram.
    #[must_use]
    pub const fn new() -> Self {
        Self(())
    }

    /// Discards the sample.
    pub const fn record(&mut self, _value: u64) {}

    /// Discards the repeated sample.
    pub const fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns statistics that are all zero.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// Percentiles of the recorded values. `p0_1` is the 0.1th percentile.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[expect(missing_docs, reason = "the field names are the percentiles")]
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

/// A stub of the `base2histogram` chart type. It renders nothing.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// Creates the stub chart.
    #[must_use]
    pub const fn new() -> Self {
        Self
    }

    /// Ignores the histogram and returns the chart unchanged.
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
