//! The machine that QEMU emulates, and what the guest's kernel is told about it.

use blixard_vmm::layout::LOW_RAM;
use blixard_vmm_api::VmConfig;

use crate::state::Device;

/// Where Linux tells the firmware how to reboot, and its value for a warm reboot.
pub const REBOOT_FLAG: (u64, u16) = (0x472, 0x1234);

/// Parameters that the guest's kernel gets in addition to the agent's.
const KERNEL_WORDS: &[&str] = &[
    // The machine has no ACPI reset register. Only a reboot without a crash sets `REBOOT_FLAG`.
    "reboot=triple,warm,panic_cold",
    // The table of `crate::acpi` lists no address ranges.
    "pci=nocrs",
    // In QEMU 7.2, CMPXCHG16B can copy an operand of an earlier comparison into the flags. If an interrupt
    // follows, the kernel keeps these flags and crashes.
    "clearcpuid=cx16",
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
pub const FIRST_SLOT: usize = 2;

/// QEMU's arguments for the machine without its virtio devices. `memory` is the path of guest memory.
pub fn arguments(config: &VmConfig, memory: &str) -> String {
    let (vcpus, mib, low) = (config.vcpus, config.memory_mib, LOW_RAM.size);
    // With one possible vCPU, QEMU leaves out the guest's memory barriers, and virtio loses notifications.
    let sockets = vcpus.max(2);
    // With `-incoming`, QEMU does not load the file of `-bios`. A saved state of devices has no
    // configuration section and no description.
    format!(
        "-nodefaults -no-user-config -display none -S -incoming defer -accel tcg,tb-size=256
        -drive if=pflash,format=raw,readonly=on,file={FIRMWARE}
        -machine pc,memory-backend=ram,max-ram-below-4g={low},smm=off,usb=off,vmport=off,i8042=off
        -machine suppress-vmdesc=on -global migration.send-configuration=off
        -global PIIX4_PM.acpi-root-pci-hotplug=off -global PIIX4_PM.acpi-pci-hotplug-with-bridge-support=off
        -cpu Westmere,+rdrand -smp {vcpus},sockets={sockets},maxcpus={sockets} -m {mib}
        -object memory-backend-file,id=ram,size={mib}M,share=on,mem-path={memory}
        -chardev stdio,id=serial,signal=off -serial chardev:serial"
    )
}

/// QEMU's arguments for a device, which it takes for a disk: see [`crate::state`].
pub fn device(Device { slot, queues, queue_size, .. }: &Device, socket: usize) -> String {
    format!(
        "-chardev socket,id=d{slot},fd={socket}
        -device vhost-user-blk-pci,chardev=d{slot},addr={slot:x},num-queues={queues},queue-size={queue_size}"
    )
}

/// The kernel's command line. QEMU's time stamp counter is the host's, and a guest that measures its
/// frequency on a busy machine gets a wrong result.
pub fn cmdline(config: &VmConfig, tsc_khz: u128) -> String {
    let (configured, vcpus) = (&config.cmdline, config.vcpus);
    let (for_kernel, for_init) = configured.split_at(configured.find(" -- ").unwrap_or(configured.len()));
    format!("{for_kernel} {} nr_cpus={vcpus} tsc_early_khz={tsc_khz}{for_init}", KERNEL_WORDS.join(" "))
}
