//! Runs a VM on a processor that the caller supplies instead of KVM, and without the sandbox. `blixard-vmm`
//! does not call this module, so the linker leaves it out.

use std::fs::File;
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use blixard_vmm_api::snapshot::{MemoryConfig, SnapshotMade};
use blixard_vmm_api::spare::PROCESS_NAME;
use blixard_vmm_api::{ExitReason, VmConfig};
use vm_memory::{Bytes, GuestAddress};

use crate::boot_error::BootError;
pub use crate::bus::Bus;
use crate::descriptors::Descriptors;
pub use crate::devices::ioapic::Signal;
use crate::interrupt::Routes;
use crate::machine::{self, Platform, Running, Source, StartError};
pub use crate::mailbox::Message;
use crate::memory::ram::{Ram, RamError};
use crate::memory::{self, MemoryError, sparse};
pub use crate::pci::Function;
use crate::process::{self, End};
use crate::snapshot::Id;
use crate::snapshot::file::{FILE_MAX, StateWriter};
use crate::snapshot::restore::Restore;
use crate::snapshot::restore_error::RestoreError;
use crate::snapshot::save::{self, AddSection, ProcessorState, SaveError};
use crate::snapshot::working_set::WorkingSet;
use crate::spare::Release;
use crate::times::{Moment, Times};
use crate::vcpu_stats::VcpuStats;
use crate::worker::{Kvm, Machine, Processor};
use crate::{boot, extras, own_process};

/// The section of a state file with the result of [`Emulator::save`].
const SECTION: &str = "emulator";

/// Executes a guest. Its own threads access the registers of the devices, as vCPU threads do, and post
/// [`Message::Exit`] when the guest ends. The I/O thread calls the methods, so they must not wait for it.
pub trait Emulator {
    /// Stops all vCPUs and waits for them.
    fn pause(&self);
    /// Lets them run. They are stopped at first.
    fn resume(&self);
    /// The state of the stopped emulator, without guest memory.
    ///
    /// # Errors
    /// It cannot be read.
    fn save(&self) -> io::Result<Vec<u8>>;
}

/// How the guest begins.
pub enum Begin {
    /// It boots.
    Kernel {
        /// The kernel.
        kernel: File,
        /// The initramfs with all that the VMM adds to it; empty if there is none.
        initramfs: Vec<u8>,
    },
    /// It continues from this result of [`Emulator::save`]. Memory and devices are restored.
    Restored(Vec<u8>),
}

/// What an emulator gets.
pub struct Parts<'a> {
    /// The VM's configuration.
    pub config: &'a VmConfig,
    /// The descriptor that the configuration names as KVM's.
    pub kvm: OwnedFd,
    /// Guest memory, to be mapped as in [`crate::layout`].
    pub memory: Arc<File>,
    /// The serial port and the mailbox.
    pub bus: Arc<Bus>,
    /// The virtio devices in the order of the bus.
    pub devices: Vec<Arc<dyn Function>>,
    /// How the guest begins.
    pub begin: Begin,
}

/// Creates an emulator.
pub type Create<'a> = &'a dyn Fn(Parts<'_>) -> io::Result<Box<dyn Emulator>>;

/// Like `blixard-vmm --config-fd`. `signal` gets the interrupts of all devices.
///
/// # Safety
/// Nothing else in the process owns `config` or the descriptors that it names.
pub unsafe fn run(config: RawFd, signal: Arc<dyn Signal>, create: Create<'_>) -> End {
    let times = Arc::new(Times::default());
    let (config, given, release) = match process::read_config(config) {
        // SAFETY: the caller gives them up, and a valid configuration has no number twice.
        Ok(config) => match unsafe { Descriptors::inherit(&config.descriptors) } {
            Ok(given) => match vm_of(config, given, &times) {
                Ok(vm) => vm,
                Err(reason) => return End::refused(reason),
            },
            Err(error) => return End::refused(StartError::from(error).exit_reason()),
        },
        Err(detail) => return End::refused(ExitReason::BadConfig { detail }),
    };
    if extras::needed_for(&config).is_some() {
        return End::refused(ExitReason::BadConfig { detail: "pmem and memory.write_rings need KVM".into() });
    }
    process::run_machine(config, given, |config, given| {
        let running = start(config, given, times.clone(), signal, create)?;
        release.into_iter().for_each(Release::wait);
        times.note(Moment::VcpuStart);
        Ok(running)
    })
}

/// The VM that the process runs. A spare prepares nothing, and waits for it.
fn vm_of(
    config: VmConfig,
    mut given: Descriptors,
    times: &Times,
) -> Result<(VmConfig, Descriptors, Option<Release>), ExitReason> {
    let Some(name) = &config.handover else {
        times.note(Moment::ProcessStart);
        process::set_name();
        return Ok((config, given, None));
    };
    own_process::rename(PROCESS_NAME);
    let socket = given.take(name).map_err(|error| StartError::from(error).exit_reason())?;
    drop(given);
    process::receive_vm(socket, times).map(|(config, given, release)| (config, given, Some(release)))
}

fn start(
    config: &VmConfig,
    mut given: Descriptors,
    times: Arc<Times>,
    signal: Arc<dyn Signal>,
    create: Create<'_>,
) -> Result<Running<Emulated>, StartError> {
    let kvm = given.take(&config.kvm)?;
    let from = Source::new(config, &mut given)?;
    let options = MemoryConfig { fork_ready: true, ..MemoryConfig::default() };
    let (mapped, file) = memory::create_as(config.memory_mib, options)?;
    let memory = file.ok_or_else(|| MemoryError::Create(io::ErrorKind::NotFound.into()))?;
    let platform = Platform {
        processor: Emulated { emulator: None, vcpus: config.vcpus, memory: memory.clone() },
        ram: Ram::new(&mapped, Some(memory.clone()), options),
        pmems: vec![],
        routes: Arc::new(Routes::direct(signal.clone())),
        passthrough: None,
        signal,
        kernel: None,
    };
    let mut worker = platform.with_devices(config, given, &from, times)?;
    let machine = &mut worker.machine;
    let begin = match from {
        Source::Kernel(files) => {
            // The emulator loads the kernel itself. This refuses the same files and sizes as with KVM.
            let scratch = memory::create(config.memory_mib)?;
            let (_, _, placed) = boot::load(&scratch, config, &files, &Default::default())?;
            let mut initramfs = vec![0; usize::try_from(placed.size).unwrap_or(0)];
            scratch.read_slice(&mut initramfs, GuestAddress(placed.start)).map_err(BootError::Structures)?;
            Begin::Kernel { kernel: files.kernel, initramfs }
        }
        Source::Snapshot(mut restore) => {
            restore.copy_memory(&mapped)?;
            let state = emulator_state(&mut restore)?;
            machine::restore_devices(&mut restore, machine, config)?;
            Begin::Restored(state)
        }
        Source::Stream(mut receiver) => {
            // This refuses a VM from KVM before its memory is sent.
            emulator_state(&mut receiver.header)?;
            let mut restore = receiver.receive(config, &mut machine.slots, &mapped)?;
            let state = emulator_state(&mut restore)?;
            machine::restore_devices(&mut restore, machine, config)?;
            Begin::Restored(state)
        }
    };
    let devices = machine.slots.iter().map(|slot| slot.transport.clone() as Arc<dyn Function>).collect();
    let emulator = create(Parts { config, kvm, memory, bus: machine.bus.clone(), devices, begin });
    machine.processor.emulator =
        Some(emulator.map_err(|source| StartError::Set { what: "the emulator", source })?);
    Ok(Running(worker))
}

fn emulator_state(restore: &mut Restore) -> Result<Vec<u8>, RestoreError> {
    Ok(restore.state().take(SECTION, |from| from.bytes("state", FILE_MAX).map(Vec::from))?)
}

struct Emulated {
    /// Absent until the devices exist.
    emulator: Option<Box<dyn Emulator>>,
    vcpus: u8,
    memory: Arc<File>,
}

impl Processor for Emulated {
    /// An emulator takes milliseconds to stop and to continue.
    const THROTTLE_PERIOD: Duration = Duration::from_millis(200);

    fn pause(&self) {
        self.emulator.iter().for_each(|emulator| emulator.pause());
    }

    fn resume(&self) {
        self.emulator.iter().for_each(|emulator| emulator.resume());
    }

    fn stats(&self) -> &[Arc<VcpuStats>] {
        &[]
    }

    fn save(
        machine: &mut Machine<Self>,
        id: Id,
        [state, memory]: [&File; 2],
    ) -> Result<SnapshotMade, SaveError> {
        let write = || {
            let size = sparse::size(machine.ram.memory());
            memory.set_len(0)?;
            memory.set_len(size)?;
            let data = sparse::data(&machine.processor.memory, size)?;
            sparse::write(machine.ram.memory(), data.into_iter(), memory)
        };
        let bytes = write().map_err(RamError::Write)?;
        save::write(Self::state(machine, id)?, id, bytes, state)
    }

    fn state(machine: &Machine<Self>, id: Id) -> Result<StateWriter, SaveError> {
        let saved = machine.processor.emulator.as_ref().map_or(Ok(vec![]), |emulator| emulator.save());
        let saved = saved.map_err(|source| SaveError::System { what: "save the emulator", source })?;
        let sections = &|section: AddSection<'_>| section(SECTION, &|to| to.bytes(&saved));
        Ok(machine.state(ProcessorState { vcpus: machine.processor.vcpus, sections }, id))
    }

    fn working_set(_: &mut Machine<Self>) -> Result<WorkingSet, SaveError> {
        // A restore copies all memory, so no page is left to prepare.
        Ok(WorkingSet::default())
    }

    fn on_kvm(_: &mut Machine<Self>) -> Option<&mut Machine<Kvm>> {
        None
    }
}
