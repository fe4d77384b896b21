//! The rules of time zones: from the host's files, or else the built-in ones.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use jiff::tz::{TimeZone, TimeZoneDatabase};

/// Where hosts have their zone files, unless `TZDIR` names a folder. NixOS uses the second one.
const FOLDERS: [&str; 2] = ["/usr/share/zoneinfo", "/etc/zoneinfo"];
/// Most bytes of a zone file that are read. Real ones have less than 4 KiB.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// The zone with this name, in upper or lower case. Each call reads the host's file again.
///
/// Only built-in names are accepted, because every node may have to evaluate the name. The folder of one host
/// also has names such as `localtime`.
pub fn find(name: &str) -> Option<TimeZone> {
    let built_in = TimeZoneDatabase::bundled().get(name).ok()?;
    let name = built_in.iana_name()?;
    let chosen = std::env::var_os("TZDIR").filter(|folder| !folder.is_empty());
    let folders = chosen.map_or_else(|| FOLDERS.map(PathBuf::from).into(), |folder| vec![folder.into()]);
    for file in folders.iter().map(|folder| folder.join(name)) {
        match read(name, &file) {
            Ok(zone) => return Some(zone),
            Err(error) => tracing::debug!(file = %file.display(), "cannot read the time zone: {error}"),
        }
    }
    Some(built_in)
}

fn read(name: &str, file: &Path) -> io::Result<TimeZone> {
    let mut bytes = Vec::new();
    File::open(file)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    TimeZone::tzif(name, &bytes).map_err(io::Error::other)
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
