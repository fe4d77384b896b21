//! From a configuration to a running VM in three steps, each consuming the one before.
//!
//! ```text
//!   Assembled ── load() ──► Loaded ── start() ──► Running ── run() ──► ExitReason
//!   VM, memory, vCPUs,      kernel, initramfs,    vCPU threads held,
//!   devices                 boot structures       filters on
//! ```

mod board;
mod error;

use std::fs::File;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use blixard_vmm_api::config::{FileSystemConfig, NicConfig};
use blixard_vmm_api::control::Phase;
use blixard_vmm_api::guest::Identity;
use blixard_vmm_api::stats::FlightEvent;
use blixard_vmm_api::template::Assignment;
use blixard_vmm_api::{ExitReason, VmConfig};
use kvm_ioctls::{VcpuFd, VmFd};

pub(crate) use self::error::SpareError;
pub use self::error::StartError;
use self::error::set;
use crate::arch::x86_64::acpi::HostDevices;
use crate::arch::x86_64::vcpu_state;
use crate::boot;
use crate::bus::Bus;
use crate::control::Control;
use crate::descriptors::Descriptors;
use crate::device_id::DeviceId;
use crate::devices::console::Console;
use crate::devices::generation;
use crate::devices::ioapic::{IoApic, Signal};
use crate::devices::serial::Serial;
use crate::extras::{self, Extras};
use crate::interrupt::Routes;
use crate::mailbox::{Mailbox, Message};
use crate::memory::ram::Ram;
use crate::pci::{FUNCTIONS_MAX, Function, Root};
use crate::poll::Poll;
use crate::sandbox;
use crate::signals::block_signals;
use crate::slot::NamedDevices;
use crate::snapshot::restore::Restore;
use crate::snapshot::restore_error::RestoreError;
use crate::spare::{Release, Spare};
use crate::times::Times;
use crate::vcpu::{self, Vcpus};
use crate::vcpu_thread::WaitingThread;
use crate::vfio::Passthrough;
use crate::virtio::balloon::Balloon;
use crate::virtio::block::Block;
use crate::virtio::device::{Device, GuestMemory};
use crate::virtio::fs::{self, FileSystem};
use crate::virtio::net::tap::Tap;
use crate::virtio::net::vhost::Vhost;
use crate::virtio::net::{self, Net, NetError};
use crate::virtio::rng::Rng;
use crate::virtio::transport::{Transport, first_bar};
use crate::virtio::vsock::Vsock;
use crate::worker::{
    Guest, GuestNotifier, Kvm, Machine, Processor, Restored, Slot, Standby, Storage, Worker,
};
pub(crate) use board::{Board, Source};

/// A machine without a kernel.
pub struct Assembled<'a> {
    config: &'a VmConfig,
    from: Source,
    vcpus: Vec<VcpuFd>,
    first_thread: WaitingThread,
    first_has_run: bool,
    host_devices: HostDevices,
    worker: Worker<Kvm>,
}

/// A machine with a kernel in memory.
pub struct Loaded {
    vcpus: Vec<VcpuFd>,
    first_thread: WaitingThread,
    worker: Worker<Kvm>,
}

/// A machine whose vCPU threads exist but are held.
pub(crate) struct Running<P = Kvm>(pub(crate) Worker<P>);

impl<'a> Assembled<'a> {
    /// Creates the VM with its memory, vCPUs and devices. A `spare` already has a part of them. With
    /// `log_only`, filters only log forbidden calls.
    ///
    /// # Errors
    /// The configuration is refused or the host lacks something. Without `extras`, a configuration that needs
    /// them is refused.
    pub fn new(
        config: &'a VmConfig,
        mut given: Descriptors,
        times: Arc<Times>,
        extras: Option<&Extras>,
        spare: Option<Box<Spare>>,
        log_only: bool,
    ) -> Result<Self, StartError> {
        let extras = match extras::needed_for(config) {
            Some(field) => Some(extras.ok_or(StartError::Extra(field))?),
            None => None,
        };
        let from = Source::new(config, &mut given)?;
        let mut board = match spare {
            Some(spare) => spare.into_board(config, &mut given, &from)?,
            None => Board::new(config, &mut given, Some(&from), extras, log_only)?,
        };
        board.complete(config)?;
        let Board { vm, mut ram, pmems, template, vcpus, first_thread, first_has_run } = board;
        ram.swap_counter = config.swap_counter.as_ref().map(|it| given.take(it)).transpose()?.map(File::from);
        let fd = vm.fd().clone();
        let routes = Arc::new(Routes::new(fd.clone()));
        let attach = |wanted| {
            Passthrough::new(wanted, &mut given, (&fd, &routes), ram.memory(), template.address_bits())
        };
        let attached = config.passthrough.as_deref().map(attach).transpose()?;
        let template = Arc::new(template);
        let processor = Kvm { vm, template, capabilities: None, vcpus: Vcpus::default() };
        let (signal, passthrough) = (fd.clone(), attached.as_ref());
        let platform = Platform { processor, ram, pmems, passthrough, signal, routes, kernel: Some(fd) };
        let worker = platform.with_devices(config, given, &from, times)?;
        let host_devices = attached.map(|it| it.description(worker.machine.slots.len())).unwrap_or_default();
        Ok(Self { config, from, vcpus, first_thread, first_has_run, host_devices, worker })
    }

    /// Loads the kernel, the initramfs and boot structures, or restores a snapshot, or receives the VM.
    ///
    /// # Errors
    /// A file is refused or does not fit.
    pub fn load(mut self) -> Result<Loaded, StartError> {
        let machine = &mut self.worker.machine;
        match &mut self.from {
            Source::Kernel(files) => {
                generation::renew(machine.ram.memory())?;
                let memory = machine.ram.memory().clone();
                let (entry, images, _) = boot::load(&memory, self.config, files, &self.host_devices)?;
                machine.ram.keep(images);
                vcpu::set_up(&self.vcpus, &machine.processor.template, entry)?;
            }
            Source::Snapshot(restore) => {
                restore_all(restore, machine, self.config, &self.vcpus, self.first_has_run)?;
            }
            Source::Stream(receiver) => {
                let Kvm { vm, template, .. } = &machine.processor;
                self.vcpus
                    .iter()
                    .take(1)
                    .try_for_each(|first| receiver.header.check_processor(vm, first, template))?;
                let mut restore = receiver.receive(self.config, &mut machine.slots, machine.ram.memory())?;
                restore_all(&mut restore, machine, self.config, &self.vcpus, false)?;
            }
        }
        let kvm = &mut machine.processor;
        kvm.capabilities = match (&self.from, kvm.template.arch_capabilities()) {
            _ if !kvm.template.has_arch_capabilities() => None,
            (Source::Snapshot(_) | Source::Stream(_), _) => {
                self.vcpus.first().and_then(vcpu_state::shown_capabilities)
            }
            (_, None) => kvm.vm.offered_capabilities()?,
            (_, promised) => promised,
        };
        Ok(Loaded { vcpus: self.vcpus, first_thread: self.first_thread, worker: self.worker })
    }
}

impl Loaded {
    /// Starts the vCPU threads, which are held at first, and applies the seccomp filters. With `log_only`,
    /// filters only log forbidden calls. A spare waits for its `release` here, because the filter of the I/O
    /// thread forbids a change of its name.
    ///
    /// # Errors
    /// The host refuses threads or filters.
    pub(crate) fn start(self, release: Option<Release>, log_only: bool) -> Result<Running, StartError> {
        let Self { vcpus, first_thread, mut worker } = self;
        let machine = &mut worker.machine;
        vcpu::catch_kicks()?;
        let kvm = &mut machine.processor;
        kvm.vcpus.start(vcpus, first_thread, &machine.bus, kvm.vm.rings(), log_only)?;
        release.into_iter().for_each(Release::wait);
        sandbox::enter_io(log_only)?;
        Ok(Running(worker))
    }
}

impl<P: Processor> Running<P> {
    /// Runs the guest until it ends.
    pub fn run(&mut self) -> ExitReason {
        self.0.run()
    }

    /// The last events, for a VM that ended abnormally.
    pub fn flight_events(&self) -> Vec<FlightEvent> {
        self.0.machine.flight_events()
    }

    /// The changes of the disks that no client has taken.
    pub fn last_changes(&mut self) -> std::collections::BTreeMap<String, blixard_vmm_api::changes::Changes> {
        self.0.machine.last_changes()
    }

    /// The end of the tracking for a standby.
    pub fn last_tracking(&self) -> Option<blixard_vmm_api::standby::Tracking> {
        self.0.machine.standby.last()
    }

    /// What the guest's init reported.
    pub fn guest(&self) -> &Guest {
        &self.0.machine.guest
    }
}

/// What the devices of a VM are attached to.
pub(crate) struct Platform<'a, P> {
    pub processor: P,
    pub ram: Ram,
    pub pmems: NamedDevices,
    pub passthrough: Option<&'a Passthrough>,
    /// Delivers the interrupts of the I/O APIC.
    pub signal: Arc<dyn Signal>,
    /// Delivers those of PCI functions.
    pub routes: Arc<Routes>,
    /// The VM in KVM, which passes queue kicks on without an exit.
    pub kernel: Option<Arc<VmFd>>,
}

impl<P: Processor> Platform<'_, P> {
    /// Creates the devices, the console, the control socket and the loop that serves them.
    pub(crate) fn with_devices(
        self,
        config: &VmConfig,
        mut given: Descriptors,
        from: &Source,
        times: Arc<Times>,
    ) -> Result<Worker<P>, StartError> {
        let Self { processor, ram, pmems, passthrough, signal, routes, kernel } = self;
        let mailbox = Arc::new(Mailbox::new().map_err(set("mailbox"))?);
        let ioapic = Arc::new(IoApic::new(signal));
        let serial = Arc::new(Serial::new(ioapic.clone(), mailbox.clone(), times.clone()));
        let mut poll = Poll::new().map_err(set("epoll"))?;
        let console = console(config, &mut given, serial.clone(), &mut poll)?;
        let control = match &config.control {
            Some(name) => Some(Control::new(given.take(name)?, &mut poll).map_err(set("control socket"))?),
            None => None,
        };
        let guest = Guest::default();
        let (mut devices, notifier) = devices(config, &mut given, &guest, &console, &times, ram.memory())?;
        devices.extend(pmems);
        devices.extend(file_systems(config, &mut given, &mailbox)?);
        let devices = from.in_order(devices)?;
        let mut slots = slots(devices, &routes, kernel.as_ref(), ram.memory(), &mailbox);
        let mut functions: Vec<_> =
            slots.iter().map(|slot| slot.transport.clone() as Arc<dyn Function>).collect();
        passthrough.iter().for_each(|host| host.plug(&ioapic, &mut functions));
        if functions.len() > FUNCTIONS_MAX {
            return Err(StartError::TooManyDevices(functions.len()));
        }
        let pci = Arc::new(Root::new(functions));
        let boot_timer = from.boot_timer(config);
        let bus = Arc::new(Bus { serial, ioapic, pci, times, mailbox, boot_timer });
        let machine = Machine {
            id: config.vm,
            processor,
            standby: Standby::new(config, &mut slots),
            slots,
            ram,
            bus,
            guest,
            notifier,
            phase: Phase::Running,
            exit: None,
            console_counters: vec![],
            changed: false,
            pre_copy_pause_us: 0,
            storage: Storage::default(),
            log_mask: console.log_mask(),
            outgoing: None,
            received: config.incoming.as_ref().map(|incoming| incoming.id),
            has_stale_logs: config.incoming.is_some(),
            has_host_devices: passthrough.is_some(),
        };
        let signals = block_signals().map_err(set("signal descriptor"))?;
        Worker::new(machine, poll, console, control, signals, Restored::of(config)).map_err(set("I/O loop"))
    }
}

/// Restores vCPUs and devices. With `first_has_run`, the first vCPU keeps its CPUID.
fn restore_all(
    restore: &mut Restore,
    machine: &mut Machine<Kvm>,
    config: &VmConfig,
    vcpus: &[VcpuFd],
    first_has_run: bool,
) -> Result<(), RestoreError> {
    let kvm = &mut machine.processor;
    kvm.template = Arc::new(restore.template(&kvm.template)?);
    restore.vcpus(&kvm.vm, vcpus, &kvm.template, first_has_run)?;
    restore_devices(restore, machine, config)
}

/// Restores the devices and what init had reported. This is the last step of a restore.
pub(crate) fn restore_devices<P>(
    restore: &mut Restore,
    machine: &mut Machine<P>,
    config: &VmConfig,
) -> Result<(), RestoreError> {
    restore.devices(&machine.bus, &mut machine.slots)?;
    let same_vm = Restored::of(config).is_some_and(|how| how.same_vm);
    let has_reports = same_vm && restore.same_vm(machine)?;
    let was_ready = restore.finish()?;
    if config.is_warm() {
        machine.guest.expect_waiting();
    } else if !same_vm {
        machine.guest.restore(was_ready);
    } else if !has_reports {
        machine.guest.keep_ready(was_ready);
    }
    Ok(())
}

fn console(
    config: &VmConfig,
    given: &mut Descriptors,
    serial: Arc<Serial>,
    poll: &mut Poll,
) -> Result<Console, StartError> {
    let mut console = Console::new(serial);
    if let Some(name) = &config.console.log {
        let file = File::from(given.take(name)?);
        console.log_to(file, config.console.log_bytes_max).map_err(set("console.log"))?;
    }
    if let Some(name) = &config.console.listener {
        console.listen(given.take(name)?, poll).map_err(set("console.listener"))?;
    }
    if config.console.stdio {
        console.use_stdio(poll);
    }
    Ok(console)
}

fn devices(
    config: &VmConfig,
    given: &mut Descriptors,
    guest: &Guest,
    console: &Console,
    times: &Arc<Times>,
    memory: &GuestMemory,
) -> Result<(NamedDevices, Option<GuestNotifier>), StartError> {
    let mut devices: NamedDevices = vec![];
    for disk in &config.disks {
        let refused = |source| StartError::Block { id: disk.id.clone(), source };
        let serial = disk.serial.as_ref().unwrap_or(&disk.id);
        let backing = given.take(&disk.backing)?;
        let block = Block::new(serial, backing, disk.read_only, &disk.limit).map_err(refused)?;
        devices.push((DeviceId::Disk(disk.id.clone()), Box::new(block)));
    }
    for nic in &config.nics {
        let refused = |source| StartError::Net { id: nic.id.clone(), source };
        let net = Net::new(net_parts(nic, given)?).map_err(refused)?;
        devices.push((DeviceId::Nic(nic.id.clone()), Box::new(net)));
    }
    let mut notifier = None;
    if let Some(vsock) = &config.vsock {
        let (guest, times) = (guest.clone(), times.clone());
        let on_link = Box::new(move |record| guest.on_record(record, &times));
        let made = Vsock::new(vsock.cid, given.take(&vsock.listener)?, on_link);
        let (mut device, sender) = made.map_err(StartError::Vsock)?;
        device.set_log_mask(console.log_mask());
        if let Some(name) = &vsock.hook {
            device.set_hook(given.take(name)?).map_err(StartError::Vsock)?;
        }
        if let Some(name) = &vsock.output {
            device.set_output(File::from(given.take(name)?)).map_err(StartError::Vsock)?;
        }
        devices.push((DeviceId::Vsock, Box::new(device)));
        if let Some(guest) = config.guest.clone().filter(|_| config.is_warm()) {
            let assignment = serde_json::to_vec(&Assignment { cmdline: config.cmdline.clone(), guest });
            sender.assign(assignment.map_err(io::Error::from).map_err(set("the guest's assignment"))?);
        }
        let identity = config.guest.as_ref().map(|guest| guest.identity([0; 32]));
        let unnamed = Identity { unix_ns: 0, seed: [0; 32], hostname: String::new(), nics: vec![] };
        notifier = Some(GuestNotifier::new(sender, identity.unwrap_or(unnamed)));
    }
    if config.rng {
        let rng = Rng::with_limit(&config.rng_limit).map_err(StartError::Rng)?;
        devices.push((DeviceId::Rng, Box::new(rng)));
    }
    if let Some(balloon) = &config.balloon {
        let balloon = Balloon::new(balloon, memory).map_err(StartError::Balloon)?;
        devices.push((DeviceId::Balloon, Box::new(balloon)));
    }
    Ok((devices, notifier))
}

fn file_systems(
    config: &VmConfig,
    given: &mut Descriptors,
    mailbox: &Arc<Mailbox>,
) -> Result<NamedDevices, StartError> {
    let mut devices: NamedDevices = vec![];
    for FileSystemConfig { tag, socket } in &config.file_systems {
        let (name, mailbox) = (tag.clone(), mailbox.clone());
        let end = move |error| mailbox.post(Message::Exit(StartError::FileSystem(name, error).exit_reason()));
        let device = FileSystem::new(tag, given.take(socket)?, fs::PATIENCE, Box::new(end));
        let device = device.map_err(|error| StartError::FileSystem(tag.clone(), error))?;
        devices.push((DeviceId::FileSystem(tag.clone()), Box::new(device)));
    }
    Ok(devices)
}

fn net_parts(nic: &NicConfig, given: &mut Descriptors) -> Result<net::Parts, StartError> {
    let refused = |source: NetError| StartError::Net { id: nic.id.clone(), source };
    let mut taps = vec![];
    for name in std::iter::once(&nic.tap).chain(&nic.more_taps) {
        let tap = if name.is_empty() {
            let (ours, _closed) = UnixDatagram::pair().map_err(set("a nic without a tap"))?;
            Tap::from_datagrams(ours.into())
        } else {
            Tap::new(given.take(name)?)
        };
        taps.push(tap.map_err(|error| refused(error.into()))?);
    }
    let mut vhost = vec![];
    for name in &nic.vhost {
        vhost.push(Vhost::new(given.take(name)?).map_err(|error| refused(error.into()))?);
    }
    let receive_limit = nic.receive_limit.unwrap_or_default();
    let send_limit = nic.send_limit.unwrap_or_default();
    Ok(net::Parts { taps, vhost, mac: nic.mac, mtu: nic.mtu, receive_limit, send_limit })
}

fn slots(
    devices: NamedDevices,
    routes: &Arc<Routes>,
    kernel: Option<&Arc<VmFd>>,
    memory: &GuestMemory,
    mailbox: &Arc<Mailbox>,
) -> Vec<Slot> {
    let slot = |(index, (id, device)): (usize, (DeviceId, Box<dyn Device>))| {
        let kernel = kernel.cloned();
        let (bar, mailbox) = (first_bar(index), mailbox.clone());
        let transport = Transport::new(index, device.as_ref(), memory, bar, routes.clone(), mailbox, kernel);
        Slot { name: id.to_string(), id, device, transport: Arc::new(transport), active: false }
    };
    devices.into_iter().enumerate().map(slot).collect()
}
