//! `bench density`: its report, and that it removes all that it has created and nothing else.

use std::fs;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(1, a_run_writes_its_report_and_leaves_other_vms_alone),
    case!(1, small_guests_are_named_as_such),
    case!(1, a_signal_ends_the_run_with_a_report_and_without_leftovers),
    case!(1, the_next_run_removes_what_a_killed_one_has_left),
    case!(1, a_limit_ends_the_run_and_the_command_in_the_report_raises_it),
    case!(1, the_fall_of_the_available_memory_is_divided_among_the_vms),
    case!(1, the_run_ends_before_memory_is_short),
    case!(1, wrong_input_is_refused_and_leaves_nothing),
    case!(2, the_vms_run_on_the_local_node),
];

const PROJECT: &str = "blixard-bench";
/// The stand-in knows `sync`, but not `true`.
const BENCH: &str = "blixard bench density --image img --command sync --samples 2 --at-once 2 --idle 100ms";
/// A run that lasts until the test ends it.
const ENDLESS: &str = "--count 30 --steps 1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25";

fn report(folder: &str) -> Value {
    serde_json::from_slice(&fs::read(format!("{folder}/density.json")).unwrap()).unwrap()
}

fn counts(report: &Value) -> Vec<u64> {
    report["steps"].as_array().unwrap().iter().map(|step| step["vms"].as_u64().unwrap()).collect()
}

/// The names of everything that a run could create or remove.
fn objects(c: &Cluster) -> String {
    let lists = ["ps -a", "network ls", "image ls", "kernel ls", "volume ls"];
    lists.map(|list| c.good(format!("blixard -p {PROJECT} -o name {list}"))).join("\n")
}

/// Waits until a run has measured its first steps.
fn until_filling(c: &Cluster) {
    c.until("grep -q 'Beside 2 VMs' log");
}

/// Changes `MemAvailable` in the file that the tests have in place of `/proc/meminfo`.
fn set_available(mib: u64) {
    let at = fs::read_to_string("/run/meminfo").unwrap().find("MemAvailable").unwrap();
    let file = fs::File::options().write(true).open("/run/meminfo").unwrap();
    file.write_all_at(format!("MemAvailable: {:7} kB\n", mib << 10).as_bytes(), at as u64).unwrap();
}

fn a_run_writes_its_report_and_leaves_other_vms_alone(c: &Cluster) {
    let neighbour = c.in_project(PROJECT);
    c.run("--name db img serve");
    neighbour.run("--name blixard-density-mine --label blixard-density=blixard-density img serve");
    c.good("blixard exec db put /file orders");
    let (before, policy) = (objects(c), c.get("/v1/nodes/n1/policy"));

    let text = c.good(format!("{BENCH} --count 5 --steps 2 --dir out/new --note '<i>stand-in</i> & co'"));
    assert!(text.starts_with("VMS ") && text.contains("each p99 is the maximum"));

    let report = report("out/new");
    assert_eq!((counts(&report), &report["end"]["reason"]), (vec![0, 2, 5], &json!("count")));
    assert_eq!((&report["guests"]["kind"], &report["kvm"]), (&json!("linux"), &json!("a stand-in")));
    assert_eq!(report["hardware"]["memory_bytes"], 4u64 << 30);
    assert!(report["warnings"].to_string().contains("other VMs on the node: 2"));
    let number = |value: &Value| value.as_f64().unwrap();
    for step in report["steps"].as_array().unwrap() {
        for times in [&step["alone"], &step["at_once"]] {
            let samples: Vec<f64> = times["samples_ms"].as_array().unwrap().iter().map(number).collect();
            assert_eq!((samples.len(), &times["p99_is_maximum"]), (2, &json!(true)));
            assert_eq!(number(&times["p50_ms"]), samples[0].min(samples[1]));
            assert_eq!(number(&times["p99_ms"]), samples[0].max(samples[1]));
        }
        let ratio = number(&step["alone"]["p50_ms"]) / number(&report["steps"][0]["alone"]["p50_ms"]);
        assert!((number(&step["ratio_to_empty"]) - ratio).abs() < 1e-6);
        assert!(number(&step["starts_per_second"]) > 0.0 && number(&step["idle"]["host_cpu_percent"]) >= 0.0);
        let services = step["idle"]["by_service"].as_object().unwrap();
        assert_eq!(services.keys().collect::<Vec<_>>(), ["blixard-agent", "blixard-netd", "blixard-node"]);
        let memory: f64 = services.values().map(|service| number(&service["memory_bytes"])).sum();
        assert!(memory > 1e6 && memory == number(&step["idle"]["services"]["memory_bytes"]));
    }

    let [page, plot] = ["html", "svg"].map(|it| fs::read_to_string(format!("out/new/density.{it}")).unwrap());
    assert!(plot.starts_with("<svg") && plot.contains("&lt;i&gt;stand-in") && page.contains(&plot));
    assert!(page.contains("/dev/kvm says: a stand-in") && page.contains("4 GiB"));
    assert_eq!(page.matches("<svg").count(), 6);
    for foreign in ["<i>", "<script", "src=", "href="] {
        assert!(!page.contains(foreign), "{foreign}");
    }

    assert_eq!((objects(c), c.get("/v1/nodes/n1/policy"), c.vmm_count(1)), (before, policy, 2));
    c.has("db", "/file", "orders");
    assert_eq!((c.starts("db"), &neighbour.vm("blixard-density-mine")["phase"]), (1, &json!("running")));
}

fn small_guests_are_named_as_such(c: &Cluster) {
    let before = objects(c);
    let answer = c.shell(format!("{BENCH} --count 1 --guests small --dir out -o json"));
    assert!(answer.is_good && answer.all.contains("Warning: the VMs are small guests"));
    let report = report("out");
    assert_eq!(serde_json::from_str::<Value>(&answer.out).unwrap(), report);
    assert_eq!((counts(&report), &report["guests"]["kind"]), (vec![0, 1], &json!("small")));
    c.good("grep -q 'small guests' out/density.svg; grep -q 'Time until the VMM runs' out/density.html");
    assert_eq!(objects(c), before);
}

fn a_signal_ends_the_run_with_a_report_and_without_leftovers(c: &Cluster) {
    let before = objects(c);
    for (signal, code) in [(Signal::SIGINT, 130), (Signal::SIGTERM, 143)] {
        c.write("log", "");
        let mut run = c.spawn(format!("{BENCH} {ENDLESS} --dir {signal} 2>log"));
        until_filling(c);
        kill(Pid::from_raw(run.0.id().cast_signed()), signal).unwrap();
        until("the run has ended", || run.0.try_wait().unwrap().is_some());
        assert_eq!(run.0.wait().unwrap().code(), Some(code));
        let report = report(signal.as_str());
        assert!(report["end"]["reason"] == "interrupted" && counts(&report).starts_with(&[0, 1, 2]));
        assert_eq!((objects(c), c.vmm_count(1)), (before.clone(), 0));
    }
}

fn the_next_run_removes_what_a_killed_one_has_left(c: &Cluster) {
    let before = objects(c);
    for (guests, next) in [("small", "--clean"), ("linux", "--count 1 --dir out")] {
        c.write("log", "");
        let run = c.spawn(format!("{BENCH} {ENDLESS} --guests {guests} --dir killed 2>log"));
        until_filling(c);
        c.fails(format!("{BENCH} {next}"), "another `blixard bench density` runs on this host");
        drop(run);
        // The node may still carry out a request of the killed process.
        c.catch_up();
        assert_ne!(objects(c), before);
        c.says(format!("{BENCH} {next}"), "Objects of earlier runs that were removed");
        assert_eq!((objects(c), c.vmm_count(1)), (before.clone(), 0));
    }
    assert_eq!(report("out")["warnings"].as_array().unwrap().len(), 1, "the host was empty again");
}

fn a_limit_ends_the_run_and_the_command_in_the_report_raises_it(c: &Cluster) {
    c.good(format!("blixard quota set -p {PROJECT} --vms 5; blixard node set n1 --overcommit-memory 13"));
    let before = objects(c);
    c.good(format!("{BENCH} --count 6 --dir low || [ $? = 5 ]"));
    let low = report("low");
    // The node has room for four VMs, of which one holds the network and one is timed.
    assert_eq!((counts(&low), &low["end"]["reason"]), (vec![0, 2], &json!("limit")));
    assert!(low["steps"][1]["at_once"].is_null() && low["warnings"].to_string().contains("no room for 2"));
    assert_eq!((objects(c), &c.get("/v1/nodes/n1/policy")["memory_percent"]), (before, &json!(13)));

    c.good(low["end"]["suggestion"].as_str().unwrap());
    c.good(format!("{BENCH} --count 6 --dir raised"));
    let raised = report("raised");
    assert!(counts(&raised) == [0, 6] && raised["steps"][1]["at_once"].is_object());
}

fn the_fall_of_the_available_memory_is_divided_among_the_vms(c: &Cluster) {
    let mut run = c.spawn(format!("{BENCH} {ENDLESS} --dir out 2>log"));
    c.until("grep -q 'Beside 0 VMs' log");
    set_available(4000);
    // The step that is under way may have read the old amount.
    let next: usize = c.good("grep -c Beside log").parse::<usize>().unwrap() + 1;
    c.until(format!("grep -q 'Beside {next} VMs' log"));
    kill(Pid::from_raw(run.0.id().cast_signed()), Signal::SIGINT).unwrap();
    until("the run has ended", || run.0.try_wait().unwrap().is_some());
    let steps = &report("out")["steps"];
    assert!(steps[0]["memory_per_vm_bytes"].is_null());
    assert_eq!(steps[next]["memory_per_vm_bytes"], (96 << 20) / next);
}

fn the_run_ends_before_memory_is_short(c: &Cluster) {
    let before = objects(c);
    // The first amount is just above the half that the run leaves. The second is a danger for the host.
    for (mib, code, message) in [(2050, 0, "would exceed 50%"), (900, 5, "fell to 900")] {
        set_available(4096);
        c.write("log", "");
        // With a long idle time, only the watch over the memory can end the run.
        let command = if code == 0 { BENCH.into() } else { BENCH.replace("100ms", "1500ms") };
        let mut run = c.spawn(format!("{command} {ENDLESS} --dir {mib} 2>log"));
        c.until("grep -q 'Beside 0 VMs' log");
        c.until(format!("[ $(blixard -p {PROJECT} ps -q | wc -l) -ge 2 ]"));
        set_available(mib);
        until("the run has ended", || run.0.try_wait().unwrap().is_some());
        let end = &report(&mib.to_string())["end"];
        assert_eq!((run.0.wait().unwrap().code(), &end["reason"]), (Some(code), &json!("memory")));
        assert!(end["message"].as_str().unwrap().contains(message), "{end}");
        assert_eq!(objects(c), before);
    }
    set_available(300);
    c.fails(format!("{BENCH} --dir none"), "nothing was measured: more VMs would exceed");
}

fn wrong_input_is_refused_and_leaves_nothing(c: &Cluster) {
    let before = objects(c);
    for option in ["--count 0", "--memory-share 91", "--idle 0", "--steps 1,x", "--command ''", "--at-once 0"]
    {
        c.fails(format!("blixard bench density {option}"), "invalid value");
    }
    c.member("default", "viewer").fails(BENCH, "it is not at a local socket");
    let _forwarded = UnixListener::bind("other.sock").unwrap();
    c.fails(format!("{BENCH} -H $PWD/other.sock"), "instead of a local node");
    c.good("mkdir old; echo mine >old/density.html");
    c.fails(format!("{BENCH} --dir old"), "cannot write old/density.html: it exists");
    c.fails(format!("{BENCH} --dir old/density.html/below"), "name another folder");
    c.fails(format!("{BENCH} --memory 1M"), "memory_mib");
    c.fails(BENCH.replace("sync", "missing"), "`missing`: it has ended with code 127");
    c.fails(BENCH.replace("img", "'No Image'"), "No Image");
    c.good("blixard node cordon n1");
    c.fails(BENCH, "the node takes no more VMs");
    assert_eq!((objects(c), c.good("cat old/*; find . -name 'blixard-density-*'")), (before, "mine".into()));
}

fn the_vms_run_on_the_local_node(c: &Cluster) {
    c.good("blixard node set n2 --taint bench:no-schedule");
    c.on(2).catch_up();
    c.on(2).good(format!("{BENCH} --count 2 --dir out"));
    assert_eq!(report("out")["node"], "n2");
    c.until("grep -q 'VMM started' 2/agent.log");
    c.good("! grep -q 'VMM started' 1/agent.log");
}
