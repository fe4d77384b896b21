//! Sends FUSE requests through the device to the real virtiofsd.

use std::os::fd::RawFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::{Child, Command};
use std::sync::mpsc::{self, Receiver};
use std::time::Instant;

use blixard_vmm_api::snapshot::MemoryConfig;
use vm_memory::{Bytes, GuestAddress};

use super::*;
use crate::layout::{HIGH_RAM_START, LOW_RAM};
use crate::memory;
use crate::virtio::device::GuestMemory;
use crate::virtio::guest_driver::{Buffer, DriverQueue, EventLoop};

/// Version 1, event index and indirect descriptors.
const FEATURES: u64 = 1 << 32 | 1 << 29 | 1 << 28;
const LOOKUP: u64 = 1;
const OPEN: u64 = 14;
const READ: u64 = 15;
const WRITE: u64 = 16;
const INIT: u64 = 26;
const TABLE: u64 = 1 << 20;
const REQUEST: u64 = 2 << 20;
/// Replies are in the second region of memory.
const REPLY: u64 = HIGH_RAM_START;

/// The events of a transport.
struct Events {
    kicks: [EventFd; 2],
    calls: [EventFd; 2],
    has_irqfds: bool,
}

impl Interrupt for Events {
    fn used(&self, index: u16) {
        assert!(!self.has_irqfds, "the interrupt went through the VMM");
        self.calls[usize::from(index)].write(1).unwrap();
    }

    fn config_changed(&self) {}

    fn needs_reset(&self) {}

    fn kick_fd(&self, index: u16) -> Option<RawFd> {
        Some(self.kicks[usize::from(index)].as_raw_fd())
    }

    fn call_fd(&self, index: u16) -> Option<RawFd> {
        self.has_irqfds.then(|| self.calls[usize::from(index)].as_raw_fd())
    }
}

struct Guest {
    folder: tempfile::TempDir,
    daemon: Child,
    device: FileSystem,
    failures: Receiver<DaemonError>,
    thread: EventLoop,
    memory: GuestMemory,
}

struct Driver {
    requests: DriverQueue,
    events: Arc<Events>,
}

fn words(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

impl Guest {
    fn new(patience: Duration) -> Option<Self> {
        let mut daemon = Command::new(blixard_needs::virtiofsd()?);
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("socket");
        daemon.stdin(OwnedFd::from(UnixListener::bind(&path).unwrap()));
        daemon.args(["--fd=0", "--sandbox=none", "--log-level=off", "--shared-dir"]).arg(folder.path());
        let (failed, failures) = mpsc::channel();
        let on_failure = Box::new(move |error| failed.send(error).unwrap());
        let device =
            FileSystem::new("data", UnixStream::connect(path).unwrap().into(), patience, on_failure).unwrap();
        let shared = MemoryConfig { fork_ready: true, ..MemoryConfig::default() };
        let (memory, _) = memory::create_as(u32::try_from(LOW_RAM.size >> 20).unwrap() + 2, shared).unwrap();
        Some(Self {
            folder,
            daemon: daemon.spawn().unwrap(),
            device,
            failures,
            thread: EventLoop::new(),
            memory,
        })
    }

    /// Activates the device with rings at `base`, and begins a session of FUSE 7.31.
    fn mount(&mut self, base: u64, has_irqfds: bool) -> Driver {
        let pair = || [(); 2].map(|()| EventFd::new(EFD_NONBLOCK).unwrap());
        let events = Arc::new(Events { kicks: pair(), calls: pair(), has_irqfds });
        events.kicks.iter().for_each(|kick| self.thread.add(kick.as_raw_fd(), 0, u64::MAX).unwrap());
        let [urgent, requests] = [base, base + 0x1000].map(|at| DriverQueue::new(&self.memory, at, 4, true));
        let (queues, memory) = (vec![urgent.device_side(0), requests.device_side(1)], self.memory.clone());
        let activation = Activation { memory, features: FEATURES, queues, interrupt: events.clone() };
        let mut driver = Driver { requests, events };
        // A driver does not wait until the I/O thread has activated the device.
        self.send(&mut driver, INIT, 0, &words(&[7 | 31 << 32, 0]));
        self.device.activate(activation, &mut self.thread);
        self.receive(&mut driver);
        driver
    }

    fn until<T>(&mut self, mut found: impl FnMut(&Self) -> Option<T>) -> T {
        let end = Instant::now() + Duration::from_secs(60);
        loop {
            if let Some(found) = found(self) {
                return found;
            }
            assert!(Instant::now() < end, "nothing happened: {:?}", self.failures.try_recv());
            self.thread.turn(&mut self.device, Duration::from_millis(5));
        }
    }

    fn ask(&mut self, driver: &mut Driver, opcode: u64, node: u64, body: &[u8]) -> Vec<u8> {
        self.send(driver, opcode, node, body);
        self.receive(driver)
    }

    fn send(&self, driver: &mut Driver, opcode: u64, node: u64, body: &[u8]) {
        let length = u32::try_from(40 + body.len()).unwrap();
        let request = [words(&[u64::from(length) | opcode << 32, 2, node, 0, 0]), body.to_vec()].concat();
        self.memory.write_slice(&request, GuestAddress(REQUEST)).unwrap();
        driver.requests.want_interrupt();
        let buffers = [Buffer::Readable(REQUEST, length), Buffer::Writable(REPLY, 1 << 20)];
        driver.requests.post_indirect(TABLE, &buffers).unwrap();
        if driver.requests.wants_kick() {
            driver.events.kicks[1].write(1).unwrap();
        }
    }

    /// Waits for the interrupt, and returns the body of the reply.
    fn receive(&mut self, driver: &mut Driver) -> Vec<u8> {
        self.until(|_| driver.events.calls[1].read().ok().and_then(|_| driver.requests.take_used()));
        let [length, error]: [u32; 2] = self.memory.read_obj(GuestAddress(REPLY)).unwrap();
        assert_eq!(error.cast_signed(), 0);
        let mut reply = vec![0; length as usize - 16];
        self.memory.read_slice(&mut reply, GuestAddress(REPLY + 16)).unwrap();
        reply
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.daemon.kill().unwrap();
        self.daemon.wait().unwrap();
    }
}

#[test]
fn a_guest_reads_and_writes_a_file_of_the_host_also_after_a_reset() {
    let Some(mut guest) = Guest::new(PATIENCE) else { return };
    assert_eq!([0, 4, 36].map(|at| guest.device.config.field(at)), [u32::from_le_bytes(*b"data"), 0, 1]);
    let path = guest.folder.path().join("file");
    let first = |reply: Vec<u8>| u64::from_le_bytes(*reply.first_chunk().unwrap());
    for (base, has_irqfds) in [(0x1000, true), (0x8000, false)] {
        std::fs::write(&path, "from the host").unwrap();
        let driver = &mut guest.mount(base, has_irqfds);
        let node = first(guest.ask(driver, LOOKUP, 1, b"file\0"));
        let handle = first(guest.ask(driver, OPEN, node, &words(&[libc::O_RDWR.cast_unsigned().into()])));
        let range = words(&[handle, 0, 300_000, 0, 0]);
        assert_eq!(guest.ask(driver, READ, node, &range), b"from the host");
        let data: Vec<u8> = (0..=250).cycle().take(300_000).collect();
        guest.ask(driver, WRITE, node, &[range, data.clone()].concat());
        assert!(std::fs::read(&path).unwrap() == data);
        guest.device.deactivate(&mut guest.thread);
        assert_eq!(guest.thread.watched(), 0);
    }
    assert!(guest.failures.try_recv().is_err());
}

#[test]
fn a_daemon_that_has_saved_its_state_serves_no_request_until_the_vm_resumes() {
    let Some(mut guest) = Guest::new(PATIENCE) else { return };
    std::fs::write(guest.folder.path().join("its-name"), "").unwrap();
    let driver = &mut guest.mount(0x1000, true);
    for _ in 0..2 {
        guest.ask(driver, LOOKUP, 1, b"its-name\0");
        let state = tempfile::NamedTempFile::new().unwrap();
        guest.device.save_daemon(&state.reopen().unwrap().into()).unwrap();
        assert!(guest.device.is_saved());
        assert!(std::fs::read(&state).unwrap().windows(8).any(|bytes| bytes == b"its-name"));
        guest.send(driver, LOOKUP, 1, b"its-name\0");
        std::thread::sleep(Duration::from_millis(50));
        assert!(driver.requests.take_used().is_none());
        guest.device.on_pause(false, &mut guest.thread);
        assert!(!guest.device.is_saved());
        guest.receive(driver);
    }
    assert!(guest.failures.try_recv().is_err());
}

#[test]
fn a_daemon_that_ends_or_hangs_fails_the_vm() {
    for (signal, reason) in [(libc::SIGKILL, "has ended"), (libc::SIGSTOP, "has not replied")] {
        let Some(mut guest) = Guest::new(Duration::from_secs(1)) else { return };
        // A busy machine may need longer than that to start the daemon.
        crate::virtio::socket::wait_readable(guest.device.daemon.fd(), PATIENCE);
        let _driver = guest.mount(0x1000, true);
        // SAFETY: the call takes two integers, and the process is our child.
        assert_eq!(unsafe { libc::kill(guest.daemon.id().cast_signed(), signal) }, 0);
        let failure = guest.until(|guest| guest.failures.try_recv().ok()).to_string();
        assert!(failure.contains(reason), "{failure}");
    }
}
