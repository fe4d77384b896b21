//! The records of a snapshot, and the form in which they are sent to another member.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::ops::Bound;

use redb::{ReadTransaction, ReadableTable, TableDefinition};

use super::log_store::io_error;

/// The table of the state's database that has the records.
pub(super) const RECORDS: TableDefinition<&str, &[u8]> = TableDefinition::new("records");

/// The content of a snapshot.
pub enum SnapshotData {
    /// A view of this node's records.
    View(Box<ReadTransaction>),
    /// Records from another node, one after the other as [`put_record`] writes them.
    Spool(File),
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
        let Self::View(transaction) = self else { return Err(io::ErrorKind::Unsupported.into()) };
        let table = transaction.open_table(RECORDS).map_err(io_error)?;
        let begin = after.map_or(Bound::Unbounded, Bound::Excluded);
        let (mut part, mut last) = (Vec::with_capacity(bytes), None);
        for item in table.range::<&str>((begin, Bound::Unbounded)).map_err(io_error)? {
            let (key, value) = item.map_err(io_error)?;
            put_record(&mut part, key.value(), value.value())?;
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
            Self::View(transaction) => {
                let table = transaction.open_table(RECORDS).map_err(io_error)?;
                for item in table.iter().map_err(io_error)? {
                    let (key, value) = item.map_err(io_error)?;
                    each(key.value(), value.value())?;
                }
                Ok(())
            }
            Self::Spool(file) => {
                let mut file = file;
                file.rewind()?;
                let mut reader = BufReader::new(file);
                while let Some(key) = next_part(&mut reader)? {
                    let key =
                        String::from_utf8(key).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
                    let value = next_part(&mut reader)?.ok_or(io::ErrorKind::UnexpectedEof)?;
                    each(&key, &value)?;
                }
                Ok(())
            }
        }
    }
}
