//! `blixard-agent doctor` on hosts that lack something.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent::disk::file::MKFS;
use blixard_agent_api::Finding;
use blixard_agent_api::request::FindingState::{self, Bad, Ok as Good, Warning};
use blixard_ipc::Listener;
use blixard_netd_api::{Obstacle, Reply, Request};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::stat::{Mode, SFlag, makedev, mknod};

use crate::host::{Host, Mounts, Process, write};

const RUNS_LINUX: &str = r#"{"guests":"linux_guests"}"#;
/// With these options doctor looks at neither the cgroups nor the vhost-net of this machine.
const PLAIN: [&str; 2] = ["--no-cgroup", "--no-vhost-net"];

pub fn examine(host: &Host, options: &[&str]) -> Vec<Finding> {
    let ended = host.run(&[options, ["doctor", "--json"].as_slice()].concat());
    serde_json::from_str(&ended.output).unwrap_or_else(|error| panic!("{error}: {ended:?}"))
}

/// Checks the state of a finding, and a part of what was found and of the fix. An empty `fix` means none.
#[track_caller]
pub fn assert_found(findings: &[Finding], check: &str, state: FindingState, found: &str, fix: &str) {
    let fits = |finding: &Finding| {
        let fixes = finding.fix.as_ref().map_or(fix.is_empty(), |it| !fix.is_empty() && it.contains(fix));
        finding.check == check && finding.state == state && finding.found.contains(found) && fixes
    };
    assert!(findings.iter().any(fits), "no {check:?}, {state:?}, {found:?}, {fix:?} in {findings:#?}");
}

pub fn has(findings: &[Finding], check: &str) -> bool {
    findings.iter().any(|finding| finding.check == check)
}

/// Installs a VMM whose probe prints this.
fn install_vmm(host: &Host, output: &str) {
    host.write("script", &format!("#!/bin/sh\n[ \"$*\" = 'probe --json' ] && echo '{output}'\n"));
    // A file cannot be executed while it is open for writing, and children of other tests inherit our files.
    let mut install = Command::new("install");
    assert!(install.args([host.path("script"), host.path("vmm")]).status().unwrap().success());
}

#[test]
fn a_host_whose_vmm_is_missing_or_runs_no_linux_guest_is_bad() {
    let host = Host::new();
    let missing = format!("cannot check with {}", host.path("vmm"));
    assert_found(&examine(&host, &PLAIN), "/dev/kvm", Bad, &missing, "--vmm");
    for (output, state, found, fix) in [
        (RUNS_LINUX, Good, "runs Linux guests", ""),
        (r#"{"guests":"small_guests_only","reason":"slow"}"#, Bad, "runs no Linux guest: slow", "nested"),
        (
            r#"{"guests":"small_guests_only","lacks":"features","reason":"XSETBV: fault"}"#,
            Bad,
            "XSETBV",
            "host's kernel",
        ),
        (r#"{"guests":"no_kvm","reason":"no such device"}"#, Bad, "no such device", "kvm_intel"),
        ("usage: another program", Bad, "cannot parse its output", "install blixard-vmm"),
    ] {
        install_vmm(&host, output);
        assert_found(&examine(&host, &PLAIN), "/dev/kvm", state, found, fix);
    }
}

#[test]
fn a_host_without_an_init_for_guests_is_bad() {
    let (host, check) = (Host::new(), "init of guests");
    assert_found(&examine(&host, &PLAIN), check, Bad, "No such file", "install blixard-init");
    host.write("init", "");
    assert_found(&examine(&host, &PLAIN), check, Bad, "it is empty", "--init");
    host.write("init", "a program");
    assert_found(&examine(&host, &PLAIN), check, Good, &host.path("init"), "");
}

/// Makes a system call fail as on an old kernel, for this thread and the processes that it starts.
fn remove_call(number: libc::c_long) {
    let step = |code: u32, jf, k| libc::sock_filter { code: code.try_into().unwrap(), jt: 0, jf, k };
    let mut steps = [
        // The number of the system call is at offset 0.
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, number.try_into().unwrap()),
        step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS.unsigned_abs()),
        step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let filter = libc::sock_fprog { len: steps.len().try_into().unwrap(), filter: steps.as_mut_ptr() };
    nix::sys::prctl::set_no_new_privs().unwrap();
    let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
    // SAFETY: the kernel only reads the filter and its steps, which outlive the call.
    let answer = unsafe { libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const filter) };
    assert_eq!(answer, 0, "{}", std::io::Error::last_os_error());
}

#[test]
fn a_host_without_pidfd_open_is_told_the_error_of_that_call() {
    let host = Host::new();
    install_vmm(&host, RUNS_LINUX);
    let without = thread::spawn(move || {
        remove_call(libc::SYS_pidfd_open);
        examine(&host, &PLAIN)
    });
    let found = format!("pidfd_open: {}", std::io::Error::from_raw_os_error(libc::ENOSYS));
    assert_found(&without.join().unwrap(), "/dev/kvm", Bad, &found, "the kernel has pidfd_open");
}

#[test]
fn a_host_without_io_uring_is_told_the_consequence() {
    let without = thread::spawn(|| {
        remove_call(libc::SYS_io_uring_setup);
        examine(&Host::new(), &PLAIN)
    });
    assert_found(&without.join().unwrap(), "io_uring", Warning, "other devices wait", "CONFIG_IO_URING");
}

#[test]
fn a_missing_capability_is_named_with_its_consequence() {
    if !blixard_needs::root() {
        return;
    }
    for (capability, state, found) in [
        (caps::Capability::CAP_SYS_RESOURCE, Warning, "CAP_SYS_RESOURCE: without a thin pool"),
        (caps::Capability::CAP_SETUID, Bad, "CAP_SETUID: it cannot jail a VMM"),
    ] {
        let without = thread::spawn(move || {
            caps::drop(None, caps::CapSet::Inheritable, capability).unwrap();
            caps::drop(None, caps::CapSet::Bounding, capability).unwrap();
            examine(&Host::new(), &PLAIN)
        });
        assert_found(&without.join().unwrap(), "capabilities", state, found, "CapabilityBoundingSet");
    }
}

#[test]
fn cgroups_that_the_agent_has_not_created_yet_are_judged_by_their_parent() {
    let host = Host::new();
    let root = host.path("cgroup/blixard");
    let check = |state, found: &str, fix: &str| {
        assert_found(&examine(&host, &["--no-vhost-net", "--cgroup", &root]), "cgroup v2", state, found, fix);
    };
    check(Bad, "blixard is not in a cgroup v2 hierarchy", "unified_cgroup_hierarchy");
    host.write("cgroup/cgroup.controllers", "cpuset memory\n");
    check(Warning, "cannot end a whole cgroup", "Linux 5.14");
    host.write("cgroup/cgroup.kill", "");
    check(Bad, "has no controller cpu, pids", "--cgroup");
    host.write("cgroup/cgroup.controllers", "cpu io memory pids\n");
    check(Good, "cgroup has cpu io memory pids", "");
    assert!(!Path::new(&root).exists(), "doctor changes nothing");
    assert_found(&examine(&host, &PLAIN), "cgroup v2", Warning, "without limits", "--cgroup");
}

#[test]
fn other_firewalls_are_judged_only_if_netd_answers() {
    let host = Host::new();
    assert!(!has(&examine(&host, &PLAIN), "other firewalls"));
    let netd = Listener::bind(Path::new(&host.path("netd")), 0o600).unwrap();
    thread::spawn(move || {
        let connection = netd.accept().unwrap();
        let request: Request = connection.receive(1 << 16, None).unwrap().unwrap().decode().unwrap();
        assert!(matches!(request, Request::Obstacles));
        let chain = Obstacle { family: "ip".into(), table: "mine".into(), chain: "fwd".into() };
        let deadline = Instant::now() + Duration::from_secs(10);
        connection.send(&Reply::Obstacles(vec![chain]), &[], deadline).unwrap();
    });
    assert_found(&examine(&host, &PLAIN), "other firewalls", Bad, "ip mine fwd", "bx*");
}

#[test]
fn a_bare_host_is_told_what_to_install() {
    let host = Host::new();
    fs::create_dir(host.path("state")).unwrap();
    Mounts::with_devices(&[], |mounts| {
        mounts.empty(Path::new(&host.path("state")), "16m");
        for program in MKFS.iter().map(Path::new).filter(|program| program.exists()) {
            mounts.empty(program.parent().unwrap(), "1m");
        }
        let findings = examine(&host, &["--no-cgroup", "--pool", "/dev/vdb"]);
        assert_found(&findings, "device mapper", Bad, "missing", "modprobe dm_thin_pool");
        assert_found(&findings, "/dev/net/tun", Bad, "missing", "modprobe tun");
        assert_found(&findings, "/dev/vhost-net", Warning, "slower", "modprobe vhost_net");
        assert_found(&findings, "mkfs.ext4", Bad, "missing", "e2fsprogs");
        assert_found(&findings, "free disk", Warning, "16 MiB free", "--state");
        let findings = examine(&host, &PLAIN);
        assert_found(&findings, "device mapper", Good, "not needed", "");
        assert_found(&findings, "/dev/vhost-net", Good, "not used", "");
    });
}

#[test]
fn a_device_or_a_program_that_is_there_and_does_not_work_is_bad() {
    let Some(mkfs) = MKFS.iter().find(|path| Path::new(path).exists()) else {
        return blixard_needs::missing("the program mkfs.ext4");
    };
    let host = Host::new();
    Mounts::with_devices(&[], |mounts| {
        // No driver has this number, which is reserved for local use.
        fs::create_dir("/dev/net").unwrap();
        mknod("/dev/net/tun", SFlag::S_IFCHR, Mode::S_IRUSR, makedev(60, 0)).unwrap();
        mounts.replace(mkfs, "/bin/false");
        let findings = examine(&host, &PLAIN);
        assert_found(&findings, "/dev/net/tun", Bad, "cannot be opened", "modprobe tun");
        assert_found(&findings, "mkfs.ext4", Bad, "mkfs.ext4", "e2fsprogs");
    });
}

#[test]
fn a_host_with_all_devices_is_warned_only_of_a_kernel_with_a_faulty_vhost_net() {
    let host = Host::new();
    fs::create_dir(host.path("state")).unwrap();
    host.write("version", "");
    Mounts::with_devices(&[], |mounts| {
        mounts.empty(Path::new(&host.path("state")), "6g");
        for device in ["/dev/mapper/control", "/dev/net/tun", "/dev/vhost-net"] {
            write(device, "");
        }
        for file in ["/proc/version_signature", "/proc/sys/kernel/version"] {
            if Path::new(file).exists() {
                mounts.replace(file, &host.path("version"));
            }
        }
        host.write("version", "#1 SMP Debian 6.1.191-1\n");
        let findings = examine(&host, &["--no-cgroup", "--pool", "/dev/vdb"]);
        assert_found(&findings, "device mapper", Good, "thin pool on /dev/vdb", "");
        assert_found(&findings, "/dev/net/tun", Good, "there", "");
        assert_found(&findings, "/dev/vhost-net", Good, "passes the frames", "");
        assert_found(&findings, "free disk", Good, "6144 MiB free", "");
        host.write("version", "#1 SMP Debian 6.1.148-1\n");
        let findings = examine(&host, &["--no-cgroup"]);
        assert_found(&findings, "/dev/vhost-net", Warning, "Linux 6.1.148, CVE-", "--no-vhost-net");
        assert_found(&findings, "device mapper", Good, "with --pool DEVICE", "");
    });
}

#[test]
fn the_table_has_each_fix_below_its_finding_and_only_a_bad_finding_is_a_failure() {
    if !MKFS.iter().any(|path| Path::new(path).exists()) {
        return blixard_needs::missing("the program mkfs.ext4");
    }
    let host = Host::new();
    install_vmm(&host, RUNS_LINUX);
    host.write("init", "a program");
    let doctor = || {
        let mut command = host.command(&["--no-cgroup", "doctor"]);
        // SAFETY: the closure makes one system call and allocates nothing.
        unsafe { command.pre_exec(|| setrlimit(Resource::RLIMIT_NOFILE, 256, 256).map_err(Into::into)) };
        Process::start(&mut command).wait()
    };
    Mounts::with_devices(&[], |_| {
        let ended = doctor();
        let tun = "bad     /dev/net/tun      missing: VMs cannot have a nic";
        assert!(ended.output.contains(&format!("\n{tun}\n{:26}fix: modprobe tun\n", "")), "{ended:?}");
        assert_eq!(ended.status.code(), Some(1));
        write("/dev/net/tun", "");
        let ended = doctor();
        assert!(ended.output.starts_with("ok      /dev/kvm          runs Linux guests\n"), "{ended:?}");
        assert!(ended.output.contains("\nwarning nofile            256: too few"), "{ended:?}");
        assert!(ended.status.success(), "{ended:?}");
    });
}

#[test]
fn a_running_agent_also_reports_the_space_for_volumes() {
    if !blixard_needs::root() {
        return;
    }
    let host = Host::new();
    fs::create_dir(host.path("state")).unwrap();
    Mounts::with_devices(&[], |mounts| {
        mounts.empty(Path::new(&host.path("state")), "64m");
        let (_agent, client) = host.serve(&PLAIN);
        let findings = client.doctor().unwrap();
        assert_found(&findings, "volumes", Good, " of 64 MiB are free", "");
        assert_found(&findings, "cgroup v2", Warning, "--no-cgroup", "--cgroup");
        assert_found(&findings, "templates", Good, "switch templates off", "");
        assert!(!has(&findings, "kept disks"), "{findings:#?}");
    });
}
