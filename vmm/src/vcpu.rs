//! The run loop of a vCPU thread, and how it is paused.
//!
//! A signal stops a thread that runs the guest. The signal handler sets `immediate_exit` in the `kvm_run` of
//! its own thread, so that a signal just before `KVM_RUN` is not lost: the thread clears the field, then
//! checks whether it is held ([`crate::gate`]), then enters the guest.

use std::cell::Cell;
use std::ffi::c_int;
use std::io;
use std::os::unix::thread::JoinHandleExt;
use std::ptr;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use blixard_vmm_api::ExitReason;
use kvm_bindings::{KVM_EXIT_DIRTY_RING_FULL, KVM_SYSTEM_EVENT_RESET, KVM_SYSTEM_EVENT_SHUTDOWN};
use kvm_ioctls::{VcpuExit, VcpuFd};

use crate::arch::x86_64::cpuid::Template;
use crate::arch::x86_64::registers::{self, Entry};
use crate::arch::x86_64::vcpu_state::{self, HostState, VcpuState, VcpuStateError};
use crate::bus::Bus;
use crate::flight::{self, Subject};
use crate::gate::Gate;
use crate::mailbox::Message;
use crate::memory::rings::WriteRings;
use crate::sandbox::SandboxError;
use crate::times::Moment;
use crate::vcpu_stats::VcpuStats;
use crate::vcpu_thread::WaitingThread;

/// Why a vCPU cannot be started or saved.
#[derive(Debug, thiserror::Error)]
pub enum VcpuError {
    /// The kernel refuses a part of its state.
    #[error("vCPU {index}: {call}")]
    State {
        /// Which vCPU.
        index: u8,
        /// The call.
        call: &'static str,
        /// The system's error.
        #[source]
        source: kvm_ioctls::Error,
    },
    /// There are too many CPUID leaves or registers for one call.
    #[error("vCPU {0}: too many CPUID leaves or registers")]
    List(u8),
    /// Its thread cannot be started.
    #[error("vCPU {index}: cannot start its thread")]
    Thread {
        /// Which vCPU.
        index: u8,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// It does not accept what the CPU baseline promises.
    #[error("vCPU {index}")]
    Promise {
        /// Which vCPU.
        index: u8,
        /// What went wrong.
        #[source]
        source: VcpuStateError,
    },
    /// Its state cannot be read.
    #[error("vCPU {index}")]
    Snapshot {
        /// Which vCPU.
        index: u8,
        /// What went wrong.
        #[source]
        source: VcpuStateError,
    },
    /// The VM is about to end.
    #[error("a vCPU has ended")]
    Ended,
    /// The signal that stops vCPUs cannot be caught.
    #[error("cannot install the signal handler of vCPU threads")]
    Signal(#[source] io::Error),
}

thread_local! {
    /// `immediate_exit` of this thread's vCPU, or null.
    static IMMEDIATE_EXIT: Cell<*mut u8> = const { Cell::new(ptr::null_mut()) };
}

extern "C" fn on_kick(_: c_int) {
    let target = IMMEDIATE_EXIT.get();
    if !target.is_null() {
        // SAFETY: the pointer is to the mapped `kvm_run` of this thread's own vCPU. The thread sets the
        // pointer after it got its vCPU and clears it before it gives the vCPU up. The kernel reads the
        // field; no reference to it is alive on entry to `KVM_RUN`, and a volatile write of a byte is atomic
        // for a handler on the same thread.
        unsafe { ptr::write_volatile(target, 1) };
    }
}

fn kick_signal() -> c_int {
    libc::SIGRTMIN()
}

/// Catches the signal that interrupts vCPU threads.
///
/// # Errors
/// The system call fails.
pub fn catch_kicks() -> Result<(), VcpuError> {
    // SAFETY: an all-zero sigaction is valid: no flags, empty mask, default action.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    let handler: extern "C" fn(c_int) = on_kick;
    action.sa_sigaction = handler as libc::sighandler_t;
    // SAFETY: the structure is filled; the handler only touches its own thread's memory.
    match unsafe { libc::sigaction(kick_signal(), &raw const action, ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(VcpuError::Signal(io::Error::last_os_error())),
    }
}

/// The state of a vCPU, or why it cannot be read.
type Saved = Result<Box<VcpuState>, VcpuError>;

/// Prepares the vCPUs of a guest that boots. The first one enters the kernel.
///
/// # Errors
/// The kernel refuses.
pub fn set_up(fds: &[VcpuFd], template: &Template, entry: Entry) -> Result<(), VcpuError> {
    for (index, fd) in (0..).zip(fds) {
        let failed = |call| move |source| VcpuError::State { index, call, source };
        let list = |_| VcpuError::List(index);
        fd.set_cpuid2(&template.for_vcpu(index).map_err(list)?).map_err(failed("KVM_SET_CPUID2"))?;
        fd.set_msrs(&registers::msrs().map_err(list)?).map_err(failed("KVM_SET_MSRS"))?;
        if let Some(promised) = template.arch_capabilities() {
            vcpu_state::set_arch_capabilities(fd, promised)
                .map_err(|source| VcpuError::Promise { index, source })?;
        }
        if index == 0 {
            fd.set_sregs(&registers::special(entry)).map_err(failed("KVM_SET_SREGS"))?;
            fd.set_regs(&registers::general(entry)).map_err(failed("KVM_SET_REGS"))?;
        }
    }
    Ok(())
}

/// All vCPU threads of the VM; none before [`Self::start`].
#[derive(Default)]
pub struct Vcpus {
    gate: Arc<Gate<HostState, Saved>>,
    stats: Vec<Arc<VcpuStats>>,
    threads: Vec<JoinHandle<()>>,
}

/// How an exit ends the VM.
enum End {
    Reason(ExitReason),
    /// A fault of the guest, in words.
    Fault(String),
    /// `KVM_RUN` failed.
    Run(kvm_ioctls::Error),
}

/// The data of a vCPU thread.
struct Vcpu {
    fd: VcpuFd,
    index: u8,
    bus: Arc<Bus>,
    rings: Option<Arc<dyn WriteRings>>,
    gate: Arc<Gate<HostState, Saved>>,
    stats: Arc<VcpuStats>,
}

impl Vcpus {
    /// Gives each vCPU a thread, which applies its seccomp filter and waits for [`Self::resume`].
    ///
    /// # Errors
    /// A thread cannot be started. Errors inside a thread arrive as [`Message::Exit`].
    pub fn start(
        &mut self,
        fds: Vec<VcpuFd>,
        first_thread: WaitingThread,
        bus: &Arc<Bus>,
        rings: Option<&Arc<dyn WriteRings>>,
        log_only: bool,
    ) -> Result<(), VcpuError> {
        let mut first_thread = Some(first_thread);
        self.threads.reserve_exact(fds.len());
        self.stats.reserve_exact(fds.len());
        for (index, fd) in (0..).zip(fds) {
            let own = Arc::new(VcpuStats::default());
            let (bus, rings) = (bus.clone(), rings.cloned());
            let mut vcpu = Vcpu { fd, index, bus, rings, gate: self.gate.clone(), stats: own.clone() };
            self.stats.push(own);
            let body = move |refusal: Option<&SandboxError>| {
                let reason = match refusal {
                    None => vcpu.run(),
                    Some(error) => ExitReason::HostProblem { detail: crate::chain(error) },
                };
                vcpu.bus.mailbox.post(Message::Exit(reason));
                // The other vCPUs may run until the process ends. A pause does not wait for this one.
                vcpu.gate.end();
                park_forever();
            };
            let start = || WaitingThread::start(index, log_only, Box::new(|| ()));
            let thread = first_thread.take().map_or_else(start, Ok);
            self.threads
                .push(thread.map_err(|source| VcpuError::Thread { index, source })?.resume(Box::new(body)));
        }
        Ok(())
    }

    /// The counters of each vCPU.
    pub fn stats(&self) -> &[Arc<VcpuStats>] {
        &self.stats
    }

    /// Lets all vCPUs run.
    pub fn resume(&self) {
        self.gate.set(false);
    }

    /// Stops all vCPUs and waits until they have stopped.
    pub fn pause(&self) {
        self.gate.set(true);
        for thread in &self.threads {
            // SAFETY: the handle was not joined, so the thread id is valid, also when the thread has ended.
            unsafe { libc::pthread_kill(thread.as_pthread_t() as libc::pthread_t, kick_signal()) };
        }
        self.gate.wait_for(self.threads.len());
    }

    /// Reads the states of all vCPUs, which must be paused.
    ///
    /// # Errors
    /// The kernel refuses, or a vCPU has ended.
    pub fn save(&self, host: HostState) -> Result<Vec<VcpuState>, VcpuError> {
        let saved = self.gate.save(self.threads.len(), host).ok_or(VcpuError::Ended)?;
        saved.into_iter().map(|state| state.map(|state| *state)).collect()
    }
}

/// Keeps a finished thread until the process ends, so that it can be kicked like the others.
fn park_forever() -> ! {
    loop {
        thread::park();
    }
}

/// The event that the flight recorder notes when a vCPU has ended.
fn ended(reason: &ExitReason) -> &'static str {
    match reason {
        ExitReason::PowerOff => "power-off",
        ExitReason::Reset => "reset",
        ExitReason::GuestFault { .. } => "fault",
        _ => "failed",
    }
}

impl Vcpu {
    /// Runs the guest until it ends.
    fn run(&mut self) -> ExitReason {
        IMMEDIATE_EXIT.set(&raw mut self.fd.get_kvm_run().immediate_exit);
        let reason = self.run_until_end();
        flight::note(Subject::Vcpu(self.index), ended(&reason));
        IMMEDIATE_EXIT.set(ptr::null_mut());
        reason
    }

    fn run_until_end(&mut self) -> ExitReason {
        self.park();
        if self.index == 0 {
            self.bus.times.note(Moment::VcpuStart);
        }
        loop {
            self.fd.set_kvm_immediate_exit(0);
            if self.gate.is_held() {
                if let Some(reason) = self.complete() {
                    return reason;
                }
                self.park();
                continue;
            }
            if let Some(reason) = self.step() {
                return reason;
            }
        }
    }

    fn park(&self) {
        self.gate.park(self.index, &|host: &HostState| self.save(host));
        // Keeps the guest's watchdogs from reporting the pause as a lock-up, also the pause before the
        // snapshot from which it was restored. The call fails for a guest without kvmclock, which needs no
        // notice.
        let _ = self.fd.kvmclock_ctrl();
    }

    // Out of line, so that only threads of VMs with snapshots touch the stack for the state.
    #[inline(never)]
    fn save(&self, host: &HostState) -> Saved {
        let state = VcpuState::get(&self.fd, host).map(Box::new);
        state.map_err(|source| VcpuError::Snapshot { index: self.index, source })
    }

    /// Completes the last exit without running the guest: KVM puts the result of a device read into the
    /// registers only at the next entry. Returns the reason if this ends the VM.
    fn complete(&mut self) -> Option<ExitReason> {
        loop {
            self.fd.set_kvm_immediate_exit(1);
            match self.fd.run() {
                Err(error) if error.errno() == libc::EINTR => return None,
                result => {
                    // An access that crosses a page boundary has a second part.
                    if let Some(reason) = Self::handle(&self.bus, self.rings.as_deref(), result) {
                        return Some(self.ended(reason));
                    }
                }
            }
        }
    }

    /// Runs the guest until its next exit. Returns the reason if that ends the VM.
    fn step(&mut self) -> Option<ExitReason> {
        let result = self.fd.run();
        let timed = self.stats.count(&result);
        let end = Self::handle(&self.bus, self.rings.as_deref(), result);
        if let Some(begin) = timed {
            self.stats.handled(begin);
        }
        end.map(|end| self.ended(end))
    }

    fn handle(
        bus: &Bus,
        rings: Option<&dyn WriteRings>,
        result: Result<VcpuExit<'_>, kvm_ioctls::Error>,
    ) -> Option<End> {
        match result {
            Ok(VcpuExit::IoOut(port, data)) => return bus.port_write(port, data).map(End::Reason),
            Ok(VcpuExit::IoIn(port, data)) => bus.port_read(port, data),
            Ok(VcpuExit::MmioRead(address, data)) => bus.memory_read(address, data),
            Ok(VcpuExit::MmioWrite(address, data)) => bus.memory_write(address, data),
            Ok(VcpuExit::IoapicEoi(vector)) => bus.ioapic.end_of_interrupt(vector),
            Ok(VcpuExit::Intr | VcpuExit::IrqWindowOpen | VcpuExit::Hlt) => {}
            Ok(VcpuExit::Unsupported(KVM_EXIT_DIRTY_RING_FULL)) => {
                let error = rings?.collect().err()?;
                return Some(End::Reason(ExitReason::Internal { detail: crate::chain(&error) }));
            }
            Ok(VcpuExit::SystemEvent(KVM_SYSTEM_EVENT_SHUTDOWN, _)) => {
                return Some(End::Reason(ExitReason::PowerOff));
            }
            Ok(VcpuExit::SystemEvent(KVM_SYSTEM_EVENT_RESET, _)) => {
                return Some(End::Reason(ExitReason::Reset));
            }
            Ok(VcpuExit::Shutdown) => return Some(End::Fault("triple fault".into())),
            Ok(VcpuExit::InternalError) => {
                return Some(End::Fault("KVM cannot emulate an instruction".into()));
            }
            Ok(VcpuExit::FailEntry(reason, _)) => {
                return Some(End::Fault(format!("the processor refuses to enter the guest ({reason:#x})")));
            }
            Ok(other) => return Some(End::Fault(format!("unexpected exit {other:?}"))),
            Err(error) if matches!(error.errno(), libc::EINTR | libc::EAGAIN) => {}
            Err(error) => return Some(End::Run(error)),
        }
        None
    }

    fn ended(&self, end: End) -> ExitReason {
        match end {
            // Only a kernel that has failed resets its machine without having shut it down.
            End::Reason(ExitReason::Reset) if self.bus.ioapic.is_in_use() => {
                ExitReason::GuestFault { detail: "its kernel has crashed, and reset the machine".into() }
            }
            End::Reason(reason) => reason,
            End::Fault(what) => self.fault(&what),
            End::Run(error) => {
                ExitReason::Internal { detail: format!("KVM_RUN of vCPU {}: {error}", self.index) }
            }
        }
    }

    fn fault(&self, what: &str) -> ExitReason {
        let place = self.fd.get_regs().map_or_else(|_| String::new(), |regs| format!(" at {:#x}", regs.rip));
        ExitReason::GuestFault { detail: format!("vCPU {}: {what}{place}", self.index) }
    }
}
