//! Lines that wait for the thread that writes them. Lines that find no room, or that the target refuses, are
//! lost and counted.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock};
use std::thread::Thread;
use std::time::Duration;

use blixard_util::locks::ignore_poison;

/// The threads only copy bytes and format one line. The guard locks all of its memory, so this is small.
const STACK_BYTES: usize = 128 << 10;
/// Shortest time between two reports of lost lines.
const REPORT_PAUSE: Duration = Duration::from_secs(1);

pub struct Queue {
    waiting: Mutex<Waiting>,
    filled: Condvar,
    emptied: Condvar,
    dropped: AtomicU64,
    /// The thread of [`Queue::report_dropped`].
    reporter: OnceLock<Thread>,
}

struct Waiting {
    bytes: Vec<u8>,
    room: usize,
    /// There is a thread that writes.
    detached: bool,
    /// That thread has taken lines and not written them yet.
    writing: bool,
}

impl Queue {
    pub const fn new() -> Self {
        let waiting = Waiting { bytes: Vec::new(), room: 0, detached: false, writing: false };
        Self {
            waiting: Mutex::new(waiting),
            filled: Condvar::new(),
            emptied: Condvar::new(),
            dropped: AtomicU64::new(0),
            reporter: OnceLock::new(),
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        ignore_poison(self.waiting.lock())
    }

    pub fn set_room(&self, bytes: usize) {
        self.waiting().room = bytes;
    }

    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Counts lost lines without blocking. Returns the count before them.
    fn lose(&self, lines: u64) -> u64 {
        let before = self.dropped.fetch_add(lines, Ordering::Relaxed);
        if let Some(reporter) = self.reporter.get().filter(|_| lines > 0) {
            reporter.unpark();
        }
        before
    }

    /// Starts a thread that calls `report` with the count of lost lines when it has grown. The thread that
    /// writes cannot do that, because it may wait for the target without end.
    pub fn report_dropped(&'static self, report: fn(u64)) -> io::Result<()> {
        let thread = std::thread::Builder::new().name("log-count".into()).stack_size(STACK_BYTES);
        let started = thread.spawn(move || {
            self.reporter.get_or_init(std::thread::current);
            loop {
                let reported = self.dropped();
                report(reported);
                std::thread::sleep(REPORT_PAUSE);
                while self.dropped() == reported {
                    std::thread::park();
                }
            }
        });
        started.map(drop)
    }

    pub fn detach(&'static self, target: impl Write + Send + 'static) -> io::Result<()> {
        let thread = std::thread::Builder::new().name("log".into()).stack_size(STACK_BYTES);
        thread.spawn(move || self.write_to(target))?;
        self.waiting().detached = true;
        Ok(())
    }

    pub fn flush_within(&self, time: Duration) {
        let busy = |waiting: &mut Waiting| waiting.writing || !waiting.bytes.is_empty();
        drop(self.emptied.wait_timeout_while(self.waiting(), time, busy));
    }

    /// Drops the lines that wait, and counts them.
    pub fn discard(&self) {
        let lines = std::mem::take(&mut self.waiting().bytes);
        let lost: u64 = lines.iter().map(|byte| u64::from(*byte == b'\n')).sum();
        self.lose(lost);
    }

    pub fn push(&self, event: &[u8]) {
        let line = one_line(event);
        let mut waiting = self.waiting();
        let is_kept = if !waiting.detached {
            drop(waiting);
            io::stderr().write_all(&line).is_ok()
        } else if waiting.bytes.len() + line.len() <= waiting.room {
            let wakes = waiting.bytes.is_empty() && !waiting.writing;
            waiting.bytes.extend_from_slice(&line);
            drop(waiting);
            if wakes {
                self.filled.notify_one();
            }
            true
        } else {
            false
        };
        if !is_kept {
            self.lose(1);
        }
    }

    fn write_to(&self, mut target: impl Write) {
        let (mut reported, mut is_torn) = (0, false);
        loop {
            let mut waiting = self.waiting();
            waiting.writing = false;
            if waiting.bytes.is_empty() {
                self.emptied.notify_all();
            }
            let filled = self.filled.wait_while(waiting, |waiting| waiting.bytes.is_empty());
            let mut waiting = ignore_poison(filled);
            waiting.writing = true;
            let lines = std::mem::take(&mut waiting.bytes);
            drop(waiting);
            // A disk that became full has taken only the beginning of a line.
            is_torn = is_torn && target.write_all(b"\n").is_err();
            let mut rest = lines.as_slice();
            while !rest.is_empty() && !is_torn {
                match target.write(rest) {
                    Ok(count @ 1..) => rest = rest.get(count..).unwrap_or_default(),
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    _ => break,
                }
            }
            let written = lines.get(..lines.len() - rest.len()).unwrap_or_default();
            is_torn |= written.last().is_some_and(|last| *last != b'\n');
            let lost = rest.iter().map(|byte| u64::from(*byte == b'\n')).sum();
            let dropped = self.lose(lost);
            if lost == 0 && dropped > reported {
                tracing::warn!(
                    lines = dropped - reported,
                    "lines were lost because the log was too slow or full"
                );
                reported = dropped;
            }
        }
    }
}

/// Escapes line breaks, so that text from users cannot look like a line of its own.
fn one_line(event: &[u8]) -> Vec<u8> {
    let mut line = Vec::with_capacity(event.len() + 1);
    for byte in event.trim_suffix(b"\n") {
        match byte {
            b'\n' => line.extend_from_slice(b"\\n"),
            b'\r' => line.extend_from_slice(b"\\r"),
            byte => line.push(*byte),
        }
    }
    line.push(b'\n');
    line
}

/// The formatter passes each event in one call.
impl Write for &Queue {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        self.push(event);
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::sync::Arc;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn queue(room: usize, target: impl Write + Send + 'static) -> &'static Queue {
        let queue = Box::leak(Box::new(Queue::new()));
        queue.set_room(room);
        queue.detach(target).unwrap();
        queue
    }

    /// A file on a disk with this much room.
    #[derive(Clone, Default)]
    struct Disk(Arc<Mutex<(Vec<u8>, usize)>>);

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let (file, room) = &mut *self.0.lock().unwrap();
            let count = bytes.len().min(*room - file.len());
            file.extend_from_slice(&bytes[..count]);
            if count == 0 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(count) }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_target_that_does_not_read_costs_lines_and_each_line_is_written_or_counted() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = queue(4096, writer);
        (0..100_000).for_each(|number| queue.push(format!("line {number}\n").as_bytes()));
        let dropped = usize::try_from(queue.dropped()).unwrap();
        assert!(dropped > 0);
        let lines = BufReader::new(reader).lines().take(100_000 - dropped);
        let numbers: Vec<u32> =
            lines.map(|line| line.unwrap().strip_prefix("line ").unwrap().parse().unwrap()).collect();
        assert!(numbers.is_sorted());
    }

    #[test]
    fn discarded_lines_are_counted_and_make_room() {
        let queue = Queue::new();
        queue.set_room(8);
        queue.waiting().detached = true;
        queue.push(b"one\n");
        queue.push(b"two\n");
        queue.discard();
        queue.push(b"last\n");
        assert_eq!(queue.dropped(), 2);
        assert_eq!(queue.waiting().bytes, b"last\n");
    }

    #[test]
    fn a_full_disk_costs_lines_and_the_next_line_is_whole_again() {
        let disk = Disk::default();
        disk.0.lock().unwrap().1 = 6;
        let queue = queue(4096, disk.clone());
        ["one\n", "second\n", "third\n"].iter().for_each(|line| queue.push(line.as_bytes()));
        queue.flush_within(LONG);
        assert_eq!(queue.dropped(), 2);
        disk.0.lock().unwrap().1 = 100;
        queue.push(b"with a\nbreak\n");
        queue.flush_within(LONG);
        assert_eq!(disk.0.lock().unwrap().0, b"one\nse\nwith a\\nbreak\n");
    }
}
