//! Encodes the headers of tar entries as POSIX defines them: ustar, with a pax header in front for what does
//! not fit. The same entry always gives the same bytes.

use super::Meta;
use super::fields::BLOCK;

/// Prefix of the pax records that hold extended attributes. All archivers on Linux have agreed on it.
const XATTR: &[u8] = b"SCHILY.xattr.";

/// An entry without its contents.
pub struct Head<'a> {
    /// Type flag of ustar, such as `b'0'` for a regular file.
    pub kind: u8,
    /// Path. That of a directory ends with a slash.
    pub path: &'a [u8],
    /// Where a link points to; otherwise empty.
    pub target: &'a [u8],
    /// Owner and so on.
    pub meta: &'a Meta,
    /// Length of the contents that follow.
    pub size: u64,
    /// Major and minor number of a device.
    pub device: (u32, u32),
}

impl Head<'_> {
    /// Returns the headers: a multiple of 512 bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut header = Header { block: [0; BLOCK], records: vec![] };
        header.text(0, 100, self.path, b"path");
        header.number(100, 8, u64::from(self.meta.mode), b"mode");
        header.number(108, 8, u64::from(self.meta.uid), b"uid");
        header.number(116, 8, u64::from(self.meta.gid), b"gid");
        header.number(124, 12, self.size, b"size");
        header.time(self.meta.mtime, self.meta.mtime_nanos);
        header.text(157, 100, self.target, b"linkpath");
        header.number(329, 8, u64::from(self.device.0), b"devmajor");
        header.number(337, 8, u64::from(self.device.1), b"devminor");
        for (name, value) in &self.meta.xattrs {
            header.record(&[XATTR, name].concat(), value);
        }
        let records = std::mem::take(&mut header.records);
        let own = header.seal(self.kind);
        if records.is_empty() {
            return own.into();
        }
        let mut extended = Header { block: [0; BLOCK], records: vec![] };
        extended.text(0, 100, b"PaxHeaders/entry", b"path");
        extended.number(100, 8, 0o644, b"mode");
        for (at, length) in [(108, 8), (116, 8), (136, 12)] {
            extended.number(at, length, 0, b"");
        }
        extended.number(124, 12, u64::try_from(records.len()).unwrap_or(u64::MAX), b"size");
        let mut bytes: Vec<u8> = extended.seal(b'x').into();
        bytes.extend(records);
        bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
        bytes.extend(own);
        bytes
    }
}

/// Returns the headers of a regular file with this path and length, which belongs to root and has no time.
pub fn file_head(path: &str, size: u64) -> Vec<u8> {
    let meta = Meta { mode: 0o644, ..Meta::default() };
    Head { kind: b'0', path: path.as_bytes(), target: &[], meta: &meta, size, device: (0, 0) }.encode()
}

struct Header {
    block: [u8; BLOCK],
    /// Records for the pax header.
    records: Vec<u8>,
}

impl Header {
    fn put(&mut self, at: usize, bytes: &[u8]) {
        self.block.iter_mut().skip(at).zip(bytes).for_each(|(to, from)| *to = *from);
    }

    /// Sets a text, or the first part of one that is too long.
    fn text(&mut self, at: usize, length: usize, text: &[u8], key: &[u8]) {
        self.put(at, text.get(..length).unwrap_or(text));
        if text.len() > length {
            self.record(key, text);
        }
    }

    /// Sets a number in octal digits, or 0 if it has too many.
    fn number(&mut self, at: usize, length: usize, number: u64, key: &[u8]) {
        let width = length - 1;
        let digits = format!("{number:0width$o}");
        if digits.len() > width {
            self.record(key, number.to_string().as_bytes());
            return self.number(at, length, 0, key);
        }
        self.put(at, digits.as_bytes());
    }

    fn time(&mut self, seconds: i64, nanos: u32) {
        self.number(136, 12, u64::try_from(seconds).unwrap_or(0), b"mtime");
        let text = match (seconds, nanos) {
            (0.., 0) => return,
            (_, 0) => seconds.to_string(),
            // The fraction counts away from zero.
            (..0, _) => format!("-{}.{:09}", -(seconds + 1), 1_000_000_000u32.saturating_sub(nanos)),
            _ => format!("{seconds}.{nanos:09}"),
        };
        self.record(b"mtime", text.as_bytes());
    }

    /// Adds a record `LENGTH KEY=VALUE\n`, whose length includes its own digits.
    fn record(&mut self, key: &[u8], value: &[u8]) {
        let rest = key.len() + value.len() + 3;
        let digits = |number: usize| number.to_string().len();
        let length = rest + digits(rest + digits(rest));
        self.records.extend(format!("{length} ").into_bytes());
        self.records.extend([key, b"=", value, b"\n"].concat());
    }

    /// Adds type, magic number and checksum, and returns the block.
    fn seal(mut self, kind: u8) -> [u8; BLOCK] {
        self.put(156, &[kind]);
        self.put(257, b"ustar\x0000");
        self.put(148, &[b' '; 8]);
        let sum: u32 = self.block.iter().map(|byte| u32::from(*byte)).sum();
        self.put(148, format!("{sum:06o}\0 ").as_bytes());
        self.block
    }
}
