//! The file in which a VMM records the output of a workload: its layout, and the decisions of its writer and
//! its readers. The callers pass in the functions that read and write, as `FileExt` has them.
//!
//! ```text
//! file:   two halves of HALF_BYTES
//! half:   number u64, end u64, records up to `end`
//! record: stream u8, 0 [3], length u32, time u64, bytes          numbers are little-endian
//! ```
//!
//! When a half is full, the writer begins the other one again, with the next number. So the oldest output
//! goes first, and at least [`HALF_BYTES`] stay. Readers need no lock: the writer sets `end` after it has
//! written a record, and a reader checks the number of a half again after it has read from it.

use std::collections::BTreeSet;
use std::io;

/// Size of a half in bytes, with its header and the headers of its records.
pub const HALF_BYTES: u64 = 8 << 20;
/// Most bytes of output in one record.
const RECORD_BYTES_MAX: usize = 64 << 10;
const HALF_HEADER: u64 = 16;
const RECORD_HEADER: usize = 16;
/// Bytes that a reader reads at once; at least one whole record.
const READ_BYTES: u64 = 256 << 10;
/// How often a reader moves on to a later half before it returns. A fast writer could otherwise hold it up.
const MOVES_MAX: usize = 8;

/// An output of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputStream {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// A piece of output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutputRecord {
    /// Where it was written to.
    pub stream: OutputStream,
    /// When the VMM received it, in milliseconds of Unix time.
    pub time_ms: u64,
    /// The bytes.
    pub bytes: Vec<u8>,
}

/// The header of a half.
#[derive(Debug, Clone, Copy)]
struct Half {
    /// 1 for the first half that was written, and so on.
    number: u64,
    end: u64,
}

/// Where the half with this number lies.
fn begin_of(number: u64) -> u64 {
    (number % 2) * HALF_BYTES
}

impl Half {
    /// Reads the header at the place of the half with this number. The half that it finds there may have
    /// another number. `None` if there is none.
    fn read(
        number: u64,
        read: &mut impl FnMut(&mut [u8], u64) -> io::Result<usize>,
    ) -> io::Result<Option<Self>> {
        let mut bytes = [0; 16];
        read(&mut bytes, begin_of(number))?;
        let word = |chunk: Option<&[u8; 8]>| chunk.copied().map_or(0, u64::from_le_bytes);
        let found = Self { number: word(bytes.first_chunk()), end: word(bytes.last_chunk()) };
        let valid = found.number > 0
            && begin_of(found.number) == begin_of(number)
            && (HALF_HEADER..=HALF_BYTES).contains(&found.end);
        Ok(valid.then_some(found))
    }

    fn read_both(read: &mut impl FnMut(&mut [u8], u64) -> io::Result<usize>) -> io::Result<Vec<Self>> {
        Ok([Self::read(0, read)?, Self::read(1, read)?].into_iter().flatten().collect())
    }
}

/// Appends records.
#[derive(Debug)]
pub struct OutputWriter {
    number: u64,
    end: u64,
}

impl OutputWriter {
    /// Continues the file that `read` reads.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn open(mut read: impl FnMut(&mut [u8], u64) -> io::Result<usize>) -> io::Result<Self> {
        let newest = Half::read_both(&mut read)?.into_iter().max_by_key(|half| half.number);
        let Half { number, end } = newest.unwrap_or(Half { number: 0, end: HALF_BYTES });
        Ok(Self { number, end })
    }

    /// Marks an empty file, so that readers know that the workload writes here.
    ///
    /// # Errors
    /// Those of `write`.
    pub fn begin(&mut self, write: &mut impl FnMut(&[u8], u64) -> io::Result<()>) -> io::Result<()> {
        if self.number == 0 { self.begin_half(write) } else { Ok(()) }
    }

    /// Appends pieces of output, however many, with two calls of `write` and a few more when a half is full.
    ///
    /// # Errors
    /// Those of `write`. The file stays valid without this output.
    pub fn append(
        &mut self,
        time_ms: u64,
        pieces: &[(OutputStream, &[u8])],
        write: &mut impl FnMut(&[u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut records = vec![];
        for (stream, bytes) in pieces {
            let kind = match stream {
                OutputStream::Stdout => [1, 0, 0, 0],
                OutputStream::Stderr => [2, 0, 0, 0],
            };
            for part in bytes.chunks(RECORD_BYTES_MAX) {
                if self.end_after(records.len() + RECORD_HEADER + part.len()) > HALF_BYTES {
                    self.write(&records, write)?;
                    records.clear();
                    self.begin_half(write)?;
                }
                records.extend_from_slice(&kind);
                records.extend_from_slice(&u32::try_from(part.len()).unwrap_or(0).to_le_bytes());
                records.extend_from_slice(&time_ms.to_le_bytes());
                records.extend_from_slice(part);
            }
        }
        self.write(&records, write)
    }

    /// The end of this half with so many bytes more.
    fn end_after(&self, bytes: usize) -> u64 {
        self.end.saturating_add(u64::try_from(bytes).unwrap_or(u64::MAX))
    }

    /// Writes records for which there is room in this half.
    fn write(
        &mut self,
        records: &[u8],
        write: &mut impl FnMut(&[u8], u64) -> io::Result<()>,
    ) -> io::Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        let (begin, end) = (begin_of(self.number), self.end_after(records.len()));
        write(records, begin + self.end)?;
        write(&end.to_le_bytes(), begin + 8)?;
        self.end = end;
        Ok(())
    }

    fn begin_half(&mut self, write: &mut impl FnMut(&[u8], u64) -> io::Result<()>) -> io::Result<()> {
        let number = self.number + 1;
        let begin = begin_of(number);
        // In this order no reader takes old records for new ones.
        write(&HALF_HEADER.to_le_bytes(), begin + 8)?;
        write(&number.to_le_bytes(), begin)?;
        (self.number, self.end) = (number, HALF_HEADER);
        Ok(())
    }
}

/// A position in the file. It begins with the oldest record.
#[derive(Debug, Clone, Default)]
pub struct OutputReader {
    number: u64,
    at: u64,
}

impl OutputReader {
    /// Whether a workload writes to the file, or has done so.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn has_begun(mut read: impl FnMut(&mut [u8], u64) -> io::Result<usize>) -> io::Result<bool> {
        Ok(!Half::read_both(&mut read)?.is_empty())
    }

    /// The position of a record that begins at most `bytes` before the end. `None` if the file is not that
    /// long, or if these bytes do not show where a record begins.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn near_end(
        mut bytes: u64,
        mut read: impl FnMut(&mut [u8], u64) -> io::Result<usize>,
    ) -> io::Result<Option<Self>> {
        let mut halves = Half::read_both(&mut read)?;
        halves.sort_by_key(|half| half.number);
        for half in halves.into_iter().rev() {
            let Some(from) = half.end.checked_sub(bytes).filter(|from| *from >= HALF_HEADER) else {
                bytes -= half.end - HALF_HEADER;
                continue;
            };
            let mut window = vec![0; usize::try_from(bytes.min(READ_BYTES)).unwrap_or(0)];
            let count = read(&mut window, begin_of(half.number) + from)?;
            window.truncate(count);
            let found = boundary(&window).and_then(|at| u64::try_from(at).ok()).filter(|at| *at <= bytes);
            return Ok(found.map(|at| Self { number: half.number, at: from + at }));
        }
        Ok(None)
    }

    /// The next records; none if there are no more yet. A reader that is too slow misses the oldest ones.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn next(
        &mut self,
        mut read: impl FnMut(&mut [u8], u64) -> io::Result<usize>,
    ) -> io::Result<Vec<OutputRecord>> {
        for _ in 0..MOVES_MAX {
            // If the next half has begun, the end of this one is final. So look at the next one first.
            let next = Half::read(self.number + 1, &mut read)?.filter(|half| half.number == self.number + 1);
            let Some(half) = self.half(&mut read)? else {
                let later = Half::read_both(&mut read)?.into_iter().filter(|half| half.number > self.number);
                let Some(oldest) = later.min_by_key(|half| half.number) else { return Ok(vec![]) };
                (self.number, self.at) = (oldest.number, HALF_HEADER);
                continue;
            };
            if self.at >= half.end {
                let Some(next) = next else { return Ok(vec![]) };
                (self.number, self.at) = (next.number, HALF_HEADER);
                continue;
            }
            let length = (half.end - self.at).min(READ_BYTES);
            let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
            let count = read(&mut bytes, begin_of(self.number) + self.at)?;
            bytes.truncate(count);
            if self.half(&mut read)?.is_none() {
                continue;
            }
            let (records, used) = decode(&bytes);
            if records.is_empty() {
                // The rest of this half is damaged.
                self.at = half.end;
                continue;
            }
            self.at += used;
            return Ok(records);
        }
        Ok(vec![])
    }

    /// The half of this position, if it was not overwritten.
    fn half(&self, read: &mut impl FnMut(&mut [u8], u64) -> io::Result<usize>) -> io::Result<Option<Half>> {
        Ok(Half::read(self.number, read)?.filter(|half| half.number == self.number))
    }
}

/// The stream, length and time of the record at the beginning of `bytes`.
fn header(bytes: &[u8]) -> Option<(OutputStream, usize, u64)> {
    let [kind, _, _, _, a, b, c, d, time @ ..] = bytes.first_chunk::<RECORD_HEADER>()?;
    let stream = match kind {
        1 => OutputStream::Stdout,
        2 => OutputStream::Stderr,
        _ => return None,
    };
    let length = usize::try_from(u32::from_le_bytes([*a, *b, *c, *d])).ok()?;
    (length <= RECORD_BYTES_MAX).then_some((stream, length, u64::from_le_bytes(*time)))
}

/// Where a record certainly begins in bytes that begin anywhere. Output can look like a header. But one real
/// header lies within the length of a record, so a place is certain if all that look like one lead to it.
fn boundary(bytes: &[u8]) -> Option<usize> {
    let next = |at: usize| Some(at + RECORD_HEADER + header(bytes.get(at..)?)?.1);
    let longest = RECORD_HEADER + RECORD_BYTES_MAX;
    bytes.get(longest + RECORD_HEADER)?;
    let mut places: BTreeSet<usize> = (0..longest).filter_map(next).collect();
    while places.len() > 1 {
        let first = places.pop_first().filter(|at| at + RECORD_HEADER <= bytes.len())?;
        places.extend(next(first));
    }
    places.pop_first()
}

/// The whole records at the beginning of `bytes`, and their length.
fn decode(bytes: &[u8]) -> (Vec<OutputRecord>, u64) {
    let (mut records, mut rest) = (vec![], bytes);
    while let Some((stream, length, time_ms)) = header(rest)
        && let Some((bytes, next)) =
            rest.get(RECORD_HEADER..).and_then(|after| after.split_at_checked(length))
    {
        records.push(OutputRecord { stream, time_ms, bytes: bytes.to_vec() });
        rest = next;
    }
    (records, u64::try_from(bytes.len() - rest.len()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[derive(Default)]
    struct Memory(RefCell<Vec<u8>>);

    impl Memory {
        fn read(&self, into: &mut [u8], at: u64) -> io::Result<usize> {
            let bytes = self.0.borrow();
            let rest = bytes.get(usize::try_from(at).unwrap()..).unwrap_or_default();
            let count = rest.len().min(into.len());
            into[..count].copy_from_slice(&rest[..count]);
            Ok(count)
        }

        fn write(&self, from: &[u8], at: u64) {
            let (mut bytes, at) = (self.0.borrow_mut(), usize::try_from(at).unwrap());
            let length = bytes.len().max(at + from.len());
            bytes.resize(length, 0);
            bytes[at..at + from.len()].copy_from_slice(from);
        }

        fn writer(&self) -> OutputWriter {
            OutputWriter::open(|into, at| self.read(into, at)).unwrap()
        }

        fn append(&self, writer: &mut OutputWriter, stream: OutputStream, bytes: &[u8]) {
            let mut write = |from: &[u8], at: u64| -> io::Result<()> {
                self.write(from, at);
                Ok(())
            };
            writer.append(7, &[(stream, bytes)], &mut write).unwrap();
        }

        fn next(&self, reader: &mut OutputReader) -> Vec<OutputRecord> {
            reader.next(|into, at| self.read(into, at)).unwrap()
        }

        fn rest(&self, reader: &mut OutputReader) -> Vec<u8> {
            let all = std::iter::from_fn(|| Some(self.next(reader)).filter(|records| !records.is_empty()));
            all.flatten().map(|record| record.bytes).collect::<Vec<_>>().concat()
        }
    }

    /// A megabyte that begins with its number.
    fn block(number: u32) -> Vec<u8> {
        number.to_le_bytes().repeat(250_000)
    }

    #[test]
    fn output_keeps_its_order_streams_and_times_also_over_another_start() {
        let file = Memory::default();
        assert!(!OutputReader::has_begun(|into, at| file.read(into, at)).unwrap());
        let mut writer = file.writer();
        writer
            .begin(&mut |from, at| {
                file.write(from, at);
                Ok(())
            })
            .unwrap();
        assert!(OutputReader::has_begun(|into, at| file.read(into, at)).unwrap());
        let mut reader = OutputReader::default();
        assert_eq!(file.next(&mut reader), []);
        file.append(&mut writer, OutputStream::Stdout, b"one\n");
        file.append(&mut file.writer(), OutputStream::Stderr, b"two\0\n");
        let record = |stream, bytes: &[u8]| OutputRecord { stream, time_ms: 7, bytes: bytes.to_vec() };
        let both = [record(OutputStream::Stdout, b"one\n"), record(OutputStream::Stderr, b"two\0\n")];
        assert_eq!(file.next(&mut reader), both);
        assert_eq!(file.next(&mut reader), []);
    }

    #[test]
    fn a_reader_that_keeps_up_gets_everything_and_a_late_one_the_newest() {
        let (file, mut reader) = (Memory::default(), OutputReader::default());
        let mut writer = file.writer();
        for number in 0..40 {
            file.append(&mut writer, OutputStream::Stdout, &block(number));
            assert!(file.rest(&mut reader) == block(number), "block {number}");
        }
        let late = file.rest(&mut OutputReader::default());
        assert!(late.len() as u64 > HALF_BYTES - (1 << 20) && late.ends_with(&block(39)), "{}", late.len());
        assert!(file.0.borrow().len() as u64 <= 2 * HALF_BYTES);
        // A reader that was overtaken continues with the oldest that is left.
        let mut slow = OutputReader { number: 1, at: 16 };
        assert!(file.rest(&mut slow) == late);
    }

    #[test]
    fn a_reader_sees_whole_records_in_order_after_each_write() {
        let (file, reader) = (Memory::default(), RefCell::new(OutputReader::default()));
        let (mut writer, seen) = (file.writer(), RefCell::new(vec![]));
        for number in 0..20 {
            let mut write = |from: &[u8], at| {
                file.write(from, at);
                seen.borrow_mut().extend(file.rest(&mut reader.borrow_mut()));
                Ok(())
            };
            writer.append(0, &[(OutputStream::Stdout, &block(number))], &mut write).unwrap();
        }
        assert!(*seen.borrow() == (0..20).map(block).collect::<Vec<_>>().concat());
    }

    #[test]
    fn a_reader_begins_near_the_end_with_a_real_record_whatever_the_output_looks_like() {
        // Each of these leads to the next real header, or over it to the one after that.
        let forged = |length: u32| [[2, 0, 0, 0], length.to_le_bytes(), [9; 4], [9; 4]].concat();
        let piece = [forged(16 + 16 + 48), forged(16), forged(0)].concat();
        for (piece, count) in [(piece, 140_000), (b"line\n".repeat(13_000), 140)] {
            let file = Memory::default();
            let pieces = vec![(OutputStream::Stdout, piece.as_slice()); count];
            let mut write = |from: &[u8], at| {
                file.write(from, at);
                Ok(())
            };
            file.writer().append(7, &pieces, &mut write).unwrap();
            let near = |bytes| OutputReader::near_end(bytes, |into, at| file.read(into, at)).unwrap();
            for bytes in [200_000, 200_023, 200_041, 1_000_000] {
                let mut reader = near(bytes).unwrap();
                let all = std::iter::from_fn(|| Some(file.next(&mut reader)).filter(|it| !it.is_empty()));
                let records: Vec<_> = all.flatten().collect();
                assert!(records.iter().all(|it| it.time_ms == 7 && it.bytes == piece), "{bytes}");
                let length = (records.len() * (piece.len() + RECORD_HEADER)) as u64;
                assert!((bytes - 140_000..=bytes).contains(&length), "{length} of {bytes}");
            }
            assert!(near(2 * HALF_BYTES).is_none());
        }
    }

    #[test]
    fn many_short_pieces_take_no_more_writes_than_one() {
        let (file, mut writes) = (Memory::default(), 0);
        let mut writer = file.writer();
        let mut write = |from: &[u8], at| {
            writes += 1;
            file.write(from, at);
            Ok(())
        };
        writer.begin(&mut write).unwrap();
        writer.append(0, &[(OutputStream::Stdout, b"x".as_slice()); 1000], &mut write).unwrap();
        assert_eq!(writes, 4, "two for the new half");
        assert_eq!(file.rest(&mut OutputReader::default()), b"x".repeat(1000));
    }

    #[test]
    fn a_damaged_file_ends_the_reading_and_nothing_else() {
        let file = Memory::default();
        let mut writer = file.writer();
        file.append(&mut writer, OutputStream::Stdout, b"good");
        file.write(&[9], HALF_BYTES + 16);
        let mut reader = OutputReader::default();
        assert_eq!(file.rest(&mut reader), b"");
        file.append(&mut writer, OutputStream::Stdout, b"later");
        assert_eq!(file.rest(&mut reader), b"later");
        file.write(&[0xff; 64], HALF_BYTES);
        assert_eq!(file.rest(&mut OutputReader::default()), b"");
    }
}
