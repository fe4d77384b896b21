//! The rules of time zones: from the host's files, or else the built-in ones.

use jiff::tz::{TimeZone, TimeZoneDatabase};

/// The zone with this name, in upper or lower case. Its rules may be five minutes older than the host's file.
///
/// Only built-in names are accepted, because every node may have to evaluate the name. The folder of one host
/// also has names such as `localtime`.
pub fn find(name: &str) -> Option<TimeZone> {
    let built_in = TimeZoneDatabase::bundled().get(name).ok()?;
    Some(jiff::tz::db().get(built_in.iana_name()?).unwrap_or(built_in))
}

/// Makes [`find`] read the host's files again.
pub fn refresh() {
    jiff::tz::db().reset();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_names_of_zones_are_found_and_other_files_are_not() {
        let built_in: Vec<_> = TimeZoneDatabase::bundled().available().map(|name| name.to_string()).collect();
        // Stored schedules may have any of the 597 names of tzdata 2025b, also the obsolete ones.
        assert!(built_in.len() >= 597, "{}", built_in.len());
        let obsolete = ["Europe/Kiev", "US/Pacific", "Asia/Calcutta", "CET", "EST5EDT", "Etc/GMT+5", "Zulu"];
        for name in built_in.iter().map(String::as_str).chain(obsolete) {
            assert!(find(name).is_some() && find(&name.to_lowercase()).is_some(), "{name}");
        }
        for wrong in ["", "Europe", "localtime", "Etc/Unknown", "right/UTC", "../zoneinfo/UTC"] {
            assert!(find(wrong).is_none(), "{wrong}");
        }
    }
}
