//! A process that runs one VM: its arguments, the configuration in a descriptor, the exit record and the exit
//! code. `blixard-vmm` and the developer front end share it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ffi::{CStr, c_char, c_int};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::sync::Arc;

use blixard_vmm_api::changes::Changes;
use blixard_vmm_api::config::{CONFIG_BYTES_MAX, PASSTHROUGH_ARGUMENT};
use blixard_vmm_api::exit::ExitRecord;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::spare::PROCESS_NAME;
use blixard_vmm_api::standby::Tracking;
use blixard_vmm_api::stats::FlightEvent;
use blixard_vmm_api::template::{TEMPLATE_WORD, has_word};
use blixard_vmm_api::{ExitReason, VmConfig, VmId};

use crate::descriptors::Descriptors;
use crate::extras::Extras;
use crate::machine::{Assembled, Running, StartError};
use crate::migration::receiver;
use crate::own_process::rename;
pub use crate::own_process::{exit, set_name};
use crate::spare::{self, Release, Spare};
use crate::times::{Moment, Times};
use crate::worker::Processor;
use crate::{flight, probe, sandbox};

/// Notes when the process started, ignores SIGPIPE, and returns the arguments, the program's name first.
///
/// # Safety
/// `argc` and `argv` are what the C runtime passed to `main`.
pub unsafe fn begin(argc: c_int, argv: *const *const c_char) -> (Arc<Times>, Vec<&'static str>) {
    let times = Arc::new(Times::default());
    times.note(Moment::ProcessStart);
    // SAFETY: no pointers are involved. With SIGPIPE ignored, writing to a closed standard output fails
    // instead of ending the process.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    let arguments = (0..usize::try_from(argc).unwrap_or(0))
        .map(|index| {
            // SAFETY: the C runtime passes `argc` pointers, and `index` is below `argc`.
            let place = unsafe { argv.add(index) };
            // SAFETY: the place is a pointer that the C runtime has written.
            let pointer = unsafe { *place };
            // SAFETY: each pointer is to a NUL-terminated string that lives as long as the process.
            let argument: &'static CStr = unsafe { CStr::from_ptr(pointer) };
            match argument.to_string_lossy() {
                Cow::Borrowed(text) => text,
                Cow::Owned(text) => text.leak(),
            }
        })
        .collect();
    (times, arguments)
}

/// Writes text for people. Errors are ignored: a closed terminal must not make the program fail.
pub fn say(to: &mut dyn Write, text: &str) {
    let _ = to.write_all(text.as_bytes());
}

/// The number of the descriptor with the configuration, if it is one that a process can inherit.
pub fn config_fd(number: &str) -> Option<RawFd> {
    number.parse().ok().filter(|fd| *fd > 2)
}

/// Runs the commands that both programs have: `--config-fd N`, `probe` and `cpu`. Returns the exit code, or
/// `None` for another command.
pub fn command(words: &[&str], times: &Arc<Times>, extras: Option<&Extras>) -> Option<u8> {
    match words {
        ["--config-fd", number] | ["--config-fd", number, PASSTHROUGH_ARGUMENT] => {
            let fd = config_fd(number)?;
            if words.ends_with(&[PASSTHROUGH_ARGUMENT]) {
                sandbox::allow_passthrough();
            }
            Some(finish(run_config(fd, times.clone(), extras)))
        }
        ["probe"] => Some(tell(&probe::probe().to_string())),
        ["probe", "--json"] => Some(tell(&serde_json::to_string(&probe::probe()).unwrap_or_default())),
        ["cpu"] | ["cpu", "--all"] => Some(match baseline(words.len() > 1) {
            Ok(json) => tell(&json),
            Err(detail) => finish(End::refused(ExitReason::HostProblem { detail })),
        }),
        _ => None,
    }
}

/// The CPU features that this host offers to new guests, or `all` that saved guests may have, as JSON.
// Not inlined, because its locals would enlarge a stack frame that lasts as long as the VM.
#[inline(never)]
fn baseline(all: bool) -> Result<String, String> {
    let kvm = File::options().read(true).write(true).open("/dev/kvm");
    let kvm = kvm.map_err(|error| format!("cannot open /dev/kvm: {error}"))?;
    let read = if all { crate::kvm::all_host_features } else { crate::host_baseline };
    let baseline = read(kvm.into()).map_err(|error| crate::chain(&error))?;
    serde_json::to_string(&baseline).map_err(|error| error.to_string())
}

fn tell(line: &str) -> u8 {
    say(&mut io::stdout(), &format!("{line}\n"));
    0
}

/// The end of a VM: the reason, and the content of its exit record.
pub struct End {
    record: Option<(File, VmId)>,
    reason: ExitReason,
    workload: Option<WorkloadExit>,
    guest_problem: Option<String>,
    events: Vec<FlightEvent>,
    unassigned: bool,
    out_of_memory: bool,
    changes: BTreeMap<String, Changes>,
    standby: Option<Tracking>,
}

impl End {
    /// The end of a VM that did not start.
    pub fn refused(reason: ExitReason) -> Self {
        Self {
            record: None,
            reason,
            workload: None,
            guest_problem: None,
            events: vec![],
            unassigned: false,
            out_of_memory: false,
            standby: None,
            changes: BTreeMap::new(),
        }
    }
}

fn run_config(fd: RawFd, times: Arc<Times>, extras: Option<&Extras>) -> End {
    if let Err(error) = sandbox::enter(false) {
        return End::refused(StartError::from(error).exit_reason());
    }
    match read_config(fd) {
        // SAFETY: the parent process passed these descriptors on. Their numbers are distinct and above the
        // standard streams (validated), and nothing else in this process owns them.
        Ok(config) => match unsafe { Descriptors::inherit(&config.descriptors) } {
            Ok(given) if config.handover.is_some() => {
                run_spare(&config, given).unwrap_or_else(|error| End::refused(error.exit_reason()))
            }
            Ok(given) => {
                set_name();
                run(config, given, times, extras, false)
            }
            Err(error) => End::refused(StartError::from(error).exit_reason()),
        },
        Err(detail) => End::refused(ExitReason::BadConfig { detail }),
    }
}

/// Prepares a spare, and runs the VM that it receives.
// Out of line, so that other VMMs do not have its stack.
#[inline(never)]
fn run_spare(config: &VmConfig, mut given: Descriptors) -> Result<End, StartError> {
    rename(PROCESS_NAME);
    let socket = given.take(config.handover.as_deref().unwrap_or_default())?;
    let spare = Spare::prepare(config, given)?;
    let times = Arc::new(Times::default());
    Ok(match receive_vm(socket, &times) {
        Ok((config, given, release)) => run_with(Some((spare, release)), config, given, times, None, false),
        Err(reason) => End::refused(reason),
    })
}

/// Waits for the VM of a spare. Returns its configuration, its descriptors, and what lets it run.
pub(crate) fn receive_vm(
    socket: OwnedFd,
    times: &Times,
) -> Result<(VmConfig, Descriptors, Release), ExitReason> {
    let received = spare::wait_for_vm(socket).map_err(StartError::from);
    let Some(vm) = received.map_err(|error| error.exit_reason())? else { exit(0) };
    times.note(Moment::ProcessStart);
    let config = parse_config(vm.config).map_err(|detail| ExitReason::BadConfig { detail })?;
    let given = Descriptors::received(&config.descriptors, vm.descriptors);
    Ok((config, given, vm.release))
}

// Out of line, so that its stack is released with that of the start.
#[inline(never)]
pub(crate) fn read_config(fd: RawFd) -> Result<VmConfig, String> {
    // SAFETY: no pointers are involved.
    if unsafe { libc::fcntl(fd, libc::F_GETFD) } < 0 {
        return Err(format!("configuration: descriptor {fd}: {}", io::Error::last_os_error()));
    }
    // SAFETY: it is open, and the command line passed it to this process.
    let config = parse_config(unsafe { File::from_raw_fd(fd) })?;
    if config.descriptors.values().any(|number| *number == fd) {
        return Err(format!("descriptors: {fd} is the configuration itself"));
    }
    Ok(config)
}

#[inline(never)]
fn parse_config(file: File) -> Result<VmConfig, String> {
    let limit = u64::try_from(CONFIG_BYTES_MAX).unwrap_or(u64::MAX);
    let mut text = vec![];
    file.take(limit + 1).read_to_end(&mut text).map_err(|error| format!("configuration: {error}"))?;
    if text.len() > CONFIG_BYTES_MAX {
        return Err(format!("configuration: longer than {CONFIG_BYTES_MAX} bytes"));
    }
    let config: VmConfig =
        serde_json::from_slice(&text).map_err(|error| format!("configuration: {error}"))?;
    config.validate().map_err(|error| error.to_string())?;
    if config.passthrough.is_some() && !sandbox::allows_passthrough() {
        return Err(format!("passthrough: the VMM must be started with {PASSTHROUGH_ARGUMENT}"));
    }
    Ok(config)
}

/// Runs the VM until it ends. The process must be in the sandbox. With `log_only`, seccomp filters only log
/// forbidden calls.
pub fn run(
    config: VmConfig,
    given: Descriptors,
    times: Arc<Times>,
    extras: Option<&Extras>,
    log_only: bool,
) -> End {
    run_with(None, config, given, times, extras, log_only)
}

fn run_with(
    spare: Option<(Box<Spare>, Release)>,
    config: VmConfig,
    given: Descriptors,
    times: Arc<Times>,
    extras: Option<&Extras>,
    log_only: bool,
) -> End {
    run_machine(config, given, |config, given| start(spare, config, given, times, extras, log_only))
}

/// Runs the machine that `start` builds until it ends.
pub(crate) fn run_machine<P: Processor>(
    config: VmConfig,
    mut given: Descriptors,
    start: impl FnOnce(&VmConfig, Descriptors) -> Result<Running<P>, StartError>,
) -> End {
    if (config.guest.is_none() || config.is_warm()) && has_word(&config.cmdline, TEMPLATE_WORD) {
        // A template and its trial start are not VMs, and must not be counted as such in lists of processes.
        // A user's VM with this word has a guest configuration and never starts warm.
        rename(c"blixard-warmup");
    }
    let record = config.exit_record.as_ref().and_then(|name| given.take(name).ok()).map(File::from);
    if let Some(file) = &record {
        sandbox::forbidden::record_in(file.as_fd(), config.vm);
        record_panics(file.as_raw_fd(), config.vm);
    }
    let started = match config.incoming.as_ref().map(|incoming| given.copy(&incoming.stream)) {
        Some(Ok(stream)) => receiver::conclude(&stream, start(&config, given)),
        Some(Err(source)) => Err(StartError::Set { what: "incoming.stream", source }),
        None => start(&config, given),
    };
    let mut out_of_memory = false;
    let (mut changes, mut standby) = (BTreeMap::new(), None);
    let (reason, (workload, guest_problem), events, unassigned) = match started {
        Ok(mut running) => {
            give_back_stack();
            let reason = running.run();
            let events = if reason.is_abnormal() { running.flight_events() } else { vec![] };
            let (outcome, unassigned) = (running.guest().outcome(), running.guest().is_unassigned());
            out_of_memory = running.guest().is_out_of_memory();
            standby = running.last_tracking();
            if !reason.is_abnormal() {
                changes = running.last_changes();
            }
            // The process ends now, and the kernel releases everything at once instead of piece by piece.
            std::mem::forget(running);
            (reason, outcome, events, unassigned)
        }
        Err(error) => (error.exit_reason(), (None, None), vec![], config.is_warm()),
    };
    End {
        record: record.map(|file| (file, config.vm)),
        reason,
        workload,
        guest_problem,
        events,
        unassigned,
        out_of_memory,
        changes,
        standby,
    }
}

/// Builds the VM. This is a frame of its own, so that [`give_back_stack`] can release it.
#[inline(never)]
fn start(
    spare: Option<(Box<Spare>, Release)>,
    config: &VmConfig,
    given: Descriptors,
    times: Arc<Times>,
    extras: Option<&Extras>,
    log_only: bool,
) -> Result<Running, StartError> {
    let (spare, release) = spare.unzip();
    Assembled::new(config, given, times, extras, spare, log_only)?.load()?.start(release, log_only)
}

/// Releases the stack pages that only reading the configuration and building the VM needed. Each VM would
/// otherwise keep some 8 KiB for its whole life.
#[inline(never)]
fn give_back_stack() {
    const PAGE: usize = 4096;
    /// Upper bound of the stack that earlier calls from here have used. The kernel maps more than this for
    /// each new stack (`setup_arg_pages` in fs/exec.c: 128 KiB).
    const BELOW: usize = 16 * PAGE;
    let here = 0u8;
    let address = (&raw const here).addr();
    // Keep the page of `here` and the one below it, which this function and the system call use.
    let end = (address & !(PAGE - 1)).saturating_sub(PAGE);
    let start = end.saturating_sub(BELOW);
    // SAFETY: the range is stack memory below all frames in use. It reads as zeros afterwards, and nothing
    // relies on its old content. The call reports an error if part of the range is not mapped, which does not
    // matter.
    let _ = unsafe {
        libc::madvise(std::ptr::with_exposed_provenance_mut(start), end - start, libc::MADV_DONTNEED)
    };
}

/// Makes a panic write an exit record with the last events and end the process. No input should be able to
/// cause one.
fn record_panics(record: RawFd, vm: VmId) {
    let say_it = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let reason = ExitReason::Internal { detail: format!("panic: {panic}") };
        let events = flight::events_now();
        let record_of_end = ExitRecord {
            vm,
            reason,
            workload: None,
            guest_problem: None,
            events,
            unassigned: false,
            out_of_memory: false,
            standby: None,
            changes: BTreeMap::new(),
        };
        if let Ok(text) = serde_json::to_vec(&record_of_end) {
            // SAFETY: pointer and length are those of a slice; the descriptor is open until the process ends.
            let _too_late_to_care = unsafe { libc::write(record, text.as_ptr().cast(), text.len()) };
        }
        say_it(panic);
        std::process::abort();
    }));
}

/// Writes the exit record, prints the reason of an abnormal end, and returns the exit code.
pub fn finish(end: End) -> u8 {
    let End { record, reason, workload, guest_problem, events, unassigned, out_of_memory, changes, standby } =
        end;
    if let Some((mut file, vm)) = record {
        let record = ExitRecord {
            vm,
            reason: reason.clone(),
            workload,
            guest_problem,
            events,
            unassigned,
            out_of_memory,
            changes,
            standby,
        };
        let written =
            serde_json::to_vec(&record).map_err(io::Error::other).and_then(|text| file.write_all(&text));
        if let Err(error) = written {
            say(&mut io::stderr(), &format!("blixard-vmm: cannot write the exit record: {error}\n"));
        }
    }
    if reason.is_abnormal() {
        say(&mut io::stderr(), &format!("blixard-vmm: {reason}\n"));
    }
    reason.code()
}
