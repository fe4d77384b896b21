//! Moments as users of docker and kubectl give them.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::units::{milliseconds, now_ms, parse_duration};

/// What is accepted.
const FORMS: &str = "expected a time ago such as 10m or 1h30m, a date and time such as 2026-01-31T14:00:00Z, or seconds \
     of Unix time";
/// Dates and times without a zone, which are in that of this machine.
const LOCAL: [&str; 5] = ["%FT%T%.f", "%F %T%.f", "%FT%R", "%F %R", "%F"];

/// How far the clocks of this machine and of a host may differ, in milliseconds.
const SKEW_MS: u64 = 60_000;
/// A date without hyphens reads as seconds of Unix time below this moment in 2001.
const EARLIEST_MS: u64 = 1_000_000_000_000;

/// Parses a moment. Returns milliseconds of Unix time.
pub fn parse_moment(text: &str) -> Result<u64, String> {
    moment(text.trim(), now_ms()).ok_or_else(|| FORMS.into())
}

/// Parses the moment of a restore. A mistyped one in the future would silently select the newest data.
pub fn parse_past_moment(text: &str) -> Result<u64, String> {
    let at_ms = parse_moment(text)?;
    let shown = blixard_api::moment::show(at_ms);
    if at_ms > now_ms().saturating_add(SKEW_MS) {
        return Err(format!("this means {shown}, which is in the future; {FORMS}"));
    }
    if at_ms < EARLIEST_MS && seconds(text.trim()).is_some() {
        return Err(format!("as Unix time this means {shown}; {FORMS}"));
    }
    Ok(at_ms)
}

fn moment(text: &str, now_ms: u64) -> Option<u64> {
    if text == "now" {
        return Some(now_ms);
    }
    let ago = || parse_duration(text).ok().map(|ago| now_ms.saturating_sub(milliseconds(ago)));
    seconds(text).or_else(ago).or_else(|| date(text))
}

/// Seconds of Unix time, perhaps with a fraction: `1795000000.25`.
fn seconds(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number(whole) || !is_number(fraction) {
        return None;
    }
    let thousandths: String = fraction.chars().chain("000".chars()).take(3).collect();
    whole.parse::<u64>().ok()?.checked_mul(1000)?.checked_add(thousandths.parse().ok()?)
}

fn date(text: &str) -> Option<u64> {
    let local = || {
        let time = LOCAL.into_iter().find_map(|form| DateTime::strptime(form, text).ok())?;
        // When clocks are set back, the same time comes twice. This is the first one. A time that they skip
        // is refused.
        let zone = TimeZone::system();
        zone.to_timestamp(time).ok().filter(|moment| zone.to_datetime(*moment) == time)
    };
    text.parse::<Timestamp>().ok().or_else(local)?.as_millisecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_795_000_000_000;

    #[test]
    fn all_time_formats_of_docker_are_accepted() {
        for (text, ms) in [
            ("10m", NOW - 600_000),
            ("1h30m", NOW - 5_400_000),
            ("2d", NOW - 172_800_000),
            ("500ms", NOW - 500),
            ("now", NOW),
            ("1795000000", NOW),
            ("1795000000.25", NOW + 250),
            ("1795000000.123456789", NOW + 123),
            ("2026-11-18T11:06:40Z", NOW),
            ("2026-11-18T12:06:40.5+01:00", NOW + 500),
        ] {
            assert_eq!(moment(text, NOW), Some(ms), "{text}");
        }
        let local = |text| moment(text, NOW).unwrap();
        assert_eq!(local("2026-11-18T11:06:40"), local("2026-11-18 11:06:40.0"));
        assert_eq!(local("2026-11-18T00:00"), local("2026-11-18"));
        assert!(local("2026-11-18").abs_diff(NOW) < 3 * 86_400_000);
    }

    #[test]
    fn the_time_of_a_restore_is_neither_in_the_future_nor_a_date_without_hyphens() {
        let ahead = |ms: u64| blixard_api::moment::show(now_ms() + ms);
        for good in ["now", "2h", "2020-01-01", "1700000000", &ahead(30_000)] {
            assert!(parse_past_moment(good).is_ok(), "{good}");
        }
        for wrong in ["2999-01-01", "1700000000000", "20270102", &ahead(3_600_000)] {
            assert!(parse_past_moment(wrong).is_err_and(|text| text.contains("this means")), "{wrong}");
        }
    }

    #[test]
    fn invalid_times_are_refused_with_the_valid_forms() {
        for wrong in ["", "soon", "-5m", "5x", "m", "1.5", "2026-13-01", "99999999999999999999h", "1h30"] {
            let parsed = parse_moment(wrong);
            assert!(wrong == "1.5" || parsed.is_err_and(|text| text.contains("10m")), "{wrong}");
        }
    }
}
