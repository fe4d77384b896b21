//! Whether memory or a disk will soon be full.

use std::fmt;

/// The newest samples are divided into this many periods.
const PERIODS: usize = 4;
/// Samples of a period. Their median ignores a short peak.
const PERIOD_SAMPLES: usize = 5;
/// Below this percentage, growth is not reported.
const GROWING_PERCENT: u64 = 85;
/// From this percentage on, it is reported without growth.
const FULL_PERCENT: u64 = 97;

/// Something that is nearly full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Filling {
    percent: u64,
    /// For how long it has grown, and when it is full at that rate, in milliseconds.
    growth: Option<(u64, u64)>,
}

/// Examines samples, each with its time and the bytes in use, newest first. Growth counts if each period was
/// fuller than the one before, and if the lowest of these rates fills the rest within `horizon_ms`. So a
/// single large step is no trend.
pub fn filling(
    samples: impl Iterator<Item = (u64, u64)>,
    size_bytes: u64,
    horizon_ms: u64,
) -> Option<Filling> {
    let samples: Vec<(u64, u64)> = samples.take(PERIODS * PERIOD_SAMPLES).collect();
    let periods: Vec<(u64, u64)> =
        samples.as_chunks::<PERIOD_SAMPLES>().0.iter().filter_map(|period| medians(period)).collect();
    let (&(newest_ms, usual_bytes), &(_, newest_bytes)) = periods.first().zip(samples.first())?;
    let used_bytes = usual_bytes.min(newest_bytes);
    let percent = used_bytes.saturating_mul(100).checked_div(size_bytes)?.min(100);
    let free_bytes = u128::from(size_bytes.saturating_sub(newest_bytes));
    let left_ms = |(newer, older): (&(u64, u64), &(u64, u64))| {
        let (passed_ms, grown_bytes) = (newer.0.checked_sub(older.0)?, newer.1.checked_sub(older.1)?);
        u64::try_from((free_bytes * u128::from(passed_ms)).checked_div(grown_bytes.into())?).ok()
    };
    let times: Option<Vec<u64>> = periods.iter().zip(periods.iter().skip(1)).map(left_ms).collect();
    let longest_ms = times.and_then(|times| times.into_iter().max());
    let grown_ms = periods.get(PERIODS - 1).map(|(oldest_ms, _)| newest_ms.saturating_sub(*oldest_ms));
    let growth = grown_ms.zip(longest_ms).filter(|(_, left_ms)| *left_ms <= horizon_ms);
    let least = if growth.is_some() { GROWING_PERCENT } else { FULL_PERCENT };
    (percent >= least).then_some(Filling { percent, growth })
}

fn medians(period: &[(u64, u64)]) -> Option<(u64, u64)> {
    let mut bytes: Vec<u64> = period.iter().map(|(_, bytes)| *bytes).collect();
    bytes.sort_unstable();
    let middle = period.len() / 2;
    Some((period.get(middle)?.0, *bytes.get(middle)?))
}

impl fmt::Display for Filling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} % full", self.percent)?;
        let Some((grown_ms, left_ms)) = self.growth else { return Ok(()) };
        let [grown, left] = [grown_ms, left_ms].map(|ms| ms.div_ceil(60_000).max(1));
        write!(f, " and has grown steadily for {grown} min; at that rate it is full within {left} min")
    }
}
