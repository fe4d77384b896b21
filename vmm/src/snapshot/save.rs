//! Writes the state file of a paused VM.

use std::fs::File;

use blixard_vmm_api::snapshot::SnapshotMade;

use super::Id;
use super::codec::Writer;
use super::file::{FileError, StateWriter};
use super::sections::{Machine, Memory};
use crate::bus::Bus;
use crate::kvm::KvmError;
use crate::memory::ram::RamError;
use crate::vcpu::VcpuError;
use crate::worker::{Guest, Slot};

/// The section with what init has reported.
pub const REPORTS_SECTION: &str = "reports";
/// The section with the mask of the console's log. It has secrets, so only migration streams contain it.
pub const MASK_SECTION: &str = "mask";

/// Why a snapshot or fork fails.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// The wrong descriptors were passed.
    #[error("{0}")]
    Descriptors(&'static str),
    /// Something is wrong with the storage of a device.
    #[error("{0}")]
    Storage(String),
    /// The VM has a virtio-fs device.
    #[error(
        "a VM with a shared file system cannot be copied or moved live, because a daemon has its open files"
    )]
    FileSystem,
    /// The VM has devices of the host.
    #[error(
        "a VM with devices of the host cannot be copied or moved live, because they have a part of its state"
    )]
    HostDevices,
    /// The guest is a copy of a template, and may not have all of its assignment.
    #[error("the VM is still starting: try again when it is ready")]
    Starting,
    /// The state of a vCPU cannot be read.
    #[error(transparent)]
    Vcpu(#[from] VcpuError),
    /// The state of the VM cannot be read.
    #[error(transparent)]
    Kvm(#[from] KvmError),
    /// Memory cannot be written.
    #[error(transparent)]
    Ram(#[from] RamError),
    /// The state cannot be written.
    #[error(transparent)]
    File(#[from] FileError),
    /// There are no random bytes for an id, or the state file cannot be created.
    #[error("cannot {what}")]
    System {
        /// What was tried.
        what: &'static str,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
}

/// Adds a section with this name and these fields to a state file.
pub type AddSection<'a> = &'a mut dyn FnMut(&str, &dyn Fn(&mut Writer));

/// The part of a state file that depends on what executes the guest.
pub struct ProcessorState<'a> {
    /// Number of vCPUs.
    pub vcpus: u8,
    /// Adds their sections.
    pub sections: &'a dyn Fn(AddSection<'_>),
}

/// Everything that goes into the state file of a VM.
pub struct Parts<'a> {
    /// The vCPUs.
    pub processor: ProcessorState<'a>,
    /// Devices that vCPU threads access directly.
    pub bus: &'a Bus,
    /// Devices, which must be paused.
    pub slots: &'a [Slot],
    /// Bytes of memory.
    pub memory: u64,
    /// What init has reported.
    pub guest: &'a Guest,
}

impl Parts<'_> {
    /// The state of snapshot `id`, whose memory is already written.
    pub fn state(&self, id: Id) -> StateWriter {
        let mut state = StateWriter::default();
        let mut section = |name: &str, save: &dyn Fn(&mut Writer)| {
            let mut fields = Writer::new();
            save(&mut fields);
            state.add(name, fields);
        };
        let machine = Machine {
            vcpus: self.processor.vcpus,
            boot_timer: self.bus.boot_timer,
            memory: self.memory,
            devices: self.slots.iter().map(|slot| slot.name.clone()).collect(),
        };
        section("machine", &|to| machine.save(to));
        let memory = Memory { id };
        section("memory", &|to| memory.save(to));
        (self.processor.sections)(&mut section);
        section("serial", &|to| self.bus.serial.save(to));
        section("ioapic", &|to| self.bus.ioapic.save(to));
        section("pci", &|to| self.bus.pci.save(to));
        for slot in self.slots {
            section(&device_section(&slot.name), &|to| {
                slot.transport.save(to);
                slot.device.save(to);
            });
        }
        let mut optional = |name: &str, save: &dyn Fn(&mut Writer)| {
            let mut fields = Writer::new();
            save(&mut fields);
            if !fields.is_empty() {
                state.add_optional(name, fields);
            }
        };
        for slot in self.slots {
            optional(&optional_section(&slot.name), &|to| slot.device.save_optional(to));
            optional(&connections_section(&slot.name), &|to| slot.device.save_connections(to));
        }
        optional(REPORTS_SECTION, &|to| self.guest.save_reports(to));
        optional("guest", &|to| to.bool(self.guest.is_ready_in_copy()));
        state
    }
}

/// Writes the `state` of snapshot `id`, whose memory file has got `memory_bytes`.
///
/// # Errors
/// The file cannot be written.
pub fn write(state: StateWriter, id: Id, memory_bytes: u64, file: &File) -> Result<SnapshotMade, SaveError> {
    Ok(SnapshotMade { id: id.to_string(), memory_bytes, state_bytes: state.write_to(file)?, pause_us: None })
}

/// Name of the section of a device.
pub fn device_section(name: &str) -> String {
    format!("dev.{name}")
}

/// Name of the section for device state that older programs do not know.
pub fn optional_section(name: &str) -> String {
    format!("new.{name}")
}

/// Name of the section for device state that only the same VM gets, and no copy of it.
pub fn connections_section(name: &str) -> String {
    format!("own.{name}")
}

/// Whether this is a regular file: writing to it never waits for a reader.
pub fn is_regular(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.is_file())
}
