//! The control plane: a first VM from start to removal, many VMs, bad input, and daemons that are killed.

use std::time::Duration;

use blixard_lab::{Host, PageServer, assert_no_traces, eventually, guest_kernel, is_lab, until};

use crate::scenario::{Scenario, one_host};
use crate::websocket;

pub const ALL: &[Scenario] = &[
    one_host!(a_vm_boots_runs_exec_fetches_a_page_and_is_removed_completely).also_in_rig(),
    one_host!(doctor_reports_no_errors_on_a_working_host).only_in_rig(),
    one_host!(twenty_vms_run_at_once).warm().long(),
    one_host!(invalid_input_is_refused_with_a_reason_and_leaves_nothing_behind),
    one_host!(a_vm_keeps_running_when_agent_node_and_netd_are_killed),
    one_host!(a_start_leads_to_one_running_vm_even_if_the_agent_is_killed).warm().long(),
    one_host!(dev_starts_killed_services_again_and_stops_its_vms_at_the_end),
];

fn a_vm_boots_runs_exec_fetches_a_page_and_is_removed_completely(host: Host) {
    host.run("first", &[], "busybox", &["sh", "-c", "uname -r; exec sleep 100000"]);
    // The guest may be ready before the command has written anything.
    let log = || host.blixard(&["logs", "first"]).good();
    eventually("the log has the output", log, |log| log.trim() == guest_kernel());
    assert_eq!(host.exec("first", &["uname", "-r"]).trim(), guest_kernel());
    assert_eq!(host.exec("first", &["hostname"]).trim(), "first");
    websocket::exec_and_logs(host, "first", &guest_kernel());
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
    assert_frames_are_counted(host);
    let list = host.blixard(&["ps"]).good();
    assert!(list.contains("first") && list.contains("running"), "{list}");
    let view = host.inspect("first");
    assert_eq!(view["phase"], "running");
    assert!(view["timing"]["boot"]["guest_ready_us"].is_u64(), "{view}");
    host.remove("first");
    assert_eq!(host.blixard(&["inspect", "first"]).code, 3);
    assert_no_traces();
}

fn assert_frames_are_counted(host: Host) {
    let count = |what: &str| {
        let (metrics, labels) = (host.metrics(), [r#"device="net.nic0""#, &format!("what=\"{what}\"")]);
        let line = metrics.lines().find(|line| labels.iter().all(|label| line.contains(label)));
        line.map_or(0, |line| line.split(' ').next_back().unwrap().parse::<u64>().unwrap())
    };
    until("the node has read the counters", || count("received_bytes") > 100 && count("sent_bytes") > 100);
    assert_eq!(count("kernel_served"), u64::from(!is_lab()), "only the rig has vhost-net");
}

fn doctor_reports_no_errors_on_a_working_host(host: Host) {
    let answer = host.blixard(&["doctor", "-o", "json"]);
    let findings = answer.json();
    let of = |check: &str| findings.as_array().unwrap().iter().find(|f| f["check"] == check).unwrap();
    assert_eq!(of("/dev/kvm")["found"], "runs Linux guests", "{findings:#}");
    assert_eq!((&of("nft")["state"], &of("node")["state"]), (&"ok".into(), &"ok".into()), "{findings:#}");
    let of_cluster = host.blixard(&["doctor", "--cluster", "-o", "json"]).json();
    assert!(of_cluster.as_array().unwrap().iter().all(|f| f["node"].is_string() && f["state"] != "bad"));
}

fn twenty_vms_run_at_once(host: Host) {
    let names: Vec<String> = (0..20).map(|i| format!("many-{i}")).collect();
    // Guests that start at the same time share the emulated processors. If all twenty booted at once, none
    // would be ready for minutes, and a guest that hangs could not be told from a slow one.
    for group in names.chunks(4) {
        for name in group {
            host.blixard(&["run", "-d", "--wait=none", "--name", name, "busybox", "sleep", "100000"]).good();
        }
        for name in group {
            host.wait_for("ready", name).good();
        }
    }
    let mut addresses: Vec<String> = names
        .iter()
        .map(|n| host.exec(n, &["hostname", "-i"]).split_whitespace().next().unwrap_or_default().to_owned())
        .collect();
    addresses.sort();
    addresses.dedup();
    assert_eq!(addresses.len(), 20, "each VM has its own address: {addresses:?}");
    assert_eq!(host.pids("blixard-vmm").len(), 20);
    let shown = host.blixard(&["ps", "-o", "json"]).json();
    assert_eq!(shown.as_array().map(Vec::len), Some(20), "{shown}");
    let args: Vec<&str> = ["rm", "-f"].into_iter().chain(names.iter().map(String::as_str)).collect();
    host.blixard(&args).good();
    assert_no_traces();
}

fn invalid_input_is_refused_with_a_reason_and_leaves_nothing_behind(host: Host) {
    let refused = |args: &[&str], code, words: &[&str]| host.blixard(args).refused(code, words);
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
    host.run_idle("twice", &[]);
    refused(&["run", "-d", "--name", "twice", "busybox"], 4, &["twice"]);
    refused(&["rm", "twice"], 4, &["stop", "-f"]);
    host.remove("twice");
    let scratch = tempfile::tempdir().unwrap();
    let file = |name: &str, bytes: &[u8]| {
        let path = scratch.path().join(name);
        std::fs::write(&path, bytes).unwrap();
        path.to_string_lossy().into_owned()
    };
    let not_a_kernel = file("vmlinuz", &[7; 100_000]);
    let modules = format!("/lib/modules/{}", guest_kernel());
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
    let socket = host.socket();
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

/// Kills the processes of a program, and waits until they have been started again.
fn kill_and_wait(host: Host, program: &str) {
    let before = host.pids(program);
    host.sh(&format!("kill -KILL {}", before.join(" "))).good();
    let are_new = |now: &Vec<String>| !now.is_empty() && now.iter().all(|pid| !before.contains(pid));
    eventually(&format!("{program} runs again"), || host.pids(program), are_new);
}

fn a_vm_keeps_running_when_agent_node_and_netd_are_killed(host: Host) {
    host.run_idle("alive", &[]);
    let life = || {
        let boot = host.retry(&["exec", "alive", "cat", "/proc/sys/kernel/random/boot_id"]);
        (boot, host.pids("blixard-vmm"), host.inspect("alive")["start"].take())
    };
    let before = life();
    for program in ["blixard-agent", "blixard-node", "blixard-netd"] {
        kill_and_wait(host, program);
        assert_eq!(life(), before, "the guest must keep running after the death of {program}");
    }
    host.retry(&["rm", "-f", "alive"]);
    assert_no_traces();
}

fn dev_starts_killed_services_again_and_stops_its_vms_at_the_end(host: Host) {
    host.sh("systemctl stop 'blixard-*' && rm -r /run/blixard").good();
    let mut dev = host
        .script("BLIXARD_AGENT_TEMPLATES=0 BLIXARD_NODE_SMALL_DEFAULTS=true exec blixard dev --no-kernel")
        .spawn()
        .unwrap();
    eventually("the node is up", || host.node(host), |node| node["status"] == "up");
    host.run_idle("alive", &[]);
    let vmm = host.pids("blixard-vmm");
    let may_use_huge_pages = |pid: &str| host.sh(&format!("grep THP_enabled /proc/{pid}/status")).good();
    assert_eq!(may_use_huge_pages("$(pgrep -ox blixard-vmm)"), may_use_huge_pages("self"));
    for program in ["blixard-agent", "blixard-node", "blixard-netd"] {
        kill_and_wait(host, program);
        host.retry(&["exec", "alive", "true"]);
    }
    assert_eq!(host.pids("blixard-vmm"), vmm);
    host.sh("BLIXARD_PROJECT=other blixard run -d --name apart busybox sleep 100000").good();
    host.sh(&format!("kill {}", dev.id())).good();
    assert!(dev.wait().unwrap().success());
    host.until("! pgrep blixard");
}

fn a_start_leads_to_one_running_vm_even_if_the_agent_is_killed(host: Host) {
    for (i, delay_ms) in [0, 20, 50, 100, 200, 400, 800].into_iter().enumerate() {
        let name = format!("moment-{i}");
        // A restarted agent has no templates. Creating one takes a second boot, so only some VMs ask for it.
        let cold: &[&str] = if i % 3 == 0 { &[] } else { &["--cold"] };
        host.blixard(
            &[&["run", "-d", "--wait=none", "--name", &name], cold, &["busybox", "sleep", "100000"]].concat(),
        )
        .good();
        // This test varies the moment at which the agent is killed.
        std::thread::sleep(Duration::from_millis(delay_ms));
        kill_and_wait(host, "blixard-agent");
        host.wait_for("ready", &name).good();
        assert_eq!(host.pids("blixard-vmm").len(), 1, "one VMM for one VM");
        host.retry(&["rm", "-f", &name]);
        assert_no_traces();
    }
}
