//! The machine that QEMU emulates, and what the guest's kernel is told about it.

use anyhow::{Context, Result};
use blixard_vmm::DeviceKind;
use blixard_vmm::layout::LOW_RAM;
use blixard_vmm_api::VmConfig;

use crate::driver::Driver;

/// Where Linux tells the firmware how to reboot, and its value for a warm reboot.
pub const REBOOT_FLAG: (u64, u16) = (0x472, 0x1234);

/// Parameters that the guest's kernel gets in addition to the agent's.
const KERNEL_WORDS: &[&str] = &[
    // The machine has no ACPI reset register. Only a reboot without a crash sets `REBOOT_FLAG`.
    "reboot=triple,warm,panic_cold",
    // The table of `crate::acpi` lists no address ranges.
    "pci=nocrs",
    // These save work that is slow under emulation: switching page tables, patching code and clearing pages.
    "mitigations=off noreplace-smp rodata=off init_on_alloc=0",
    // These take long and only serve tracing, debugging and BPF.
    "initcall_blacklist=trace_eval_init,tracer_init_tracefs,slab_sysfs_init,ftrace_check_for_weak_functions",
    "initcall_blacklist=btf_module_init,bpf_tcp_ca_kfunc_init,bpf_dummy_struct_ops_init",
    // The self-test of jitter entropy and the signatures of modules take a seventh of a boot.
    "initcall_blacklist=jent_mod_init,load_system_certificate_list",
];

/// Unlike SeaBIOS, this firmware does not try to boot from what looks like a disk.
const FIRMWARE: &str = "/usr/share/qemu/qboot.rom";
/// The chipset has the slots before this one.
const FIRST_SLOT: usize = 2;
/// Vendor and device id of a transitional virtio disk, with which its PCI configuration begins.
const TRANSITIONAL_DISK: [u8; 4] = [0xF4, 0x1A, 0x01, 0x10];
const SUBSYSTEM_ID: usize = 0x2E;

/// QEMU's arguments for the machine without its virtio devices. `memory` is the path of guest memory.
pub fn arguments(config: &VmConfig, memory: &str) -> String {
    let (vcpus, mib, low) = (config.vcpus, config.memory_mib, LOW_RAM.size);
    // With `-incoming`, QEMU does not load the file of `-bios`. A saved state of devices has no
    // configuration section and no description.
    format!(
        "-nodefaults -no-user-config -display none -S -incoming defer -accel tcg,tb-size=256
        -drive if=pflash,format=raw,readonly=on,file={FIRMWARE}
        -machine pc,memory-backend=ram,max-ram-below-4g={low},smm=off,usb=off,vmport=off,i8042=off
        -machine suppress-vmdesc=on -global migration.send-configuration=off
        -global PIIX4_PM.acpi-root-pci-hotplug=off -global PIIX4_PM.acpi-pci-hotplug-with-bridge-support=off
        -cpu Westmere,+rdrand -smp sockets={vcpus} -m {mib}
        -object memory-backend-file,id=ram,size={mib}M,share=on,mem-path={memory}
        -chardev stdio,id=serial,signal=off -serial chardev:serial"
    )
}

/// QEMU's arguments for device number `index`, which it takes for a disk: see [`set_kinds`].
pub fn device(index: usize, driver: &Driver, socket: usize) -> String {
    let (slot, queues, size) = (FIRST_SLOT + index, driver.queues, driver.queue_size);
    format!(
        "-chardev socket,id=d{index},fd={socket}
        -device vhost-user-blk-pci,chardev=d{index},addr={slot:x},num-queues={queues},queue-size={size}"
    )
}

/// Sets the kind of each device in a saved state of QEMU.
///
/// QEMU cannot save its vhost-user vsock device, and does not pass that device's event queue on. Its
/// vhost-user disk can be saved, and passes on any number of queues. Linux takes the kind of a transitional
/// device from its PCI subsystem id, for which QEMU has no option.
pub fn set_kinds(state: &mut [u8], kinds: &[DeviceKind]) -> Result<()> {
    for (slot, kind) in (FIRST_SLOT..).zip(kinds) {
        let section = format!("0000:00:{slot:02x}.0/vhost-user-blk");
        let config = skip_to(state, section.as_bytes()).and_then(|rest| skip_to(rest, &TRANSITIONAL_DISK));
        let id = config.and_then(|config| config.get_mut(SUBSYSTEM_ID..)?.first_chunk_mut());
        *id.with_context(|| format!("cannot find {section} in QEMU's state"))? = (*kind as u16).to_le_bytes();
    }
    Ok(())
}

fn skip_to<'a>(bytes: &'a mut [u8], wanted: &[u8]) -> Option<&'a mut [u8]> {
    let at = bytes.windows(wanted.len()).position(|window| window == wanted)?;
    bytes.get_mut(at..)
}

/// The kernel's command line. QEMU's time stamp counter is the host's, and a guest that measures its
/// frequency on a busy machine gets a wrong result.
pub fn cmdline(configured: &str, tsc_khz: u128) -> String {
    let (for_kernel, for_init) = configured.split_at(configured.find(" -- ").unwrap_or(configured.len()));
    format!("{for_kernel} {} tsc_early_khz={tsc_khz}{for_init}", KERNEL_WORDS.join(" "))
}
