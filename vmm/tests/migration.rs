//! Live migration between two VMMs without KVM. Each runs in a thread, and its processor is a thread that
//! counts in guest memory.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    missing_docs,
    reason = "tests"
)]

#[allow(dead_code, unused_imports, reason = "the tests with KVM use the rest")]
mod guests {
    pub mod code;
    pub mod moving;
    pub mod vm;
}

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, IntoRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use blixard_vmm::emulated::{self, Begin, Bus, Emulator, Parts, Signal};
use blixard_vmm::process;
use blixard_vmm_api::config::DiskConfig;
use blixard_vmm_api::control::{self, Event, FromVmm, Phase, Reply};
use blixard_vmm_api::migration::{Answer, Incoming, Request, Stage};
use blixard_vmm_api::snapshot::{Paging, RestoreConfig, SnapshotFiles, SnapshotKind};
use blixard_vmm_api::{ExitReason, VmConfig, VmId};
use tempfile::TempDir;

use guests::moving::{self, Move, is_refused, stage};
use guests::{code, vm};
use vm::Control;

/// The guest counts in this many pages, one after the other.
const PAGES: u64 = 300;

/// The registers of the guest.
#[derive(Default)]
struct Cpu {
    runs: bool,
    steps: u64,
    /// A page did not have what the guest wrote last.
    is_corrupt: bool,
}

impl Cpu {
    /// Increments the counter of the next page. Every third value is 0, so that pages also become zero.
    fn step(&mut self, memory: &File, bus: &Bus) {
        let (at, pass, mut found) = ((16 + self.steps % PAGES) * 4096, self.steps / PAGES, [0]);
        memory.read_exact_at(&mut found, at).unwrap();
        self.is_corrupt |= found != [(pass % 3) as u8];
        memory.write_all_at(&[((pass + 1) % 3) as u8], at).unwrap();
        bus.serial.write(0, letter(self.steps));
        self.steps += 1;
    }
}

fn letter(step: u64) -> u8 {
    b'A' + (step % 26) as u8
}

#[derive(Clone, Default)]
struct Counter(Arc<Mutex<Cpu>>);

impl Emulator for Counter {
    fn pause(&self) {
        self.0.lock().unwrap().runs = false;
    }

    fn resume(&self) {
        self.0.lock().unwrap().runs = true;
    }

    fn save(&self) -> io::Result<Vec<u8>> {
        Ok(self.0.lock().unwrap().steps.to_le_bytes().into())
    }
}

impl Signal for Counter {
    fn signal(&self, _: u64, _: u32) {}
}

impl Counter {
    fn start(&self, Parts { memory, bus, begin, .. }: Parts<'_>) -> io::Result<Box<dyn Emulator>> {
        if let Begin::Restored(state) = begin {
            self.0.lock().unwrap().steps = u64::from_le_bytes(state.try_into().unwrap());
        }
        let cpu = self.0.clone();
        thread::spawn(move || {
            loop {
                if let Some(cpu) = cpu.lock().ok().as_mut().filter(|cpu| cpu.runs) {
                    (0..4).for_each(|_| cpu.step(&memory, &bus));
                }
                thread::sleep(Duration::from_millis(1));
            }
        });
        Ok(Box::new(self.clone()))
    }
}

/// Where the guest comes from.
enum Origin<'a> {
    Kernel,
    Stream(OwnedFd),
    Suspension(&'a [File; 2]),
}

struct Vmm {
    folder: TempDir,
    cpu: Counter,
    log: File,
    thread: JoinHandle<u8>,
}

impl Vmm {
    fn start(origin: Origin<'_>) -> Self {
        Self::with(origin, 1 << 20, |_| ())
    }

    fn with(origin: Origin<'_>, disk_bytes: u64, change: fn(&mut VmConfig)) -> Self {
        let (folder, file) = (tempfile::tempdir().unwrap(), || tempfile::tempfile().unwrap());
        let (log, disk, text) = (file(), file(), file());
        disk.set_len(disk_bytes).unwrap();
        let mut config = VmConfig::new(VmId::from_u128(7), 1, 16, "kvm");
        let mut numbers = std::collections::BTreeMap::new();
        let mut give = |name: &str, fd: OwnedFd| {
            numbers.insert(name.to_owned(), fd.into_raw_fd());
            name.to_owned()
        };
        give("kvm", file().into());
        config.control = Some(give("control", vm::listen(&folder.path().join("control"))));
        config.console.log = Some(give("log", log.try_clone().unwrap().into()));
        let (id, backing) = ("disk0".into(), give("disk", disk.into()));
        config.disks.push(DiskConfig {
            id,
            serial: None,
            backing,
            read_only: false,
            limit: Default::default(),
        });
        match origin {
            Origin::Kernel => {
                let mut kernel = file();
                kernel.write_all(&code::prints_letters().elf()).unwrap();
                config.kernel = give("kernel", kernel.into());
            }
            Origin::Stream(stream) => {
                config.incoming = Some(Incoming { id: moving::id(), stream: give("stream", stream) });
            }
            Origin::Suspension([state, memory]) => {
                let mut copy = |name, file: &File| give(name, file.try_clone().unwrap().into());
                config.restore = Some(RestoreConfig {
                    snapshot: SnapshotFiles { state: copy("state", state), memory: copy("memory", memory) },
                    bases: [],
                    paging: Paging::Map,
                    working_set: None,
                    clock_went_on: false,
                    paused: true,
                    template: false,
                    same_vm: true,
                });
            }
        }
        config.descriptors = numbers;
        change(&mut config);
        text.write_all_at(&serde_json::to_vec(&config).unwrap(), 0).unwrap();
        let cpu = Counter::default();
        let own = cpu.clone();
        let thread = thread::spawn(move || {
            // SAFETY: this thread has given up the descriptors.
            let end =
                unsafe { emulated::run(text.into_raw_fd(), Arc::new(own.clone()), &|it| own.start(it)) };
            process::finish(end)
        });
        Self { folder, cpu, log, thread }
    }

    fn control(&self) -> Control {
        Control::at(&self.folder.path().join("control"))
    }

    fn steps(&self) -> u64 {
        let cpu = self.cpu.0.lock().unwrap();
        assert!(!cpu.is_corrupt);
        cpu.steps
    }

    /// Waits until the guest has made this many more steps.
    fn works(&self, steps: u64) {
        let end = self.steps() + steps;
        let is_done = |_| {
            thread::sleep(Duration::from_millis(2));
            self.steps() >= end
        };
        assert!((0..30_000).any(is_done), "the guest does not run");
    }

    fn rests(&self) {
        let before = self.steps();
        thread::sleep(Duration::from_millis(30));
        assert_eq!((self.steps(), self.control().status().phase), (before, Phase::Paused));
    }

    fn ask(&self, request: &control::Request) {
        assert_eq!(self.control().ask(request), Reply::Done);
    }

    fn logged(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.log.metadata().unwrap().len() as usize];
        self.log.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    /// Begins a migration, and waits until a new VMM has accepted it.
    fn begin(&self) -> (Move, Self) {
        let (mut moving, stream) = Move::begin(self.control());
        let target = Self::start(Origin::Stream(stream));
        assert_eq!((moving.answer(), stage(&moving.source)), (Answer::Accepted, Some(Stage::Sending)));
        (moving, target)
    }

    fn kill(self) {
        self.cpu.pause();
        self.control().send(&serde_json::to_vec(&control::Request::Kill).unwrap());
        assert_eq!(self.thread.join().unwrap(), ExitReason::Killed.code());
    }
}

#[test]
fn a_running_guest_moves_twice_with_its_memory_and_its_log() {
    let mut vmm = Vmm::start(Origin::Kernel);
    for _ in 0..2 {
        vmm.works(PAGES);
        let (mut moving, target) = vmm.begin();
        assert!(moving.round() > 0);
        vmm.works(PAGES / 3);
        assert!(moving.round() > 0);
        vmm.works(8);
        moving.finish();
        assert_eq!(stage(&target.control()), Some(Stage::Received));
        target.rests();
        assert_eq!(target.steps(), vmm.steps());
        target.log.write_all_at(&vmm.logged(), 0).unwrap();
        vmm.kill();
        target.ask(&control::Request::Resume);
        assert_eq!(stage(&target.control()), None);
        vmm = target;
    }
    vmm.works(PAGES);
    let log = vmm.logged();
    assert!(log.len() as u64 > 2 * PAGES && log.iter().zip(0..).all(|(byte, step)| *byte == letter(step)));
    vmm.kill();
}

#[test]
fn a_sealed_vm_continues_only_when_its_migration_is_cancelled() {
    use control::Request::{Migrate, Pause, ResizeDisk, Resume, Snapshot, Subscribe, TakeWritten};
    let vmm = Vmm::start(Origin::Kernel);
    let events = vmm.control();
    is_refused(&events, &Migrate(Request::Round), "not being migrated");
    events.ask(&Subscribe);
    let (mut moving, target) = vmm.begin();
    let id = || "disk0".to_owned();
    let begin = Migrate(Request::Begin { id: moving::id() });
    for request in
        [Pause, Snapshot(SnapshotKind::Full), TakeWritten { id: id() }, ResizeDisk { id: id() }, begin]
    {
        is_refused(&moving.source, &request, "is being migrated");
    }
    vmm.ask(&Resume);
    assert!(!moving.ask(Request::Status).has_sent_all_writes, "a guest that runs may still write");
    moving.finish();
    assert_eq!(moving.ask(Request::Finish { checksum: false }).round, 1, "it may be repeated");
    assert!(moving.ask(Request::Status).has_sent_all_writes);
    assert_eq!(moving.source.ask(&Migrate(Request::Written { disk: id() })), Reply::Written { runs: vec![] });
    is_refused(&moving.source, &Migrate(Request::Round), "last round");
    is_refused(&moving.source, &Resume, "may already run");
    is_refused(&moving.source, &control::Request::Proceed, "is being migrated");
    target.kill();
    vmm.rests();
    moving.cancel();
    moving.cancel();
    vmm.works(PAGES);
    for wanted in [Some(Stage::Sending), Some(Stage::Sealed), None] {
        let is_wanted = |message| match message {
            FromVmm::Event(Event::Changed(status)) => status.migration.map(|it| it.stage) == wanted,
            other => panic!("{other:?}"),
        };
        assert!(std::iter::from_fn(|| events.receive()).any(is_wanted));
    }
    vmm.kill();
}

#[test]
fn a_paused_vm_stays_paused_when_it_is_moved_or_suspended_and_after_a_cancellation() {
    let first = Vmm::start(Origin::Kernel);
    first.works(PAGES);
    first.ask(&control::Request::Pause);
    let (mut moving, second) = first.begin();
    assert!(moving.round() >= PAGES * 4096);
    assert_eq!(moving.round(), 0, "no page differs");
    moving.finish();
    moving.cancel();
    first.rests();
    let (mut moving, third) = second.begin();
    moving.finish();
    let files = [0, 1].map(|_| tempfile::tempfile().unwrap());
    let save = control::Request::Snapshot(SnapshotKind::Full);
    let (reply, _) = third.control().ask_with(&save, &files.each_ref().map(AsRawFd::as_raw_fd));
    assert!(matches!(reply, Reply::Snapshot(_)), "{reply:?}");
    let fourth = Vmm::start(Origin::Suspension(&files));
    fourth.control().status();
    fourth.rests();
    assert_eq!(fourth.steps(), first.steps());
    fourth.ask(&control::Request::Resume);
    fourth.works(PAGES);
    [first, second, third, fourth].into_iter().for_each(Vmm::kill);
}

#[test]
fn a_target_that_does_not_fit_refuses_the_header_and_the_source_runs_on() {
    let vmm = Vmm::start(Origin::Kernel);
    let refuses = |disk_bytes, change, words| {
        let (mut moving, stream) = Move::begin(vmm.control());
        let target = Vmm::with(Origin::Stream(stream), disk_bytes, change);
        let incompatible = moving.refusal(words);
        moving.cancel();
        assert_eq!(target.thread.join().unwrap(), 2);
        incompatible
    };
    assert!(refuses(1 << 20, |config| config.memory_mib = 32, "machine: 16777216 bytes of memory"));
    assert!(refuses(1 << 20, |config| config.vcpus = 2, "1 vCPUs, 2 are configured"));
    assert!(refuses(1 << 20, |config| config.rng = true, "device rng"));
    assert!(refuses(1 << 19, |_| (), "blk.disk0: its backing has 524288 bytes"));
    let other_move = |config: &mut VmConfig| config.incoming.as_mut().unwrap().id = VmId::from_u128(1);
    assert!(!refuses(1 << 20, other_move, "does not belong to the move"));
    vmm.works(PAGES);
    vmm.kill();
}

#[test]
fn a_broken_stream_ends_the_target_and_does_not_pause_the_source() {
    let vmm = Vmm::start(Origin::Kernel);
    let (mut moving, target) = vmm.begin();
    moving.round();
    moving.cancel();
    assert!(!moving.refusal("ended before the VM was complete"));
    assert_eq!(target.thread.join().unwrap(), 3);

    let (moving, stream) = Move::begin(vmm.control());
    moving.ask(Request::Throttle { percent: 99 });
    drop(stream);
    assert!(moving.ask(Request::Round).failure.is_some());
    is_refused(
        &moving.source,
        &control::Request::Migrate(Request::Finish { checksum: false }),
        "cannot write",
    );
    assert_eq!(stage(&moving.source), Some(Stage::Sending));
    vmm.works(PAGES);
    vmm.kill();
}

#[test]
fn a_vm_that_proceeds_keeps_the_written_pieces_of_its_disks() {
    use control::Request::{Pause, Proceed, ResizeDisk, Resume, TakeWritten};
    let vmm = Vmm::start(Origin::Kernel);
    let (control, id) = (vmm.control(), || "disk0".to_owned());
    for (request, runs) in [(Proceed, vec![(0, 16)]), (Resume, vec![])] {
        control.ask(&TakeWritten { id: id() });
        // This marks the whole disk as written.
        control.ask(&ResizeDisk { id: id() });
        control.ask(&Pause);
        assert_eq!(control.ask(&request), Reply::Done);
        assert!(vmm.cpu.0.lock().unwrap().runs);
        assert_eq!(control.ask(&TakeWritten { id: id() }), Reply::Written { runs });
    }
    vmm.kill();
}

#[test]
fn a_request_ends_a_migration_whose_stream_is_broken_unless_the_vm_is_sealed() {
    use control::Request::{Pause, ResizeDisk, Resume, TakeWritten};
    let vmm = Vmm::start(Origin::Kernel);
    let id = || "disk0".to_owned();
    for request in [TakeWritten { id: id() }, ResizeDisk { id: id() }, Pause] {
        let (moving, stream) = Move::begin(vmm.control());
        moving.ask(Request::Throttle { percent: 99 });
        is_refused(&moving.source, &request, "is being migrated");
        drop(stream);
        let reply = moving.source.ask(&request);
        assert!(!matches!(reply, Reply::Refused { .. }), "{request:?}: {reply:?}");
        assert_eq!(stage(&moving.source), None);
        assert_eq!(vmm.cpu.0.lock().unwrap().runs, !matches!(request, Pause));
    }
    // In the second of three passes no counter is zero. These pages do not fit into the socket, so the
    // sender fails after it is sealed.
    while vmm.steps() / PAGES % 3 != 1 {
        vmm.ask(&Resume);
        vmm.works(8);
        vmm.ask(&Pause);
    }
    let (moving, stream) = Move::begin(vmm.control());
    moving.ask(Request::Finish { checksum: false });
    drop(stream);
    let has_failed = |_| {
        thread::sleep(Duration::from_millis(1));
        moving.ask(Request::Status).failure.is_some()
    };
    assert!((0..30_000).any(has_failed));
    is_refused(&moving.source, &Pause, "is being migrated");
    assert_eq!(stage(&moving.source), Some(Stage::Sealed));
    vmm.rests();
    vmm.kill();
}

#[test]
fn a_throttle_stops_the_guest_in_turns_until_the_migration_ends() {
    let vmm = Vmm::start(Origin::Kernel);
    let (moving, _stream) = Move::begin(vmm.control());
    let becomes = |runs| {
        let is_so = |_| {
            thread::sleep(Duration::from_millis(1));
            vmm.cpu.0.lock().unwrap().runs == runs
        };
        assert!((0..30_000).any(is_so));
    };
    is_refused(&moving.source, &control::Request::Migrate(Request::Throttle { percent: 100 }), "at most 99");
    moving.ask(Request::Throttle { percent: 50 });
    [false, true, false].into_iter().for_each(becomes);
    moving.ask(Request::Throttle { percent: 99 });
    becomes(false);
    assert_eq!(moving.source.status().phase, Phase::Running);
    moving.cancel();
    assert!(vmm.cpu.0.lock().unwrap().runs);
    vmm.kill();
}
