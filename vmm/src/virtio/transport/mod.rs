//! Modern virtio over PCI (virtio 1.3 section 4.1): the registers of one device as vCPUs see them.
//!
//! ```text
//!            DRIVER_OK            reset (status = 0)          the I/O thread confirmed
//!   Idle ───────────────► Active ───────────────────► Resetting ───────────────────────► Idle
//!        Activate message          Reset message                  status reads 0
//! ```
//!
//! The device itself lives in the I/O thread and is reached only by messages, so a vCPU never waits for it.
//! The registers of a queue, except its vector, are frozen once it is enabled. During a reset all registers
//! of the common configuration are frozen.

mod common;
mod kicks;
mod snapshot;
#[cfg(test)]
mod test;

use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;
use kvm_ioctls::VmFd;

use super::device::{ConfigSpace, Device, DeviceInfo, DeviceKind, GuestMemory, Interrupt};
use super::queue::Queue;
use crate::flight::{self, Subject};
use crate::interrupt::Routes;
use crate::mailbox::Mailbox;
use crate::pci::config::{Bar, ConfigSpace as PciConfig, Identity};
use crate::pci::msix::{ENTRY, MsiX};
use crate::pci::{FUNCTIONS_MAX, Function};
use common::{QueueRegisters, STATUS_NEEDS_RESET};
use kicks::Kick;

/// Size of the BAR of each device.
pub const BAR_SIZE: u64 = 0x8000;
const COMMON: Part = Part::new(0x0000, 0x40);
const ISR: Part = Part::new(0x1000, 1);
const DEVICE: Part = Part::new(0x2000, 0x1000);
const NOTIFY: Part = Part::new(0x3000, 0x1000);
const TABLE: Part = Part::new(0x4000, 0x1000);
const PENDING: Part = Part::new(0x5000, 0x1000);
/// Bytes between the notification addresses of two queues.
const NOTIFY_MULTIPLIER: u32 = 4;
/// Most queues of a device. The notification area and the MSI-X table have room for them.
const QUEUES_MAX: usize = 64;

const VENDOR: u16 = 0x1AF4;
const DEVICE_BASE: u16 = 0x1040;
const CAPABILITY_VENDOR: u8 = 0x09;
const CAPABILITY_MSIX: u8 = 0x11;
/// Types of virtio capabilities (section 4.1.4).
const CFG_COMMON: u8 = 1;
const CFG_NOTIFY: u8 = 2;
const CFG_ISR: u8 = 3;
const CFG_DEVICE: u8 = 4;
const CFG_PCI: u8 = 5;
/// Offsets of the fields in the PCI access capability, a window to the BAR.
const WINDOW_OFFSET: u16 = 8;
const WINDOW_LENGTH: u16 = 12;
const WINDOW_DATA: u16 = 16;

/// `VIRTIO_F_INDIRECT_DESC`.
const F_INDIRECT: u64 = 1 << 28;
/// `VIRTIO_F_EVENT_IDX`.
const F_EVENT_IDX: u64 = 1 << 29;
/// `VIRTIO_F_VERSION_1`.
const F_VERSION_1: u64 = 1 << 32;

const ISR_QUEUE: u8 = 1;
const ISR_CONFIG: u8 = 2;
/// `VIRTIO_MSI_NO_VECTOR`.
const NO_VECTOR: u16 = 0xFFFF;

/// A part of the BAR.
#[derive(Clone, Copy)]
struct Part {
    start: u64,
    size: u64,
}

impl Part {
    const fn new(start: u64, size: u64) -> Self {
        Self { start, size }
    }

    /// Offset in this part, if the access is inside.
    fn offset(self, at: u64, length: usize) -> Option<usize> {
        let offset = usize::try_from(at.checked_sub(self.start)?).ok()?;
        let size = usize::try_from(self.size).ok()?;
        (offset.checked_add(length)? <= size).then_some(offset)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    Active,
    Resetting,
}

struct State {
    pci: PciConfig,
    msix_capability: u16,
    window_capability: u16,
    msix: MsiX,
    phase: Phase,
    status: u8,
    isr: u8,
    generation: u8,
    device_feature_select: u32,
    driver_feature_select: u32,
    driver_features: u64,
    config_vector: u16,
    queue_select: u16,
    queues: Vec<QueueRegisters>,
    /// Queues for the I/O thread, from DRIVER_OK until it takes them.
    ready: Option<Vec<Queue>>,
    /// Notification events by queue, while active.
    kicks: Vec<Option<Kick>>,
    /// Queues that were notified before their events existed, one bit each.
    early_kicks: u64,
    failures: u64,
    /// The device configuration differs from the snapshot.
    config_differs: bool,
    /// For a disk: its block size in the snapshot.
    saved_block_size: u32,
}

/// One device on the bus.
pub struct Transport {
    index: usize,
    kind: DeviceKind,
    features: u64,
    /// See [`Device::withheld_features`].
    withheld: u64,
    queue_sizes: Vec<u16>,
    config: ConfigSpace,
    memory: GuestMemory,
    mailbox: Arc<Mailbox>,
    vm: Option<Arc<VmFd>>,
    /// Where the BAR is decoded, `u64::MAX` if it is not. A copy of the address in the configuration space.
    bar: AtomicU64,
    state: Mutex<State>,
}

/// What the I/O thread needs to activate a device.
pub struct Ready {
    /// The negotiated features.
    pub features: u64,
    /// The queues.
    pub queues: Vec<Queue>,
    /// Events of the enabled queues, to be watched before the device is activated.
    pub kicks: Vec<(u16, RawFd)>,
}

impl Transport {
    /// Creates the registers of `device`, which is number `index` of the I/O thread's devices. `vm` is absent
    /// without KVM.
    pub fn new(
        index: usize,
        device: &dyn Device,
        memory: &GuestMemory,
        bar: u64,
        routes: Arc<Routes>,
        mailbox: Arc<Mailbox>,
        vm: Option<Arc<VmFd>>,
    ) -> Self {
        let DeviceInfo { kind, features, queue_sizes, config } = device.info();
        let queue_sizes: Vec<u16> = queue_sizes.iter().copied().take(QUEUES_MAX).collect();
        let vectors = u16::try_from(queue_sizes.len()).unwrap_or(0) + 1;
        let (pci, msix_capability, window_capability) = configuration(kind, vectors, bar);
        let state = State {
            pci,
            msix_capability,
            window_capability,
            msix: MsiX::new(vectors, routes),
            phase: Phase::Idle,
            status: 0,
            isr: 0,
            generation: 0,
            device_feature_select: 0,
            driver_feature_select: 0,
            driver_features: 0,
            config_vector: NO_VECTOR,
            queue_select: 0,
            queues: queue_sizes.iter().map(|size| QueueRegisters::new(*size)).collect(),
            ready: None,
            kicks: vec![],
            early_kicks: 0,
            failures: 0,
            config_differs: false,
            saved_block_size: 0,
        };
        Self {
            index,
            kind,
            features: features | F_INDIRECT | F_EVENT_IDX | F_VERSION_1,
            withheld: device.withheld_features(),
            queue_sizes,
            config: config.clone(),
            memory: memory.clone(),
            mailbox,
            vm,
            bar: AtomicU64::new(u64::MAX),
            state: Mutex::new(state),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        ignore_poison(self.state.lock())
    }

    /// How often the driver's queues were refused because they were invalid.
    pub fn failures(&self) -> u64 {
        self.state().failures
    }

    /// Returns what the I/O thread needs to activate the device, or `None` if the driver has reset it
    /// meanwhile.
    pub fn take_ready(&self) -> Option<Ready> {
        let mut state = self.state();
        if state.phase != Phase::Active {
            return None;
        }
        let queues = state.ready.take()?;
        let early = std::mem::take(&mut state.early_kicks);
        state.kicks = queues.iter().map(|queue| new_kick(queue, early)).collect();
        let kicks = state.kicks.iter().enumerate();
        let kicks = kicks.filter_map(|(n, kick)| Some((u16::try_from(n).ok()?, kick.as_ref()?.fd())));
        Some(Ready { features: state.driver_features, queues, kicks: kicks.collect() })
    }

    /// Descriptors of the notification events. The I/O thread must stop watching them before
    /// [`Self::confirm_reset`].
    pub fn kicks(&self) -> Vec<RawFd> {
        self.state().kicks.iter().flatten().map(Kick::fd).collect()
    }

    /// Ends a reset, after the I/O thread has stopped the device.
    pub fn confirm_reset(&self) {
        let mut state = self.state();
        self.unregister_kicks(&mut state);
        state.kicks.clear();
        state.ready = None;
        state.phase = Phase::Idle;
        self.reset_registers(&mut state);
    }

    fn unregister_kicks(&self, state: &mut State) {
        state.kicks.iter_mut().flatten().for_each(|kick| kick.unregister(self.vm.as_deref()));
    }

    /// Follows the BAR, which may have moved, after a write to the configuration space.
    fn follow_bar(&self, state: &mut State) {
        let bar = state.pci.bar().map_or(u64::MAX, |bar| bar.address);
        if self.bar.swap(bar, Ordering::Relaxed) != bar {
            self.unregister_kicks(state);
        }
    }

    fn read_bar(&self, state: &mut State, at: u64, data: &mut [u8]) {
        data.fill(0);
        if let Some(offset) = COMMON.offset(at, data.len()) {
            let registers = self.read_common(state);
            for (to, from) in data.iter_mut().zip(registers.iter().skip(offset)) {
                *to = *from;
            }
        } else if ISR.offset(at, data.len()).is_some() {
            data.fill(std::mem::take(&mut state.isr));
        } else if let Some(offset) = DEVICE.offset(at, data.len()) {
            self.config.read(offset, data);
        } else if let Some(offset) = TABLE.offset(at, data.len()) {
            state.msix.read_table(offset, data);
        } else if let Some(offset) = PENDING.offset(at, data.len()) {
            state.msix.read_pending(offset, data);
        }
    }

    fn write_bar(&self, state: &mut State, at: u64, data: &[u8]) {
        if let Some(offset) = COMMON.offset(at, data.len()) {
            self.write_common(state, offset, data);
        } else if let Some(offset) = NOTIFY.offset(at, data.len()) {
            let queue = offset / 4;
            let address = state.pci.bar().map(|bar| notify_address(bar.address, queue as u64));
            match state.kicks.get_mut(queue) {
                Some(Some(kick)) => kick.on_exit(self.vm.as_deref(), address),
                _ if state.ready.is_some() && queue < QUEUES_MAX => state.early_kicks |= 1 << queue,
                _ => {}
            }
        } else if let Some(offset) = TABLE.offset(at, data.len()) {
            state.msix.write_table(offset, data);
        } else if let Some(offset) = DEVICE.offset(at, data.len()) {
            self.config.write(offset, data);
        }
    }
}

impl State {
    fn ask_for_reset(&mut self) {
        self.status |= STATUS_NEEDS_RESET;
        self.config_interrupt();
    }

    fn config_interrupt(&mut self) {
        self.generation = self.generation.wrapping_add(1);
        self.interrupt(self.config_vector, ISR_CONFIG);
    }

    fn interrupt(&mut self, vector: u16, isr: u8) {
        if self.msix.is_enabled() {
            self.msix.raise(vector);
        } else {
            self.isr |= isr;
        }
    }

    /// Offset and length that the driver has set in the PCI access capability, if they are valid.
    fn window(&self) -> Option<(u64, usize)> {
        let field = |at: u16| {
            let mut data = [0; 4];
            self.pci.read(self.window_capability + at, &mut data);
            u32::from_le_bytes(data)
        };
        let (offset, length) = (u64::from(field(WINDOW_OFFSET)), field(WINDOW_LENGTH));
        let plain = matches!(length, 1 | 2 | 4) && offset % u64::from(length) == 0;
        (plain && offset + u64::from(length) <= BAR_SIZE).then_some((offset, usize::try_from(length).ok()?))
    }
}

impl Interrupt for Transport {
    fn used(&self, index: u16) {
        let mut state = self.state();
        if let Some(vector) = state.queues.get(usize::from(index)).map(|queue| queue.vector) {
            state.interrupt(vector, ISR_QUEUE);
        }
    }

    fn config_changed(&self) {
        self.state().config_interrupt();
    }

    fn needs_reset(&self) {
        flight::note(Subject::device(self.index), "failed");
        self.state().ask_for_reset();
    }

    fn kick_fd(&self, index: u16) -> Option<RawFd> {
        self.state().kicks.get(usize::from(index))?.as_ref().map(Kick::fd)
    }

    fn call_fd(&self, index: u16) -> Option<RawFd> {
        let mut state = self.state();
        let vector = state.queues.get(usize::from(index))?.vector;
        state.msix.connect(vector)
    }
}

impl Function for Transport {
    fn config_read(&self, offset: u16, data: &mut [u8]) {
        let mut state = self.state();
        let data_at = state.window_capability + WINDOW_DATA;
        if (data_at..data_at + 4).contains(&offset)
            && let Some((at, length)) = state.window()
        {
            let mut window = [0; 4];
            self.read_bar(&mut state, at, window.get_mut(..length).unwrap_or_default());
            let skip = usize::from(offset - data_at);
            data.iter_mut().zip(window.iter().skip(skip)).for_each(|(to, from)| *to = *from);
            return;
        }
        state.pci.read(offset, data);
    }

    fn config_write(&self, offset: u16, data: &[u8]) {
        let mut state = self.state();
        state.pci.write(offset, data);
        let data_at = state.window_capability + WINDOW_DATA;
        if offset == data_at
            && let Some((at, length)) = state.window()
            && let Some(data) = data.get(..length)
        {
            self.write_bar(&mut state, at, data);
        }
        let control_at = state.msix_capability + 2;
        if (control_at..control_at + 2).contains(&offset) || offset == state.msix_capability {
            let mut control = [0; 2];
            state.pci.read(control_at, &mut control);
            state.msix.set_control(u16::from_le_bytes(control));
        }
        self.follow_bar(&mut state);
    }

    fn decodes(&self, address: u64, length: usize) -> Option<u64> {
        let offset = address.checked_sub(self.bar.load(Ordering::Relaxed))?;
        let end = offset.checked_add(u64::try_from(length).ok()?)?;
        (end <= BAR_SIZE).then_some(offset)
    }

    fn bar_read(&self, offset: u64, data: &mut [u8]) {
        self.read_bar(&mut self.state(), offset, data);
    }

    fn bar_write(&self, offset: u64, data: &[u8]) {
        self.write_bar(&mut self.state(), offset, data);
    }
}

fn new_kick(queue: &Queue, early: u64) -> Option<Kick> {
    queue.is_enabled().then(|| Kick::new(early >> queue.index().min(63) & 1 == 1))?
}

fn notify_address(bar: u64, queue: u64) -> u64 {
    bar + NOTIFY.start + queue * u64::from(NOTIFY_MULTIPLIER)
}

/// The address of the BAR of function `index` until the guest moves it.
pub fn first_bar(index: usize) -> u64 {
    let index = u64::try_from(index.min(FUNCTIONS_MAX)).unwrap_or(0);
    crate::layout::PCI_WINDOW.start + index * BAR_SIZE
}

/// Creates the configuration space with its capabilities. Also returns the offsets of the MSI-X capability
/// and the PCI access capability.
fn configuration(kind: DeviceKind, vectors: u16, bar: u64) -> (PciConfig, u16, u16) {
    let class = match kind {
        DeviceKind::Net => 0x02_00_00,
        DeviceKind::Block => 0x01_00_00,
        DeviceKind::FileSystem => 0x01_80_00,
        DeviceKind::Rng => 0x10_00_00,
        DeviceKind::Balloon | DeviceKind::Pmem => 0xFF_00_00,
        DeviceKind::Vsock => 0x07_80_00,
    };
    let identity = Identity {
        vendor: VENDOR,
        device: DEVICE_BASE + kind as u16,
        class,
        revision: 1,
        subsystem_vendor: VENDOR,
        subsystem: 0x40,
    };
    let mut pci = PciConfig::new(&identity, Some(Bar { address: bar, size: BAR_SIZE }));
    let place = |part: Part| u32::try_from(part.start).unwrap_or(0).to_le_bytes();
    let size = |bytes: u64| u32::try_from(bytes).unwrap_or(0).to_le_bytes();
    let entries = u64::from(vectors) * u64::try_from(ENTRY).unwrap_or(0);
    debug_assert!(entries <= TABLE.size);
    let msix = [(vectors - 1).to_le_bytes().as_slice(), &place(TABLE), &place(PENDING)].concat();
    let msix_capability = pci.add_capability(CAPABILITY_MSIX, &msix, &[0x00, 0xC0]);
    let notify = u64::from(vectors - 1) * u64::from(NOTIFY_MULTIPLIER);
    for (kind, part, length, extra) in [
        (CFG_COMMON, COMMON, common::LENGTH as u64, [].as_slice()),
        (CFG_ISR, ISR, ISR.size, &[]),
        (CFG_DEVICE, DEVICE, DEVICE.size, &[]),
        (CFG_NOTIFY, NOTIFY, notify, &NOTIFY_MULTIPLIER.to_le_bytes()),
    ] {
        let total = if extra.is_empty() { 16 } else { 20 };
        let head = [total, kind, 0, 0, 0, 0];
        let body = [head.as_slice(), &place(part), &size(length), extra].concat();
        pci.add_capability(CAPABILITY_VENDOR, &body, &[]);
    }
    let mut window = [0; 18];
    let [total, kind, ..] = &mut window;
    (*total, *kind) = (20, CFG_PCI);
    let mut writable = [0xFF; 18];
    // Length, type, id and padding are fixed, and only one BAR number is valid.
    writable.iter_mut().take(6).for_each(|mask| *mask = 0);
    let window_capability = pci.add_capability(CAPABILITY_VENDOR, &window, &writable);
    (pci, msix_capability.into(), window_capability.into())
}
