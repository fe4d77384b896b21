//! Reads what the kernel knows about PCI functions. Nothing here reaches a device.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The folder with all PCI functions.
pub const DEVICES: &str = "/sys/bus/pci/devices";
/// The driver that hands functions to VMs.
pub const VFIO_DRIVER: &str = "vfio-pci";

/// How the kernel can reset a function.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reset {
    /// Without touching other functions.
    Own,
    /// Only with its whole bus. The kernel notes this for the first function that it finds on a bus, and
    /// does not take it back when it finds more.
    Bus,
    /// Not at all.
    None,
}

impl Reset {
    fn read(folder: &Path) -> Self {
        if !folder.join("reset").exists() {
            return Self::None;
        }
        // Linux names the methods since 5.15. An operator can turn off all of them, and `reset` stays.
        let Ok(methods) = fs::read_to_string(folder.join("reset_method")) else { return Self::Own };
        match methods.split_whitespace().collect::<Vec<_>>() {
            methods if methods.is_empty() => Self::None,
            methods if methods.iter().all(|method| ["bus", "cxl_bus"].contains(method)) => Self::Bus,
            _ => Self::Own,
        }
    }
}

/// A PCI function of the host.
#[derive(Debug, Clone)]
pub struct Function {
    /// Its address.
    pub address: String,
    /// Vendor and device, as `lspci -n` shows them.
    pub id: String,
    /// Class and subclass.
    pub class: u32,
    /// The driver that has it.
    pub driver: Option<String>,
    /// Its IOMMU group; `None` without an IOMMU.
    pub group: Option<u32>,
    /// How the kernel can reset it.
    pub reset: Reset,
}

impl Function {
    /// Reads the function with this address in the folder `devices`.
    pub fn read(devices: &Path, address: &str) -> Option<Self> {
        let folder = devices.join(address);
        let number = |name| {
            let text = fs::read_to_string(folder.join(name)).ok()?;
            u32::from_str_radix(text.trim().strip_prefix("0x")?, 16).ok()
        };
        let target = |name| Some(fs::read_link(folder.join(name)).ok()?.file_name()?.to_str()?.to_owned());
        // VFIO's unsafe mode for hosts without an IOMMU makes up groups, which isolate nothing.
        let is_made_up = fs::read_to_string(folder.join("iommu_group/name"))
            .is_ok_and(|name| name.trim() == "vfio-noiommu");
        Some(Self {
            address: address.into(),
            id: format!("{:04x}:{:04x}", number("vendor")?, number("device")?),
            class: number("class")? >> 8,
            driver: target("driver"),
            group: target("iommu_group").filter(|_| !is_made_up).and_then(|name| name.parse().ok()),
            reset: Reset::read(&folder),
        })
    }

    /// Whether it is a bridge to another bus, which stays with the host in any group.
    pub fn is_bridge(&self) -> bool {
        self.class == 0x0604
    }

    /// The functions of its IOMMU group, including itself.
    pub fn group_members(&self, devices: &Path) -> Vec<Self> {
        listed(devices, &devices.join(&self.address).join("iommu_group/devices"))
    }

    /// The addresses of the functions on its bus, including itself.
    pub fn bus_members(&self, devices: &Path) -> Vec<String> {
        let bus = |address: &str| address.rsplit_once(':').map(|(bus, _)| bus.to_owned());
        addresses(devices).into_iter().filter(|other| bus(other) == bus(&self.address)).collect()
    }
}

/// The bytes of all BARs of a function. Each line of the file has a first and a last address, and flags.
pub fn bar_bytes(devices: &Path, address: &str) -> u64 {
    let size = |line: &str| {
        let mut numbers = line.split(' ').map(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
        let (first, last) = (numbers.next()??, numbers.next()??);
        last.checked_sub(first).filter(|size| *size > 0).map(|size| size.saturating_add(1))
    };
    let text = fs::read_to_string(devices.join(address).join("resource")).unwrap_or_default();
    text.lines().take(6).filter_map(size).fold(0, u64::saturating_add)
}

/// All functions in the order of their addresses.
pub fn all(devices: &Path) -> Vec<Function> {
    listed(devices, devices)
}

fn listed(devices: &Path, folder: &Path) -> Vec<Function> {
    addresses(folder).iter().filter_map(|address| Function::read(devices, address)).collect()
}

fn addresses(folder: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}
