//! The part of the stand-in for the VMM that moves its guest, and the guest `sleepy`.
//!
//! The stream of a move has one line, the memory, which the sender writes when it is sealed. `sleepy` writes
//! the last byte of each frame to its console log, and keeps exec streams open until they are closed.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use blixard_vmm_api::control::{Event, FromVmm, Reply, Status};
use blixard_vmm_api::migration::{Migration, Progress, Request, Stage};
use blixard_vmm_api::{ExitReason, VmConfig};
use nix::sys::socket::{MsgFlags, send};

use super::vmm::{MEMORY, PAUSED, end, own_ref};

pub const SLEEPY: &str = "sleepy";

pub static MIGRATION: Mutex<Option<Migration>> = Mutex::new(None);
/// The stream to the receiver, and whether the guest was paused before the move.
static SENDING: Mutex<Option<(File, bool)>> = Mutex::new(None);
pub static SUBSCRIBERS: Mutex<Vec<OwnedFd>> = Mutex::new(Vec::new());
static CLIENTS: AtomicU64 = AtomicU64::new(0);

fn file(config: &VmConfig, name: &str) -> File {
    own_ref(config.descriptors[name]).try_clone_to_owned().unwrap().into()
}

/// Waits for the memory, if the VM comes from another host.
pub fn receive(config: &VmConfig) -> Option<String> {
    let incoming = config.incoming.as_ref()?;
    let mut line = String::new();
    if BufReader::new(file(config, &incoming.stream)).read_line(&mut line).unwrap() == 0 {
        end(config, ExitReason::HostProblem { detail: "the stream has ended".into() });
    }
    *MIGRATION.lock().unwrap() = Some(Migration { id: incoming.id, stage: Stage::Received });
    Some(line.trim_end().to_owned())
}

pub fn migrate(request: &Request, mut files: Vec<OwnedFd>) -> Reply {
    let (mut migration, mut sending) = (MIGRATION.lock().unwrap(), SENDING.lock().unwrap());
    match request {
        Request::Begin { id } => {
            assert!(sending.is_none(), "an earlier move was not cancelled");
            *sending = Some((files.pop().unwrap().into(), PAUSED.load(Ordering::SeqCst)));
            *migration = Some(Migration { id: *id, stage: Stage::Sending });
        }
        Request::Finish { .. } => {
            PAUSED.store(true, Ordering::SeqCst);
            migration.as_mut().unwrap().stage = Stage::Sealed;
            writeln!(sending.as_ref().unwrap().0.try_clone().unwrap(), "{}", MEMORY.get().unwrap()).unwrap();
        }
        Request::Cancel => {
            if let Some((_, was_paused)) = sending.take() {
                PAUSED.store(was_paused, Ordering::SeqCst);
                *migration = None;
            }
            return Reply::Done;
        }
        Request::Written { disk } if disk == "volume" => {
            return Reply::Written { runs: vec![(1, 2), (1023, 1)] };
        }
        // A write behind the end of a disk of 64 MiB.
        Request::Written { .. } => return Reply::Written { runs: vec![(1024, 1)] },
        _ => {}
    }
    Reply::Migrating(Progress::default())
}

pub fn resume() -> Reply {
    let mut migration = MIGRATION.lock().unwrap();
    match migration.map(|it| it.stage) {
        Some(Stage::Sealed) => return Reply::Refused { reason: "sealed".into() },
        Some(Stage::Received) => *migration = None,
        _ => {}
    }
    PAUSED.store(false, Ordering::SeqCst);
    Reply::Done
}

/// Reads the status under the lock, so that the last event has the newest one.
pub fn announce(status: impl FnOnce() -> Status) {
    let mut subscribers = SUBSCRIBERS.lock().unwrap();
    let bytes = serde_json::to_vec(&FromVmm::Event(Event::Changed(status()))).unwrap();
    let flags = MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT;
    subscribers.retain(|connection| send(connection.as_raw_fd(), &bytes, flags).is_ok());
}

pub fn stats() -> Reply {
    Reply::Stats([("vsock.clients".to_owned(), CLIENTS.load(Ordering::SeqCst))].into())
}

pub fn serve(mut stream: UnixStream) {
    CLIENTS.fetch_add(1, Ordering::SeqCst);
    thread::spawn(move || {
        stream.write_all(b"OK 1025\n").unwrap();
        // This replies to a request to flush.
        while stream.read(&mut [0; 64]).is_ok_and(|length| length > 0) && stream.write_all(b"done").is_ok() {}
        CLIENTS.fetch_sub(1, Ordering::SeqCst);
    });
}

pub fn read_frames(config: &VmConfig, mut log: File) {
    let Some(nic) = config.nics.first() else { return };
    let mut tap = file(config, &nic.tap);
    thread::spawn(move || {
        let mut frame = [0; 2000];
        loop {
            thread::sleep(Duration::from_millis(2));
            if !PAUSED.load(Ordering::SeqCst)
                && let Ok(length) = tap.read(&mut frame)
            {
                writeln!(log, "frame {}", frame[length - 1]).unwrap();
            }
        }
    });
}
