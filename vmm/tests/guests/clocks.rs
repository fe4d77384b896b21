//! Time stamp counters and local APICs through a snapshot.

use std::arch::global_asm;
use std::io::Write;

use blixard_vmm_api::snapshot::SnapshotKind;
use kvm_bindings::{Msrs, kvm_msr_entry};

use crate::code::{Guest, guest};
use crate::puppet::{Parts, Puppet};
use crate::snapshot::{Snapshot, kill, restore, seal, sections};
use crate::vm::{Vm, possible};

const MSR_TSC: u32 = 0x10;
/// Cycles of several hours.
const LONG: u64 = 1 << 45;

/// Where a state file has the value of a model-specific register of a vCPU.
fn place(state: &[u8], vcpu: u8, msr: u32) -> usize {
    let section = sections(state).into_iter().find(|(name, ..)| *name == format!("vcpu.{vcpu}"));
    let (_, content, length) = section.unwrap();
    // The last field is a list of registers, each with number and value.
    let mut entries = (content..=content + length - 12).rev().step_by(12);
    entries.find(|at| state[*at..at + 4] == msr.to_le_bytes()).unwrap() + 4
}

/// The value of a model-specific register in a snapshot.
pub fn saved_msr(snapshot: &Snapshot, vcpu: u8, msr: u32) -> u64 {
    let state = std::fs::read(snapshot.path("state")).unwrap();
    u64::from_le_bytes(state[place(&state, vcpu, msr)..][..8].try_into().unwrap())
}

fn change_counter(snapshot: &Snapshot, vcpu: u8, value: u64) {
    let mut state = std::fs::read(snapshot.path("state")).unwrap();
    let at = place(&state, vcpu, MSR_TSC);
    state[at..at + 8].copy_from_slice(&value.to_le_bytes());
    for (name, content, length) in sections(&state) {
        seal(&mut state, &name, content, length);
    }
    std::fs::write(snapshot.path("state"), state).unwrap();
}

/// Software implementations of KVM may show guests the counter of the host.
fn counters_can_be_set() -> bool {
    let vcpu = kvm_ioctls::Kvm::new().unwrap().create_vm().unwrap().create_vcpu(0).unwrap();
    let far = kvm_msr_entry { index: MSR_TSC, data: 1 << 62, ..Default::default() };
    let mut msrs = Msrs::from_entries(&[far]).unwrap();
    assert_eq!((vcpu.set_msrs(&msrs).unwrap(), vcpu.get_msrs(&mut msrs).unwrap()), (1, 1));
    msrs.as_slice()[0].data >= far.data
}

fn with_three_vcpus(mut parts: Parts) -> Puppet {
    parts.config.vcpus = 3;
    parts.start()
}

#[test]
fn counters_that_were_saved_hours_apart_agree_after_the_restore_and_none_goes_back() {
    if !possible() {
        return;
    }
    if !counters_can_be_set() {
        return blixard_needs::missing_optional("a KVM that gives guests time stamp counters of their own");
    }
    let guest = with_three_vcpus(Parts::new());
    guest.start_processors();
    guest.wait_for_processors(2, &[]);
    let (snapshot, _) = Snapshot::take(&guest.0.control(), SnapshotKind::Full);
    guest.power_off();
    let late = saved_msr(&snapshot, 1, MSR_TSC) + LONG;
    change_counter(&snapshot, 1, late);

    let guest = with_three_vcpus(Parts::going_on(&snapshot.open()));
    guest.wait_for_processors(2, &guest.wait_for_processors(2, &[]));
    let (again, _) = Snapshot::take(&guest.0.control(), SnapshotKind::Full);
    let counters = [0, 1, 2].map(|vcpu| saved_msr(&again, vcpu, MSR_TSC));
    assert!(counters.iter().all(|now| (late..late + LONG / 2).contains(now)), "{counters:?}, from {late}");
}

/// Code that lets an interrupt jump to a label. The code segment is 0x10, and so is the upper half of the
/// label's address. The bytes are `mov dword ptr [gate], address`.
macro_rules! gate {
    ($vector:literal, $label:literal) => {
        concat!(
            ".byte 0xc7, 0x05\n",
            concat!(".long 0x200000 + 8 * ", $vector, ", ", $label, " - apic_start + 0x100000\n"),
            concat!("mov dword ptr [0x200004 + 8 * ", $vector, "], 0x108e00\n"),
        )
    };
}

/// Code that writes a model-specific register.
macro_rules! write_msr {
    ($msr:literal, $value:literal) => {
        concat!("mov ecx, ", $msr, "\nmov eax, ", $value, "\nxor edx, edx\nwrmsr\n")
    };
}

/// Code that prints 1 if interrupt 0x50 is in service, and otherwise 0. It leaves the serial port in DX.
macro_rules! print_in_service {
    () => {
        "mov ecx, 0x812\nrdmsr\nshr eax, 16\nadd al, 0x30\nmov dx, 0x3f8\nout dx, al\n"
    };
}

// In x2APIC mode, it handles interrupt 0x50 while its task priority delays interrupt 0x40 and its timer. It
// prints what is in service and w. After some input it prints what is in service and a. Then the two other
// handlers print b and c.
guest!(
    delays_interrupts, apic_start, apic_end, pvh: true,
    ".code32",
    "mov esp, 0x300000",
    gate!("0x50", "5f"),
    gate!("0x40", "6f"),
    gate!("0x30", "7f"),
    "mov word ptr [0x201000], 0x3ff",
    "mov dword ptr [0x201002], 0x200000",
    "lidt [0x201000]",
    write_msr!("0x1b", "0xfee00d00"),
    write_msr!("0x80f", "0x1ff"),
    // An interrupt to itself.
    write_msr!("0x83f", "0x50"),
    "4: sti",
    "hlt",
    "jmp 4b",
    "5:",
    write_msr!("0x808", "0x40"),
    write_msr!("0x83f", "0x40"),
    // The timer, with a deadline in 2^30 cycles.
    write_msr!("0x832", "0x40030"),
    "rdtsc",
    "add eax, 0x40000000",
    "adc edx, 0",
    "mov ecx, 0x6e0",
    "wrmsr",
    "sti",
    print_in_service!(),
    "mov al, 0x77",
    "out dx, al",
    "mov dx, 0x3fd",
    "2: in al, dx",
    "test al, 1",
    "jz 2b",
    print_in_service!(),
    "cli",
    write_msr!("0x808", "0"),
    "mov al, 0x61",
    // Prints a letter, and ends the interrupt.
    "3: mov dx, 0x3f8",
    "out dx, al",
    write_msr!("0x80b", "0"),
    "jmp 4b",
    "6: mov al, 0x62",
    "jmp 3b",
    "7: mov dx, 0x3f8",
    "mov al, 0x63",
    "out dx, al",
    "mov dx, 0x600",
    "mov al, 0x34",
    "out dx, al",
    "8: hlt",
    "jmp 8b",
);

/// With APICv or AVIC, the processor has a part of this state.
#[test]
fn an_x2apic_keeps_its_timer_and_the_interrupts_that_wait_or_are_in_service() {
    if !possible() {
        return;
    }
    let first = Vm::run(delays_interrupts(), &["--control", "DIR/control", "--memory", "16"]);
    first.wait_for(b'w');
    let (snapshot, _) = Snapshot::take(&first.control(), SnapshotKind::Full);
    // Software implementations of KVM may have no interrupt in service.
    let expected = kill(first).output.replace('w', "abc");
    assert!(["1abc", "0abc"].contains(&expected.as_str()), "{expected}");
    // This VM is saved before any of its vCPUs has run.
    let paused = restore(&snapshot, &["--paused"]);
    let (again, _) = Snapshot::take(&paused.control(), SnapshotKind::Full);
    assert_eq!(kill(paused).output, "");
    for snapshot in [snapshot, again] {
        let vm = restore(&snapshot, &[]);
        vm.stdin.as_ref().unwrap().write_all(b"x").unwrap();
        let end = vm.end();
        assert_eq!((end.code, end.output.as_str()), (Some(0), expected.as_str()), "{end:?}");
    }
}
