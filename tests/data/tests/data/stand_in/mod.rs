//! A stand-in for the VMM and its guest, which the README describes. The agent runs it in the real jail.

mod blocks;
mod control;
mod exec;
mod files;
mod ledger;
mod migration;
mod processor;
mod spare;
mod standby;

use std::fs::File;
use std::io::Write;
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::sync::Mutex;
use std::time::UNIX_EPOCH;
use std::{process, thread};

use blixard_vmm_api::exit::ExitRecord;
use blixard_vmm_api::guest::{Command, GuestConfig, WorkloadExit};
use blixard_vmm_api::output::{OutputStream, OutputWriter};
use blixard_vmm_api::{ExitReason, VmConfig};
use nix::sys::socket::accept;

pub use files::VERSION_MARK;
pub use ledger::{Entry, read_ledger};
pub use processor::{print_processor, processor};

struct Vm {
    config: VmConfig,
    cache: Mutex<files::Words>,
    /// Locked during each write to a disk.
    written: Mutex<blocks::Disks>,
    control: Mutex<control::State>,
    standby: Mutex<standby::Standby>,
}

pub fn run(config: RawFd) -> ! {
    let mut config = spare::read_config(config);
    if let Some(socket) = &config.handover {
        config = spare::wait_for_vm(&own(config.descriptors[socket]));
    }
    let (cache, written, control, standby) = Default::default();
    let vm: &Vm = Box::leak(Box::new(Vm { config, cache, written, control, standby }));
    vm.track(vm.config.standby);
    if let Some(restore) = &vm.config.restore {
        *vm.cache.lock().unwrap() = files::load(&vm.file(&restore.snapshot.memory));
    }
    match &vm.config.incoming {
        Some(incoming) => vm.receive(incoming),
        None => vm.fill_mounts(),
    }
    if let ["exit", code] = vm.workload()[..] {
        vm.shut_down(WorkloadExit::Code(code.parse().unwrap()));
    }
    match vm.workload()[..] {
        ["missing"] => vm.refuse(127),
        ["unexecutable"] => vm.refuse(126),
        ["talker"] => vm.say("begin\n"),
        _ => {}
    }
    let streams = UnixListener::from(OwnedFd::from(vm.file(&vm.config.vsock.as_ref().unwrap().listener)));
    let control = vm.file(vm.config.control.as_ref().unwrap());
    thread::scope(|threads| {
        threads.spawn(|| {
            for stream in streams.incoming() {
                threads.spawn(|| exec::serve(vm, &stream?));
            }
        });
        if vm.workload() == ["writer"] {
            threads.spawn(|| vm.keep_writing());
        }
        loop {
            let connection = accept(&control).unwrap();
            threads.spawn(move || control::serve(vm, &connection));
        }
    })
}

fn own(number: RawFd) -> OwnedFd {
    // SAFETY: each caller passes a descriptor that it has just received.
    unsafe { OwnedFd::from_raw_fd(number) }
}

fn words(command: &Command) -> Vec<&str> {
    command.args.iter().map(String::as_str).collect()
}

impl Vm {
    fn file(&self, name: &str) -> File {
        // SAFETY: the descriptors of the configuration are inherited, and nothing closes them.
        unsafe { BorrowedFd::borrow_raw(self.config.descriptors[name]) }.try_clone_to_owned().unwrap().into()
    }

    fn guest(&self) -> &GuestConfig {
        self.config.guest.as_ref().unwrap()
    }

    fn workload(&self) -> Vec<&str> {
        self.guest().workload.as_ref().map(words).unwrap_or_default()
    }

    /// Records output of the workload.
    fn say(&self, text: &str) {
        let file = self.file(self.config.vsock.as_ref().unwrap().output.as_ref().unwrap());
        let now_ms = u64::try_from(UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
        let mut writer = OutputWriter::open(|into, at| file.read_at(into, at)).unwrap();
        let pieces = [(OutputStream::Stdout, text.as_bytes())];
        writer.append(now_ms, &pieces, &mut |from, at| file.write_all_at(from, at)).unwrap();
    }

    fn shut_down(&self, workload: WorkloadExit) -> ! {
        if self.workload() == ["talker"] {
            self.say("end");
        }
        self.flush();
        self.end(ExitReason::PowerOff, Some(workload))
    }

    fn refuse(&self, code: u8) -> ! {
        self.end(ExitReason::PowerOff, Some(WorkloadExit::NotStarted(code)))
    }

    fn end(&self, reason: ExitReason, workload: Option<WorkloadExit>) -> ! {
        // Only one thread may write the record.
        let _cache = self.cache.lock().unwrap();
        let standby = self.finish_standby();
        let mut disks = self.written.lock().unwrap();
        let record = ExitRecord {
            vm: self.config.vm,
            reason,
            workload,
            guest_problem: matches!(workload, Some(WorkloadExit::NotStarted(_))).then(|| "workload".into()),
            events: vec![],
            unassigned: false,
            out_of_memory: false,
            standby,
            changes: self.last_changes(&mut disks),
        };
        self.file(self.config.exit_record.as_ref().unwrap())
            .write_all(&serde_json::to_vec(&record).unwrap())
            .unwrap();
        process::exit(record.reason.code().into())
    }
}
