//! The records of a snapshot, and the form in which they are sent to another member.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::ops::Bound;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_agent_api::reserve;
use redb::{ReadTransaction, ReadableTable, TableDefinition};

use super::db::io_error;
use super::vault::Vault;
use crate::auth::cipher::Cipher;

/// The table of the state's database that has the records.
pub(super) const RECORDS: TableDefinition<&str, &[u8]> = TableDefinition::new("records");

/// The content of a snapshot.
pub enum SnapshotData {
    /// A view of this node's records.
    View(Box<ReadTransaction>, Arc<Vault>),
    /// Records from another node.
    Spool(Box<Spool>),
}

/// A temporary file for the parts of a snapshot. They have plain values, so the file has a key of its own.
pub struct Spool {
    file: File,
    folder: PathBuf,
    cipher: Cipher,
    /// The bytes of each part in the file.
    lengths: Vec<usize>,
    /// Their sum.
    end: u64,
}

impl Spool {
    /// The file may use the reserve: a member that does not catch up never learns of removals.
    pub(super) fn new(folder: &Path) -> io::Result<Box<Self>> {
        let file = reserve::write(folder, || tempfile::tempfile_in(folder))?;
        let cipher = Cipher::temporary().map_err(io::Error::other)?;
        Ok(Box::new(Self { file, folder: folder.to_owned(), cipher, lengths: Vec::new(), end: 0 }))
    }

    /// Adds whole records, as [`put_record`] writes them.
    pub(super) fn add(&mut self, part: Vec<u8>) -> io::Result<()> {
        let sealed = self.cipher.seal(&[], part).map_err(io::Error::other)?;
        reserve::write(&self.folder, || self.file.write_all_at(&sealed, self.end))?;
        self.lengths.push(sealed.len());
        self.end += sealed.len() as u64;
        Ok(())
    }

    fn for_each(&self, mut each: impl FnMut(&str, &[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut file = &self.file;
        file.rewind()?;
        for length in &self.lengths {
            let mut sealed = vec![0; *length];
            file.read_exact(&mut sealed)?;
            let part = self.cipher.open(&[], sealed).ok_or(io::ErrorKind::InvalidData)?;
            each_record(&part, &mut each)?;
        }
        Ok(())
    }
}

/// Largest record in bytes.
const RECORD_BYTES_MAX: u32 = 16 << 20;

/// Writes a record: length of the key (4 bytes, little-endian), key, length of the value, value.
///
/// # Errors
/// The key or the value is too long.
pub fn put_record(out: &mut Vec<u8>, key: &str, value: &[u8]) -> io::Result<()> {
    for bytes in [key.as_bytes(), value] {
        let length = u32::try_from(bytes.len()).ok().filter(|length| *length <= RECORD_BYTES_MAX);
        let length =
            length.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a record is too long"))?;
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(bytes);
    }
    Ok(())
}

/// Calls `each` with the records that [`put_record`] has written.
pub(super) fn each_record(
    mut part: &[u8],
    mut each: impl FnMut(&str, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    while let Some(key) = next_part(&mut part)? {
        let key = String::from_utf8(key).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
        let value = next_part(&mut part)?.ok_or(io::ErrorKind::UnexpectedEof)?;
        each(&key, &value)?;
    }
    Ok(())
}

/// The next key or value; `None` at the end.
fn next_part(reader: &mut impl Read) -> io::Result<Option<Vec<u8>>> {
    let mut length = [0; 4];
    match reader.read_exact(&mut length) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        other => other?,
    }
    let length = u32::from_le_bytes(length);
    if length > RECORD_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a record is too long"));
    }
    let mut bytes = Vec::new();
    reader.take(u64::from(length)).read_to_end(&mut bytes)?;
    if bytes.len() != usize::try_from(length).map_err(io::Error::other)? {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Some(bytes))
}

impl SnapshotData {
    /// Returns the records after the key `after`, as [`put_record`] writes them, until they have this many
    /// bytes, and the last key. `None` at the end.
    ///
    /// # Errors
    /// The records cannot be read, or came from another node: those are not sent on.
    pub fn part(&self, after: Option<&str>, bytes: usize) -> io::Result<Option<(Vec<u8>, String)>> {
        self.converted_part(after, bytes, |vault, value| vault.unseal(value))
    }

    /// Like [`Self::part`], with the values encrypted as in this node's files.
    pub(super) fn sealed_part(
        &self,
        after: Option<&str>,
        bytes: usize,
    ) -> io::Result<Option<(Vec<u8>, String)>> {
        self.converted_part(after, bytes, |vault, value| vault.seal(value))
    }

    fn converted_part(
        &self,
        after: Option<&str>,
        bytes: usize,
        convert: impl for<'a> Fn(&Vault, &'a [u8]) -> io::Result<Cow<'a, [u8]>>,
    ) -> io::Result<Option<(Vec<u8>, String)>> {
        let Self::View(transaction, vault) = self else { return Err(io::ErrorKind::Unsupported.into()) };
        let table = transaction.open_table(RECORDS).map_err(io_error)?;
        let begin = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (mut part, mut last) = (Vec::with_capacity(bytes), None);
        for item in table.range((begin, Bound::Unbounded)).map_err(io_error)? {
            let (key, value) = item.map_err(io_error)?;
            put_record(&mut part, key.value(), &convert(vault, value.value())?)?;
            last = Some(key.value().to_owned());
            if part.len() >= bytes {
                break;
            }
        }
        Ok(last.map(|last| (part, last)))
    }

    /// Calls `each` with every record: key and JSON value.
    ///
    /// # Errors
    /// The file cannot be read or is damaged, or `each` returns an error.
    pub fn for_each(&self, mut each: impl FnMut(&str, &[u8]) -> io::Result<()>) -> io::Result<()> {
        match self {
            Self::View(transaction, vault) => {
                let table = transaction.open_table(RECORDS).map_err(io_error)?;
                for item in table.iter().map_err(io_error)? {
                    let (key, value) = item.map_err(io_error)?;
                    each(key.value(), &vault.unseal(value.value())?)?;
                }
                Ok(())
            }
            Self::Spool(spool) => spool.for_each(each),
        }
    }
}
