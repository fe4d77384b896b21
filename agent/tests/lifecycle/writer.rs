//! The guest `writer` of the stand-in VMM, which reports its changes. A test sends it one line per stream:
//!
//! * `write DISK OFFSET LENGTH BYTE` writes at once, and `late …` just before the next pause
//! * `scribble` writes to all disks until the next pause
//! * `hammer DISK BYTES RATE` writes so many scattered blocks in 10 ms, until the VM is resumed after a copy
//! * `rest` ends that too, and replies for how many milliseconds a write was held at most
//! * `fault NAME` makes the VMM misbehave from now on, and `off` ends it
//! * `hangs` replies whether a request to pause hangs

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;
use std::sync::{LazyLock, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use blixard_vmm_api::changes::{Changes, RUNS_MAX, SEGMENT_BYTES};
use blixard_vmm_api::control::Reply;
use blixard_vmm_api::snapshot::DISK_PIECE;
use blixard_vmm_api::{ExitReason, VmConfig};

use super::vmm::{PAUSED, end, own_ref};

/// The host name of this guest.
pub const WRITER: &str = "writer";

#[derive(Default)]
struct Disk {
    pieces: BTreeSet<u32>,
    segments: BTreeSet<u32>,
    token: u64,
}

#[derive(Default)]
struct Guest {
    disks: BTreeMap<String, Disk>,
    late: Vec<String>,
    scribbles: bool,
    hammers: bool,
    /// Returns the longest time of a write.
    hammer: Option<thread::JoinHandle<Duration>>,
    hammered: u64,
    fault: String,
    hangs: bool,
}

fn guest() -> MutexGuard<'static, Guest> {
    static GUEST: LazyLock<Mutex<Guest>> = LazyLock::new(Mutex::default);
    GUEST.lock().unwrap()
}

/// Takes as many runs as fit into a reply.
fn runs(numbers: &mut BTreeSet<u32>) -> Vec<(u32, u32)> {
    let all: Vec<u32> = numbers.iter().copied().collect();
    let runs: Vec<&[u32]> = all.chunk_by(|one, next| one + 1 == *next).take(RUNS_MAX).collect();
    numbers.retain(|number| runs.last().is_some_and(|run| *number > run[run.len() - 1]));
    runs.iter().map(|run| (run[0], u32::try_from(run.len()).unwrap())).collect()
}

impl Guest {
    fn write(&mut self, config: &VmConfig, words: &str) {
        let words: Vec<&str> = words.split(' ').collect();
        let (offset, length): (u64, u64) = (words[1].parse().unwrap(), words[2].parse().unwrap());
        let file = File::from(own_ref(config.descriptors[words[0]]).try_clone_to_owned().unwrap());
        file.write_all_at(&vec![words[3].parse().unwrap(); length.try_into().unwrap()], offset).unwrap();
        let numbers =
            |size| (offset / size..(offset + length).div_ceil(size)).map(|it| u32::try_from(it).unwrap());
        let disk = self.disks.entry(words[0].into()).or_default();
        disk.pieces.extend(numbers(DISK_PIECE));
        disk.segments.extend(numbers(SEGMENT_BYTES));
    }

    fn take(&mut self, id: &str, token: u64) -> Changes {
        let disk = self.disks.entry(id.into()).or_default();
        Changes { after: std::mem::replace(&mut disk.token, token), runs: runs(&mut disk.segments) }
    }
}

fn writable(config: &VmConfig) -> impl Iterator<Item = &String> {
    config.disks.iter().filter(|disk| !disk.read_only).map(|disk| &disk.id)
}

fn scribble(config: &VmConfig) {
    for step in 1_u64.. {
        let mut guest = guest();
        if !guest.scribbles {
            return;
        }
        for id in writable(config) {
            guest.write(config, &format!("{id} {} 70000 {}", step * 7_654_321 % (63 << 20), step % 255 + 1));
        }
        drop(guest);
        thread::sleep(Duration::from_millis(1));
    }
}

fn hammer(config: &VmConfig, words: &str) -> Duration {
    let words: Vec<&str> = words.split(' ').collect();
    let (blocks, rate) = (words[1].parse::<u64>().unwrap() / 4096, words[2].parse::<u32>().unwrap());
    let (mut longest, mut wanted_at) = (Duration::ZERO, Instant::now());
    loop {
        let mut guest = guest();
        if !guest.hammers {
            return longest.max(wanted_at.elapsed());
        }
        if PAUSED.load(Ordering::SeqCst) {
            drop(guest);
            thread::sleep(Duration::from_micros(200));
            continue;
        }
        guest.hammered += 1;
        let step = guest.hammered;
        guest.write(
            config,
            &format!("{} {} 4096 {}", words[0], step * 7_654_321 % blocks * 4096, step % 255 + 1),
        );
        drop(guest);
        longest = longest.max(wanted_at.elapsed());
        // Three at a time, because a sleep is never very short.
        if step.is_multiple_of(3) {
            thread::sleep(Duration::from_millis(30) / rate);
        }
        wanted_at = Instant::now();
    }
}

pub fn stop_hammering() {
    guest().hammers = false;
}

/// Serves a stream to the exec port. The agent's request to flush does not begin with `>`.
pub fn serve(mut stream: UnixStream, config: &VmConfig) {
    stream.write_all(b"OK 1025\n").unwrap();
    let (mut reader, mut first, mut line) = (BufReader::new(&stream), [0], String::new());
    reader.read_exact(&mut first).unwrap();
    if first == *b">" {
        reader.read_line(&mut line).unwrap();
    }
    let mut reply = "done".to_owned();
    match line.trim_end().split_once(' ').unwrap_or((line.trim_end(), "")) {
        ("write", words) => guest().write(config, words),
        ("late", words) => guest().late.push(words.into()),
        ("scribble", _) => {
            guest().scribbles = true;
            let config = config.clone();
            thread::spawn(move || scribble(&config));
        }
        ("hammer", words) => {
            let (config, words, mut guest) = (config.clone(), words.to_owned(), guest());
            guest.hammers = true;
            guest.hammer = Some(thread::spawn(move || hammer(&config, &words)));
        }
        ("rest", _) => {
            stop_hammering();
            let hammer = guest().hammer.take().unwrap();
            reply = hammer.join().unwrap().as_millis().to_string();
        }
        ("fault", name) => guest().fault = name.into(),
        ("hangs", _) if !guest().hangs => reply = "no".into(),
        ("off", _) => end(config, ExitReason::PowerOff),
        _ => {}
    }
    stream.write_all(reply.as_bytes()).unwrap();
}

fn refused() -> Reply {
    Reply::Refused { reason: "not now".into() }
}

pub fn pause(config: &VmConfig) -> Reply {
    let mut guest = guest();
    guest.scribbles = false;
    for words in std::mem::take(&mut guest.late) {
        guest.write(config, &words);
    }
    match guest.fault.as_str() {
        "no-pause" => refused(),
        "forgets" => {
            guest.take("volume", 1);
            Reply::Done
        }
        "ends" => {
            drop(guest);
            end(config, ExitReason::PowerOff)
        }
        "hangs" => {
            guest.hangs = true;
            drop(guest);
            loop {
                thread::park();
            }
        }
        _ => Reply::Done,
    }
}

pub fn take_written(id: &str) -> Reply {
    let mut guest = guest();
    if guest.fault == "no-pieces" {
        return refused();
    }
    Reply::Written { runs: runs(&mut guest.disks.entry(id.into()).or_default().pieces) }
}

pub fn take_changes(id: &str, token: u64) -> Reply {
    let mut guest = guest();
    match guest.fault.as_str() {
        "old" => refused(),
        "boasts" => Reply::Changes(Changes { runs: vec![(0, u32::MAX)], ..guest.take(id, token) }),
        _ => Reply::Changes(guest.take(id, token)),
    }
}

/// The changes for the exit record.
pub fn last_changes(config: &VmConfig) -> BTreeMap<String, Changes> {
    let mut guest = guest();
    let is_old = guest.fault == "old";
    writable(config).filter(|_| !is_old).map(|id| (id.clone(), guest.take(id, 0))).collect()
}
