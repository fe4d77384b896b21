//! One file of a tar stream.

pub use blixard_tar::pax::Time;

/// What a file is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// A regular file.
    File,
    /// A folder.
    Folder,
    /// A symbolic link to this path.
    Link(Vec<u8>),
    /// Another name of the file that has this path in the same stream.
    Same(Vec<u8>),
    /// A device node.
    Device {
        /// It is a block device.
        is_block: bool,
        /// Major and minor number.
        number: (u32, u32),
    },
    /// A named pipe.
    Pipe,
}

/// A file without its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Path in the stream.
    pub path: Vec<u8>,
    /// What it is.
    pub kind: Kind,
    /// Permissions, with set-user-id, set-group-id and sticky.
    pub mode: u32,
    /// Numbers of user and group.
    pub owner: (u32, u32),
    /// Time of the last change.
    pub time: Time,
    /// Length of a regular file.
    pub size: u64,
    /// Offset and length of each part of a sparse file that the stream contains. The rest is zeros.
    pub parts: Option<Vec<(u64, u64)>>,
    /// Extended attributes.
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}
