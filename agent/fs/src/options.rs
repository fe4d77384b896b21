//! The command line.

use std::ffi::OsString;
use std::path::PathBuf;

const USAGE: &str = "usage: blixard-fs [--user UID:GID[,GID...] | --set-uid] [--socket PATH] FOLDER";

/// What the daemon serves, and with which rights.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Options {
    pub folder: PathBuf,
    /// Without it, standard input is the listening socket.
    pub socket: Option<PathBuf>,
    /// Without one, the daemon stays root of its user namespace, and gives files the guest's ids.
    pub user: Option<User>,
    /// Files may get the set-uid and set-gid bits, because no user of the host can reach them.
    pub allows_set_uid: bool,
}

/// A user of the host.
#[derive(Debug, PartialEq, Eq)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
}

impl User {
    fn parse(text: &str) -> Option<Self> {
        // To the kernel, the last number means "unchanged", which would be root.
        let id = |text: &str| text.parse().ok().filter(|id| *id != u32::MAX);
        let (uid, groups) = text.split_once(':')?;
        let groups: Vec<u32> = groups.split(',').map(id).collect::<Option<_>>()?;
        Some(Self { uid: id(uid)?, gid: *groups.first()?, groups })
    }
}

impl Options {
    /// The error is the usage.
    pub fn parse(mut words: impl Iterator<Item = OsString>) -> Result<Self, &'static str> {
        let mut options = Self::default();
        loop {
            let word = words.next().ok_or(USAGE)?;
            match word.to_str() {
                Some("--set-uid") => options.allows_set_uid = true,
                Some("--socket") => options.socket = Some(words.next().ok_or(USAGE)?.into()),
                Some("--user") => {
                    options.user = Some(words.next().and_then(|it| User::parse(it.to_str()?)).ok_or(USAGE)?);
                }
                Some(other) if other.starts_with('-') => return Err(USAGE),
                _ if words.next().is_some() || options.allows_set_uid && options.user.is_some() => {
                    return Err(USAGE);
                }
                _ => return Ok(Self { folder: word.into(), ..options }),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, &'static str> {
        Options::parse(line.split_whitespace().map(OsString::from))
    }

    #[test]
    fn the_first_group_is_the_primary_one() {
        let user = User { uid: 1000, gid: 100, groups: vec![100, 27] };
        assert_eq!(parse("--user 1000:100,27 /a").unwrap().user, Some(user));
    }

    #[test]
    fn a_doubtful_line_starts_no_daemon() {
        let users = ["--user 1 /a", "--user 1: /a", "--user 4294967295:1 /a", "--user 1:1 --set-uid /a"];
        for line in users.into_iter().chain(["", "/a --user 1:1", "--usr /a"]) {
            assert_eq!(parse(line), Err(USAGE), "{line}");
        }
    }
}
