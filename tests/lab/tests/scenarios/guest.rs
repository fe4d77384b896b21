//! The virtual machine and its kernel: processors, memory, clock, modules, reboots and panics.

use blixard_lab::{Host, assert_no_traces, eventually, guest_kernel};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(a_guest_has_the_configured_vcpus_and_memory).only_in_rig(),
    one_host!(a_guest_can_reboot_and_a_kernel_panic_ends_the_vm_with_the_reason).also_in_rig().warm().long(),
    one_host!(kernel_modules_are_loaded_on_demand),
    one_host!(a_guest_returns_freed_memory_and_its_clock_follows_the_host).only_in_rig(),
];

fn a_guest_has_the_configured_vcpus_and_memory(host: Host) {
    // A guest with many more processors than its host spends most of its boot spinning.
    let many = if std::thread::available_parallelism().unwrap().get() == 1 { "3" } else { "8" };
    // The image of Debian 13's kernel alone ends at 66 MiB.
    let least = if guest_kernel().starts_with("6.1.") { "64M" } else { "80M" };
    for (vcpus, memory) in [("1", least), ("2", "512M"), (many, "256M"), ("1", "4G")] {
        let name = format!("size-{vcpus}-{}", memory.to_lowercase());
        host.run_idle(&name, &["--cold", "--vcpus", vcpus, "--memory", memory]);
        assert_eq!(host.exec(&name, &["nproc"]).trim(), vcpus);
        let meminfo = host.exec(&name, &["cat", "/proc/meminfo"]);
        let total: u64 = meminfo.split_whitespace().nth(1).unwrap().parse().unwrap();
        let asked: u64 =
            if memory == "4G" { 4 << 20 } else { memory.trim_end_matches('M').parse::<u64>().unwrap() << 10 };
        // The kernel keeps some memory for itself: its image, of which part is freed after its start, and
        // page structures.
        assert!(total < asked && total > asked * 9 / 10 - (45 << 10), "{total} KiB of {asked}");
        host.remove(&name);
    }
    assert_no_traces();
}

fn a_guest_can_reboot_and_a_kernel_panic_ends_the_vm_with_the_reason(host: Host) {
    host.run_idle("again", &[]);
    for (start, words) in [(2, &["reboot"][..]), (3, &["reboot", "-f"])] {
        host.exec("again", &["sh", "-c", "echo kept >/root/file; sync"]);
        host.blixard(&[&["exec", "again"], words].concat());
        eventually(
            "it runs again",
            || host.inspect("again"),
            |vm| vm["start"] == start && vm["phase"] == "running",
        );
        assert_eq!(host.exec("again", &["cat", "/root/file"]).trim(), "kept");
    }
    host.remove("again");
    // A kernel that panics prints that on the console, and its VM ends instead of hanging.
    host.run_idle("panics", &[]);
    host.blixard(&["exec", "panics", "sh", "-c", "echo c >/proc/sysrq-trigger"]);
    let answer = host.wait_for("stopped", "panics");
    assert!(answer.err.contains("crashed"), "{answer:?}");
    assert_eq!(host.inspect("panics")["start"], 1);
    assert!(host.blixard(&["logs", "panics"]).good().contains("Kernel panic"));
    host.remove("panics");
    // If the kernel does not fit into the memory, the VM is refused with both sizes.
    let answer = host.blixard(&["run", "--name", "small", "--memory", "32M", "busybox", "true"]);
    assert_ne!(answer.code, 0, "{answer:?}");
    assert!(answer.err.contains("kernel") && answer.err.contains("32 MiB"), "{answer:?}");
    host.remove("small");
    assert_no_traces();
}

fn kernel_modules_are_loaded_on_demand(host: Host) {
    host.run_idle("modules", &[]);
    // One module is asked for by name, the other when its device is opened.
    let need = "ip link add d0 type dummy && true <>/dev/net/tun && ls -d /sys/module/dummy /sys/module/tun";
    assert_eq!(host.exec("modules", &["sh", "-c", need]), "/sys/module/dummy\n/sys/module/tun\n");
    let index = format!("/lib/modules/{}/modules.dep", guest_kernel());
    assert!(host.exec("modules", &["cat", &index]).contains("/wireguard.ko"));
    host.remove("modules");
    assert_no_traces();
}

fn a_guest_returns_freed_memory_and_its_clock_follows_the_host(host: Host) {
    host.run_idle("old", &["--cold", "--memory", "512M"]);
    let resident_mib = || {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", host.pids("blixard-vmm")[0])).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.split_whitespace().next().unwrap().parse::<u64>().unwrap() >> 10
    };
    let before = resident_mib();
    host.exec("old", &["dd", "if=/dev/zero", "of=/dev/shm/file", "bs=1M", "count=200"]);
    let used = resident_mib();
    assert!(used >= before + 100, "{before} MiB before, {used} MiB then");
    host.exec("old", &["rm", "/dev/shm/file"]);
    eventually("the memory is free again", resident_mib, |now| now + 170 <= used);

    let now = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    for wrong in ["@1000000000", "@2000000000"] {
        host.exec("old", &["date", "-s", wrong]);
        // A clock that is set jumps, even if it is set to its own time.
        host.sh("date -s @$(date +%s.%N)").good();
        let read = || (now(), host.exec("old", &["date", "+%s"]).trim().parse::<u64>().unwrap(), now());
        eventually("the clocks agree", read, |(before, shown, after)| {
            (before - 2..=after + 2).contains(shown)
        });
    }
    host.remove("old");
    assert_no_traces();
}
