//! VMs that start from a template.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::time::{SystemTime, UNIX_EPOCH};

use blixard_lab::{Host, assert_no_traces, eventually, guest_kernel, until};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(the_first_vm_boots_and_the_next_one_starts_from_a_template).also_in_rig(),
    one_host!(warm_vms_share_no_identity_and_no_random_numbers).also_in_rig().warm(),
    one_host!(vms_from_the_template_of_an_image_share_only_the_image).also_in_rig().long(),
    one_host!(a_spare_vmm_saves_most_page_faults_and_runs_its_vm_in_the_cgroup_of_that_vm)
        .warm()
        .only_in_rig(),
    one_host!(a_vm_boots_if_its_template_is_damaged).warm().long(),
];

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
fn import_tools(host: Host) {
    let script = "set -e; cp /opt/images/busybox.tar /var/tmp/tools.tar
        set -- /usr/bin/systemd-machine-id-setup /usr/bin/ssh-keygen
        ldd \"$@\" | grep -o '/[^ :]*' | sort -u | cut -c2- | tar -rhf /var/tmp/tools.tar -C / -T -";
    host.sh(script).good();
    host.blixard(&["image", "import", "/var/tmp/tools.tar", "--name", "tools"]).good();
}

pub fn is_warm(vm: &serde_json::Value) -> bool {
    has_step(vm, "template")
}

fn has_step(vm: &serde_json::Value, name: &str) -> bool {
    vm["timing"]["steps"].as_array().unwrap().iter().any(|step| step[0] == name)
}

/// Starts an idle VM, and returns what `inspect` shows.
fn started(host: Host, name: &str, options: &[&str]) -> serde_json::Value {
    host.run_idle(name, options);
    host.inspect(name)
}

/// Lets the host create the template for VMs of the default size. The first such VM asks for it.
pub fn warm_up(host: Host) {
    host.blixard(&["run", "-d", "--wait=none", "--name", "first", "busybox", "sleep", "100000"]).good();
    host.until("pgrep -x blixard-warmup || journalctl -u blixard-agent | grep 'template made'");
    host.remove("first");
    host.until("journalctl -u blixard-agent | grep 'template made'");
}

fn the_first_vm_boots_and_the_next_one_starts_from_a_template(host: Host) {
    host.sh("systemctl unset-environment BLIXARD_AGENT_TEMPLATES && systemctl restart blixard-agent").good();
    assert!(!is_warm(&started(host, "cold", &[])));
    host.until("journalctl -u blixard-agent | grep 'template made'");
    assert!(is_warm(&started(host, "warm", &[])));
    for (vm, other) in [("cold", "warm"), ("warm", "cold")] {
        assert_eq!(host.exec(vm, &["uname", "-nr"]), format!("{vm} {}\n", guest_kernel()));
        let address = host.inspect(other)["addresses"][0].take();
        host.exec(vm, &["ping", "-c", "1", "-W", "60", address.as_str().unwrap()]);
    }
    host.blixard(&["rm", "-f", "cold", "warm"]).good();
    assert_no_traces();
}

fn warm_vms_share_no_identity_and_no_random_numbers(host: Host) {
    import_tools(host);
    run_two_that_differ(host);
    host.blixard(&["rm", "-f", "one", "two"]).good();
    assert!(!is_warm(&started(host, "cold", &["--cold"])));
    host.remove("cold");
    host.blixard(&["image", "rm", "tools"]).good();
    assert_no_traces();
}

fn vms_from_the_template_of_an_image_share_only_the_image(host: Host) {
    host.sh("systemctl unset-environment BLIXARD_AGENT_TEMPLATES && systemctl restart blixard-agent").good();
    import_tools(host);
    warm_up(host);
    for _ in 0..2 {
        host.blixard(&["run", "--rm", "tools", "touch", "/etc/earlier"]).good();
    }
    host.until("journalctl -u blixard-agent | grep 'template of an image made'");
    run_two_that_differ(host);
    host.exec("one", &["sh", "-c", "echo one >>/etc/passwd && touch /etc/own && sync"]);
    let files = "grep -c ^one /etc/passwd; ls /etc/own /etc/earlier 2>/dev/null; true";
    assert_eq!(["one", "two"].map(|vm| host.exec(vm, &["sh", "-c", files])), ["1\n/etc/own\n", "0\n"]);
    let address = host.inspect("two")["addresses"][0].take();
    host.exec("one", &["ping", "-c", "1", "-W", "60", address.as_str().unwrap()]);
    assert!(["one", "two"].iter().all(|vm| has_step(&host.inspect(vm), "image-template")));
    // The kernel reports when it mounts the image, and when the VM's own disk replaces the template's.
    let log = host.exec("two", &["dmesg"]);
    let line_of = |text| log.lines().position(|line| line.contains(text)).expect(&log);
    assert!(line_of("(device vda): mounted") < line_of("vdb: detected capacity change"), "{log}");
    assert!(!host.exec("two", &["cat", "/proc/mounts"]).contains("cached"));
    // The network services of a whole system need a permanent hardware address, which has the type 0.
    host.blixard(&["run", "-d", "--wait", "ready", "--name", "system", "tools", "init"]).good();
    assert!(is_warm(&host.inspect("system")));
    assert_eq!(host.exec("system", &["cat", "/sys/class/net/eth0/addr_assign_type"]), "0\n");
    host.exec("system", &["ping", "-c", "1", "-W", "60", address.as_str().unwrap()]);
    host.blixard(&["rm", "-f", "one", "two", "system"]).good();
    assert_no_traces();
}

/// Starts the warm VMs `one` and `two`, and compares their identities.
fn run_two_that_differ(host: Host) {
    assert!(!host.log().contains("the trial start failed"), "{}", host.log());
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let [one, two] = ["one", "two"].map(|name| {
        let before = now();
        host.blixard(&["run", "-d", "--wait", "ready", "--name", name, "tools", "sh", "-c", IDENTITY]).good();
        assert!(is_warm(&host.blixard(&["inspect", name]).json()[0]));
        let log = || host.blixard(&["logs", name]).good();
        let output = eventually("the workload is done", log, |log| log.ends_with("done\n"));
        let pairs = output.lines().filter_map(|line| line.split_once('='));
        let mut seen: BTreeMap<String, String> =
            pairs.map(|(name, value)| (name.into(), value.into())).collect();
        let mac = &seen["hardware address"];
        assert!(mac.starts_with("02:62:"), "{mac} is not from the cluster");
        let clock: u64 = seen.remove("clock").unwrap().parse().unwrap();
        assert!((before..=now()).contains(&clock), "{clock} is not the time after {before}");
        seen
    });
    assert_eq!(one.len(), 10, "{one:?}");
    for (name, value) in &one {
        assert!(!value.is_empty() && *value != two[name], "both have the {name} {value:?}");
    }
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

fn a_spare_vmm_saves_most_page_faults_and_runs_its_vm_in_the_cgroup_of_that_vm(host: Host) {
    // Each warm start asks for a spare, and a later one gets it.
    host.run_idle("asks", &[]);
    host.remove("asks");
    let ready = || {
        let (log, spares) = (host.log(), host.pids("blixard-spare"));
        let ready = spares.into_iter().filter(|pid| log.contains(&format!("spare VMM ready pid={pid} ")));
        ready.filter_map(|pid| Some((pid.clone(), page_faults(&pid)?))).collect::<BTreeMap<_, _>>()
    };
    let spares = eventually("a spare is ready", ready, |spares| !spares.is_empty());
    let vm = started(host, "quick", &[]);
    let pid = host.pids("blixard-vmm").remove(0);
    let in_advance = spares[&pid];
    let later = page_faults(&pid).unwrap() - in_advance;
    assert!(later < in_advance / 2, "{in_advance} page faults in advance, {later} later");
    assert!(vm["timing"]["steps"].as_array().unwrap().iter().any(|step| step[0] == "spare"), "{vm}");
    let cgroup = format!("0::/blixard/vm-{}\n", vm["id"].as_str().unwrap());
    for file in [format!("/proc/{pid}/cgroup"), format!("{}/cgroup", thread_of(&pid, "vcpu0"))] {
        assert_eq!(read(&file), cgroup);
    }
    // A VMM inherits the filters of the agent's unit.
    let agent = host.sh("systemctl show --value -p MainPID blixard-agent").good();
    let inherited = seccomp_filters(&format!("/proc/{}", agent.trim()));
    assert_eq!(seccomp_filters(&thread_of(&pid, "vcpu0")), inherited + 2);
    assert_eq!(read("/sys/fs/cgroup/blixard/spares/memory.swap.max"), "0\n");
    assert!(vm["memory_bytes"].as_u64().unwrap() > 6 << 20, "the memory of the spare is missing: {vm}");
    host.remove("quick");
    assert_no_traces();
}

/// The number of seccomp filters of the thread with this folder in `/proc`.
fn seccomp_filters(thread: &str) -> u32 {
    let status = read(&format!("{thread}/status"));
    status.lines().find_map(|line| line.strip_prefix("Seccomp_filters:\t")).unwrap().parse().unwrap()
}

/// The folder in `/proc` of a thread with this name.
fn thread_of(pid: &str, name: &str) -> String {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let has_name =
        |path: &String| std::fs::read_to_string(format!("{path}/comm")).is_ok_and(|it| it.trim() == name);
    threads.map(|thread| thread.path().display().to_string()).find(has_name).unwrap()
}

fn a_vm_boots_if_its_template_is_damaged(host: Host) {
    // Overwrite the memory of all templates and keep their times, as a bad disk would.
    for agent in host.pids("blixard-agent") {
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
    let vm = started(host, "boots", &[]);
    assert!(!is_warm(&vm), "{vm}");
    until("the start has tried the template", || host.log().contains("no template"));
    host.remove("boots");
    assert_no_traces();
}
