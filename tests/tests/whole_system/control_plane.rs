//! The control plane: a first VM from start to removal, many VMs, bad input, and daemons that are killed.

use std::time::Duration;

use blixard_tests::host::PageServer;
use blixard_tests::patience::Patience;

use super::{PROGRAMS, assert_no_traces, cloud_kernel, host, pid_of, remove, websocket};

pub fn first_five_minutes() {
    let host = host();
    host.run("first", &[], "busybox", &["sh", "-c", "uname -r; exec sleep 100000"]);
    // The guest may be ready before the command has written anything.
    let mut patience = Patience::new(Duration::from_secs(20));
    while host.blixard(&["logs", "first"]).good().trim() != cloud_kernel() {
        assert!(!patience.is_over(), "the command's output is not in the log");
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(host.exec("first", &["uname", "-r"]).trim(), cloud_kernel());
    assert_eq!(host.exec("first", &["hostname"]).trim(), "first");
    websocket::exec_and_logs("first", &cloud_kernel());
    let page = PageServer::start("hello from the host");
    let route = host.exec("first", &["ip", "route"]);
    let gateway =
        route.lines().find_map(|l| l.strip_prefix("default via ")).unwrap().split(' ').next().unwrap();
    let url = format!("http://{gateway}:{}/", page.port);
    assert_eq!(host.exec("first", &["wget", "-q", "-O", "-", &url]).trim(), "hello from the host");
    let gateway6 = host.exec("first", &["ip", "-6", "route"]);
    let gateway6 = gateway6
        .lines()
        .find_map(|l| l.strip_prefix("default via "))
        .unwrap()
        .split(' ')
        .next()
        .unwrap()
        .to_owned();
    let url = format!("http://[{gateway6}]:{}/", page.port);
    assert_eq!(host.exec("first", &["wget", "-q", "-O", "-", &url]).trim(), "hello from the host");
    let count = |what: &str| {
        let (metrics, labels) = (host.metrics(), [r#"device="net.nic0""#, &format!("what=\"{what}\"")]);
        let line = metrics.lines().find(|line| labels.iter().all(|label| line.contains(label)));
        line.map_or(0, |line| line.split(' ').next_back().unwrap().parse::<u64>().unwrap())
    };
    // The node reads the counters of VMs at an interval.
    let mut patience = Patience::new(Duration::from_secs(90));
    while count("received_bytes") <= 100 || count("sent_bytes") <= 100 {
        assert!(!patience.is_over(), "frames are also counted when the kernel passes them");
        std::thread::sleep(Duration::from_millis(500));
    }
    assert_eq!(count("kernel_served"), 1, "the host has vhost-net");
    let list = host.blixard(&["ps"]).good();
    assert!(list.contains("first") && list.contains("running"), "{list}");
    let view = host.inspect("first");
    assert_eq!(view["phase"], "running");
    assert!(view["timing"]["boot"]["guest_ready_us"].is_u64(), "{view}");
    remove("first");
    assert_eq!(host.blixard(&["inspect", "first"]).code, 3);
    assert_no_traces();
}

pub fn healthy() {
    let host = host();
    let answer = host.blixard(&["doctor", "-o", "json", "--bin-dir", PROGRAMS]);
    let findings = answer.json();
    let of = |check: &str| findings.as_array().unwrap().iter().find(|f| f["check"] == check).unwrap();
    assert_eq!(of("/dev/kvm")["found"], "runs Linux guests", "{findings:#}");
    assert_eq!((&of("nft")["state"], &of("node")["state"]), (&"ok".into(), &"ok".into()), "{findings:#}");
    let of_cluster = host.blixard(&["doctor", "--cluster", "-o", "json"]).json();
    assert!(of_cluster.as_array().unwrap().iter().all(|f| f["node"].is_string() && f["state"] != "bad"));
}

pub fn twenty() {
    let host = host();
    let names: Vec<String> = (0..20).map(|i| format!("many-{i}")).collect();
    // Guests that start at the same time share the emulated processors. If all twenty booted at once, none
    // would be ready for minutes, and a guest that hangs could not be told from a slow one.
    crate::warm::warm_up(&["--memory", "96M"]);
    let console = |name: &str| host.blixard(&["logs", "--stream", "all", name]).out;
    for group in names.chunks(4) {
        for name in group {
            host.blixard(&["run", "-d", "--memory", "96M", "--name", name, "busybox", "sleep", "100000"])
                .good();
        }
        for name in group {
            let answer = host.wait_for("ready", name);
            let shown = || format!("{}\n{}", host.inspect(name), console(name));
            assert_eq!(answer.code, 0, "{answer:?}\n{}", shown());
        }
    }
    let mut addresses: Vec<String> = names
        .iter()
        .map(|n| host.exec(n, &["hostname", "-i"]).split_whitespace().next().unwrap_or_default().to_owned())
        .collect();
    addresses.sort();
    addresses.dedup();
    assert_eq!(addresses.len(), 20, "each VM has its own address: {addresses:?}");
    assert_eq!(pid_of("blixard-vmm").len(), 20);
    let shown = host.blixard(&["ps", "-o", "json"]).json();
    assert_eq!(shown.as_array().map(Vec::len), Some(20), "{shown}");
    let args: Vec<&str> = ["rm", "-f"].into_iter().chain(names.iter().map(String::as_str)).collect();
    host.blixard(&args).good();
    assert_no_traces();
}

pub fn bad_input() {
    let host = host();
    let refused = |args: &[&str], code: i32, words: &[&str]| {
        let answer = host.blixard(args);
        assert_eq!(answer.code, code, "{args:?}: {answer:?}");
        for word in words {
            assert!(answer.err.contains(word), "{args:?}: {word:?} is missing in {answer:?}");
        }
    };
    refused(&["run", "-d", "--vcpus", "0", "busybox"], 1, &["vcpus", "32"]);
    refused(&["run", "-d", "--vcpus", "10000", "busybox"], 1, &["vcpus", "32"]);
    refused(&["run", "-d", "--memory", "900G", "busybox"], 5, &["MiB"]);
    refused(&["run", "-d", "--disk", "1M", "busybox"], 1, &["disk", "16"]);
    refused(&["run", "-d", "--pull", "never", "no-such-image"], 3, &["no-such-image", "blixard pull"]);
    // Nothing listens on this port.
    refused(&["run", "-d", "localhost:1/no-such-image"], 3, &["no-such-image", "image import"]);
    refused(&["run", "-d", "--kernel", "nix", "busybox"], 3, &["nix", "kernel"]);
    refused(&["run", "-d", "--name", "Bad Name", "busybox"], 1, &["name"]);
    refused(&["exec", "nobody", "true"], 3, &["nobody"]);
    host.run("twice", &[], "busybox", &["sleep", "100000"]);
    refused(&["run", "-d", "--name", "twice", "busybox"], 4, &["twice"]);
    refused(&["rm", "twice"], 4, &["stop", "-f"]);
    remove("twice");
    let scratch = tempfile::tempdir().unwrap();
    let file = |name: &str, bytes: &[u8]| {
        let path = scratch.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path.to_string_lossy().into_owned()
    };
    let not_a_kernel = file("vmlinuz", &[7; 100_000]);
    let modules = format!("/lib/modules/{}", cloud_kernel());
    refused(
        &["kernel", "import", "--name", "bad", "--kernel", &not_a_kernel, "--modules", &modules],
        1,
        &["kernel"],
    );
    let whole = std::fs::read("/opt/images/busybox.tar").unwrap();
    let truncated = file("truncated.tar", &whole[..whole.len() / 2]);
    refused(&["image", "import", &truncated, "--name", "bad"], 1, &["truncated", "bin/busybox"]);
    assert!(!host.blixard(&["image", "ls"]).good().contains("bad"));
    assert!(!host.blixard(&["kernel", "ls"]).good().contains("bad"));
    // Directly to the API: an unknown field, and a body with a declared length of 2 GiB.
    let socket = host.run_folder().join("node.sock");
    let curl = |args: &[&str]| {
        let mut command = std::process::Command::new("curl");
        command.args(["-s", "-S", "-m", "20", "--unix-socket"]).arg(&socket).args(args);
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    };
    let vms = "http://node/v1/projects/default/vms";
    let body = r#"{"id":"01ARZ3NDEKTSV4RRFFQ69G5FAV","spec":{"image":"busybox","cpus":1}}"#;
    let answer = curl(&["-H", "Content-Type: application/json", "-d", body, vms]);
    assert!(answer.contains("cpus") && answer.contains("unknown"), "{answer}");
    let answer = curl(&[
        "-w",
        "%{http_code}",
        "-X",
        "POST",
        "-H",
        "Content-Length: 2147483648",
        "-H",
        "Expect:",
        "-d",
        "{",
        vms,
    ]);
    assert!(answer.contains("413"), "{answer}");
    assert_eq!(host.blixard(&["ps", "-a", "-q"]).good().trim(), "");
    assert_no_traces();
}

fn kill_and_wait(program: &str) {
    let before = pid_of(program);
    assert!(!before.is_empty(), "{program} runs");
    for pid in &before {
        std::process::Command::new("kill").args(["-KILL", pid]).status().unwrap();
    }
    let mut patience = Patience::new(Duration::from_secs(30));
    while pid_of(program).is_empty() || pid_of(program).iter().any(|p| before.contains(p)) {
        assert!(!patience.is_over(), "{program} was not started again");
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn uptime(vm: &str) -> f64 {
    host().exec(vm, &["cat", "/proc/uptime"]).split(' ').next().unwrap().parse().unwrap()
}

/// Repeats a command until it succeeds: the control plane may need a moment after its death.
fn eventually(args: &[&str]) -> String {
    let mut patience = Patience::new(Duration::from_secs(30));
    loop {
        let answer = host().blixard(args);
        if answer.code == 0 {
            return answer.out;
        }
        assert!(!patience.is_over(), "{answer:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

pub fn outlives_control_plane() {
    let host = host();
    host.run("alive", &[], "busybox", &["sleep", "100000"]);
    let (mut before, pid) = (uptime("alive"), host.inspect("alive")["start"].clone());
    let vmm = pid_of("blixard-vmm");
    for program in ["blixard-agent", "blixard-node", "blixard-netd"] {
        kill_and_wait(program);
        eventually(&["exec", "alive", "true"]);
        let now = uptime("alive");
        assert!(
            now > before,
            "the guest must keep running after the death of {program}: uptime {now} after {before}"
        );
        before = now;
        assert_eq!(pid_of("blixard-vmm"), vmm, "the same VMM must run after the death of {program}");
    }
    assert_eq!(host.inspect("alive")["start"], pid);
    eventually(&["rm", "-f", "alive"]);
    assert_no_traces();
}

pub fn killed_at_any_moment() {
    let host = host();
    for (i, delay_ms) in [0, 20, 50, 100, 200, 400, 800].into_iter().enumerate() {
        let name = format!("moment-{i}");
        // A restarted agent has no templates. Creating one takes a second boot, so only some VMs ask for it.
        let cold: &[&str] = if i % 3 == 0 { &[] } else { &["--cold"] };
        host.blixard(&[&["run", "-d", "--name", &name], cold, &["busybox", "sleep", "100000"]].concat())
            .good();
        // This test varies the moment at which the agent is killed.
        std::thread::sleep(Duration::from_millis(delay_ms));
        kill_and_wait("blixard-agent");
        host.wait_for("ready", &name).good();
        assert_eq!(pid_of("blixard-vmm").len(), 1, "one VMM for one VM");
        eventually(&["rm", "-f", &name]);
        assert_no_traces();
    }
}
