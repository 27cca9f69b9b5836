//! A no-op stand-in for the part of the `base2histogram` crate that openraft calls.
//!
//! openraft always records batch sizes in histograms, but only its `runtime-stats` feature, which
//! is off, can read them. The published crate builds 27 MB of lookup tables for the first histogram
//! in a process. These types allocate nothing and discard every sample.
//!
//! openraft 0.10.2 and later record nothing without that feature, and do not need this crate.

use std::fmt;
use std::marker::PhantomData;

/// A histogram that is always empty. `T` is unused, and exists only because openraft passes it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Histogram<T = ()>(PhantomData<T>);

impl<T> Histogram<T> {
    /// Creates a histogram.
    #[must_use]
    pub fn new() -> Self {
        Self(PhantomData)
    }

    /// Discards a sample.
    pub fn record(&mut self, _value: u64) {}

    /// Discards several samples of the same value.
    pub fn record_n(&mut self, _value: u64, _count: u64) {}

    /// Returns the percentiles of an empty histogram: all zero.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats::default()
    }
}

/// The sample count and percentiles of a histogram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PercentileStats {
    /// Number of samples.
    pub samples: u64,
    /// The 0.1th percentile.
    pub p0_1: u64,
    /// The 1st percentile.
    pub p1: u64,
    /// The 5th percentile.
    pub p5: u64,
    /// The 10th percentile.
    pub p10: u64,
    /// The median.
    pub p50: u64,
    /// The 90th percentile.
    pub p90: u64,
    /// The 99th percentile.
    pub p99: u64,
    /// The 99.9th percentile.
    pub p99_9: u64,
}

impl fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not recorded")
    }
}

/// A chart of histograms that displays nothing.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    /// Creates a chart.
    #[must_use]
    pub fn new() -> Self {
        Self
    }

    /// Discards a named histogram.
    #[must_use]
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }
}
