//! Users and groups of the image, by name or number, as an OCI image names them
//! (OCI image specification, config.md, property `User`; formats: passwd(5), group(5)).

use std::io::Read;
use std::path::Path;

/// Most bytes read of `/etc/passwd` or `/etc/group`.
const FILE_MAX: u64 = 1 << 20;
/// Maximum number of supplementary groups of a process (`NGROUPS_MAX` of limits.h).
const GROUPS_MAX: usize = 65536;

/// Who a program runs as.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// User id.
    pub uid: u32,
    /// Group id.
    pub gid: u32,
    /// Supplementary groups, including `gid`.
    pub groups: Vec<u32>,
    /// Home directory.
    pub home: String,
}

impl Identity {
    /// Adds groups by name or number. Names are looked up below `root`.
    ///
    /// # Errors
    /// A group does not exist.
    pub fn with_groups(mut self, root: &Path, names: &[String]) -> Result<Self, UserError> {
        let known = if names.is_empty() { String::new() } else { read(&root.join("etc/group")) };
        for name in names {
            self.groups.push(group_id(&known, name)?);
        }
        self.groups.sort_unstable();
        self.groups.dedup();
        Ok(self)
    }
}

/// A user or group that cannot be found.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UserError {
    /// The name is not in the image's `/etc/passwd`.
    #[error("user {0:?} is not in /etc/passwd of the image")]
    NoUser(String),
    /// The name is not in the image's `/etc/group`.
    #[error("group {0:?} is not in /etc/group of the image")]
    NoGroup(String),
}

/// Looks up `user[:group]` in the files below `root`. A missing file counts as empty.
///
/// # Errors
/// The files do not contain a name.
pub fn look_up(root: &Path, spec: &str) -> Result<Identity, UserError> {
    identity(spec, &read(&root.join("etc/passwd")), &read(&root.join("etc/group")))
}

/// Returns the name of a user in the files below `root`.
pub fn name_of(root: &Path, uid: u32) -> Option<String> {
    let passwd = read(&root.join("etc/passwd"));
    passwd_entries(&passwd).find(|entry| entry.uid == uid).map(|entry| entry.name.to_owned())
}

/// The names of users and groups.
pub struct Names {
    passwd: String,
    group: String,
}

impl Names {
    /// Reads the files below `root`.
    pub fn read(root: &Path) -> Self {
        Self { passwd: read(&root.join("etc/passwd")), group: read(&root.join("etc/group")) }
    }

    /// The name of a user, or else its number.
    pub fn user(&self, uid: u32) -> String {
        passwd_entries(&self.passwd).find(|e| e.uid == uid).map_or_else(|| uid.to_string(), |e| e.name.into())
    }

    /// The name of a group, or else its number.
    pub fn group(&self, gid: u32) -> String {
        group_entries(&self.group).find(|g| g.gid == gid).map_or_else(|| gid.to_string(), |g| g.name.into())
    }
}

fn read(path: &Path) -> String {
    let mut bytes = vec![];
    if let Ok(file) = crate::regular::open(path) {
        // After a read error, use the part that was read.
        let _partly = file.take(FILE_MAX).read_to_end(&mut bytes);
    }
    String::from_utf8_lossy_owned(bytes)
}

/// Numbers that the kernel accepts as an id: -1 means "unchanged" to setuid(2) and its relatives.
fn number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|n| *n != u32::MAX)
}

fn identity(spec: &str, passwd: &str, group: &str) -> Result<Identity, UserError> {
    let (user, wanted_group) = match spec.split_once(':') {
        Some((user, group)) => (user, Some(group).filter(|g| !g.is_empty())),
        None => (spec, None),
    };
    let user = if user.is_empty() { "0" } else { user };
    let entry = passwd_entries(passwd)
        .find(|e| e.name == user)
        .or_else(|| number(user).and_then(|uid| passwd_entries(passwd).find(|e| e.uid == uid)));
    let uid = match &entry {
        Some(entry) => entry.uid,
        None => number(user).ok_or_else(|| UserError::NoUser(user.into()))?,
    };
    let own_group = entry.as_ref().map_or(0, |e| e.gid);
    let mut groups = vec![];
    let gid = match wanted_group {
        Some(name) => group_id(group, name)?,
        None => {
            let name = entry.as_ref().map_or("", |e| e.name);
            groups.extend(group_entries(group).filter(|g| g.has(name)).map(|g| g.gid));
            own_group
        }
    };
    groups.push(gid);
    groups.sort_unstable();
    groups.dedup();
    groups.truncate(GROUPS_MAX);
    let home = entry.map(|e| e.home).filter(|h| h.starts_with('/')).unwrap_or("/").to_owned();
    Ok(Identity { uid, gid, groups, home })
}

fn group_id(group: &str, name: &str) -> Result<u32, UserError> {
    let found = group_entries(group).find(|g| g.name == name).map(|g| g.gid);
    found.or_else(|| number(name)).ok_or_else(|| UserError::NoGroup(name.into()))
}

struct PasswdEntry<'a> {
    name: &'a str,
    uid: u32,
    gid: u32,
    home: &'a str,
}

fn passwd_entries(text: &str) -> impl Iterator<Item = PasswdEntry<'_>> {
    text.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let (name, _password) = (fields.next()?, fields.next()?);
        let (uid, gid) = (number(fields.next()?)?, number(fields.next()?)?);
        let (_comment, home) = (fields.next()?, fields.next()?);
        Some(PasswdEntry { name, uid, gid, home })
    })
}

struct GroupEntry<'a> {
    name: &'a str,
    gid: u32,
    members: &'a str,
}

impl GroupEntry<'_> {
    fn has(&self, user: &str) -> bool {
        !user.is_empty() && self.members.split(',').any(|member| member == user)
    }
}

fn group_entries(text: &str) -> impl Iterator<Item = GroupEntry<'_>> {
    text.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let (name, _password) = (fields.next()?, fields.next()?);
        let gid = number(fields.next()?)?;
        Some(GroupEntry { name, gid, members: fields.next().unwrap_or("") })
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nbroken line\nweb:x:33:34:,,,:/var/www:/bin/false\n\
        1000:x:2000:2000::/odd:/bin/sh\n";
    const GROUP: &str = "root:x:0:\nweb:x:34:\nvideo:x:44:other,web\naudio:x:29:webb\n";

    fn ids(spec: &str) -> (u32, u32, Vec<u32>, String) {
        let i = identity(spec, PASSWD, GROUP).unwrap();
        (i.uid, i.gid, i.groups, i.home)
    }

    #[test]
    fn the_default_user_is_root() {
        assert_eq!(ids(""), (0, 0, vec![0], "/root".into()));
    }

    #[test]
    fn a_user_name_sets_the_groups_and_the_home_directory() {
        assert_eq!(ids("web"), (33, 34, vec![34, 44], "/var/www".into()));
    }

    #[test]
    fn a_known_user_id_is_equivalent_to_its_name() {
        assert_eq!(ids("33"), ids("web"));
    }

    #[test]
    fn an_unknown_user_id_runs_in_group_0() {
        assert_eq!(ids("4242"), (4242, 0, vec![0], "/".into()));
    }

    #[test]
    fn an_explicit_group_replaces_all_others() {
        assert_eq!(ids("web:video"), (33, 44, vec![44], "/var/www".into()));
        assert_eq!(ids("7:9"), (7, 9, vec![9], "/".into()));
    }

    #[test]
    fn a_numeric_user_name_takes_precedence_over_the_id() {
        assert_eq!(ids("1000").0, 2000);
    }

    #[test]
    fn unknown_names_and_the_number_minus_one_are_refused() {
        assert_eq!(identity("nobody", PASSWD, GROUP), Err(UserError::NoUser("nobody".into())));
        assert_eq!(identity("web:nobody", PASSWD, GROUP), Err(UserError::NoGroup("nobody".into())));
        assert!(identity("4294967295", PASSWD, GROUP).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_files_never_panic(spec in ".{0,20}", passwd in ".{0,200}", group in "[a-z:0-9,\n]{0,200}") {
            let _any = identity(&spec, &passwd, &group);
        }
    }
}
