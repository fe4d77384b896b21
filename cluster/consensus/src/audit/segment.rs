//! The files of the audit log. Each has consecutive lines and is named after the number of its first one.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use blixard_api::audit::Entry;

use super::{DAY_MS, Line};

/// Size from which a file gets no more lines. Retention removes whole files.
pub const SEGMENT_BYTES: u64 = 4 << 20;
/// Most bytes that are read of a file.
const READ_BYTES_MAX: u64 = 8 * SEGMENT_BYTES;
/// More than the longest line.
const LINE_BYTES_MAX: u64 = 16 << 10;
/// Bytes that are written at once. A buffer for all lines of a second would be new memory each time.
const BUFFER_BYTES: usize = 128 << 10;

/// A file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    /// Number of its first line.
    pub first: u64,
    /// Number of its last line.
    pub last: u64,
    /// Time of its last line.
    pub at_ms: u64,
    /// Its size.
    pub bytes: u64,
}

fn path(folder: &Path, first: u64) -> PathBuf {
    folder.join(format!("{first:020}.jsonl"))
}

fn seq_of(line: &str) -> Option<u64> {
    line.strip_prefix("{\"seq\":")?.split_once(',')?.0.parse().ok()
}

/// Writes and flushes lines at a position. Returns where they end.
fn write(mut file: &File, at: u64, lines: &[Line]) -> io::Result<u64> {
    file.seek(SeekFrom::Start(at))?;
    let mut buffered = BufWriter::with_capacity(BUFFER_BYTES, file);
    for line in lines {
        buffered.write_all(line.text.as_bytes())?;
        buffered.write_all(b"\n")?;
    }
    let end = buffered.stream_position()?;
    file.sync_data().map(|()| end)
}

impl Segment {
    pub fn open(&self, folder: &Path) -> io::Result<File> {
        File::open(path(folder, self.first))
    }

    pub fn remove(&self, folder: &Path) -> io::Result<()> {
        match fs::remove_file(path(folder, self.first)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    pub fn first_entry(&self, folder: &Path) -> io::Result<Option<Entry>> {
        let mut line = Vec::new();
        BufReader::new(self.open(folder)?.take(LINE_BYTES_MAX)).read_until(b'\n', &mut line)?;
        Ok(Entry::verified(String::from_utf8_lossy(&line).trim_end()))
    }

    /// The whole lines from `first` to `last`. A line without a number counts as the next one.
    pub fn lines(&self, file: File, first: u64, last: u64) -> io::Result<Vec<String>> {
        let mut bytes = Vec::new();
        file.take(READ_BYTES_MAX).read_to_end(&mut bytes)?;
        let (text, mut next) = (String::from_utf8_lossy(&bytes), self.first);
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n')).filter(|line| {
            let seq = seq_of(line).unwrap_or(next);
            next = seq.saturating_add(1);
            (first..=last).contains(&seq)
        });
        Ok(lines.map(str::to_owned).collect())
    }

    /// Reads how far a file goes, and cuts off what follows its last line up to `head`: lines that are
    /// produced again, or one that a crash has torn. Returns `None` if there is no such line.
    fn recover(folder: &Path, first: u64, head: u64) -> io::Result<Option<Self>> {
        let mut file = OpenOptions::new().read(true).write(true).open(path(folder, first))?;
        let length = file.metadata()?.len();
        for most in [LINE_BYTES_MAX, READ_BYTES_MAX] {
            let mut bytes = Vec::new();
            let begin = file.seek(SeekFrom::Start(length.saturating_sub(most)))?;
            file.read_to_end(&mut bytes)?;
            let mut end = begin + bytes.len() as u64;
            for line in bytes.split_inclusive(|byte| *byte == b'\n').rev() {
                let entry =
                    line.strip_suffix(b"\n").and_then(|line| serde_json::from_slice::<Entry>(line).ok());
                if let Some(entry) = entry.filter(|entry| (first..=head).contains(&entry.seq)) {
                    if end < length {
                        file.set_len(end)?;
                    }
                    return Ok(Some(Self { first, last: entry.seq, at_ms: entry.at_ms, bytes: end }));
                }
                end -= line.len() as u64;
            }
        }
        Ok(None)
    }
}

/// The files in a folder, cut off after the line `head`.
pub fn all(folder: &Path, head: u64) -> io::Result<Vec<Segment>> {
    let names = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        names => names?,
    };
    let mut segments = Vec::new();
    for name in names {
        let name = name?.file_name();
        let first = name.to_str().and_then(|name| name.strip_suffix(".jsonl")?.parse().ok());
        let Some(first) = first.filter(|first| path(folder, *first) == folder.join(&name)) else { continue };
        match Segment::recover(folder, first, head)? {
            Some(segment) => segments.push(segment),
            None => fs::remove_file(path(folder, first))?,
        }
    }
    segments.sort_by_key(|segment| segment.first);
    Ok(segments)
}

/// Creates a file with these consecutive lines. It appears whole or not at all.
pub fn create(folder: &Path, lines: &[Line]) -> io::Result<Segment> {
    let (Some(first), Some(last)) = (lines.first(), lines.last()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let next = folder.join("next");
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&next)?;
    let bytes = write(&file, 0, lines)?;
    fs::rename(next, path(folder, first.seq))?;
    for folder in folder.ancestors().take(2) {
        File::open(folder)?.sync_all()?;
    }
    Ok(Segment { first: first.seq, last: last.seq, at_ms: last.at_ms, bytes })
}

/// Writes and flushes as many of these lines as fit one file, at least one. Returns how many.
pub fn append(folder: &Path, segments: &mut Vec<Segment>, lines: &[Line]) -> io::Result<usize> {
    let Some(first) = lines.first() else { return Ok(0) };
    // Each day begins a file, so that old lines are also removed from a log that grows slowly.
    let open = segments.last_mut().filter(|open| {
        open.last.saturating_add(1) == first.seq
            && open.bytes < SEGMENT_BYTES
            && first.at_ms / DAY_MS <= open.at_ms / DAY_MS
    });
    let mut bytes = open.as_ref().map_or(0, |open| open.bytes);
    let fitting = lines.iter().zip(first.seq..).take_while(|(line, seq)| {
        let fits = line.seq == *seq && bytes < SEGMENT_BYTES;
        bytes += line.text.len() as u64 + 1;
        fits
    });
    let lines = lines.get(..fitting.count()).unwrap_or(lines);
    let (Some(open), Some(last)) = (open, lines.last()) else {
        segments.push(create(folder, lines)?);
        return Ok(lines.len());
    };
    let file = match OpenOptions::new().write(true).open(path(folder, open.first)) {
        // Somebody has removed it. Its lines are a gap now.
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            segments.pop();
            return append(folder, segments, lines);
        }
        file => file?,
    };
    // At this position, so that the next attempt overwrites what a failed one has left.
    let end = write(&file, open.bytes, lines)?;
    (open.last, open.at_ms, open.bytes) = (last.seq, last.at_ms, end);
    Ok(lines.len())
}
