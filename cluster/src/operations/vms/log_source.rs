//! Where logs come from: the recorded output of a workload, and the file with the output of a serial console.
//! A source is read piece by piece, and can be read again later for what was added.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::UNIX_EPOCH;

use blixard_vmm_api::output::{HALF_BYTES, OutputReader, OutputStream};

use super::log_lines::{Lines, Wanted};

/// Bytes that are read at once.
const CHUNK: usize = 64 << 10;
/// How far back the beginning of the last lines of a console is searched, in bytes.
const TAIL_BYTES_MAX: u64 = 64 << 20;
/// The last lines of recorded output are first searched in so many bytes, and then in four times as many.
const FIRST_TAIL_BYTES: u64 = 96 << 10;
/// Most pieces of recorded output that are read in a row. A whole file has fewer, but a writer can always be
/// ahead of its readers.
const PIECES_MAX: usize = 256;

/// Reads a file, as `FileExt::read_at` does.
type ReadAt = Box<dyn Fn(&mut [u8], u64) -> io::Result<usize> + Send + Sync>;

/// A log that is being read.
pub enum Source {
    /// A console log, the position of the next byte, and what is wanted of its lines.
    Console(File, u64, Lines),
    /// Recorded output.
    Output(Output),
}

/// A position in recorded output.
pub struct Output {
    file: ReadAt,
    reader: OutputReader,
    /// Only this stream.
    pub only: Option<OutputStream>,
    lines: Lines,
    /// How many lines are still to be left out.
    skip: u64,
}

impl Source {
    /// A console log, from its last `tail` lines or its beginning. Its lines have no times. So all of them
    /// are wanted, unless the file was written last before the wanted time.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn console(file: File, tail: Option<u64>, wanted: Wanted) -> io::Result<Self> {
        let written = file.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        let is_old = written.as_millis() < u128::from(wanted.since_ms);
        let at = if is_old { Some(0) } else { tail }.map_or(Ok(0), |lines| last_lines(&file, lines))?;
        Ok(Self::Console(file, at, Lines::new(wanted)))
    }

    /// Recorded output, from its last `tail` lines or its beginning.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn output(
        file: File,
        only: Option<OutputStream>,
        tail: Option<u64>,
        wanted: Wanted,
    ) -> io::Result<Self> {
        Self::recorded(Box::new(move |into: &mut [u8], at| file.read_at(into, at)), only, tail, wanted)
    }

    fn recorded(
        file: ReadAt,
        only: Option<OutputStream>,
        tail: Option<u64>,
        wanted: Wanted,
    ) -> io::Result<Self> {
        let mut output =
            Output { file, reader: OutputReader::default(), only, lines: Lines::new(wanted), skip: 0 };
        let Some(last) = tail else { return Ok(Self::Output(output)) };
        let windows = std::iter::successors(Some(FIRST_TAIL_BYTES), |bytes| Some(bytes * 4));
        for bytes in windows.take_while(|bytes| *bytes < 2 * HALF_BYTES) {
            let Some(begin) = OutputReader::near_end(bytes, &output.file)? else { continue };
            // The first line may have begun earlier, so a whole one must follow it before the wanted ones.
            if output.go_to_last(last, begin, wanted)? > last.saturating_add(1) {
                return Ok(Self::Output(output));
            }
        }
        output.go_to_last(last, OutputReader::default(), wanted)?;
        Ok(Self::Output(output))
    }

    /// How many bytes a new reader would get who wants these lines. Nothing may write to the log meanwhile.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn length(self, wanted: Wanted) -> io::Result<usize> {
        let mut length = 0_usize;
        match self {
            Self::Console(file, ..) => {
                let mut whole = Self::Console(file, 0, Lines::new(wanted));
                while let more @ 1.. = whole.read()?.len() {
                    length = length.saturating_add(more);
                }
            }
            Self::Output(Output { file, only, .. }) => {
                let (reader, lines) = (OutputReader::default(), Lines::new(wanted));
                let mut whole = Output { file, reader, only, lines, skip: 0 };
                while let Some(bytes) = whole.next()? {
                    length = length.saturating_add(bytes.len());
                }
            }
        }
        Ok(length)
    }

    /// Whether there is anything to read from, also if it is empty.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn has_begun(&self) -> io::Result<bool> {
        match self {
            Self::Console(..) => Ok(true),
            Self::Output(output) => OutputReader::has_begun(&output.file),
        }
    }

    /// The next bytes; none if there are no more yet, or if the next [`PIECES_MAX`] pieces have none that are
    /// wanted.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn read(&mut self) -> io::Result<Vec<u8>> {
        match self {
            Self::Console(file, at, lines) => {
                let (next, bytes) = read(file, *at)?;
                *at = next;
                let mut shown = Vec::with_capacity(bytes.len());
                lines.add(&bytes, None, &mut shown);
                Ok(shown)
            }
            Self::Output(output) => {
                for _ in 0..PIECES_MAX {
                    let Some(bytes) = output.next()? else { break };
                    let bytes = output.without_skipped(bytes);
                    if !bytes.is_empty() {
                        return Ok(bytes);
                    }
                }
                Ok(vec![])
            }
        }
    }
}

impl Output {
    /// Continues with the `last` lines of those from `begin` on. Returns the number of all these lines.
    fn go_to_last(&mut self, last: u64, begin: OutputReader, wanted: Wanted) -> io::Result<u64> {
        (self.reader, self.lines) = (begin.clone(), Lines::new(wanted));
        let (mut lines, mut is_partial) = (0_u64, false);
        for _ in 0..PIECES_MAX {
            let Some(bytes) = self.next()? else { break };
            lines += u64::try_from(bytes.iter().filter(|byte| **byte == b'\n').count()).unwrap_or(0);
            is_partial = bytes.last().map_or(is_partial, |last| *last != b'\n');
        }
        // An unfinished last line counts as a line.
        lines += u64::from(is_partial);
        if last > 0 {
            (self.reader, self.lines, self.skip) = (begin, Lines::new(wanted), lines.saturating_sub(last));
        }
        Ok(lines)
    }

    /// What is wanted of the next records, which may be nothing; `None` if there are no more.
    fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        let records = self.reader.next(&self.file)?;
        if records.is_empty() {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        for record in records.iter().filter(|record| self.only.is_none_or(|only| record.stream == only)) {
            self.lines.add(&record.bytes, Some(record.time_ms), &mut bytes);
        }
        Ok(Some(bytes))
    }

    fn without_skipped(&mut self, bytes: Vec<u8>) -> Vec<u8> {
        let mut rest = bytes.as_slice();
        while self.skip > 0 {
            let Some(end) = rest.iter().position(|byte| *byte == b'\n') else { return vec![] };
            rest = rest.get(end + 1..).unwrap_or_default();
            self.skip -= 1;
        }
        if rest.len() == bytes.len() { bytes } else { rest.to_vec() }
    }
}

/// Reads some bytes from `at` on, and returns where to read next. A file that is shorter than `at` was begun
/// from scratch.
fn read(file: &File, at: u64) -> io::Result<(u64, Vec<u8>)> {
    let at = if file.metadata()?.len() < at { 0 } else { at };
    let mut bytes = vec![0; CHUNK];
    let count = file.read_at(&mut bytes, at)?;
    bytes.truncate(count);
    Ok((at.saturating_add(u64::try_from(count).unwrap_or(0)), bytes))
}

/// Where the last `lines` lines begin. An unfinished last line counts as a line.
fn last_lines(file: &File, lines: u64) -> io::Result<u64> {
    let length = file.metadata()?.len();
    if lines == 0 {
        return Ok(length);
    }
    let (mut end, mut wanted) = (length, lines);
    let floor = length.saturating_sub(TAIL_BYTES_MAX);
    let chunk = u64::try_from(CHUNK).unwrap_or(u64::MAX);
    while end > floor {
        let begin = end.saturating_sub(chunk).max(floor);
        let mut bytes = vec![0; usize::try_from(end - begin).unwrap_or(CHUNK)];
        file.read_exact_at(&mut bytes, begin)?;
        for (position, byte) in (begin..end).rev().zip(bytes.into_iter().rev()) {
            // The newline at the end of the file does not begin another line.
            if byte == b'\n' && position + 1 != length {
                wanted -= 1;
                if wanted == 0 {
                    return Ok(position + 1);
                }
            }
        }
        end = begin;
    }
    Ok(floor)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Mutex;

    use blixard_vmm_api::output::OutputWriter;

    use super::*;

    fn tail(text: &str, lines: u64) -> String {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        let begin = usize::try_from(last_lines(&file, lines).unwrap()).unwrap();
        text.get(begin..).unwrap().to_owned()
    }

    #[test]
    fn the_last_lines_are_those_that_tail_prints() {
        assert_eq!(tail("a\nb\nc\n", 2), "b\nc\n");
        assert_eq!(tail("a\nb\nc", 2), "b\nc");
        assert_eq!(tail("a\nb\n", 9), "a\nb\n");
        assert_eq!(tail("a\nb\n", 0), "");
        assert_eq!(tail("", 3), "");
        assert_eq!(tail("\n\n\n", 2), "\n\n");
    }

    #[test]
    fn long_lines_are_found_across_chunks() {
        let long = "x".repeat(3 * CHUNK);
        assert_eq!(tail(&format!("a\n{long}\nz\n"), 2), format!("{long}\nz\n"));
    }

    #[test]
    fn output_is_read_by_stream_and_from_its_last_lines() {
        let file = tempfile::tempfile().unwrap();
        let mut writer = OutputWriter::open(|into, at| file.read_at(into, at)).unwrap();
        let mut write = |stream, text: &str| {
            let pieces = [(stream, text.as_bytes())];
            writer.append(0, &pieces, &mut |from, at| file.write_all_at(from, at)).unwrap();
        };
        write(OutputStream::Stdout, "a\nb");
        write(OutputStream::Stderr, "oops\n");
        write(OutputStream::Stdout, "\nc");
        let read = |only, tail| {
            let wanted = Wanted::default();
            let mut source = Source::output(file.try_clone().unwrap(), only, tail, wanted).unwrap();
            String::from_utf8(source.read().unwrap()).unwrap()
        };
        assert_eq!(read(None, None), "a\nboops\n\nc");
        assert_eq!(read(Some(OutputStream::Stdout), None), "a\nb\nc");
        assert_eq!(read(Some(OutputStream::Stderr), None), "oops\n");
        assert_eq!(read(Some(OutputStream::Stdout), Some(2)), "b\nc");
        assert_eq!((read(None, Some(1)), read(None, Some(0))), ("c".to_owned(), String::new()));
        let mut followed =
            Source::output(file.try_clone().unwrap(), None, Some(0), Wanted::default()).unwrap();
        assert_eq!(followed.read().unwrap(), b"");
        write(OutputStream::Stdout, "d\n");
        assert_eq!(followed.read().unwrap(), b"d\n");
    }

    #[test]
    fn the_last_lines_of_a_period_are_counted_within_it() {
        let file = tempfile::tempfile().unwrap();
        let mut writer = OutputWriter::open(|into, at| file.read_at(into, at)).unwrap();
        for time in 1..=5 {
            let line = format!("{time}\n");
            let pieces = [(OutputStream::Stdout, line.as_bytes())];
            writer.append(time, &pieces, &mut |from, at| file.write_all_at(from, at)).unwrap();
        }
        let read = |tail, since_ms, until_ms| {
            let wanted = Wanted { since_ms, until_ms, timestamps: false };
            let mut source = Source::output(file.try_clone().unwrap(), None, tail, wanted).unwrap();
            String::from_utf8(source.read().unwrap()).unwrap()
        };
        assert_eq!(read(None, 2, 5), "2\n3\n4\n");
        assert_eq!((read(Some(2), 2, 5), read(Some(9), 4, 9)), ("3\n4\n".into(), "4\n5\n".into()));
        assert_eq!(read(Some(1), 6, 9), "");
    }

    #[test]
    fn the_last_lines_of_a_long_log_cost_what_those_of_a_short_one_do() {
        let tail = |count: usize, last: usize| {
            let file = tempfile::tempfile().unwrap();
            let text: String = (0..count).map(|number| format!("{number:059}\n")).collect();
            // Records do not end with lines.
            let pieces = Vec::from_iter(text.as_bytes().chunks(1000).map(|it| (OutputStream::Stdout, it)));
            let mut writer = OutputWriter::open(|into, at| file.read_at(into, at)).unwrap();
            writer.append(0, &pieces, &mut |from, at| file.write_all_at(from, at)).unwrap();
            let bytes = std::sync::Arc::new(Mutex::new(0));
            let counter = std::sync::Arc::clone(&bytes);
            let counted = move |into: &mut [u8], at: u64| {
                file.read_at(into, at).inspect(|count| *counter.lock().unwrap() += count)
            };
            let mut source =
                Source::recorded(Box::new(counted), None, Some(last as u64), Wanted::default()).unwrap();
            let all = std::iter::from_fn(|| Some(source.read().unwrap()).filter(|it| !it.is_empty()));
            assert!(all.collect::<Vec<_>>().concat() == text.as_bytes()[(count - last) * 60..], "{last}");
            *bytes.lock().unwrap()
        };
        assert!(tail(100_000, 1) < 2 * tail(2_000, 1).min(200_000));
        // These lie in both halves of the file.
        assert!(tail(140_000, 4_000) < 2 << 20);
        tail(3_000, 3_000);
    }

    #[test]
    fn a_fast_writer_cannot_keep_a_reader_busy_forever() {
        let file = tempfile::tempfile().unwrap();
        let writer = Mutex::new(OutputWriter::open(|into, at| file.read_at(into, at)).unwrap());
        let written_and_read = move |into: &mut [u8], at: u64| {
            let line = [(OutputStream::Stdout, b"x\n".as_slice())];
            writer.lock().unwrap().append(0, &line, &mut |from, at| file.write_all_at(from, at))?;
            file.read_at(into, at)
        };
        let only = Some(OutputStream::Stderr);
        let mut source =
            Source::recorded(Box::new(written_and_read), only, Some(1), Wanted::default()).unwrap();
        assert_eq!(source.read().unwrap(), b"");
    }

    #[test]
    fn a_truncated_log_is_read_from_its_beginning() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"new").unwrap();
        assert_eq!(read(&file, 100).unwrap(), (3, b"new".to_vec()));
        assert_eq!(read(&file, 1).unwrap(), (3, b"ew".to_vec()));
    }
}
