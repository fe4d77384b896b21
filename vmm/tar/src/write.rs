//! Encodes the headers of tar entries as POSIX defines them: ustar, with a pax header in front for what does
//! not fit. The same entry always gives the same bytes, on which the digests of saved images depend.

use crate::header::{
    BLOCK, CHECKSUM, Field, GID, KIND, MAGIC, MAJOR, MINOR, MODE, MTIME, NAME, SIZE, TARGET, UID,
};
use crate::pax::{Time, XATTR};

/// Longest path or link target that needs no pax header.
pub const NAME_MAX: usize = NAME.end - NAME.start;

/// An entry without its contents.
#[derive(Default)]
pub struct Head<'a> {
    /// Type flag of ustar, such as `b'0'` for a regular file.
    pub kind: u8,
    /// Path. That of a directory ends with a slash.
    pub path: &'a [u8],
    /// Where a link points to; otherwise empty.
    pub target: &'a [u8],
    /// Permissions.
    pub mode: u32,
    /// Numbers of user and group.
    pub owner: (u32, u32),
    /// Time of the last change.
    pub time: Time,
    /// Length of the contents that follow.
    pub size: u64,
    /// Major and minor number of a device.
    pub device: (u32, u32),
}

impl Head<'_> {
    /// Returns the headers: a multiple of 512 bytes. The pax header begins with `records`, see [`record`].
    pub fn encode<'x>(
        &self,
        records: Vec<u8>,
        xattrs: impl Iterator<Item = (&'x Vec<u8>, &'x Vec<u8>)>,
    ) -> Vec<u8> {
        let mut header = Header { block: [0; BLOCK], records };
        header.text(NAME, self.path, b"path");
        header.number(MODE, u64::from(self.mode), b"mode");
        header.number(UID, u64::from(self.owner.0), b"uid");
        header.number(GID, u64::from(self.owner.1), b"gid");
        header.number(SIZE, self.size, b"size");
        header.time(self.time.seconds, self.time.nanoseconds);
        header.text(TARGET, self.target, b"linkpath");
        header.number(MAJOR, u64::from(self.device.0), b"devmajor");
        header.number(MINOR, u64::from(self.device.1), b"devminor");
        for (name, value) in xattrs {
            record(&mut header.records, &[XATTR, name].concat(), value);
        }
        let records = std::mem::take(&mut header.records);
        let own = header.seal(self.kind);
        if records.is_empty() {
            return own.into();
        }
        let mut extended = Header { block: [0; BLOCK], records: vec![] };
        extended.text(NAME, b"PaxHeaders/entry", b"path");
        extended.number(MODE, 0o644, b"mode");
        for field in [UID, GID, MTIME] {
            extended.number(field, 0, b"");
        }
        extended.number(SIZE, u64::try_from(records.len()).unwrap_or(u64::MAX), b"size");
        let mut bytes: Vec<u8> = extended.seal(b'x').into();
        bytes.extend(records);
        bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
        bytes.extend(own);
        bytes
    }
}

/// Returns the headers of a regular file with this path and length, which belongs to root and has no time.
pub fn file_head(path: &str, size: u64) -> Vec<u8> {
    Head { kind: b'0', path: path.as_bytes(), mode: 0o644, size, ..Head::default() }
        .encode(vec![], [].into_iter())
}

/// Adds a record `LENGTH KEY=VALUE\n`, whose length includes its own digits.
pub fn record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let rest = key.len() + value.len() + 3;
    let digits = |number: usize| number.to_string().len();
    let length = rest + digits(rest + digits(rest));
    records.extend(format!("{length} ").into_bytes());
    records.extend([key, b"=", value, b"\n"].concat());
}

/// Returns the records of a sparse file in GNU's format 1.0, and the path for its header.
pub fn sparse_records(path: &[u8], size: u64) -> (Vec<u8>, Vec<u8>) {
    let mut records = vec![];
    // Released readers need these records before that of the path.
    record(&mut records, b"GNU.sparse.major", b"1");
    record(&mut records, b"GNU.sparse.minor", b"0");
    record(&mut records, b"GNU.sparse.name", path);
    record(&mut records, b"GNU.sparse.realsize", size.to_string().as_bytes());
    // Programs that do not know the format write its map into a file of this name.
    (records, [b"GNUSparseFile.0/", path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()].concat())
}

/// The map that precedes the content of a sparse file.
pub fn sparse_map(parts: &[(u64, u64)], size: u64) -> Vec<u8> {
    // GNU tar takes the size of a file from its last part.
    let last = parts.last().is_none_or(|(offset, length)| offset + length < size).then_some((size, 0));
    let mut text = format!("{}\n", parts.len() + usize::from(last.is_some()));
    for (offset, length) in parts.iter().copied().chain(last) {
        text.push_str(&format!("{offset}\n{length}\n"));
    }
    let mut map = text.into_bytes();
    map.resize(map.len().next_multiple_of(BLOCK), 0);
    map
}

struct Header {
    block: [u8; BLOCK],
    /// Records for the pax header.
    records: Vec<u8>,
}

impl Header {
    fn put(&mut self, field: Field, bytes: &[u8]) {
        self.block.iter_mut().take(field.end).skip(field.start).zip(bytes).for_each(|(to, from)| *to = *from);
    }

    /// Sets a text, or the first part of one that is too long.
    fn text(&mut self, field: Field, text: &[u8], key: &[u8]) {
        self.put(field, text);
        if text.len() > NAME_MAX {
            record(&mut self.records, key, text);
        }
    }

    /// Sets a number in octal digits, or 0 if it has too many.
    fn number(&mut self, field: Field, number: u64, key: &[u8]) {
        let width = field.len() - 1;
        let digits = format!("{number:0width$o}");
        if digits.len() > width {
            record(&mut self.records, key, number.to_string().as_bytes());
            return self.number(field, 0, key);
        }
        self.put(field, digits.as_bytes());
    }

    fn time(&mut self, seconds: i64, nanos: u32) {
        self.number(MTIME, u64::try_from(seconds).unwrap_or(0), b"mtime");
        let text = match (seconds, nanos) {
            (0.., 0) => return,
            (_, 0) => seconds.to_string(),
            // The fraction counts away from zero.
            (..0, _) => format!("-{}.{:09}", -(seconds + 1), 1_000_000_000u32.saturating_sub(nanos)),
            _ => format!("{seconds}.{nanos:09}"),
        };
        record(&mut self.records, b"mtime", text.as_bytes());
    }

    /// Adds type, magic number and checksum, and returns the block.
    fn seal(mut self, kind: u8) -> [u8; BLOCK] {
        self.put(KIND, &[kind]);
        self.put(MAGIC, b"ustar\x0000");
        self.put(CHECKSUM, &[b' '; 8]);
        let sum: u32 = self.block.iter().map(|byte| u32::from(*byte)).sum();
        self.put(CHECKSUM, format!("{sum:06o}\0 ").as_bytes());
        self.block
    }
}
