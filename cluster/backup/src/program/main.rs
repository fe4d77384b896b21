//! The program `blixard-backup`. It serves one call of the node, or one series of backups, and ends.
//!
//! One thread does the work. The main thread reports its progress, and ends it if the node has gone.
#![forbid(unsafe_code)]

mod caller;
mod failure;
mod operations;
mod place;

use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, io, panic, process, thread};

use blixard_backup::{Progress, Store};
use blixard_backup_api::ErrorKind;
use blixard_backup_api::protocol::{Operation, Request};
use blixard_ipc::Connection;
use blixard_util::locks::ignore_poison;
use tokio::signal::unix::{SignalKind, signal};

use crate::caller::Caller;
use crate::failure::Failure;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Linux derives the priority of I/O from it too.
const NICE: i32 = 10;
/// These compress and encrypt faster than disks and networks deliver.
const PROCESSORS_MAX: usize = 16;
const TICK: Duration = Duration::from_millis(100);
const STACK_BYTES: usize = 8 << 20;
/// How long it may take to prepare a target, or to delete locks.
const BRIEF: Duration = Duration::from_secs(14);
/// How long it may take to read the marker. A disk may have to spin up, or a folder be mounted.
const OPEN_TIME: Duration = Duration::from_secs(60);
/// How long a folder may leave all requests unanswered.
const HANG_MAX: Duration = Duration::from_mins(5);

/// One call, as all threads see it.
pub struct Job {
    caller: Caller,
    request: Request,
    /// That of the present call. `None` between the calls of a series, when the node does not listen.
    progress: Mutex<Option<Arc<Progress>>>,
    /// The target, once its marker was checked.
    opened: OnceLock<Store>,
}

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    if arguments == ["--version"] {
        writeln!(io::stdout(), "blixard-backup {}", env!("CARGO_PKG_VERSION")).ok();
        return ExitCode::SUCCESS;
    }
    let Some(caller) = Caller::at_standard_input().filter(|_| arguments.is_empty()) else {
        writeln!(io::stderr(), "blixard-node starts this program; use `blixard backup` instead").ok();
        return ExitCode::from(2);
    };
    // Threads inherit the priority. If memory runs out, Linux must end this process instead of the node.
    rustix::process::setpriority_process(None, NICE).ok();
    fs::write("/proc/self/oom_score_adj", "1000").ok();
    blixard_backup::processors::use_at_most(PROCESSORS_MAX).ok();
    match caller.request(Some(Instant::now() + caller::PATIENCE)) {
        Ok((request, files)) => {
            let job = Arc::new(Job { caller, request, progress: Mutex::default(), opened: OnceLock::new() });
            let failure = start(&job, files).unwrap_or_else(|error| {
                Failure::program(format!("blixard-backup cannot start its work: {error}"))
            });
            job.abandon(failure)
        }
        Err(failure) => caller.finish(Err(failure)),
    }
    ExitCode::FAILURE
}

/// Starts the work, which ends the process. Returns if the work must be abandoned.
fn start(job: &Arc<Job>, files: Vec<OwnedFd>) -> io::Result<Failure> {
    let (crashed, working) = (Arc::clone(job), Arc::clone(job));
    // Other threads of rustic_core would wait forever for one that has panicked.
    panic::set_hook(Box::new(move |panic| {
        let place = panic.location().map(|place| format!(" at {place}")).unwrap_or_default();
        let cause = panic.payload_as_str().unwrap_or_default();
        crashed.abandon(Failure::program(format!("blixard-backup has crashed{place}: {cause}")));
    }));
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (mut terminate, mut interrupt) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
            let progress = working.begin_call();
            working.end_call(operations::run(&working, files, &progress));
            process::exit(0)
        })?;
        let stopped = || Failure::program("blixard-backup was stopped by a signal".into());
        Ok(tokio::select! {
            failure = job.watch() => failure,
            _ = terminate.recv() => stopped(),
            _ = interrupt.recv() => stopped(),
        })
    })
}

impl Job {
    fn is_unlock(&self) -> bool {
        matches!(self.request.operation, Operation::Unlock)
    }

    fn begin_call(&self) -> Arc<Progress> {
        Arc::clone(ignore_poison(self.progress.lock()).insert(Arc::default()))
    }

    /// Sends the result of the present call, if there is one.
    fn end_call(&self, result: Result<(), Failure>) {
        if let Some(progress) = ignore_poison(self.progress.lock()).take() {
            self.caller.progress(&progress);
            self.caller.finish(result);
        }
    }

    async fn watch(&self) -> Failure {
        let is_brief = self.is_unlock() || matches!(self.request.operation, Operation::Prepare);
        let began = Instant::now();
        loop {
            tokio::time::sleep(TICK).await;
            if let Some(progress) = &*ignore_poison(self.progress.lock()) {
                if !self.is_unlock() && self.caller.has_gone() {
                    return Failure::program("the node has ended the call".into());
                }
                self.caller.progress(progress);
            }
            let (waited, limit) = match self.opened.get() {
                _ if is_brief => (began.elapsed(), BRIEF),
                None => (began.elapsed(), OPEN_TIME),
                Some(store) => (store.hanging_for(), HANG_MAX),
            };
            if waited > limit {
                let (place, seconds) = (place::address(&self.request.target.place), limit.as_secs());
                let message =
                    format!("{place} did not answer within {seconds} seconds; check its server or disk");
                return Failure::new(ErrorKind::Target, message);
            }
        }
    }

    /// Ends the process. Other hosts would have to wait for its lock, so it first replaces itself by a
    /// program that deletes the lock. That stops all threads, which must not continue without the lock.
    fn abandon(&self, failure: Failure) {
        self.caller.finish(Err(failure));
        if !self.is_unlock()
            && self.opened.get().is_some()
            && let Ok((ours, theirs)) = Connection::pair()
            && let Ok(input) = theirs.as_fd().try_clone_to_owned()
        {
            let (target, repository) = (self.request.target.clone(), self.request.repository.clone());
            let unlock = Request { target, repository, operation: Operation::Unlock, descriptors: 0 };
            if ours.send(&unlock, &[], Instant::now() + TICK).is_ok() {
                drop(Command::new("/proc/self/exe").arg0("blixard-backup").stdin(input).exec());
            }
        }
        process::exit(1)
    }
}
