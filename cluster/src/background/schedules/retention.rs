//! Decides which runs of a schedule have expired. The rules are those of `restic forget`. Pure.

use std::collections::BTreeSet;

use blixard_api::schedule::Retention;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::state::schedule::RunData;

/// Names the hour, day, week, month or year of a local time.
type Period = fn(DateTime) -> (i16, i16, i8);

/// The runs that retention does not keep. `runs` are in the order in which they began. That order counts
/// instead of their times, so the newest run stays even if the clock was set back.
///
/// The rules choose among the sound runs alone, so that no other run displaces one. Another run stays while
/// the rules would choose it among all, or while it has the newest usable copy of a disk.
pub fn expired<'a>(runs: &'a [RunData], keep: &Retention, zone: &TimeZone, now_ms: u64) -> Vec<&'a RunData> {
    if keep.keeps_all() {
        return Vec::new();
    }
    let times = |only_sound: bool| -> Vec<u64> {
        runs.iter().rev().filter(|run| run.is_sound || !only_sound).map(|run| run.at_ms).collect()
    };
    let mut among_sound = kept(&times(true), keep, zone, now_ms).into_iter();
    let among_all = kept(&times(false), keep, zone, now_ms);
    let (mut expired, mut newer_disks, mut has_newer_sound) = (Vec::new(), BTreeSet::new(), false);
    for (run, is_chosen) in runs.iter().rev().zip(among_all) {
        let stays = if run.is_sound {
            among_sound.next().unwrap_or(true) || !has_newer_sound
        } else {
            is_chosen || (!has_newer_sound && run.usable.iter().any(|disk| !newer_disks.contains(disk)))
        };
        has_newer_sound |= run.is_sound;
        newer_disks.extend(run.usable.iter().copied());
        expired.extend((!stays).then_some(run));
    }
    expired
}

/// For each of these times, the newest first, whether a rule keeps it.
fn kept(times: &[u64], keep: &Retention, zone: &TimeZone, now_ms: u64) -> Vec<bool> {
    let periods: [(u32, Period); 5] = [
        (keep.hourly, |time| (time.year(), time.day_of_year(), time.hour())),
        (keep.daily, |time| (time.year(), time.day_of_year(), 0)),
        (keep.weekly, |time| {
            let week = time.date().iso_week_date();
            (week.year(), 0, week.week())
        }),
        (keep.monthly, |time| (time.year(), 0, time.month())),
        (keep.yearly, |time| (time.year(), 0, 0)),
    ];
    let mut rules = periods.map(|(left, period)| (left, period, None));
    // A time in the future is from a wrong clock, and must not make all others look old.
    let latest_ms = times.iter().copied().filter(|at_ms| *at_ms <= now_ms).max().unwrap_or(0);
    let is_kept = |(position, at_ms): (usize, &u64)| {
        let moment = i64::try_from(*at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let Some(time) = moment.map(|moment| zone.to_datetime(moment)) else { return true };
        let mut stays = u32::try_from(position).is_ok_and(|position| position < keep.last)
            || (keep.within_ms > 0 && at_ms.saturating_add(keep.within_ms) > latest_ms);
        // A rule that has not used up its count also keeps the oldest run.
        let is_oldest = position + 1 == times.len();
        for (left, period, last) in &mut rules {
            let own = Some(period(time));
            if *left > 0 && (own != *last || is_oldest) {
                (*left, *last, stays) = (*left - 1, own, true);
            }
        }
        stays
    };
    times.iter().enumerate().map(is_kept).collect()
}

#[cfg(test)]
#[path = "retention_test.rs"]
mod tests;
