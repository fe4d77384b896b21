//! The IOMMU of a host, and PCI devices for passthrough behind it.

use crate::shell;
use std::path::Path;

/// The files behind the disks, in the host's folder.
pub const DISKS: [&str; 4] = ["nvme", "nvme-pair-0", "nvme-pair-1", "sata"];
/// Size of each disk in bytes.
pub const DISK_SIZE: u64 = 64 << 20;

/// QEMU's arguments. They must come before all other devices.
pub fn args(folder: &Path, is_emulated: bool) -> Vec<String> {
    let mut args = Vec::new();
    let mut add = |option: &str, value: &str| args.extend([option.to_owned(), value.to_owned()]);
    if !is_emulated {
        // Interrupt remapping needs QEMU's own I/O APIC.
        add("-machine", "kernel-irqchip=split");
    }
    add("-device", "intel-iommu,intremap=on");
    // Each port has an IOMMU group of its own, and the bus with its number.
    for port in 1..=6 {
        add("-device", &format!("pcie-root-port,id=port{port},chassis={port}"));
    }
    for disk in DISKS {
        let file = shell::qemu(&folder.join(disk).to_string_lossy());
        add("-drive", &format!("if=none,id={disk},format=raw,file={file},cache=unsafe"));
    }
    add("-device", "nvme,bus=port1,drive=nvme,serial=single");
    add("-device", "nvme,bus=port2,addr=0.0,multifunction=on,drive=nvme-pair-0,serial=pair-0");
    add("-device", "nvme,bus=port2,addr=0.1,drive=nvme-pair-1,serial=pair-1");
    add("-device", "ich9-ahci,bus=port3,id=ahci");
    add("-device", "ide-hd,bus=ahci.0,drive=sata");
    for port in 4..=5 {
        add("-object", &format!("memory-backend-ram,id=card{port},size=1G,reserve=off"));
        add("-device", &format!("ivshmem-plain,bus=port{port},memdev=card{port},romfile=vgabios-stdvga.bin"));
    }
    // Neither function has a reset of its own.
    add("-object", "memory-backend-ram,id=card6,size=1M");
    add("-device", "ivshmem-plain,bus=port6,addr=0.0,multifunction=on,memdev=card6");
    add("-device", "ich9-intel-hda,bus=port6,addr=0.1");
    args
}
