//! A guest that carries out commands from its serial port. With it, tests implement drivers in Rust, while
//! each access is still made by a vCPU.

use std::arch::global_asm;
use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;

use blixard_vmm::layout::{LOCAL_APIC, SLEEP_CONTROL_PORT};
use blixard_vmm_api::config::{ConsoleConfig, DiskConfig, VmConfig};
use blixard_vmm_api::rate::RateLimit;
use blixard_vmm_api::snapshot::{Paging, RestoreConfig, SnapshotFiles};

use crate::code::{Guest, guest};
use crate::vm::{Ended, Vm};
use crate::{config, kernel, open, start_by_descriptors};

/// The first interrupt that is counted, of 32.
pub const FIRST_INTERRUPT: u32 = 0x40;
/// Address of their counters, eight bytes each.
const INTERRUPTS: u32 = 0x20_1000;
/// Address of the counters of other processors, four bytes each.
const PROCESSORS: u32 = 0x8804;

// A command consists of three numbers of four bytes: operation, address, value.
guest!(
    puppet, puppet_start, puppet_end, pvh: true,
    ".code32",
    "mov esp, 0x300000",
    "call 8f",
    // The interrupt handlers, whose address the call leaves on the stack. The return address of each call
    // shows which interrupt it was.
    ".rept 32",
    "call 9f",
    ".skip 3",
    ".endr",
    "9: push eax",
    "mov eax, [esp + 4]",
    "sub eax, [0x200808]",
    "inc dword ptr [eax + 0x201000]",
    "mov dword ptr [0xfee000b0], 0",
    // Return without iret, which software implementations of KVM may not support. The stack has address, code
    // segment, flags.
    "mov eax, [esp + 8]",
    // If the interrupt came at a hlt, return behind it: otherwise the processor would halt until the next
    // interrupt. `sti` keeps interrupts away from there, but QEMU's SVM forgets that when its host is
    // interrupted at this very place (`int_state` of a VMCB is written, never read).
    "cmp byte ptr [eax], 0xf4",
    "jne 3f",
    "inc eax",
    "3: xchg eax, [esp + 16]",
    "mov [esp + 12], eax",
    "pop eax",
    "lea esp, [esp + 8]",
    "popfd",
    "ret",
    // Their gates, from 0x40 on, are in a table at 0x200000. The code segment is 0x10, and so are the upper
    // halves of addresses.
    "8: pop eax",
    "lea edx, [eax + 5]",
    "mov [0x200808], edx",
    "mov edi, 0x200200",
    "mov ecx, 32",
    "9: mov [edi], eax",
    "mov dword ptr [edi + 4], 0x108e00",
    "add eax, 8",
    "add edi, 8",
    "dec ecx",
    "jnz 9b",
    "mov word ptr [0x200800], 0x3ff",
    "mov dword ptr [0x200802], 0x200000",
    "lidt [0x200800]",
    "mov dword ptr [0xfee000f0], 0x1ff",
    // Input on the serial port raises the first of them, through interrupt 4 of the I/O APIC.
    "mov dword ptr [0xfec00000], 0x18",
    "mov dword ptr [0xfec00010], 0x40",
    "mov dx, 0x3f9",
    "mov al, 1",
    "out dx, al",
    "mov dx, 0x3fc",
    "mov al, 8",
    "out dx, al",
    "sti",
    "2: call 8f",
    "mov ebx, eax",
    "call 8f",
    "mov edi, eax",
    "call 8f",
    "cmp ebx, 1",
    "je 3f",
    "cmp ebx, 2",
    "je 4f",
    "mov esi, eax",
    "cmp ebx, 3",
    "je 5f",
    "cmp ebx, 4",
    "je 6f",
    "cmp ebx, 5",
    "je 7f",
    "ud2",
    // Operations 1 and 2: write one byte, or two.
    "3: mov [edi], al",
    "jmp 2b",
    "4: mov [edi], ax",
    "jmp 2b",
    // 3: write numbers. The value is their count, and they follow the command.
    "5: call 8f",
    "mov [edi], eax",
    "add edi, 4",
    "dec esi",
    "jnz 5b",
    "jmp 2b",
    // 4: print as many numbers as the value says.
    "6: mov eax, [edi]",
    "mov dx, 0x3f8",
    "mov ecx, 4",
    "9: out dx, al",
    "shr eax, 8",
    "dec ecx",
    "jnz 9b",
    "add edi, 4",
    "dec esi",
    "jnz 6b",
    "jmp 2b",
    // 5: write one byte to a port.
    "7: mov edx, edi",
    "out dx, al",
    "jmp 2b",
    // Reads a number from the serial port, and halts until there is one. Interrupts are off between the check
    // and hlt, so an interrupt that comes in between ends the halt.
    "8: mov ecx, 4",
    "9: mov dx, 0x3fd",
    "3: cli",
    "in al, dx",
    "test al, 1",
    "jnz 4f",
    "sti",
    "hlt",
    "jmp 3b",
    "4: sti",
    "mov dx, 0x3f8",
    "in al, dx",
    "ror eax, 8",
    "dec ecx",
    "jnz 9b",
    "ret",
);

// The code of the other processors: each takes a number and increments its own counter forever.
guest!(
    counts_for_ever, count_start, count_end, pvh: false,
    ".code16",
    "xor ax, ax",
    "mov ds, ax",
    "mov ax, 4",
    "lock xadd [0x8800], ax",
    "mov bx, ax",
    "2: inc dword ptr [bx + 0x8804]",
    "jmp 2b",
);

/// The parts of a VM: its configuration, and the descriptors that the configuration names.
pub struct Parts {
    pub config: VmConfig,
    pub given: Vec<(String, OwnedFd)>,
}

impl Parts {
    /// One processor, little memory, no devices.
    pub fn new() -> Self {
        let mut config = config();
        config.console = ConsoleConfig { stdio: true, ..ConsoleConfig::default() };
        config.control = Some("control".into());
        config.rng = false;
        let mut parts = Self { config, given: vec![] };
        parts.give("kvm", open("/dev/kvm"));
        parts.give("kernel", kernel(puppet()));
        parts
    }

    /// The same for a VM that continues. `files` has state and memory of the snapshot.
    pub fn going_on(files: &[OwnedFd]) -> Self {
        let mut parts = Self::new();
        parts.config.kernel = String::new();
        parts.given.retain(|(name, _)| name != "kernel");
        let copy = |file: &OwnedFd| file.try_clone().unwrap();
        let snapshot = SnapshotFiles {
            state: parts.give("state0", copy(&files[0])),
            memory: parts.give("memory0", copy(&files[1])),
        };
        parts.config.restore = Some(RestoreConfig {
            snapshot,
            bases: [],
            paging: Paging::Map,
            working_set: None,
            clock_went_on: false,
            paused: false,
            template: false,
            same_vm: false,
        });
        parts
    }

    /// Adds a descriptor and returns its name.
    pub fn give(&mut self, name: &str, fd: impl Into<OwnedFd>) -> String {
        self.given.push((name.into(), fd.into()));
        name.into()
    }

    /// Adds a disk on `file`.
    pub fn add_disk(&mut self, file: &File) {
        let backing = self.give("disk", file.try_clone().unwrap());
        let (id, limit) = ("disk0".into(), RateLimit::default());
        self.config.disks.push(DiskConfig { id, serial: None, backing, read_only: false, limit });
    }

    pub fn start(self) -> Puppet {
        let (names, given): (Vec<String>, Vec<OwnedFd>) = self.given.into_iter().unzip();
        let given = names.iter().map(String::as_str).zip(given).collect();
        Puppet(start_by_descriptors(self.config, given, Some("control")))
    }
}

/// A VM with this guest. All addresses are physical.
pub struct Puppet(pub Vm);

impl Puppet {
    fn tell(&self, what: u32, address: u32, value: u32, more: &[u8]) {
        let command = [what, address, value].map(u32::to_le_bytes).concat();
        let mut stdin = self.0.stdin.as_ref().unwrap();
        stdin.write_all(&[&command, more].concat()).unwrap();
    }

    pub fn write8(&self, address: u32, value: u8) {
        self.tell(1, address, value.into(), &[]);
    }

    pub fn write16(&self, address: u32, value: u16) {
        self.tell(2, address, value.into(), &[]);
    }

    pub fn write32(&self, address: u32, value: u32) {
        self.write(address, &value.to_le_bytes());
    }

    /// Writes bytes, four at a time; zeroes fill up the last four.
    pub fn write(&self, address: u32, bytes: &[u8]) {
        let count = bytes.len().div_ceil(4);
        let mut bytes = bytes.to_vec();
        bytes.resize(4 * count, 0);
        self.tell(3, address, count as u32, &bytes);
    }

    #[track_caller]
    pub fn read32(&self, address: u32) -> u32 {
        u32::from_le_bytes(self.read(address, 4).try_into().unwrap())
    }

    /// Reads bytes, four at a time.
    #[track_caller]
    pub fn read(&self, address: u32, length: usize) -> Vec<u8> {
        let count = length.div_ceil(4);
        self.tell(4, address, count as u32, &[]);
        let Some(mut bytes) = self.0.next_bytes(4 * count) else { panic!("{}", self.0.why_silent()) };
        bytes.truncate(length);
        bytes
    }

    /// Reads until the value is a wanted one. This ends at the latest when the VM reaches its time limit.
    #[track_caller]
    pub fn wait(&self, address: u32, wanted: impl Fn(u32) -> bool) -> u32 {
        loop {
            let value = self.read32(address);
            if wanted(value) {
                return value;
            }
        }
    }

    /// Waits until an interrupt has come more than `before` times. Returns how often it has come.
    #[track_caller]
    pub fn wait_for_interrupt(&self, number: u32, before: u32) -> u32 {
        self.wait(INTERRUPTS + 8 * (number - FIRST_INTERRUPT), |count| count > before)
    }

    /// How often an interrupt has come.
    #[track_caller]
    pub fn interrupts(&self, number: u32) -> u32 {
        self.read32(INTERRUPTS + 8 * (number - FIRST_INTERRUPT))
    }

    /// Starts all other processors by INIT and SIPI. Their code is in the page at 0x8000.
    pub fn start_processors(&self) {
        self.write(0x8000, counts_for_ever().code);
        let command = LOCAL_APIC.start as u32 + 0x300;
        self.write32(command, 0xC4500);
        self.write32(command, 0xC4608);
    }

    /// Waits until the counter of each other processor is larger than `before`. Returns the counters.
    pub fn wait_for_processors(&self, others: u32, before: &[u32]) -> Vec<u32> {
        let before = before.iter().copied().chain(std::iter::repeat(0));
        (0..others).zip(before).map(|(n, before)| self.wait(PROCESSORS + 4 * n, |now| now > before)).collect()
    }

    /// Causes a triple fault.
    pub fn fault(self) -> Ended {
        self.tell(0, 0, 0, &[]);
        self.0.end()
    }

    pub fn power_off(self) {
        self.tell(5, SLEEP_CONTROL_PORT.into(), 0x34, &[]);
        let end = self.0.end();
        assert_eq!((end.code, end.problems.as_str()), (Some(0), ""));
    }
}
