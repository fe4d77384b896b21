//! Chooses the kernel parameters of a disk's boot loader that apply in a VM.

use blixard_vmm_api::cmdline::{for_kernel, name};

/// The label of an image with the usable parameters of the default entry of its disk's boot loader.
pub const PARAMETERS_LABEL: &str = "blixard.kernel-parameters";
/// Most bytes of all parameters, with a blank for each. The command line has 2047. Users may take half of
/// that, and the agent and the node add their own words.
const BYTES_MAX: usize = 512;
/// Most parameters. Linux passes unknown ones to init, and panics if init would get more than 32 arguments or
/// variables (`CONFIG_INIT_ENV_ARG_LIMIT`).
const COUNT_MAX: usize = 24;
/// The parameters that are left out, as [`name`] spells them. A `*` at the end stands for any text. The list
/// lets ordinary disks boot. It is no protection against a malicious disk, which also supplies the kernel.
const LEFT_OUT: [&str; 7] = [
    // A VM has neither the partitions nor the initramfs of the disk.
    "BOOT_IMAGE root rootflags rootfstype rootwait rootdelay ro rw boot nfsroot initrd initrdmem noinitrd \
     init rdinit rd.* rd_* resume* noresume crashkernel cryptdevice cryptopts luks* ostree overlayroot \
     systemd.verity* roothash usrhash mount.usr*",
    // The agent sets these (`CMDLINE` in its `launch` module), or they would undo what it sets.
    "console earlyprintk earlycon quiet debug loglevel ignore_loglevel panic oops reboot tsc notsc \
     no_timer_check cryptomgr.notests random.trust_cpu 8250* pci initcall_blacklist sysctl.kernel.panic \
     sysctl.kernel.panic_on_oops sysctl.kernel.printk",
    // These control Blixard's init.
    "blixard.*",
    // The guest needs the memory, processors, clock and devices that the VMM gives it, and their modules.
    "mem memmap maxcpus nr_cpus possible_cpus nosmp acpi acpi_rsdp noapic nolapic disableapic noapictimer \
     nolapic_timer clock clocksource no_kvmclock virtio_mmio.* nomodule sysctl.kernel.modules_disabled",
    // Init gives each VM its own identity and addresses.
    "ip BOOTIF hostname systemd.hostname systemd.machine_id",
    // These would replace the data that init gives to cloud-init.
    "ds ci.* ci_* cc:* end_cc cloud_init cloud_config_url url network_config",
    // A VM has no screen. These would only prevent warm starts, also of Debian's cloud images.
    "consoleblank splash nosplash rhgb plymouth.* nomodeset vga video fbcon vt.* vconsole.*",
];

/// Returns those of a boot loader's parameters that apply in a VM, as many as fit.
pub fn usable_parameters<'a>(words: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let mut usable = vec![];
    let mut room = BYTES_MAX;
    for word in for_kernel(words) {
        if word.len() < room && usable.len() < COUNT_MAX && is_plain(word) && !is_left_out(word) {
            room -= word.len() + 1;
            usable.push(word.to_owned());
        }
    }
    usable
}

/// Whether the kernel would get this word as it is from GRUB, and reads it as one parameter.
fn is_plain(word: &str) -> bool {
    word.starts_with(|first: char| first.is_ascii_alphanumeric())
        && word.chars().all(|c| c.is_ascii_graphic() && !"$\"'\\;".contains(c))
}

fn is_left_out(word: &str) -> bool {
    let name = name(word);
    let mut patterns = LEFT_OUT.iter().flat_map(|group| group.split(' '));
    patterns.any(|pattern| pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usable(line: &str) -> String {
        usable_parameters(line.split(' ')).join(" ")
    }

    #[test]
    fn parameters_that_cannot_apply_or_would_override_ours_are_left_out() {
        for word in [
            "root=UUID=1",
            "rw",
            "init=/bin/sh",
            "rd.lvm.lv=a/b",
            "console=ttyS0,115200",
            "consoleblank=0",
            "no-timer-check",
            "8250_core.nr_uarts=0",
            "disableapic",
            "nolapic_timer",
            "clock=jiffies",
            "sysctl/kernel/panic=0",
            "blixard.rescue",
            "ds=nocloud",
            "$vt_handoff",
            "a=${b}",
            "\"root=1\"",
            "a=\"",
            "a=\u{e4}",
            "a\troot=1",
            "",
        ] {
            assert_eq!(usable(&format!("audit=1 {word} rodata=on")), "audit=1 rodata=on", "{word}");
        }
        assert_eq!(usable("audit=1 -- single"), "audit=1");
    }

    #[test]
    fn length_and_number_of_parameters_are_bounded() {
        let long = "a".repeat(300);
        assert_eq!(usable(&format!("{long} {long} b")), format!("{long} b"));
        assert_eq!(usable_parameters(["a"; 100]).len(), COUNT_MAX);
    }
}
