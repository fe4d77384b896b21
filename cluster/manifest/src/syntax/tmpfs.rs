//! Folders in memory, modes and sizes in bytes, as Docker writes them.

use blixard_api::attachments::Tmpfs;

use crate::local::folder::clean;

/// Parses `/PATH[:OPTION,...]`.
///
/// # Errors
/// What is possible.
pub fn parse_tmpfs(text: &str) -> Result<Tmpfs, String> {
    let (path, options) = text.split_once(':').unwrap_or((text, ""));
    let mut tmpfs = Tmpfs { path: clean(path)?, ..Tmpfs::default() };
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let id = |text: &str| text.parse::<u32>().map_err(|_| format!("{option:?} needs a number"));
        match option.split_once('=').unwrap_or((option, "")) {
            _ if Tmpfs::is_option(option) => tmpfs.options.push(option.into()),
            (word @ ("ro" | "rw"), "") => tmpfs.read_only = word == "ro",
            ("noexec" | "nosuid" | "nodev", "") => {
                tmpfs.options.retain(|other| option.strip_prefix("no") != Some(other.as_str()));
            }
            // These are the defaults, or mean nothing in memory.
            (
                "defaults" | "relatime" | "atime" | "diratime" | "sync" | "async" | "dirsync" | "nomand",
                "",
            ) => {}
            ("private" | "rprivate" | "noswap", "") => {}
            ("size", size) => tmpfs.size_bytes = Some(parse_bytes(size)?),
            ("mode", mode) => tmpfs.mode = Some(parse_mode(mode)?),
            ("uid", uid) => tmpfs.uid = Some(id(uid)?),
            ("gid", gid) => tmpfs.gid = Some(id(gid)?),
            _ => {
                return Err(format!(
                    "{option:?} is not possible; size, mode, uid, gid, ro, exec, suid and dev are"
                ));
            }
        }
    }
    Ok(tmpfs)
}

/// Parses octal permissions.
///
/// # Errors
/// What is possible.
pub fn parse_mode(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text.trim_start_matches("0o"), 8).ok().filter(|mode| *mode <= 0o7777);
    mode.ok_or_else(|| format!("{text:?} is not an octal mode such as 0440 or 1777"))
}

/// Parses a size such as `64m`, `1.5GB` or `4096`. Units are powers of 1024.
///
/// # Errors
/// What is possible.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let lower = text.to_ascii_lowercase();
    let bare = lower.strip_suffix("ib").or(lower.strip_suffix('b')).unwrap_or(&lower);
    let units = [('k', 10), ('m', 20), ('g', 30), ('t', 40), ('p', 50)];
    let unit = units.into_iter().find_map(|(unit, bits)| Some((bare.strip_suffix(unit)?, 1_u64 << bits)));
    let (number, factor) = unit.unwrap_or((bare, 1));
    let zero = if number.starts_with('.') { "0" } else { "" };
    super::units::times(&format!("{zero}{}", number.trim_end()), factor)
        .ok_or_else(|| format!("{text:?} is not a size such as 64m or 1g"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tmpfs_has_the_options_of_docker() {
        let tmpfs = parse_tmpfs("/run/:rw,exec,suid,nosuid,size=1.5kb,mode=770,uid=5").unwrap();
        let expected = r#"{"path":"/run","size_bytes":1536,"mode":504,"uid":5,"options":["exec"]}"#;
        assert_eq!(serde_json::to_string(&tmpfs).unwrap(), expected);
        for text in ["run", "/a:size=big", "/a:mode=999", "/a:uid=me", "/a:bind"] {
            assert!(parse_tmpfs(text).is_err(), "{text}");
        }
    }
}
