//! The owner and mode that a guest has given to a user's file, and the mode that the file has on the host.

use std::fmt;

use libc::{S_IFDIR, S_IFMT, S_IFREG, S_ISGID, S_ISUID, S_IXGRP};
use serde::{Deserialize, Serialize};
use virtiofsd::fuse::{Attr, SetattrIn, SetattrValid};
use virtiofsd::soft_idmap::Id;

/// A mode without the kind of file.
pub const PERMISSIONS: u32 = 0o7777;

/// Who may do what with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

impl Owner {
    pub fn of(file: &Attr) -> Self {
        Self { uid: file.uid.into_inner(), gid: file.gid.into_inner(), mode: file.mode & PERMISSIONS }
    }

    /// The owner of a new file in a `folder`. Its mode still includes the kind of file.
    pub fn inheriting(self, folder: Self) -> Self {
        let mode = self.mode & PERMISSIONS;
        match (folder.mode & S_ISGID, self.mode & S_IFMT) {
            (0, _) => Self { mode, ..self },
            (_, S_IFDIR) => Self { gid: folder.gid, mode: mode | S_ISGID, ..self },
            _ => Self { gid: folder.gid, mode, ..self },
        }
    }

    /// The owner after a change of attributes.
    pub fn changed(self, to: &SetattrIn, valid: SetattrValid) -> Self {
        let pick = |part, new, old| if valid.contains(part) { new } else { old };
        // Without the group's right to execute, the set-gid bit grants nothing.
        let privileges = if self.mode & S_IXGRP == 0 { S_ISUID } else { S_ISUID | S_ISGID };
        let mode = pick(SetattrValid::KILL_SUIDGID, self.mode & !privileges, self.mode);
        Self {
            uid: pick(SetattrValid::UID, to.uid.into_inner(), self.uid),
            gid: pick(SetattrValid::GID, to.gid.into_inner(), self.gid),
            mode: pick(SetattrValid::MODE, to.mode & PERMISSIONS, mode),
        }
    }
}

/// The host's permissions for a guest's `mode`, which includes the kind of file. The user keeps access to the
/// file, because the guest's root expects to have it.
pub fn on_host(mode: u32) -> u32 {
    match mode & S_IFMT {
        S_IFDIR => mode & 0o1777 | 0o700,
        S_IFREG => mode & 0o1777 | 0o600,
        _ => mode & 0o777,
    }
}

/// What is stored for a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub guest: Owner,
    /// The file's permissions on the host at that time.
    pub host_mode: u32,
}

impl Record {
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let mut parts = str::from_utf8(bytes).ok()?.split(':');
        let mut next = |radix| u32::from_str_radix(parts.next()?, radix).ok();
        let guest = Owner { uid: next(10)?, gid: next(10)?, mode: next(8)? & PERMISSIONS };
        Some(Self { guest, host_mode: next(8)? })
    }

    /// What the guest sees of a file that has `host_mode` now. A later `chmod` on the host wins.
    pub fn shown(self, host_mode: u32) -> Owner {
        if host_mode == self.host_mode { self.guest } else { Owner { mode: host_mode, ..self.guest } }
    }
}

impl fmt::Display for Record {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Owner { uid, gid, mode } = self.guest;
        write!(out, "{uid}:{gid}:{mode:o}:{:o}", self.host_mode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_record_is_read_until_the_host_changes_the_mode() {
        let record = Record::parse(b"999:70:4500:700").unwrap();
        assert_eq!(record.to_string(), "999:70:4500:700");
        assert_eq!(record.shown(0o700), Owner { uid: 999, gid: 70, mode: 0o4500 });
        assert_eq!(record.shown(0o755), Owner { uid: 999, gid: 70, mode: 0o755 });
        for damaged in [&b""[..], b"1:2:3", b"1:2:9:7", b"-1:2:3:4", b"\xff"] {
            assert_eq!(Record::parse(damaged), None);
        }
    }

    #[test]
    fn no_mode_makes_a_privileged_program_or_locks_the_user_out() {
        for mode in 0..=PERMISSIONS {
            assert_eq!(on_host(S_IFREG | mode) & 0o6600, 0o600);
            assert_eq!(on_host(S_IFDIR | mode) & 0o6700, 0o700);
            assert_eq!(on_host(S_IFREG | mode) & 0o177, mode & 0o177);
        }
    }
}
