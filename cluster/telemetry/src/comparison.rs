//! Leaves parts of the node out, so that `blixard-bench costs` can measure what they cost. This works only in
//! a build with the feature `comparisons`, which is never installed.

use std::sync::LazyLock;

/// A part that the variable `LEAVE_OUT` can name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// `audit`: the audit log.
    Audit,
    /// `telemetry`: counters, histograms and the log of requests.
    Telemetry,
}

static LEFT_OUT: LazyLock<Option<Part>> = LazyLock::new(|| match std::env::var("LEAVE_OUT").as_deref() {
    Ok("audit") => Some(Part::Audit),
    Ok("telemetry") => Some(Part::Telemetry),
    _ => None,
});

/// Whether this process runs without the part.
pub fn leaves_out(part: Part) -> bool {
    cfg!(feature = "comparisons") && *LEFT_OUT == Some(part)
}
