//! Metrics, and the dashboard and the alert rules that use them, with a real Prometheus.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use blixard_agent_api::{Phase, Start};
use blixard_tests::patience::Patience;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_vmm_api::ExitReason;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::common::telemetry::{Collector, configured, metric, three_configured};
use crate::common::three::free_address;
use crate::common::{Node, VMS, id};
use crate::settings::{self, reload};

fn in_tree(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap().join(path)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(in_tree(path)).unwrap()
}

fn curl(url: &str, more: &[&str]) -> String {
    let output = Command::new("curl").args(["-s", "--noproxy", "*", url]).args(more).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn promtool(arguments: &[&str], input: impl Into<Stdio>) -> (bool, String) {
    let mut command = Command::new("promtool");
    let Output { status, stdout, stderr } =
        command.args(arguments).current_dir(in_tree("nix/monitoring")).stdin(input).output().unwrap();
    (status.success(), String::from_utf8([stdout, stderr].concat()).unwrap())
}

fn families(text: &str) -> BTreeSet<&str> {
    text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect()
}

/// The names of metrics in a text, without the endings of the series of a histogram.
fn named_metrics(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let names = words.filter(|word| word.starts_with("blixard_") || word.starts_with("process_"));
    let endings = ["_bucket", "_sum", "_count"];
    names.map(|name| endings.iter().find_map(|ending| name.strip_suffix(ending)).unwrap_or(name)).collect()
}

/// The file in which a service of the node's host counts its starts and panics.
fn runs_file(node: &Node, program: &str) -> PathBuf {
    let folder = node.agent_socket().with_file_name("runs");
    std::fs::create_dir_all(&folder).unwrap();
    folder.join(program)
}

struct Prometheus {
    process: Child,
    address: SocketAddr,
    _folder: TempDir,
}

impl Prometheus {
    /// Scrapes these addresses. It has our rules, which fire without their delays.
    fn start(targets: &[SocketAddr]) -> Self {
        let (folder, address) = (TempDir::new().unwrap(), free_address());
        let rules = read("nix/monitoring/alerts.yml");
        let rules: Vec<&str> = rules.lines().filter(|line| !line.trim().starts_with("for:")).collect();
        std::fs::write(folder.path().join("alerts.yml"), rules.join("\n")).unwrap();
        let settings = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
            "rule_files": ["alerts.yml"],
            "scrape_configs": [{"job_name": "blixard", "static_configs": [{"targets": targets}]}],
        });
        std::fs::write(folder.path().join("prometheus.yml"), settings.to_string()).unwrap();
        let process = Command::new("prometheus")
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data", "--log.level=warn"])
            .args(["--enable-feature=exemplar-storage", &format!("--web.listen-address={address}")])
            .current_dir(&folder)
            .spawn()
            .unwrap();
        Self { process, address, _folder: folder }
    }

    fn ask(&self, path: &str, query: &str) -> Value {
        let url = format!("http://{}/api/v1/{path}", self.address);
        serde_json::from_str(&curl(&url, &["--data-urlencode", &format!("query={query}")]))
            .unwrap_or_default()
    }

    fn has(&self, query: &str) -> bool {
        self.ask("query", query)["data"]["result"][0].is_object()
    }

    fn wait_for(&self, query: &str) {
        let mut patience = Patience::new(Duration::from_secs(60));
        while !self.has(query) {
            assert!(!patience.is_over(), "no result of {query}; targets: {}", self.ask("query", "up"));
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

fn firing(alert: &str) -> String {
    format!("ALERTS{{alertname=\"Blixard{alert}\",alertstate=\"firing\"}}")
}

/// Runs the query of each panel. Returns the titles of those without a result.
fn empty_panels(prometheus: &Prometheus) -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&read("nix/monitoring/dashboard.json")).unwrap();
    let mut empty = Vec::new();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "1m");
            let query = query.replace("$job", "blixard").replace("$instance", ".*").replace("$project", ".*");
            let answer = prometheus.ask("query", &query);
            assert_eq!(answer["status"], "success", "{query}: {answer}");
            if answer["data"]["result"][0].is_null() {
                empty.push(panel["title"].as_str().unwrap().to_owned());
            }
        }
    }
    empty
}

#[test]
fn prometheus_fills_the_dashboard_and_fires_alerts_when_a_cluster_breaks() {
    if !blixard_needs::program("prometheus") || !blixard_needs::program("curl") {
        return;
    }
    let (collector, addresses) = (Collector::start(None), [(); 3].map(|()| free_address()));
    let prometheus = Prometheus::start(&addresses);
    let mut all = three_configured(|at| {
        let traces = format!("[traces]\nendpoint = 'http://{}'", collector.address);
        format!("[metrics]\nlisten = '{}'\ninterval-ms = 500\ndevice-vms = 1\n{traces}", addresses[at])
    });
    let start = |at: usize| SimAgent::start(&all[at].node.agent_socket(), Manner::Prompt).unwrap();
    let mut agents: Vec<SimAgent> = (0..3).map(start).collect();
    let one = &all[0].node;
    std::fs::write(runs_file(one, "netd"), "1 0 0\n").unwrap();
    for number in 1..=3 {
        one.create(number, &format!("vm-{number}"));
        one.get(&format!("{VMS}/vm-{number}?wait=ready"));
    }
    prometheus.wait_for("count(rate(blixard_host_cpu_seconds_total[1m])) == 3");
    prometheus.wait_for("count(rate(blixard_vm_cpu_seconds_total[1m]) > 0) == 3");
    prometheus.wait_for("blixard_vm_device_histogram_count == 16");

    // Prometheus has an exemplar of a trace that the collector has.
    let exemplars = prometheus.ask("query_exemplars", r#"blixard_request_seconds_bucket{method="POST"}"#);
    let trace = exemplars["data"][0]["exemplars"][0]["labels"]["trace_id"].as_str().unwrap();
    let trace = u128::from_str_radix(trace, 16).unwrap().to_be_bytes();
    one.until("the trace is there", || collector.spans().iter().any(|found| found.span.trace_id == trace));

    // These need real VMs, devices of a real host, a registry or a failure.
    let unfilled = [
        "Time of starts",
        "Steps of starts, 99th percentile",
        "Most received by VMs",
        "Most sent by VMs",
        "Traffic of hosts",
        "Traffic of disks",
        "Time of pulls",
        "Server errors",
        "Circuit breakers that are not closed",
        "Calls without an answer",
    ];
    // A rate needs two scrapes of its series.
    let mut patience = Patience::new(Duration::from_secs(60));
    loop {
        let mut empty = empty_panels(&prometheus);
        empty.retain(|title| !unfilled.contains(&title.as_str()));
        if empty.is_empty() {
            break;
        }
        assert!(!patience.is_over(), "panels without a result: {empty:?}");
    }

    let alerts = ["VmStartsFailing", "NodeCrashed", "AgentDown", "NodeUnreachable", "NoLeader", "LeaseLost"];
    for alert in alerts {
        prometheus.wait_for(&format!("absent({})", firing(alert)));
    }
    for start in 2..=5 {
        let agent = agents.iter().find(|agent| !agent.plan().vms.is_empty()).unwrap();
        let failed = r#"sum(blixard_vm_starts_total{result="failed"})"#;
        agent.happen(agent.plan().vms[0].vm, |vm| {
            (vm.start, vm.phase, vm.guest_ready) = (Start(start), Phase::Failed, false);
        });
        prometheus.wait_for(&format!("{failed} == {}", start - 1));
    }
    prometheus.wait_for(&firing("VmStartsFailing"));
    all[1].node.kill();
    all[1].node.start();
    drop(agents.remove(0));
    all[2].node.kill();
    for alert in ["NodeCrashed", "AgentDown", "NodeUnreachable", "NodeDown"] {
        prometheus.wait_for(&firing(alert));
    }
    all[1].node.kill();
    for alert in ["NoLeader", "LeaseLost"] {
        prometheus.wait_for(&firing(alert));
    }
    prometheus.wait_for("sum(blixard_nodes{status='unknown'}) == 2 and sum(blixard_raft_has_leader) == 0");
    assert!(empty_panels(&prometheus).iter().any(|title| title == "Nodes up"));
}

#[test]
fn the_dashboard_has_sixty_panels_whose_rates_fit_the_scrape_interval_of_the_manual() {
    let dashboard: Value = serde_json::from_str(&read("nix/monitoring/dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let queries: Vec<&Vec<Value>> = panels.iter().filter_map(|panel| panel["targets"].as_array()).collect();
    assert!(queries.len() >= 60);
    let manual = read("docs/how-to/monitor.md");
    let scrape = manual.lines().find_map(|line| line.trim().strip_prefix("scrape_interval: ")).unwrap();
    // Otherwise Grafana assumes 15 s, and one late scrape leaves a gap in a rate.
    for query in queries.into_iter().flatten() {
        let has_rate = query["expr"].as_str().unwrap().contains("$__rate_interval");
        assert!(!has_rate || query["interval"] == scrape, "{query}");
    }
}

#[test]
fn the_alert_rules_pass_their_tests_and_each_has_a_runbook() {
    if !blixard_needs::program("promtool") {
        return;
    }
    for arguments in [["check", "rules", "alerts.yml"], ["test", "rules", "alerts.test.yml"]] {
        let (passed, output) = promtool(&arguments, Stdio::null());
        assert!(passed, "{output}");
    }
    let after = |path: &str, beginning: &str| -> Vec<String> {
        read(path).lines().filter_map(|line| Some(line.trim().strip_prefix(beginning)?.to_owned())).collect()
    };
    let alerts = after("nix/monitoring/alerts.yml", "- alert: ");
    assert_eq!(alerts, after("docs/runbooks.md", "## "));
    assert_eq!(alerts, after("nix/monitoring/alerts.test.yml", "- name: ")[1..]);
    let links = after("nix/monitoring/alerts.yml", "runbook: /usr/share/doc/blixard/runbooks.md#");
    assert_eq!(links, alerts.iter().map(|alert| alert.to_lowercase()).collect::<Vec<_>>());
}

#[test]
fn the_served_metrics_are_valid_and_are_those_that_the_manual_the_dashboard_and_the_alerts_name() {
    if !blixard_needs::program("promtool") || !blixard_needs::program("curl") {
        return;
    }
    let address = free_address();
    let one = configured("one", &format!("[metrics]\nlisten = '{address}'\ninterval-ms = 100"), &[]);
    let (node, _agent) = (&one.node, SimAgent::start(&one.node.agent_socket(), Manner::Prompt).unwrap());
    node.add_content();
    node.create(1, "web");
    let series = format!(r#"blixard_vm_memory_used_bytes{{name="web",project="default",vm="{}"}}"#, id(1));
    node.until("the VM has metrics", || metric(node, &series) == Some(f64::from(32 << 20)));
    let scrape = || curl(&format!("http://{address}/metrics"), &[]);
    // The node reads the counters of devices separately from the usage.
    node.until("its devices have metrics", || scrape().contains("blixard_vm_device_histogram_count{"));

    let text = scrape();
    let served = families(&text);
    assert!(served.len() >= 60);
    assert_eq!(served, named_metrics(&read("docs/reference/metrics.md")));
    for path in ["nix/monitoring/dashboard.json", "nix/monitoring/alerts.yml", "docs/runbooks.md"] {
        assert_eq!(named_metrics(&read(path)).difference(&served).next(), None, "{path}");
    }
    let file = node.folder.path().join("metrics");
    std::fs::write(&file, &text).unwrap();
    let (_, findings) = promtool(&["check", "metrics"], std::fs::File::open(file).unwrap());
    // Users have queries with these names.
    let linted: Vec<_> = findings.lines().filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(linted, ["blixard_agent_report_age_ms", "blixard_vm_device_histogram"], "{findings}");
    let age = |unit: &str| -> f64 {
        let name = format!("blixard_agent_report_age_{unit} ");
        text.lines().find_map(|line| line.strip_prefix(&name)).unwrap().parse().unwrap()
    };
    assert!((age("ms") - age("seconds") * 1000.0).abs() < 0.5);
    let other = curl(&format!("http://{address}/v1/nodes"), &[]);
    assert!(other.contains("serves only /metrics"), "{other}");
}

#[test]
fn a_vm_that_hangs_delays_neither_scrapes_nor_the_usage_of_vms() {
    let one = configured("one", "[metrics]\ninterval-ms = 100", &[]);
    let (node, agent) = (&one.node, SimAgent::start(&one.node.agent_socket(), Manner::Prompt).unwrap());
    agent.hang(id(1).parse().unwrap());
    node.add_content();
    node.create(1, "web");
    // The agent never answers about this VM, so these readings cannot have waited for it.
    let series = format!(r#"blixard_vm_cpu_seconds_total{{name="web",project="default",vm="{}"}}"#, id(1));
    node.until("there are ten readings", || metric(node, &series) >= Some(0.01));
    assert!(!node.get("/metrics").text().contains("blixard_vm_device_total{"));
}

#[test]
fn vms_are_not_read_without_scrapes() {
    let one = configured("one", "[metrics]\ninterval-ms = 100", &[]);
    let (node, _agent) = (&one.node, SimAgent::start(&one.node.agent_socket(), Manner::Prompt).unwrap());
    node.add_content();
    node.create(1, "web");
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    std::thread::sleep(std::time::Duration::from_secs(1));
    // The agent adds a millisecond for each reading.
    let series = format!(r#"blixard_vm_cpu_seconds_total{{name="web",project="default",vm="{}"}}"#, id(1));
    let before = metric(node, &series).unwrap();
    assert!(before < 0.008, "VMs were read before the first scrape: {before}");
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert!(metric(node, "blixard_usage_age_seconds").unwrap() < 1.5, "a scrape gets a new reading");
    let readings = (metric(node, &series).unwrap() - before) * 1000.0;
    assert!(readings < 20.0, "{readings} readings");
}

#[test]
fn a_reload_changes_how_vms_are_read_without_waiting_for_the_old_interval() {
    let (node, file) = settings::configured("metrics.interval-ms = 3600000");
    let _agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    node.until("the first reading is there", || metric(&node, "blixard_usage_age_seconds").is_some());
    node.add_content();
    node.create(1, "web");
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    let series = format!(r#"blixard_vm_cpu_seconds_total{{name="web",project="default",vm="{}"}}"#, id(1));
    assert_eq!(metric(&node, &series), None);

    let text = format!("[metrics]\ninterval-ms = 100\ndevice-vms = 0\nlisten = '{}'", free_address());
    let reloaded = reload(&node, &file, &text).json();
    assert_eq!(reloaded["applied"], json!(["metrics.device-vms", "metrics.interval-ms"]));
    assert_eq!(reloaded["refused"][0]["setting"], "metrics.listen");
    node.until("there are ten readings", || metric(&node, &series) >= Some(0.01));
    let left_out = || metric(&node, "blixard_vms_without_numbers");
    node.until("the devices are left out", || left_out() == Some(1.0));
    assert_eq!(reload(&node, &file, "[metrics]\ninterval-ms = 100\ndevice-vms = 1").status, 200);
    node.until("the devices are read", || left_out() == Some(0.0));
}

#[test]
fn starts_and_crashes_of_the_node_are_counted_across_its_runs() {
    let mut node = Node::alone();
    let counts =
        |node: &Node| ["starts", "crashes"].map(|what| metric(node, &format!("blixard_node_{what}_total")));
    assert!(node.terminate());
    node.start();
    assert_eq!(counts(&node), [Some(2.0), Some(0.0)]);
    node.kill();
    node.start();
    assert_eq!(counts(&node), [Some(3.0), Some(1.0)]);
}

#[test]
fn the_counts_of_other_services_are_exported_only_from_regular_files_with_valid_content() {
    let node = Node::alone();
    let samples = || -> Vec<String> {
        let text = node.get("/metrics").text();
        text.lines().filter(|line| line.starts_with("blixard_service_")).map(str::to_owned).collect()
    };
    assert_eq!(samples().first(), None);
    let [agent, guard, names, netd] = ["agent", "guard", "names", "netd"].map(|name| runs_file(&node, name));
    std::fs::write(&agent, "7 2 30\n").unwrap();
    std::os::unix::fs::symlink(&agent, guard).unwrap();
    nix::unistd::mkfifo(&names, nix::sys::stat::Mode::S_IRWXU).unwrap();
    std::fs::File::create(&netd).unwrap().set_len(1 << 36).unwrap();
    let expected = [
        r#"blixard_service_starts_total{program="agent"} 7"#,
        r#"blixard_service_panics_total{program="agent"} 2"#,
        r#"blixard_service_log_dropped_lines_total{program="agent"} 30"#,
    ];
    assert_eq!(samples(), expected);
    for content in ["", "1 0 0", "-1 0 0\n", "1 99999999999999999999 0\n", "1 0 0\nblixard_service_up 1\n"] {
        std::fs::write(&netd, content).unwrap();
        assert_eq!(samples(), expected, "{content:?}");
    }
}

#[test]
fn a_vmm_that_fails_after_its_guest_was_ready_is_counted_once() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "a");
    node.get(&format!("{VMS}/a?wait=ready"));
    let vm = agent.plan().vms[0].vm;
    let count = |reason: &str| metric(&node, &format!("blixard_vmm_failures_total{{reason=\"{reason}\"}}"));
    let panic = ExitReason::Internal { detail: "panic: on purpose".into() };
    agent.happen(vm, |vm| (vm.phase, vm.exit) = (Phase::Failed, Some(panic)));
    node.until("the panic is counted", || count("internal") == Some(1.0));
    // The next reports still contain the first VM.
    node.create(2, "b");
    node.get(&format!("{VMS}/b?wait=ready"));
    agent.happen(id(2).parse().unwrap(), |vm| {
        (vm.phase, vm.exit) = (Phase::Failed, Some(ExitReason::Forbidden { call: 59 }));
    });
    node.until("the forbidden call is counted", || count("forbidden") == Some(1.0));
    assert_eq!(count("internal"), Some(1.0));
}

#[test]
fn unknown_http_methods_share_one_time_series() {
    let node = Node::alone();
    for number in 0..20 {
        node.ask(&format!("X{number}"), "/v1/version", &[], b"");
    }
    let own = node.get("/metrics").text().matches(r#"blixard_request_seconds_count{method="X"#).count();
    assert_eq!(own, 0, "made-up methods that have a series of their own");
    let series = r#"blixard_request_seconds_count{method="other",route="/v1/version"}"#;
    assert_eq!(metric(&node, series), Some(20.0));
}

#[test]
fn the_address_for_metrics_tells_load_balancers_the_status_without_tls() {
    if !blixard_needs::program("curl") {
        return;
    }
    let address = free_address();
    let one = configured("one", &format!("[metrics]\nlisten = '{address}'"), &[]);
    let probe = || curl(&format!("http://{address}/health/ready"), &["-w", "%{http_code}"]).replace('\n', "");
    one.node.until("it is ready", || probe() == r#"{"status":"ready"}200"#);
    assert_eq!(one.node.ask("POST", "/v1/nodes/one:cordon", &[], b"").status, 200);
    assert_eq!(probe(), r#"{"status":"maintenance"}503"#);
}

#[test]
fn a_start_counts_as_failed_if_the_guest_resets_before_it_is_ready() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "a");
    node.get(&format!("{VMS}/a?wait=ready"));
    let vm = agent.plan().vms[0].vm;
    for (start, exit, result) in [(2, ExitReason::Reset, "failed"), (3, ExitReason::Killed, "stopped")] {
        agent.happen(vm, |vm| {
            (vm.start, vm.phase, vm.guest_ready, vm.exit) = (Start(start), Phase::Stopped, false, Some(exit));
        });
        let series = format!("blixard_vm_starts_total{{result=\"{result}\"}}");
        node.until("the start is counted", || metric(&node, &series) == Some(1.0));
    }
}
