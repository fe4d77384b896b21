//! Writes a tar stream. Sparse files are in GNU's format 1.0, which other programs know too.

use std::io::{self, Write};

use blixard_tar::header::BLOCK;
use blixard_tar::pax::EXTRA_MAX;
use blixard_tar::write::{Head, NAME_MAX, record, sparse_map, sparse_records};

use crate::entry::{Entry, Kind};

/// Writes everything that precedes the content of a file. The content must follow, and then
/// [`padding`].
///
/// # Errors
/// Those of `out`, or the entry has too many attributes.
pub fn head(out: &mut impl Write, entry: &Entry) -> io::Result<()> {
    let map = entry.parts.as_deref().map(|parts| sparse_map(parts, entry.size));
    let stored = stored(entry) + map.as_deref().map_or(0, length);
    let mut path = entry.path.clone();
    if entry.kind == Kind::Folder && !path.ends_with(b"/") {
        path.push(b'/');
    }
    let mut extra = vec![];
    if map.is_some() {
        (extra, path) = sparse_records(&path, entry.size);
    }
    let link: &[u8] = match &entry.kind {
        Kind::Link(to) | Kind::Same(to) => to,
        _ => &[],
    };
    if [path.as_slice(), link].iter().any(|name| name.len() > NAME_MAX && str::from_utf8(name).is_err()) {
        record(&mut extra, b"hdrcharset", b"BINARY");
    }
    let (kind, device) = match &entry.kind {
        Kind::File => (b'0', (0, 0)),
        Kind::Same(_) => (b'1', (0, 0)),
        Kind::Link(_) => (b'2', (0, 0)),
        Kind::Device { is_block: false, number } => (b'3', *number),
        Kind::Device { is_block: true, number } => (b'4', *number),
        Kind::Folder => (b'5', (0, 0)),
        Kind::Pipe => (b'6', (0, 0)),
    };
    let Entry { mode, owner, time, .. } = *entry;
    let head = Head { kind, path: &path, target: link, mode, owner, time, size: stored, device };
    let head = head.encode(extra, entry.attributes.iter().map(|(name, value)| (name, value)));
    // The records are between two header blocks.
    if length(&head) > EXTRA_MAX + 2 * BLOCK as u64 {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it has too many extended attributes"));
    }
    out.write_all(&head)?;
    out.write_all(map.as_deref().unwrap_or_default())
}

/// Fills the last block after a content of `length` bytes.
///
/// # Errors
/// Those of `out`.
pub fn padding(out: &mut impl Write, length: u64) -> io::Result<()> {
    let over = usize::try_from(length % 512).unwrap_or(0);
    out.write_all([0; BLOCK].get(over..).filter(|_| over > 0).unwrap_or_default())
}

/// Writes the end of the stream. Without it, readers know that the stream is incomplete.
///
/// # Errors
/// Those of `out`.
pub fn end(out: &mut impl Write) -> io::Result<()> {
    out.write_all(&[0; 2 * BLOCK])?;
    out.flush()
}

/// How many bytes of a file's content the stream contains.
pub fn stored(entry: &Entry) -> u64 {
    match (&entry.kind, &entry.parts) {
        (Kind::File, Some(parts)) => parts.iter().map(|(_, length)| length).sum(),
        (Kind::File, None) => entry.size,
        _ => 0,
    }
}

fn length(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::Time;
    use crate::read::Reader;

    #[test]
    fn a_timestamp_survives_writing_and_reading() {
        for (seconds, nanoseconds) in
            [(-86_400, 0), (-2, 750_000_000), (0, 0), (1_700_000_000, 5), (1 << 34, 0)]
        {
            let time = Time { seconds, nanoseconds };
            let entry = Entry {
                path: b"old".to_vec(),
                kind: Kind::File,
                mode: 0o644,
                owner: (0, 0),
                time,
                size: 0,
                parts: None,
                attributes: vec![],
            };
            let mut tar = vec![];
            head(&mut tar, &entry).unwrap();
            end(&mut tar).unwrap();
            assert_eq!(Reader::new(tar.as_slice()).next_entry().unwrap(), Some(entry));
        }
    }
}
