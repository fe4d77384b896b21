//! The values that all formats of metrics share.

/// One observation of a histogram, and the trace that it belongs to.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Exemplar {
    /// Id of the trace.
    pub trace: u128,
    /// The observed value.
    pub value: f64,
    /// When it was observed, in milliseconds of Unix time.
    pub at_ms: u64,
}

/// One bucket of a histogram.
#[derive(Debug, Clone, Copy)]
pub struct Bucket {
    /// Its upper bound. That of the last one is infinite.
    pub bound: f64,
    /// The number of values up to that bound.
    pub count: u64,
    /// One of the values of this bucket.
    pub exemplar: Option<Exemplar>,
}

/// Names and values of labels.
pub type Labels<'a> = &'a [(&'a str, &'a str)];

/// Converts milliseconds to seconds.
pub fn from_ms(ms: u64) -> f64 {
    ms as f64 / 1e3
}

/// Converts microseconds to seconds.
pub fn from_us(us: u64) -> f64 {
    us as f64 / 1e6
}
