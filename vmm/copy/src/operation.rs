//! Single operations on the files and ports of a guest, and their answers. The [program](crate::program) in
//! the guest carries out one operation, as the user of its exec stream.
//!
//! Its output consists of records: `kind u8, length u32 LE, payload`. A record has an [`Answer`] as JSON, or
//! data. The last answer is [`Answer::Done`] or [`Answer::Failed`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::program::NAME;

/// The first argument. An older init does not know it.
const WORD: &str = "operation";
/// Length of the header of a record in bytes.
pub const HEADER: usize = 5;
/// Longest payload of a record in bytes.
pub const PAYLOAD_MAX: usize = 256 << 10;
/// Most entries of one listing.
pub const ENTRIES_MAX: usize = 50_000;
/// Most changes that a watcher keeps until a client fetches them.
pub const CHANGES_MAX: usize = 10_000;

/// What to do. A path may begin with `~`, or be relative to the working directory.
// An init must refuse an option of a newer host, because ignoring it would change the meaning.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Operation {
    /// Answers with the entry of this path.
    Stat(String),
    /// Answers with each entry below a folder. They are sorted by name, and a folder precedes its content.
    List {
        /// The folder.
        path: String,
        /// Levels of folders; 1 is the folder itself.
        depth: u32,
    },
    /// Answers with [`Answer::Opened`] and the data of this regular file.
    Read(String),
    /// Creates or overwrites a file, and creates its folders. After [`Answer::Ready`], standard input has
    /// records of data and then an empty one. Answers with the entry.
    Write {
        /// The file.
        path: String,
        /// Extended attributes to replace.
        attributes: Option<Attributes>,
    },
    /// Creates this folder and those above it, and answers with its entry.
    MakeFolder(String),
    /// Gives a file or folder another path, whose folders it creates. Answers with the new entry.
    Move {
        /// The old path.
        from: String,
        /// The new path.
        to: String,
    },
    /// Removes a file or folder.
    Remove {
        /// Its path.
        path: String,
        /// Also remove a folder, with its content.
        recursive: bool,
    },
    /// Answers with [`Answer::Ready`], and then with each change.
    Watch(Watch),
    /// Starts a process that keeps changes until a client fetches them.
    StartWatcher {
        /// The name by which clients find it.
        id: String,
        /// What it watches.
        watch: Watch,
    },
    /// Answers with the changes that this watcher has kept.
    FetchChanges(String),
    /// Ends this watcher.
    StopWatcher(String),
    /// Connects to this TCP port. After [`Answer::Ready`], the server gets standard input as it is. Its
    /// bytes arrive as data, until [`Answer::Done`]. The program ends when both directions have ended.
    Connect(u16),
    /// Carries out this operation in the folder where a login begins: the working directory, or the user's
    /// home if the working directory is the root.
    LoggedIn(Box<Operation>),
}

/// The extended attributes whose names begin with a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attributes {
    /// Such as `user.app.`.
    pub prefix: String,
    /// The values by the rest of their names.
    pub values: BTreeMap<String, String>,
}

/// A folder to watch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Watch {
    /// The folder.
    pub path: String,
    /// Also watch the folders below it.
    pub recursive: bool,
    /// Each change has the entry of its file, if that still exists.
    pub describes: bool,
    /// Refuse a network file system, because the guest sees only its own changes there.
    pub needs_all_changes: bool,
}

impl Operation {
    /// The name of the program, and its arguments.
    pub fn to_args(&self) -> Vec<String> {
        vec![NAME.into(), WORD.into(), serde_json::to_string(self).unwrap_or_default()]
    }

    /// The operation with these arguments, or `None` if they mean something else.
    pub fn from_args(args: &[String]) -> Option<Self> {
        match args {
            [_, word, text] if word == WORD => serde_json::from_str(text).ok(),
            _ => None,
        }
    }
}

/// What the program says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The operation has begun.
    Ready,
    /// The data of a file follows.
    Opened {
        /// Its length, unless the kernel generates the file.
        bytes: Option<u64>,
    },
    /// A file.
    Entry(Box<Entry>),
    /// A change in a watched folder.
    Change(Change),
    /// The operation is complete.
    Done,
    /// The operation has failed.
    Failed(Failure),
}

/// A file, folder or link. Bytes of names that are not UTF-8 are replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Absolute path.
    pub path: String,
    /// What it is.
    pub kind: Kind,
    /// Length in bytes.
    pub bytes: u64,
    /// Permissions, with set-user-id, set-group-id and sticky.
    pub mode: u32,
    /// Name of its user, or the number if the user has no name.
    pub user: String,
    /// Name or number of its group.
    pub group: String,
    /// Time of the last change of its content, in milliseconds of Unix time.
    pub modified_ms: i64,
    /// Where a symbolic link leads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    /// Extended attributes whose names begin with `user.`, as far as they are text.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: BTreeMap<String, String>,
}

impl Entry {
    /// The last part of the path.
    pub fn name(&self) -> &str {
        self.path.rsplit('/').find(|part| !part.is_empty()).unwrap_or("/")
    }

    /// What it is, or what it leads to if it is a link.
    pub fn final_kind(&self) -> Kind {
        self.link.as_ref().and_then(|link| link.kind).unwrap_or(self.kind)
    }

    /// Kind and mode as `ls -l` shows them, such as `drwxr-xr-x`.
    pub fn permissions(&self) -> String {
        let mut text = String::from(match self.kind {
            Kind::File => '-',
            Kind::Folder => 'd',
            Kind::Link => 'l',
            Kind::Other => '?',
        });
        let has = |bit: u32| self.mode & bit != 0;
        for (shift, special, letter) in [(6, 0o4000, 's'), (3, 0o2000, 's'), (0, 0o1000, 't')] {
            text.push(if has(4 << shift) { 'r' } else { '-' });
            text.push(if has(2 << shift) { 'w' } else { '-' });
            text.push(match (has(special), has(1 << shift)) {
                (true, true) => letter,
                (true, false) => letter.to_ascii_uppercase(),
                (false, true) => 'x',
                (false, false) => '-',
            });
        }
        text
    }
}

/// What an entry is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A regular file.
    File,
    /// A folder.
    Folder,
    /// A symbolic link.
    Link,
    /// A device, pipe or socket.
    #[serde(other)]
    Other,
}

/// The target of a symbolic link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// An absolute path without links. If the target does not exist, this is the text of the link.
    pub target: String,
    /// What the target is, if it exists.
    pub kind: Option<Kind>,
}

/// A change in a watched folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// What happened.
    pub kind: ChangeKind,
    /// Path within the watched folder, which is `.` itself.
    pub name: String,
    /// See [`Watch::describes`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<Box<Entry>>,
}

/// What happened to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// It was created, or got this name.
    Created,
    /// Its content was changed.
    Written,
    /// It was removed.
    Removed,
    /// It got another name.
    Renamed,
    /// Its mode, owner, times or extended attributes were changed.
    Attributes,
}

/// An operation that failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The cause, for programs.
    pub kind: FailureKind,
    /// The operation and the cause, for users.
    pub message: String,
}

/// Why an operation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureKind {
    /// The file or the watcher does not exist.
    NotFound,
    /// Something is at the path already.
    Exists,
    /// The user lacks the permission, or the file system is read-only.
    Denied,
    /// The path is a folder.
    IsFolder,
    /// The path, or a part of it, is not a folder.
    NotFolder,
    /// The disk is full.
    DiskFull,
    /// The operation is not possible with this path or these options.
    Invalid,
    /// There are too many entries, changes or watches.
    Limit,
    /// No server listens on the port.
    PortClosed,
    /// Any other cause.
    #[serde(other)]
    Other,
}

/// What a record contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record {
    /// An [`Answer`].
    Answer = 1,
    /// Bytes of a file or a connection.
    Data = 2,
}

impl Record {
    /// The header for a payload of this length.
    pub fn header(self, length: usize) -> [u8; HEADER] {
        let [a, b, c, d] = u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes();
        [self as u8, a, b, c, d]
    }

    /// Kind and length of the payload, or `None` if these bytes are not a header.
    pub fn from_header([kind, a, b, c, d]: [u8; HEADER]) -> Option<(Self, usize)> {
        let kind = [Self::Answer, Self::Data].into_iter().find(|known| *known as u8 == kind)?;
        let length = usize::try_from(u32::from_le_bytes([a, b, c, d])).ok()?;
        (length <= PAYLOAD_MAX).then_some((kind, length))
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::program::Request;

    #[test]
    fn an_operation_is_no_request_of_an_older_init() {
        let operation = Operation::Remove { path: "/a \"b\"\n%41".into(), recursive: true };
        assert_eq!(Operation::from_args(&operation.to_args()), Some(operation.clone()));
        assert_eq!(Request::from_args(operation.to_args().into_iter().map(OsString::from)), None);
    }

    #[test]
    fn an_unknown_operation_or_option_is_refused() {
        for text in [r#"{"shred":"/a"}"#, r#"{"remove":{"path":"/a","recursive":true,"dry_run":true}}"#] {
            assert_eq!(Operation::from_args(&[NAME.into(), WORD.into(), text.into()]), None, "{text}");
        }
    }

    #[test]
    fn permissions_are_shown_as_by_ls() {
        let text = r#"{"path":"/","kind":"file","bytes":0,"mode":0,"user":"","group":"","modified_ms":0}"#;
        let entry: Entry = serde_json::from_str(text).unwrap();
        let shown = |kind, mode| Entry { kind, mode, ..entry.clone() }.permissions();
        assert_eq!(shown(Kind::File, 0o6744), "-rwsr-Sr--");
        assert_eq!(shown(Kind::Folder, 0o1777), "drwxrwxrwt");
    }
}
