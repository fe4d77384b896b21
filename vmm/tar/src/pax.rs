//! Reads extended headers: those of the pax format, and the long names of GNU tar.

use crate::header::{Header, TARGET, parse, until_nul};
use crate::sparse;

/// Most bytes of an extended header. That is enough for several attributes of 64 KiB each.
pub const EXTRA_MAX: u64 = 1 << 20;
/// Prefix of the records that hold extended attributes. All archivers on Linux have agreed on it.
pub(crate) const XATTR: &[u8] = b"SCHILY.xattr.";

/// Seconds since 1970, and nanoseconds after that.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Time {
    /// Seconds, negative before 1970.
    pub seconds: i64,
    /// 0 to 999,999,999.
    pub nanoseconds: u32,
}

/// Values from extended headers. They replace those in the header that follows.
#[derive(Default)]
pub struct Extended {
    path: Option<Vec<u8>>,
    target: Option<Vec<u8>>,
    /// Length of the contents.
    pub size: Option<u64>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Time of the last change.
    pub mtime: Option<Time>,
    /// Names and values of extended attributes. If a name is repeated, the last value counts.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    xattr_bytes: u64,
    /// The records of a sparse file.
    pub sparse: sparse::Records,
}

impl Extended {
    /// Adds the contents of an extended header with the type flag `kind`. Returns `None` if they are invalid.
    pub fn add(&mut self, kind: u8, contents: &[u8]) -> Option<()> {
        match kind {
            b'L' => self.path = Some(until_nul(contents).to_vec()),
            b'K' => self.target = Some(until_nul(contents).to_vec()),
            _ => self.add_records(contents)?,
        }
        Some(())
    }

    /// Takes the path and the link target of the entry with this header.
    pub fn take_names(&mut self, header: &Header) -> (Vec<u8>, Vec<u8>) {
        // The path of a sparse file in the header is one for archivers that do not know the format.
        let path = self.sparse.name.take().or(self.path.take()).unwrap_or_else(|| header.path());
        (path, self.target.take().unwrap_or_else(|| header.text(TARGET).to_vec()))
    }

    /// Reads records `LENGTH KEY=VALUE\n`. NUL bytes may follow the last one.
    fn add_records(&mut self, mut records: &[u8]) -> Option<()> {
        while records.first().is_some_and(|byte| *byte != 0) {
            let space = records.iter().position(|byte| *byte == b' ')?;
            let length: usize = parse(records.get(..space)?)?;
            let record = records.get(space + 1..length)?.strip_suffix(b"\n")?;
            let equals = record.iter().position(|byte| *byte == b'=')?;
            self.take(record.get(..equals)?, record.get(equals + 1..)?)?;
            records = records.get(length..)?;
        }
        records.iter().all(|byte| *byte == 0).then_some(())
    }

    /// Returns `None` if the value is invalid.
    fn take(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        if let Some(name) = key.strip_prefix(XATTR) {
            self.xattrs.push((name.to_vec(), value.to_vec()));
            // An entry can have any number of extended headers, so their length does not bound memory.
            self.xattr_bytes += (key.len() + value.len()) as u64;
            return (self.xattr_bytes <= EXTRA_MAX).then_some(());
        }
        if let Some(name) = key.strip_prefix(b"GNU.sparse.") {
            return self.sparse.take(name, value);
        }
        match key {
            // An empty value leaves the one of the header in force.
            _ if value.is_empty() => {}
            b"path" => self.path = Some(value.to_vec()),
            b"linkpath" => self.target = Some(value.to_vec()),
            b"size" => self.size = Some(parse(value)?),
            b"uid" => self.uid = Some(parse(value)?),
            b"gid" => self.gid = Some(parse(value)?),
            b"mtime" => self.mtime = Some(time(value)?),
            _ => {}
        }
        Some(())
    }
}

/// Parses seconds with a fraction, such as `1350244992.023960108`, and rounds down as POSIX requires.
fn time(text: &[u8]) -> Option<Time> {
    let text = std::str::from_utf8(text).ok()?;
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = whole.parse().ok()?;
    let digits: String = fraction.chars().chain("000000000".chars()).take(9).collect();
    let nanos: u32 = digits.parse().ok().filter(|_| digits.bytes().all(|b| b.is_ascii_digit()))?;
    if whole.starts_with('-') && nanos > 0 {
        return Some(Time { seconds: seconds.checked_sub(1)?, nanoseconds: 1_000_000_000 - nanos });
    }
    Some(Time { seconds, nanoseconds: nanos })
}
