//! The guest of a template: waits until a copy of it is told which VM it is, and takes over that VM's
//! devices.
//!
//! All VMs of a template inherit what happens before the wait. So nothing here may read the boot id or open a
//! network connection: the kernel creates the id and its secrets for connections when they are first used.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use blixard_vmm_api::config::ConfigError;
use blixard_vmm_api::guest::GuestConfig;
use blixard_vmm_api::process_1::needs_process_1;
use blixard_vmm_api::template::{Assignment, MTU, PLACEHOLDER_BYTES, TEMPLATE_WORD};

use crate::devices::{self, Announcements, Disks};
use crate::identity::CurrentIdentity;
use crate::link::Link;
use crate::network::{self, NetworkError};
use crate::{cmdline, modules, read_ahead, root};

/// The driver of nics in sysfs.
const NIC_DRIVER: &str = "/sys/bus/virtio/drivers/virtio_net";
/// About the memory that busybox needs to start, with its page cache.
const WORKLOAD_BYTES: usize = 3 << 20;

/// Why the guest cannot become a template or a VM.
#[derive(Debug, thiserror::Error)]
pub enum TemplateError {
    /// The kernel refuses to take a nic from its driver, or to give it back.
    #[error("cannot {0} the driver of a nic")]
    Driver(&'static str, #[source] io::Error),
    /// A nic does not accept its hardware address.
    #[error(transparent)]
    Nic(#[from] NetworkError),
    /// The assignment is not valid JSON.
    #[error("cannot read the assignment")]
    Unreadable(#[from] serde_json::Error),
    /// A value of the assignment is out of range.
    #[error("assignment")]
    Config(#[from] ConfigError),
    /// The guest would have the same random numbers as others.
    #[error("the kernel did not get new random numbers")]
    NotReseeded,
    /// A disk still has the size of the template's.
    #[error("the kernel did not notice the disks of the VM")]
    Disks,
}

/// Waits for the assignment, and returns the configuration of the VM.
///
/// # Errors
/// See [`TemplateError`].
pub fn wait(
    link: &Link,
    identity: &CurrentIdentity,
    announcements: &Announcements,
) -> Result<GuestConfig, TemplateError> {
    let nics = bound_nics();
    let interfaces: Vec<i32> =
        nics.iter().filter_map(|nic| devices::interface_of(&Path::new(NIC_DRIVER).join(nic))).collect();
    read_ahead::disks(&mut Disks::new(Path::new("/sys"), announcements));
    // Otherwise each VM would free these files when it switches to its root.
    let _kept = std::fs::remove_dir_all(modules::FOLDER);

    link.await_restore();
    // If one of these steps fails, the host boots the VM instead. It cannot once it has sent the assignment.
    if !identity.is_reseeded() {
        return Err(TemplateError::NotReseeded);
    }
    discard_buffered_entropy();
    let noticed = || (!devices::any_has_size(Path::new("/sys"), PLACEHOLDER_BYTES)).then_some(());
    announcements.wait_for(root::DISK_LIMIT, noticed).ok_or(TemplateError::Disks)?;

    let assignment: Assignment = serde_json::from_slice(&link.await_assignment())?;
    assignment.guest.validate()?;
    cmdline::assign(assignment.cmdline);
    let config = assignment.guest;
    if needs_new_driver(&config) || interfaces.len() != config.nics.len() {
        tell_driver("unbind", &nics).and_then(|()| tell_driver("bind", &nics))?;
    } else {
        network::set_hardware_addresses(&interfaces, &config.nics)?;
    }
    Ok(config)
}

/// The driver reads the permanent hardware address and the largest MTU only when it is bound. The network
/// services of whole systems find their nics by that address.
fn needs_new_driver(config: &GuestConfig) -> bool {
    let is_system = config.workload.as_ref().is_some_and(|workload| needs_process_1(&workload.args));
    is_system || config.nics.iter().any(|nic| nic.mtu > MTU)
}

/// In the trial start of a template, uses the memory that a small workload needs to begin. The host then
/// prepares those pages too. The caller keeps the result, so that later allocations get other pages.
pub fn simulate_workload() -> Vec<Vec<u8>> {
    if !cmdline::has(TEMPLATE_WORD) {
        return vec![];
    }
    read_ahead::common_files();
    // Small pieces, because the page cache of a workload's programs does not come from huge pages either.
    std::hint::black_box((0..WORKLOAD_BYTES >> 16).map(|_| vec![1; 1 << 16]).collect())
}

/// The driver of the entropy device keeps up to 64 bytes, which all copies of the template have.
fn discard_buffered_entropy() {
    let device = File::options().read(true).custom_flags(libc::O_NONBLOCK).open("/dev/hwrng");
    // Either call fails if there is nothing to discard.
    let _none = device.and_then(|mut device| device.read(&mut [0; 128]));
}

/// The names of the devices that the driver of nics has, in the order of the bus.
fn bound_nics() -> Vec<String> {
    let entries = std::fs::read_dir(NIC_DRIVER).into_iter().flatten().flatten();
    let number = |entry: std::fs::DirEntry| entry.file_name().to_str()?.strip_prefix("virtio")?.parse().ok();
    let mut numbers: Vec<u32> = entries.filter_map(number).collect();
    numbers.sort_unstable();
    numbers.into_iter().map(|number| format!("virtio{number}")).collect()
}

fn tell_driver(request: &'static str, nics: &[String]) -> Result<(), TemplateError> {
    let told = nics.iter().try_for_each(|nic| std::fs::write(Path::new(NIC_DRIVER).join(request), nic));
    told.map_err(|error| TemplateError::Driver(request, error))
}
