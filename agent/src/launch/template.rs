//! Launches the guest that becomes a template, and the guests of its trial starts.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::OwnedFd;
use std::path::Path;

use blixard_vmm_api::config::{DiskConfig, MacAddr, NicConfig};
use blixard_vmm_api::guest::{Command, GuestConfig, NicAddresses, REST, RootConfig};
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::rate::RateLimit;
use blixard_vmm_api::template::{IMAGE_SERIAL, MODULES_SERIAL, MTU, TEMPLATE_WORD};
use blixard_vmm_api::{VmConfig, VmId};

use super::{
    FILE_ROOM_BYTES, Invocation, Jail, KERNEL, LaunchError, Lifetime, SNAPSHOT, add_working_set,
    first_descriptors, first_names, machine, restore,
};
use crate::jail::JailedProcess;
use crate::record::Slot;
use crate::shape::Shape;

/// Settings of the nics. They have no TAP, so nothing sees them. The addresses are reserved for documentation
/// (RFC 5737, RFC 3849).
const ADDRESSES: [(IpAddr, u8); 2] = [
    (IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)), 24),
    (IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2)), 64),
];
const GATEWAYS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

fn mac(index: u8) -> MacAddr {
    MacAddr([2, 0, 0, 0, 0, index])
}

/// What the guests for one template have in common. They run one after the other, and end with the thread
/// that has started them.
pub struct Guests<'a> {
    /// Their id and slot.
    pub guest: (VmId, Slot),
    /// The shape of the template.
    pub shape: &'a Shape,
    /// Folder of their sockets and files.
    pub folder: &'a Path,
    /// Their jail.
    pub jail: Jail<'a>,
}

impl Guests<'_> {
    /// Boots the guest that becomes the template, from kernel, initramfs and init.
    ///
    /// # Errors
    /// See [`LaunchError`]; no process is left then.
    pub fn boot(&self, kernel: [OwnedFd; 3], disks: Vec<OwnedFd>) -> Result<JailedProcess, LaunchError> {
        let [name, initramfs, init] = KERNEL;
        let mut machine = self.machine(&KERNEL);
        // The driver keeps this as the permanent address. Linux takes zeros for none.
        machine.nics.iter_mut().for_each(|nic| nic.mac = MacAddr([0; 6]));
        let cpu = self.shape.cpu();
        let (initramfs, init) = (Some(initramfs.into()), Some(init.into()));
        let config = VmConfig { kernel: name.into(), initramfs, init, cpu, ..machine };
        self.start(config, kernel.into(), disks, None)
    }

    /// Starts a guest from the state and memory of the template, and tracks which pages it writes. Its
    /// second disk must have an empty ext4 file system, and so must its first unless that is the shape's
    /// image. `working_set` is the result of an earlier trial.
    ///
    /// # Errors
    /// See [`LaunchError`]; no process is left then.
    pub fn start_trial(
        &self,
        files: [OwnedFd; 2],
        disks: Vec<OwnedFd>,
        working_set: Option<OwnedFd>,
    ) -> Result<JailedProcess, LaunchError> {
        let root = RootConfig {
            image_disk: self.disk_id(0),
            image_fs: self.shape.image.as_ref().map_or("ext4", |(_, kind)| kind).into(),
            volume_disk: Some(self.disk_id(1)),
            modules_disk: self.shape.modules.map(|_| MODULES_SERIAL.into()),
        };
        let nic = |index| NicAddresses {
            mac: mac(index),
            addresses: ADDRESSES.into(),
            gateways: GATEWAYS.into(),
            mtu: MTU,
        };
        let guest = GuestConfig {
            hostname: "trial".into(),
            domainname: String::new(),
            vm: None,
            root: Some(root),
            nics: (0..).take(self.shape.nics).map(nic).collect(),
            resolvers: GATEWAYS.into(),
            name_options: NameOptions::default(),
            workload: Some(Command { args: REST.map(String::from).into(), ..Command::default() }),
            health: None,
            stop_limit_ms: None,
            streams: None,
            hosts: BTreeMap::new(),
            more_hosts: BTreeMap::new(),
            ipv4_names_only: false,
            stack: Default::default(),
            mounts: vec![],
            growing: None,
        };
        let machine = self.machine(&SNAPSHOT);
        let mut config =
            VmConfig { kernel: String::new(), guest: Some(guest), restore: Some(restore(true)), ..machine };
        config.memory.track_writes = true;
        self.start(config, files.into(), disks, working_set)
    }

    /// The id and serial number of a disk. By it, init knows the disks that it may read in the template.
    fn disk_id(&self, number: usize) -> String {
        match &self.shape.image {
            Some((_, kind)) if number == 0 => format!("{IMAGE_SERIAL}{kind}"),
            _ if self.shape.modules.is_some() && number + 1 == self.shape.disks.len() => {
                MODULES_SERIAL.into()
            }
            _ => format!("disk-{number}"),
        }
    }

    /// A machine whose devices are in the same order as those of a VM. In a trial, [`TEMPLATE_WORD`] gives
    /// the VMM the process name of a template.
    fn machine(&self, source: &[&str]) -> VmConfig {
        let shape = self.shape;
        let ids: Vec<String> = (0..shape.disks.len()).map(|number| self.disk_id(number)).collect();
        let mut names = first_names(source);
        names.extend(ids.iter().map(String::as_str));
        let disk = |(id, read_only): (&String, &bool)| DiskConfig {
            id: id.clone(),
            serial: None,
            backing: id.clone(),
            read_only: *read_only,
            limit: RateLimit::default(),
        };
        let nic = |index: u8| NicConfig {
            id: format!("nic{index}"),
            tap: String::new(),
            more_taps: vec![],
            vhost: vec![],
            mac: mac(index),
            mtu: MTU,
            receive_limit: None,
            send_limit: None,
        };
        VmConfig {
            disks: ids.iter().zip(&shape.disks).map(disk).collect(),
            nics: (0..).take(shape.nics).map(nic).collect(),
            ..machine(self.guest, shape.vcpus, shape.memory_mib, TEMPLATE_WORD, &names)
        }
    }

    fn start(
        &self,
        mut config: VmConfig,
        source: Vec<OwnedFd>,
        disks: Vec<OwnedFd>,
        working_set: Option<OwnedFd>,
    ) -> Result<JailedProcess, LaunchError> {
        let mut descriptors = first_descriptors(self.folder, self.folder, source)?;
        descriptors.extend(disks);
        add_working_set(&mut config, &mut descriptors, working_set);
        let file_bytes_max = (u64::from(self.shape.memory_mib) << 20).saturating_add(FILE_ROOM_BYTES);
        Invocation::new(&config, descriptors, file_bytes_max)?.start(&self.jail, Lifetime::EndsWithThread)
    }
}
