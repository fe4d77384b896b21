//! The backups of the state that each node keeps in its own folder.
//!
//! A series is a folder with a base, which is a copy of all records, and the log entries that follow it
//! without a gap. It can be restored to any time of its [`Period`]. A gap in the log begins a new series.
//! Values are encrypted by the vault, and a series has the data keys only in their wrapped form.
//!
//! * `frames`: the checksums of the files
//! * `series`: the files of a series, and when it expires
//! * `writer`: extends the newest series, and begins new ones
//! * `replay`: builds the state of a chosen time

mod frames;
mod replay;
mod series;
#[cfg(test)]
mod tests;
mod writer;

pub use blixard_api::moment::show as moment;
use blixard_api::state_backup::Period;

pub use self::replay::{Replayed, Source, Until};
pub use self::series::{FOLDER, Head, Series, list};
pub(super) use self::writer::Archive;
pub use self::writer::Bases;

/// How many periods a message names.
const PERIODS_NAMED: usize = 5;

/// The same times as few periods, the oldest first.
pub fn merged(periods: impl IntoIterator<Item = Period>) -> Vec<Period> {
    let mut periods: Vec<Period> = periods.into_iter().collect();
    periods.sort_by_key(|period| period.from_ms);
    periods.dedup_by(|next, last| {
        let touches = next.from_ms <= last.until_ms;
        if touches {
            last.until_ms = last.until_ms.max(next.until_ms);
        }
        touches
    });
    periods
}

/// Chooses the backup for a time from a list whose newest backup is last. Any time after all periods gets
/// the newest one.
///
/// # Errors
/// There is none, or the time is in a gap or before the oldest backup.
pub fn choose<T>(all: &[T], period: impl Fn(&T) -> Period, at_ms: Option<u64>) -> anyhow::Result<&T> {
    let Some(newest) = all.last() else { anyhow::bail!("there is no backup of the cluster's state") };
    let Some(at_ms) = at_ms.filter(|at_ms| all.iter().any(|it| *at_ms <= period(it).until_ms)) else {
        return Ok(newest);
    };
    // The backup that ends first needs the least data, so an earlier time can avoid damage.
    let covering = all.iter().filter(|it| (period(it).from_ms..=period(it).until_ms).contains(&at_ms));
    covering.min_by_key(|it| period(it).until_ms).ok_or_else(|| {
        let mut near = merged(all.iter().map(&period));
        near.sort_by_key(|it| it.from_ms.abs_diff(at_ms).min(it.until_ms.abs_diff(at_ms)));
        near.truncate(PERIODS_NAMED);
        let texts: Vec<String> = merged(near)
            .iter()
            .map(|it| format!("{} to {}", moment(it.from_ms), moment(it.until_ms)))
            .collect();
        anyhow::anyhow!(
            "no backup has the cluster's state at {}; choose a time from {}",
            moment(at_ms),
            texts.join(", or from ")
        )
    })
}
