//! What users of this host may do at the node's own socket: everything, unless the node's settings limit them
//! or one of their groups.

use std::collections::BTreeSet;
use std::ffi::CString;
use std::fmt;
use std::os::fd::AsFd;
use std::sync::Arc;

use blixard_api::rights::{PROJECTS_MAX, Rights, Role};
use blixard_api::{ProjectName, check_name};
use blixard_ipc::peer::{self, Peer};
use nix::unistd::{Group, User, getgrouplist};
use serde::de::{Deserializer, Unexpected};
use serde::{Deserialize, de};

/// The rights of a user or a group, as the node's settings have them.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Fields")]
pub struct Entry {
    who: Who,
    rights: Rights,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Who {
    User(Id),
    Group(Id),
}

/// A name stays a name until somebody connects, because its number may belong to somebody else by then.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged, expecting = "a name or a number is needed")]
enum Id {
    Number(u32),
    Name(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    #[serde(default)]
    user: Option<Id>,
    #[serde(default)]
    group: Option<Id>,
    role: Role,
    #[serde(default, deserialize_with = "projects")]
    projects: Vec<ProjectName>,
}

impl TryFrom<Fields> for Entry {
    type Error = &'static str;

    fn try_from(fields: Fields) -> Result<Self, Self::Error> {
        let who = match (fields.user, fields.group) {
            (Some(user), None) => Who::User(user.normal()),
            (None, Some(group)) => Who::Group(group.normal()),
            _ => return Err("needs either a user or a group"),
        };
        Ok(Self { who, rights: Rights { role: fields.role, projects: fields.projects } })
    }
}

impl Id {
    /// Numbers may be written as text.
    fn normal(self) -> Self {
        match self {
            Self::Name(name) => name.parse().map_or(Self::Name(name), Self::Number),
            number @ Self::Number(_) => number,
        }
    }
}

impl Who {
    /// The number of the user or group, or `None` if this host has none of this name.
    fn number(&self) -> Result<Option<u32>, nix::Error> {
        match self {
            Self::User(Id::Number(number)) | Self::Group(Id::Number(number)) => Ok(Some(*number)),
            Self::User(Id::Name(name)) => Ok(User::from_name(name)?.map(|user| user.uid.as_raw())),
            Self::Group(Id::Name(name)) => Ok(Group::from_name(name)?.map(|group| group.gid.as_raw())),
        }
    }
}

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, id) = match self {
            Self::User(id) => ("user", id),
            Self::Group(id) => ("group", id),
        };
        match id {
            Id::Number(number) => write!(f, "{kind} {number}"),
            Id::Name(name) => write!(f, "{kind} {name:?}"),
        }
    }
}

fn projects<'de, D: Deserializer<'de>>(value: D) -> Result<Vec<ProjectName>, D::Error> {
    let projects = Vec::<ProjectName>::deserialize(value)?;
    // Without projects a role applies to the whole cluster. An empty list looks like the opposite.
    if projects.is_empty() || projects.len() > PROJECTS_MAX {
        let possible = format!("1 to {PROJECTS_MAX} projects; without this field the role applies to all");
        return Err(de::Error::invalid_length(projects.len(), &possible.as_str()));
    }
    for project in &projects {
        check_name(project, false)
            .map_err(|form| de::Error::invalid_value(Unexpected::Str(project), &form.as_str()))?;
    }
    Ok(projects)
}

/// A user of this host who has connected to the node's socket, as the kernel reports them.
#[derive(Debug, Clone)]
pub struct LocalUser {
    /// The user's number.
    pub uid: u32,
    /// The group of the process.
    gid: u32,
    /// The supplementary groups of the process.
    groups: Arc<BTreeSet<u32>>,
}

impl LocalUser {
    /// Returns the user at the other end of a socket.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn of(socket: &impl AsFd) -> Result<Self, nix::Error> {
        let peer = Peer::of(socket)?;
        let groups = peer::groups(socket)?.into_iter().collect();
        Ok(Self { uid: peer.uid, gid: peer.gid, groups: Arc::new(groups) })
    }

    /// Adds the groups that the host's files give the user, because a process can give up groups before it
    /// connects. Returns false if the user is not in /etc/passwd. This may block.
    fn complete(&mut self) -> Result<bool, nix::Error> {
        let Some(user) = User::from_uid(self.uid.into())? else { return Ok(false) };
        let name = CString::new(user.name).map_err(|_| nix::Error::EINVAL)?;
        let groups = getgrouplist(&name, user.gid)?;
        Arc::make_mut(&mut self.groups).extend(groups.into_iter().map(|group| group.as_raw()));
        // Where a daemon such as nscd runs, the lookup also finds names of user namespaces.
        is_listed(self.uid)
    }
}

fn is_listed(uid: u32) -> Result<bool, nix::Error> {
    let users = std::fs::read("/etc/passwd")
        .map_err(|error| nix::Error::try_from(error).unwrap_or(nix::Error::EIO))?;
    let has_uid = |line: &[u8]| {
        let field = line.split(|byte| *byte == b':').nth(2);
        field.and_then(|field| str::from_utf8(field).ok()?.parse::<u32>().ok()) == Some(uid)
    };
    Ok(users.split(|byte| *byte == b'\n').any(has_uid))
}

/// The name of a user, or their number if they have none. This may block.
///
/// # Errors
/// The users of this host cannot be read.
pub fn name_of(uid: u32) -> Result<String, nix::Error> {
    Ok(User::from_uid(uid.into())?.map_or_else(|| uid.to_string(), |user| user.name))
}

/// The rights of a user of this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalRights {
    /// Everything.
    All,
    /// The sum of these. Nothing if there are none.
    Limited(Arc<[Rights]>),
    /// None, because an entry names this user or group, which does not exist on this host. The entry may be
    /// meant for the user who asks.
    Unclear(String),
}

/// Returns the rights of a user. Those of several entries add up. This may block.
///
/// # Errors
/// The users or groups of this host cannot be read.
pub fn rights_of(entries: &[Entry], mut user: LocalUser) -> Result<LocalRights, nix::Error> {
    if entries.is_empty() || user.uid == 0 {
        return Ok(LocalRights::All);
    }
    let is_listed = user.complete()?;
    let numbers: Vec<Option<u32>> =
        entries.iter().map(|entry| entry.who.number()).collect::<Result<_, _>>()?;
    Ok(decide(entries, &numbers, &user, is_listed))
}

/// Logs a warning for each entry with a name that this host does not have. This may block.
pub fn warn_of_unknown(entries: &[Entry]) {
    for entry in entries.iter().filter(|entry| entry.who.number() == Ok(None)) {
        tracing::warn!(
            "socket-access names the {}, which does not exist on this host. Until the entry is corrected or \
             removed, users without an entry have no rights",
            entry.who
        );
    }
}

/// Decides by the numbers that the names of the entries have now.
fn decide(entries: &[Entry], numbers: &[Option<u32>], user: &LocalUser, is_listed: bool) -> LocalRights {
    let applies = |(entry, number): &(&Entry, &Option<u32>)| match (&entry.who, number) {
        (Who::User(_), Some(uid)) => *uid == user.uid,
        (Who::Group(_), Some(gid)) => *gid == user.gid || user.groups.contains(gid),
        (_, None) => false,
    };
    let applying = entries.iter().zip(numbers).filter(applies);
    let rights: Vec<Rights> = applying.map(|(entry, _)| entry.rights.clone()).collect();
    if rights.iter().any(|rights| rights.allow_everywhere(Role::Operator)) {
        return LocalRights::All;
    }
    // Members of a group can give it to other users by a set-group-ID program.
    let has_own_group = user.groups.contains(&user.gid);
    // Most users can start processes with other numbers, which have no names, in a user namespace. Otherwise
    // those would have more rights than the user.
    if !rights.is_empty() || !is_listed || !has_own_group {
        return LocalRights::Limited(rights.into());
    }
    // The name may be misspelt, or its user or group was renamed or deleted. Otherwise those whom the entry
    // should limit would have all rights now.
    let unknown = entries.iter().zip(numbers).find(|(_, number)| number.is_none());
    unknown.map_or(LocalRights::All, |(entry, _)| LocalRights::Unclear(entry.who.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize)]
    struct Settings {
        access: Vec<Entry>,
    }

    fn entries(text: &str) -> Vec<Entry> {
        toml::from_str::<Settings>(text).unwrap().access
    }

    fn rights(entries: &[Entry], uid: u32, groups: &[u32]) -> LocalRights {
        let gid = 4_100_000_009;
        let groups = Arc::new(groups.iter().copied().chain([gid]).collect());
        rights_of(entries, LocalUser { uid, gid, groups }).unwrap()
    }

    #[test]
    fn rights_of_several_entries_add_up_and_root_and_others_keep_all() {
        let list = entries(
            "[[access]]\nuser = \"1\"\nrole = \"viewer\"\n\
             [[access]]\ngroup = \"4100000001\"\nrole = \"user\"\nprojects = [\"web\"]\n\
             [[access]]\ngroup = \"4100000002\"\nrole = \"operator\"\n",
        );
        let viewer = Rights { role: Role::Viewer, projects: vec![] };
        let user = Rights { role: Role::User, projects: vec!["web".into()] };
        // Every Linux host has names for the users 1 and 2.
        assert_eq!(rights(&list, 1, &[]), LocalRights::Limited([viewer.clone()].into()));
        assert_eq!(rights(&list, 2, &[4_100_000_001]), LocalRights::Limited([user.clone()].into()));
        assert_eq!(rights(&list, 1, &[4_100_000_001]), LocalRights::Limited([viewer, user].into()));
        assert_eq!(rights(&list, 1, &[4_100_000_002]), LocalRights::All);
        assert_eq!(rights(&list, 2, &[]), LocalRights::All);
        assert_eq!(rights(&list, 0, &[4_100_000_001]), LocalRights::All);
    }

    #[test]
    fn neither_a_process_without_its_groups_nor_one_of_an_unknown_user_has_more_rights() {
        let user = User::from_uid(1.into()).unwrap().unwrap();
        let list = entries(&format!("[[access]]\ngroup = \"{}\"\nrole = \"viewer\"\n", user.gid));
        let viewer = Rights { role: Role::Viewer, projects: vec![] };
        assert_eq!(rights(&list, 1, &[]), LocalRights::Limited([viewer].into()));
        assert_eq!(rights(&list, 4_100_000_003, &[]), LocalRights::Limited([].into()));
        assert_eq!(rights(&[], 4_100_000_003, &[]), LocalRights::All);
    }

    #[test]
    fn a_user_with_the_group_of_a_program_has_no_rights_without_an_entry() {
        let list = entries("[[access]]\nuser = 1\nrole = \"viewer\"\n");
        let user = LocalUser { uid: 2, gid: 4_100_000_009, groups: Arc::default() };
        assert_eq!(rights_of(&list, user).unwrap(), LocalRights::Limited([].into()));
        assert_eq!(rights(&list, 2, &[]), LocalRights::All);
    }

    #[test]
    fn an_entry_for_an_unknown_group_takes_the_rights_of_users_without_an_entry() {
        let list = entries(
            "[[access]]\ngroup = \"no group\"\nrole = \"viewer\"\n\
             [[access]]\nuser = 1\nrole = \"viewer\"\n",
        );
        let viewer = Rights { role: Role::Viewer, projects: vec![] };
        assert_eq!(rights(&list, 0, &[]), LocalRights::All);
        assert_eq!(rights(&list, 1, &[]), LocalRights::Limited([viewer].into()));
        // The entry may be for a group of this user that was renamed.
        assert_eq!(rights(&list, 2, &[]), LocalRights::Unclear("group \"no group\"".into()));
        assert_eq!(rights(&list, 4_100_000_003, &[]), LocalRights::Limited([].into()));
    }

    #[test]
    fn the_next_user_with_the_number_of_a_deleted_one_does_not_get_its_rights() {
        let list = entries(
            "[[access]]\nuser = \"anna\"\nrole = \"operator\"\n\
             [[access]]\ngroup = 7\nrole = \"viewer\"\n",
        );
        let user = LocalUser { uid: 1000, gid: 7, groups: Arc::new([7].into()) };
        let viewer = Rights { role: Role::Viewer, projects: vec![] };
        assert_eq!(decide(&list, &[Some(1000), Some(7)], &user, true), LocalRights::All);
        assert_eq!(decide(&list, &[None, Some(7)], &user, true), LocalRights::Limited([viewer].into()));
    }

    #[test]
    fn wrong_entries_are_refused_with_their_line_and_what_is_possible() {
        for (entry, line, possible) in [
            ("user = true\nrole = \"user\"", 2, "a name or a number"),
            ("user = \"1\"\nrole = \"boss\"", 3, "`viewer`, `user`, `operator`"),
            ("user = \"1\"\nrole = \"user\"\nproject = \"web\"", 4, "`projects`"),
            ("user = \"1\"\nrole = \"user\"\nprojects = []", 4, "1 to 64 projects"),
            ("user = \"1\"\nrole = \"user\"\nprojects = [\"A b\"]", 4, "letters"),
            ("user = \"1\"", 1, "`role`"),
            ("role = \"user\"", 1, "either a user or a group"),
            ("user = \"1\"\ngroup = \"1\"\nrole = \"user\"", 1, "either a user or a group"),
        ] {
            let error =
                toml::from_str::<Settings>(&format!("[[access]]\n{entry}\n")).unwrap_err().to_string();
            assert!(error.contains(&format!("line {line},")) && error.contains(possible), "{entry}: {error}");
        }
    }
}
