//! When jobs, backups and snapshots are due: schedules as in cron, in a time zone.
//!
//! Daylight saving is handled as in Vixie cron. A time that the clocks skip comes when they have been set
//! forward, and one that comes twice counts once. Schedules with `*` or a step for minutes or hours follow
//! the elapsed time instead.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::time_zone;

/// Longest text of a schedule in bytes.
const TEXT_MAX: usize = 200;
/// How far new rules of a time zone can move a planned time, in milliseconds.
const SHIFT_MS_MAX: u64 = 3 * 3_600_000;
/// The length of a day in milliseconds.
const DAY_MS: u64 = 24 * 3_600_000;
/// What is possible, for messages.
const FORMS: &str = "five fields are needed, for example \"0 3 * * *\" (minute, hour, day of the month, month, day of the week), \
    or @hourly, @daily, @weekly, @monthly or @yearly";

/// A schedule in its time zone.
#[derive(Debug, Clone)]
pub struct Schedule {
    cron: Cron,
    zone: TimeZone,
}

/// Which part of a schedule is wrong, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScheduleError {
    /// The times.
    Times(String),
    /// The time zone.
    Zone(String),
}

impl Schedule {
    /// Reads a schedule. Without a time zone it is in UTC.
    ///
    /// # Errors
    /// What is wrong, with the possible forms.
    pub fn new(text: &str, zone: Option<&str>) -> Result<Self, ScheduleError> {
        let zone = zone.map_or(Ok(TimeZone::UTC), |name| {
            let form =
                || format!("there is no time zone {name:?}; names such as Europe/Berlin and UTC are allowed");
            time_zone::find(name).ok_or_else(|| ScheduleError::Zone(form()))
        })?;
        if text.len() > TEXT_MAX {
            return Err(ScheduleError::Times(format!("at most {TEXT_MAX} characters are allowed; {FORMS}")));
        }
        let parser = CronParser::builder()
            .seconds(Seconds::Disallowed)
            .year(Year::Disallowed)
            .fixed_time_rule(FixedTimeRule::NoWildcard)
            .build();
        let cron = parser.parse(text).map_err(|error| {
            ScheduleError::Times(format!("{text:?} is not a schedule ({error}): {FORMS}"))
        })?;
        Ok(Self { cron, zone })
    }

    /// The first time after this moment, both in milliseconds of Unix time; `None` if there is none.
    pub fn next(&self, after_ms: u64) -> Option<u64> {
        let after = Timestamp::from_millisecond(i64::try_from(after_ms).ok()?).ok()?;
        let next = self.cron.find_next_occurrence(&after.to_zoned_datetime(self.zone.clone()), false).ok()?;
        u64::try_from(next.timestamp().as_millisecond()).ok().filter(|next| *next > after_ms)
    }

    /// Its time zone.
    pub fn zone(&self) -> &TimeZone {
        &self.zone
    }

    /// Whether it has more than 24 times within a day. All days with times have the same ones, so the first
    /// 50 times after any moment show that.
    pub fn is_frequent(&self, after_ms: u64) -> bool {
        let times: Vec<u64> =
            std::iter::successors(self.next(after_ms), |last| self.next(*last)).take(50).collect();
        // A day is an hour shorter when the clocks are set forward.
        times.iter().zip(times.iter().skip(24)).any(|(first, last)| last - first < DAY_MS - 3_600_000)
    }

    /// The time that replaces one which was planned with other rules of the time zone; `None` if the planned
    /// time is still right. The result is the nearest time, even if that has passed: the next one after now
    /// could leave out a run, or repeat one.
    pub fn corrected(&self, planned_ms: u64) -> Option<u64> {
        if self.next(planned_ms.saturating_sub(1)) == Some(planned_ms) {
            return None;
        }
        let first = self.next(planned_ms.saturating_sub(SHIFT_MS_MAX + 1));
        let times = std::iter::successors(first, |last| self.next(*last).filter(|_| *last < planned_ms));
        let nearest = times.min_by_key(|time| time.abs_diff(planned_ms))?;
        (1..=SHIFT_MS_MAX).contains(&nearest.abs_diff(planned_ms)).then_some(nearest)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BERLIN: Option<&str> = Some("Europe/Berlin");

    fn ms(text: &str) -> u64 {
        u64::try_from(text.parse::<Timestamp>().unwrap().as_millisecond()).unwrap()
    }

    /// The next times in UTC.
    fn next(text: &str, zone: Option<&str>, after: &str, count: usize) -> Vec<String> {
        let schedule = Schedule::new(text, zone).unwrap();
        let times = std::iter::successors(schedule.next(ms(after)), |last| schedule.next(*last));
        times.take(count).map(|time| blixard_api::moment::show(time).replace(":00.000Z", "")).collect()
    }

    #[test]
    fn times_names_steps_and_ranges_are_those_of_cron() {
        let after = "2026-12-21T12:00:00Z";
        for (text, expected) in [
            ("0 3 * * *", "2026-12-22T03:00"),
            ("@daily", "2026-12-22T00:00"),
            ("@hourly", "2026-12-21T13:00"),
            ("@weekly", "2026-12-27T00:00"),
            ("@yearly", "2027-01-01T00:00"),
            ("*/20 9-17 * * mon-fri", "2026-12-21T12:20"),
            ("30 6 1 JAN,jul *", "2027-01-01T06:30"),
            ("0 0 * * 7", "2026-12-27T00:00"),
            ("0 0 13 * fri", "2026-12-25T00:00"),
            ("0 0 29 2 *", "2028-02-29T00:00"),
        ] {
            assert_eq!(next(text, None, after, 1), [expected], "{text}");
        }
    }

    #[test]
    fn a_fixed_time_occurs_once_a_day_when_daylight_saving_time_changes() {
        let days = next("30 2 * * *", BERLIN, "2026-03-28T00:00:00Z", 3);
        assert_eq!(
            days,
            ["2026-03-28T01:30", "2026-03-29T01:00", "2026-03-30T00:30"],
            "03:00 instead of 02:30"
        );
        let days = next("30 2 * * *", BERLIN, "2026-10-24T00:00:00Z", 3);
        assert_eq!(days, ["2026-10-24T00:30", "2026-10-25T00:30", "2026-10-26T01:30"]);
        let hours = next("0 * * * *", BERLIN, "2026-10-24T23:30:00Z", 3);
        assert_eq!(
            hours,
            ["2026-10-25T00:00", "2026-10-25T01:00", "2026-10-25T02:00"],
            "each hour that passes"
        );
    }

    #[test]
    fn a_time_that_was_planned_with_other_rules_moves_to_the_nearest_one() {
        let schedule = Schedule::new("0 3 * * *", BERLIN).unwrap();
        for planned in ["2026-01-15T01:00:00Z", "2026-01-15T02:30:00Z", "2026-01-15T05:00:00Z"] {
            assert_eq!(schedule.corrected(ms(planned)), Some(ms("2026-01-15T02:00:00Z")), "{planned}");
        }
    }

    #[test]
    fn times_around_a_change_of_the_clocks_need_no_correction() {
        for text in ["30 2 * * *", "0,30 1-3 * * *", "*/20 * * * *", "15 */2 * * *"] {
            let schedule = Schedule::new(text, BERLIN).unwrap();
            for begin in ["2026-03-28T22:00:00Z", "2026-10-24T22:00:00Z"].map(ms) {
                for after in (begin..).step_by(300_000).take(72) {
                    assert_eq!(schedule.corrected(schedule.next(after).unwrap()), None, "{text} {after}");
                }
            }
        }
    }

    #[test]
    fn invalid_schedules_are_refused_with_the_valid_forms() {
        for wrong in [
            "",
            "daily",
            "* * * *",
            "0 0 3 * * *",
            "60 * * * *",
            "* * * * xyz",
            "@reboot",
            "@every 5m",
            "*/0 * * * *",
        ] {
            let error = Schedule::new(wrong, None).unwrap_err();
            assert!(
                matches!(&error, ScheduleError::Times(text) if text.contains("0 3 * * *")),
                "{wrong}: {error:?}"
            );
        }
        assert!(Schedule::new(&"1,".repeat(200), None).is_err());
        assert!(matches!(Schedule::new("@daily", Some("Berlin")), Err(ScheduleError::Zone(_))));
        assert!(Schedule::new("@daily", Some("europe/berlin")).is_ok());
    }

    #[test]
    fn only_a_schedule_with_more_than_24_times_a_day_is_frequent() {
        let (rare, frequent) = (
            ["@hourly", "0 0-23 * * *", "*/30 9-17 * * *", "@yearly"],
            ["* * * * *", "0,30 * * * *", "*/2 3 * * sun"],
        );
        for after in ["2026-03-28T12:00:00Z", "2026-10-24T12:00:00Z", "2026-12-27T02:50:00Z"].map(ms) {
            for text in rare.into_iter().chain(frequent) {
                let found = Schedule::new(text, BERLIN).unwrap().is_frequent(after);
                assert_eq!(found, frequent.contains(&text), "{text} {after}");
            }
        }
    }

    #[test]
    fn a_schedule_that_never_matches_does_not_cause_an_endless_search() {
        assert_eq!(Schedule::new("0 0 31 2 *", None).unwrap().next(ms("2026-01-01T00:00:00Z")), None);
    }

    proptest! {
        #[test]
        fn the_next_time_is_the_first_later_minute_that_fits(
            minute in 0_i8..60, hour in 0_i8..24, day in prop::option::of(1_i8..29),
            zone in prop::sample::select(vec!["UTC", "Europe/Berlin", "America/New_York", "Asia/Kolkata", "Australia/Lord_Howe"]),
            after_ms in 1_400_000_000_000_u64..1_700_000_000_000,
        ) {
            let text = format!("{minute} {hour} {} * *", day.map_or("*".to_owned(), |day| day.to_string()));
            let schedule = Schedule::new(&text, Some(zone)).unwrap();
            let next = schedule.next(after_ms).unwrap();
            prop_assert!(next > after_ms && next.is_multiple_of(60_000));
            let local =
                |at: u64| schedule.zone().to_datetime(Timestamp::from_millisecond(at.try_into().unwrap()).unwrap());
            let fits = |at: u64| {
                let time = local(at);
                time.minute() == minute && time.hour() == hour && day.is_none_or(|day| time.day() == day)
            };
            // When the clocks skip the time, the first minute after that counts.
            let skipped = local(next).duration_since(local(next - 60_000)).as_secs() > 60;
            prop_assert!(fits(next) || skipped, "{text} {zone}: {}", local(next));
            // No earlier day is left out: only times that come twice are passed over.
            let first = (after_ms / 60_000 + 1) * 60_000;
            let earlier = (first..next).step_by(60_000).take(3 * 24 * 60).find(|at| fits(*at));
            prop_assert!(earlier.is_none_or(|at| fits(at - 3_600_000) || fits(at - 1_800_000)), "{text} {zone}");
        }
    }
}
