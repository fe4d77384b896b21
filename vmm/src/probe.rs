//! Finds out which guests this machine's `/dev/kvm` can run, by running them. The device alone says
//! little: software implementations of KVM run small guests but fail at what a kernel needs.
//!
//! * small guests: a few instructions that write to a port;
//! * Linux guests: code in long mode that enters user mode by SYSRET and comes back by SYSCALL, and code that
//!   enables all XSAVE components that CPUID offers.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use kvm_bindings::{Msrs, kvm_msr_entry};
use kvm_ioctls::VcpuExit;
use serde::Serialize;
use vm_memory::{Bytes, GuestAddress};

use crate::arch::x86_64::registers::{self, Entry};
use crate::kvm::Vm;
use crate::memory;

/// What this machine can run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case", tag = "guests")]
pub enum Answer {
    /// No guests.
    NoKvm {
        /// Why.
        reason: String,
    },
    /// Guests of a few instructions, but no Linux kernel.
    SmallGuestsOnly {
        /// What fails.
        lacks: Lack,
        /// Why.
        reason: String,
    },
    /// Linux kernels.
    LinuxGuests,
}

/// What Linux needs beyond a small guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Lack {
    /// System calls from user mode.
    SystemCalls,
    /// The processor features that KVM offers.
    Features,
}

impl std::fmt::Display for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoKvm { reason } => write!(f, "no kvm ({reason})"),
            Self::SmallGuestsOnly { reason, .. } => write!(f, "small guests only ({reason})"),
            Self::LinuxGuests => f.write_str("linux guests"),
        }
    }
}

const CODE: u64 = 0x10_0000;
const PORT: u16 = 0x10;
/// Longest run of a probe guest, in seconds.
const LIMIT: i64 = 2;

/// `mov al, 42; out 0x10, al; hlt`
const SMALL: &[u8] = &[0xB0, 42, 0xE6, 0x10, 0xF4];

/// Enters ring 3 by SYSRET, comes back by SYSCALL, and writes 42 only if it is then in ring 0.
#[rustfmt::skip]
const SYSCALL: &[u8] = &[
    // 00: user code at 0x100040, flags in r11
    0x48, 0xC7, 0xC1, 0x40, 0x00, 0x10, 0x00,   // mov rcx, 0x100040
    0x49, 0xC7, 0xC3, 0x02, 0x00, 0x00, 0x00,   // mov r11, 2
    0x48, 0x0F, 0x07,                           // sysretq
    0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4,
    // 20: where SYSCALL leads: reading CR0 needs ring 0
    0x0F, 0x20, 0xC0,                           // mov rax, cr0
    0xB0, 42,                                   // mov al, 42
    0xE6, 0x10,                                 // out 0x10, al
    0xF4,                                       // hlt
    0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4,
    0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4,
    0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4, 0xF4,
    // 40: user code
    0x0F, 0x05,                                 // syscall
    0xF4,                                       // hlt: a fault in ring 3
];

/// Loads the offered XSAVE components into XCR0, as a kernel does. KVM refuses an incomplete feature.
#[rustfmt::skip]
const XSETBV: &[u8] = &[
    0xB8, 0x01, 0x00, 0x00, 0x00,               // mov eax, 1
    0x0F, 0xA2,                                 // cpuid
    0x0F, 0xBA, 0xE1, 26,                       // bt ecx, 26: XSAVE
    0x73, 24,                                   // jnc to mov al, 42
    0x0F, 0x20, 0xE0,                           // mov rax, cr4
    0x0F, 0xBA, 0xE8, 18,                       // bts eax, 18: OSXSAVE
    0x0F, 0x22, 0xE0,                           // mov cr4, rax
    0xB8, 0x0D, 0x00, 0x00, 0x00,               // mov eax, 0xd
    0x31, 0xC9,                                 // xor ecx, ecx
    0x0F, 0xA2,                                 // cpuid
    0x31, 0xC9,                                 // xor ecx, ecx
    0x0F, 0x01, 0xD1,                           // xsetbv
    0xB0, 42,                                   // mov al, 42
    0xE6, 0x10,                                 // out 0x10, al
    0xF4,                                       // hlt
];

/// Runs the probe guests.
// Not inlined, because its locals would enlarge a stack frame that lasts as long as the VM.
#[inline(never)]
pub fn probe() -> Answer {
    let kvm = match OpenOptions::new().read(true).write(true).open("/dev/kvm") {
        Ok(file) => file,
        Err(error) => return Answer::NoKvm { reason: format!("/dev/kvm: {error}") },
    };
    let run =
        |code, user_mode| try_guest(kvm.try_clone().map_err(|e| e.to_string())?.into(), code, user_mode);
    if let Err(reason) = run(SMALL, false) {
        return Answer::NoKvm { reason };
    }
    for (code, user_mode, lacks, what) in [
        (SYSCALL, true, Lack::SystemCalls, "a system call from user mode"),
        (XSETBV, false, Lack::Features, "XSETBV with the offered features"),
    ] {
        if let Err(reason) = run(code, user_mode) {
            return Answer::SmallGuestsOnly { lacks, reason: format!("{what}: {reason}") };
        }
    }
    Answer::LinuxGuests
}

/// Only one guest runs at a time, because a process has only one timer.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

extern "C" fn on_alarm(_: libc::c_int) {}

/// Limits how long a guest runs: the signal does not restart system calls, so `KVM_RUN` returns.
fn set_limit(seconds: i64) -> io::Result<()> {
    // SAFETY: an all-zero sigaction is valid: no flags, empty mask.
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    let handler: extern "C" fn(libc::c_int) = on_alarm;
    action.sa_sigaction = handler as libc::sighandler_t;
    // SAFETY: the structure is filled; the handler does nothing.
    if unsafe { libc::sigaction(libc::SIGALRM, &raw const action, std::ptr::null_mut()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // Repeated, in case the first signal comes between two entries into the guest.
    let time = libc::timeval { tv_sec: seconds, tv_usec: 0 };
    let timer = libc::itimerval { it_interval: time, it_value: time };
    // SAFETY: the pointer is to a filled structure.
    match unsafe { libc::setitimer(libc::ITIMER_REAL, &raw const timer, std::ptr::null_mut()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn try_guest(kvm: OwnedFd, code: &[u8], user_mode: bool) -> Result<(), String> {
    let _alone = ignore_poison(ONE_AT_A_TIME.lock());
    set_limit(LIMIT).map_err(|e| e.to_string())?;
    let result = run_guest(kvm, code, user_mode);
    set_limit(0).map_err(|e| e.to_string())?;
    result
}

fn run_guest(kvm: OwnedFd, code: &[u8], user_mode: bool) -> Result<(), String> {
    let text = |error: &dyn std::error::Error| crate::chain(error);
    let kvm = crate::kvm::open(kvm).map_err(|e| text(&e))?;
    let vm = Vm::new(kvm.clone()).map_err(|e| text(&e))?;
    let memory = memory::create(16).map_err(|e| text(&e))?;
    vm.set_memory(&memory, false).map_err(|e| text(&e))?;
    let template = crate::kvm::cpuid(&kvm).map_err(|e| text(&e))?;
    let mut vcpu = vm.create_vcpu(0).map_err(|e| text(&e))?;
    let entry = Entry::Linux64 { address: CODE };
    registers::write_tables(&memory, entry).map_err(|e| text(&e))?;
    memory.write_slice(code, GuestAddress(CODE)).map_err(|e| text(&e))?;
    let mut special = registers::special(entry);
    // KVM checks the registers against the CPUID of the vCPU, so it must have one first.
    let cpuid = template.for_vcpu(0).map_err(|e| format!("{e:?}"))?;
    vcpu.set_cpuid2(&cpuid).map_err(|e| format!("KVM_SET_CPUID2: {e}"))?;
    if user_mode {
        registers::open_to_user(&memory).map_err(|e| text(&e))?;
        // SCE, in addition to LME and LMA.
        special.efer |= 1;
        let entry = |index, data| kvm_msr_entry { index, data, ..Default::default() };
        // STAR: SYSCALL gets 0x10, SYSRET 0x30 and 0x28 with ring 3; LSTAR; FMASK.
        let msrs =
            [entry(0xC000_0081, 0x0020_0010 << 32), entry(0xC000_0082, CODE + 0x20), entry(0xC000_0084, 0)];
        let msrs = Msrs::from_entries(&msrs).map_err(|e| format!("{e:?}"))?;
        vcpu.set_msrs(&msrs).map_err(|e| format!("KVM_SET_MSRS: {e}"))?;
    }
    vcpu.set_sregs(&special).map_err(|e| format!("KVM_SET_SREGS: {e}"))?;
    vcpu.set_regs(&registers::general(entry)).map_err(|e| format!("KVM_SET_REGS: {e}"))?;
    match vcpu.run() {
        Ok(VcpuExit::IoOut(PORT, [42])) => Ok(()),
        Ok(other) => Err(format!("the guest ended with {other:?}")),
        Err(error) if error.errno() == libc::EINTR => Err(format!("the guest did not end in {LIMIT} s")),
        Err(error) => Err(format!("KVM_RUN: {error}")),
    }
}
