//! The format of an archive: one [`Record`] in JSON on each line.
//!
//! The target verifies its copy by packing it again, so equal files must give equal archives on all hosts.
//! tar does not guarantee that for sparse files or between its versions.
#![allow(missing_docs, reason = "only the fuzz target uses these types from outside")]

use std::io::{self, BufRead, Read, Write};

use serde::{Deserialize, Serialize};

/// Files are read in aligned pieces of this size, and no [`Record::Data`] crosses their boundaries.
pub(super) const WINDOW_BYTES: usize = 256 << 10;
/// Blocks of this size that contain only zeros become holes.
pub(super) const BLOCK_BYTES: usize = 4096;
/// The prefix of the extended attributes that guests can set.
pub(super) const ATTRIBUTE_PREFIX: &[u8] = b"user.";
const LINE_BYTES_MAX: u64 = 1 << 20;
const PATH_SHOWN_BYTES: usize = 160;

/// One step of an archive. An archive begins in the root folder, which exists already.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Record {
    /// Creates a file. Its content follows, and then its `Close`.
    Open { path: Vec<u8>, kind: Kind },
    /// `length` bytes of the open file follow this line.
    Data { offset: u64, length: u64 },
    /// Ends the newest open file. The archive ends with the `Close` of the root folder.
    Close(Metadata),
    /// Gives an earlier file another name.
    Link { path: Vec<u8>, to: Vec<u8> },
    /// The source cannot continue.
    Failed(String),
}

/// The type of a file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Kind {
    Folder,
    Regular {
        size: u64,
    },
    Symlink {
        to: Vec<u8>,
    },
    Pipe,
    Socket,
    /// The character device 0:0, with which overlayfs hides a file. Guests can create no other device.
    Whiteout,
}

/// What is set after the content of a file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Metadata {
    pub mode: u32,
    pub owner: (u32, u32),
    /// Seconds and nanoseconds of the last access, and of the last change of the content.
    pub times: [(i64, i64); 2],
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attributes: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Record {
    /// Writes the line of this record.
    ///
    /// # Errors
    /// An I/O error.
    pub fn write(&self, to: &mut impl Write) -> io::Result<()> {
        serde_json::to_writer(&mut *to, self)?;
        to.write_all(b"\n")
    }

    /// Reads one line.
    ///
    /// # Errors
    /// An I/O error, or the line is not a record.
    pub fn read(from: &mut impl BufRead) -> io::Result<Self> {
        let mut line = Vec::new();
        from.take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
        if line.pop() != Some(b'\n') {
            return Err(damaged("it is cut off"));
        }
        serde_json::from_slice(&line).map_err(damaged)
    }
}

pub(super) fn damaged(why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the archive is damaged: {why}"))
}

/// Adds the operation and the file to an error. Only the beginning of a long path is shown.
pub(super) fn cannot(what: &str, path: &[u8]) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        let (shown, rest) = path.split_at(path.len().min(PATH_SHOWN_BYTES));
        let (shown, more) = (String::from_utf8_lossy(shown), if rest.is_empty() { "" } else { "..." });
        io::Error::new(error.kind(), format!("cannot {what} {shown:?}{more}: {error}"))
    }
}
