//! Moments as text.

use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};

/// The date and time in UTC at these milliseconds of Unix time. Moments after the year 9999 have no form in
/// RFC 3339, and become the last one that has.
pub fn utc(ms: impl TryInto<i64>) -> DateTime {
    const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
    EPOCH.saturating_add(SignedDuration::from_millis(ms.try_into().unwrap_or(i64::MAX)))
}

/// A moment in milliseconds of Unix time as in RFC 3339, in UTC.
pub fn show(ms: u64) -> String {
    format!("{:.3}Z", utc(ms))
}

/// A moment as the name of a snapshot: `20261118-110640`. Such names sort by age.
pub fn name(ms: u64) -> String {
    utc(ms).strftime("%Y%m%d-%H%M%S").to_string()
}

#[cfg(test)]
mod tests {
    use super::{name, show};
    use crate::check_name;
    use crate::volume::check_volume_name;

    #[test]
    fn a_formatted_time_is_a_valid_name_of_vms_and_volumes() {
        assert_eq!(name(1_797_000_000_000), "20261211-144000");
        assert_eq!((check_volume_name(&name(0)), check_name(&name(0), false)), (Ok(()), Ok(())));
    }

    #[test]
    fn moments_are_in_utc_with_milliseconds() {
        assert_eq!(show(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(show(1_795_000_000_007), "2026-11-18T11:06:40.007Z");
        assert_eq!(show(u64::MAX), "9999-12-31T23:59:59.999Z");
    }
}
