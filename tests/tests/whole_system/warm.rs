//! VMs that start from a template.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blixard_tests::patience::Patience;

use crate::{assert_no_traces, host, pid_of, remove};

/// Prints what must differ between two VMs. It is the workload, so it shows the guest at its first moment.
const IDENTITY: &str = r#"
    echo "random=$(head -c 16 /dev/urandom | md5sum)"
    echo "uuid=$(cat /proc/sys/kernel/random/uuid)"
    echo "boot id=$(cat /proc/sys/kernel/random/boot_id)"
    echo "stack=$(grep stack /proc/self/maps)"
    echo "host name=$(hostname)"
    echo "hardware address=$(cat /sys/class/net/eth0/address)"
    echo "IPv4 address=$(ip -o -4 addr show eth0)"
    echo "IPv6 addresses=$(ip -o -6 addr show eth0)"
    echo "machine id=$(systemd-machine-id-setup --print 2>/dev/null)"
    echo "host key=$(ssh-keygen -q -t ed25519 -N '' -C '' -f /tmp/key && cat /tmp/key.pub)"
    echo "clock=$(date +%s)"
    echo done
    sleep 100000"#;

/// Imports the image `tools`: busybox with the programs that create machine ids and SSH host keys.
fn import_tools() {
    let script = "set -e; cp /opt/images/busybox.tar /var/tmp/tools.tar
        set -- /usr/bin/systemd-machine-id-setup /usr/bin/ssh-keygen
        ldd \"$@\" | grep -o '/[^ :]*' | sort -u | cut -c2- | tar -rhf /var/tmp/tools.tar -C / -T -";
    assert!(Command::new("sh").args(["-c", script]).status().unwrap().success());
    host().blixard(&["image", "import", "/var/tmp/tools.tar", "--name", "tools"]).good();
}

fn is_warm(vm: &serde_json::Value) -> bool {
    vm["timing"]["steps"].as_array().unwrap().iter().any(|step| step[0] == "template")
}

/// Whether the agent makes no templates, so that all VMs boot.
pub fn is_off() -> bool {
    std::env::var("BLIXARD_AGENT_TEMPLATES").is_ok_and(|count| count == "0")
}

/// Starts VMs until the host has a template for those with these options of `run`.
pub fn warm_up(options: &[&str]) {
    if is_off() {
        return;
    }
    let host = host();
    for _ in 0..20 {
        let warm = is_warm(&host.inspect(&host.run("first", options, "busybox", &["sleep", "100000"])));
        remove("first");
        if warm {
            return;
        }
    }
    panic!("no VM starts warm:\n{}", host.log());
}

pub fn identity() {
    let host = host();
    import_tools();
    warm_up(&[]);
    assert!(!host.log().contains("the trial start failed"), "{}", host.log());
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let [one, two] = ["one", "two"].map(|name| {
        let in_project = |args: &[&str]| host.blixard(&[&["--project", name], args].concat());
        let before = now();
        in_project(&["run", "-d", "--wait", "ready", "--name", name, "tools", "sh", "-c", IDENTITY]).good();
        assert!(is_warm(&in_project(&["inspect", name]).json()[0]));
        let mut patience = Patience::new(Duration::from_secs(120));
        let output = loop {
            let output = in_project(&["logs", name]).good();
            if output.ends_with("done\n") {
                break output;
            }
            // The times of the lines show whether the guest is slow or has stopped.
            assert!(
                !patience.is_over(),
                "the workload is not done at Unix time {}:\n{output}\n-- with console and times:\n{}\n{}",
                now(),
                in_project(&["logs", "--timestamps", "--stream", "all", name]).out,
                in_project(&["inspect", name]).out
            );
            std::thread::sleep(Duration::from_millis(500));
        };
        in_project(&["rm", "-f", name]).good();
        let pairs = output.lines().filter_map(|line| line.split_once('='));
        let mut seen: BTreeMap<String, String> =
            pairs.map(|(name, value)| (name.into(), value.into())).collect();
        // Hardware addresses are unique only within a network.
        let mac = seen.remove("hardware address").unwrap();
        assert!(mac.starts_with("02:62:"), "{mac} is not from the cluster");
        let clock: u64 = seen.remove("clock").unwrap().parse().unwrap();
        assert!((before..=now()).contains(&clock), "{clock} is not the time after {before}");
        seen
    });
    assert_eq!(one.len(), 9, "{one:?}");
    for (name, value) in &one {
        assert!(!value.is_empty() && *value != two[name], "both have the {name} {value:?}");
    }
    assert!(!is_warm(&host.inspect(&host.run("cold", &["--cold"], "busybox", &["sleep", "100000"]))));
    remove("cold");
    host.blixard(&["image", "rm", "tools"]).good();
    assert_no_traces();
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The nested page faults that the guest of a VMM has caused; `None` if it has no VM in the kernel.
fn page_faults(pid: &str) -> Option<u64> {
    let mut vms = std::fs::read_dir("/sys/kernel/debug/kvm").unwrap().flatten();
    let vm = vms.find(|vm| vm.file_name().to_string_lossy().starts_with(&format!("{pid}-")))?;
    std::fs::read_to_string(vm.path().join("pf_taken")).ok()?.trim().parse().ok()
}

pub fn spare() {
    let host = host();
    let mut patience = Patience::new(Duration::from_secs(120));
    // Each warm start asks for a spare, and a later one gets it.
    let (vm, pid, in_advance) = loop {
        let log = host.log();
        let ready =
            pid_of("blixard-spare").into_iter().filter(|pid| log.contains(&format!("ready pid={pid} ")));
        let spares: BTreeMap<_, _> =
            ready.filter_map(|pid| Some((pid.clone(), page_faults(&pid)?))).collect();
        let vm = host.inspect(&host.run("quick", &[], "busybox", &["sleep", "100000"]));
        if let Some((pid, faults)) = spares.into_iter().find(|(pid, _)| pid_of("blixard-vmm").contains(pid)) {
            break (vm, pid, faults);
        }
        remove("quick");
        assert!(!patience.is_over(), "no VM takes a spare VMM:\n{}", host.log());
        std::thread::sleep(Duration::from_secs(4));
    };
    let later = page_faults(&pid).unwrap() - in_advance;
    assert!(later < in_advance / 2, "{in_advance} page faults in advance, {later} later");
    assert!(vm["timing"]["steps"].as_array().unwrap().iter().any(|step| step[0] == "spare"), "{vm}");
    let cgroup = format!("0::/blixard/vm-{}\n", vm["id"].as_str().unwrap());
    for file in [format!("/proc/{pid}/cgroup"), format!("{}/cgroup", thread_of(&pid, "vcpu0"))] {
        assert_eq!(read(&file), cgroup);
    }
    assert!(read(&format!("{}/status", thread_of(&pid, "vcpu0"))).contains("Seccomp_filters:\t2\n"));
    assert_eq!(read("/sys/fs/cgroup/blixard/spares/memory.swap.max"), "0\n");
    assert!(vm["memory_bytes"].as_u64().unwrap() > 6 << 20, "the memory of the spare is missing: {vm}");
    remove("quick");
    assert_no_traces();
}

/// The folder in `/proc` of a thread with this name.
fn thread_of(pid: &str, name: &str) -> String {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let has_name =
        |path: &String| std::fs::read_to_string(format!("{path}/comm")).is_ok_and(|it| it.trim() == name);
    threads.map(|thread| thread.path().display().to_string()).find(has_name).unwrap()
}

pub fn damaged() {
    let host = host();
    warm_up(&[]);
    // Overwrite the memory of all templates and keep their times, as a bad disk would.
    for agent in pid_of("blixard-agent") {
        for fd in std::fs::read_dir(format!("/proc/{agent}/fd")).unwrap().flatten().map(|fd| fd.path()) {
            if std::fs::read_link(&fd).is_ok_and(|target| target.ends_with("template.new (deleted)")) {
                let file = std::fs::File::options().write(true).open(fd).unwrap();
                let before = file.metadata().unwrap();
                if before.len() == 256 << 20 {
                    file.write_all_at(&vec![0xFF; 64 << 20], 0).unwrap();
                    file.set_modified(before.modified().unwrap()).unwrap();
                }
            }
        }
    }
    let vm = host.inspect(&host.run("boots", &[], "busybox", &["sleep", "100000"]));
    assert!(!is_warm(&vm), "{vm}");
    assert!(host.log().contains("no template"), "the start did not try the template");
    remove("boots");
    assert_no_traces();
}
