//! What VMs and hosts use, what happened to them, and logs by time.

use std::fs::File;
use std::io::BufReader;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use blixard_agent_api::{Epoch, HostPlan, Start};
use blixard_api::VmId;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_vmm_api::output::{OutputStream, OutputWriter};
use serde_json::{Value, json};

use crate::common::port::{Port, token};
use crate::common::three::{founder_with_agent, three};
use crate::common::{Node, VMS, create, id, read_chunk, read_head};

/// VMs of one node whose use is read in less than [`READ_MAX`].
const MANY: u128 = 1000;
const READ_MAX: Duration = Duration::from_millis(200);

fn names(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|vm| vm["name"].as_str().unwrap()).collect()
}

/// The events of a node as `NAME ACTION`.
fn events(node: &Node, query: &str) -> Vec<String> {
    let text = node.get(&format!("/v1/events{query}")).text();
    let event = |line: &str| {
        let event: Value = serde_json::from_str(line).unwrap();
        format!("{} {}", event["name"].as_str().unwrap(), event["action"].as_str().unwrap())
    };
    text.lines().map(event).collect()
}

#[test]
fn any_node_returns_the_usage_of_all_hosts_and_names_those_that_did_not_respond() {
    let mut nodes = three();
    let agents = [1, 2].map(|at| SimAgent::start(&nodes[at].agent_socket(), Manner::Prompt).unwrap());
    for (number, name, node) in [(1, "a", "two"), (2, "b", "three")] {
        let mut body = create(number, name);
        let here = json!([{"key": "node", "op": "equal", "value": node}]);
        body["spec"]["placement"] = json!({ "constraints": here });
        // A node has no room until it has found its agent.
        nodes[0].until("the VM is created", || nodes[0].post(VMS, &body).status == 201);
    }
    let stats = |query: &str| nodes[0].get(&format!("/v1/stats{query}")).json();
    nodes[0].until("both run", || stats("")["vms"].as_array().unwrap().len() == 2);
    // Requests that follow each other closely share one reading.
    let before = stats("?node=two");
    let cpu = |list: &Value| list["vms"][0]["cpu_us"].as_u64();
    nodes[0].until("there is a newer reading", || cpu(&stats("")) > cpu(&before));
    let after = stats("");
    assert_eq!((names(&before["vms"]), names(&after["vms"])), (vec!["a"], vec!["a", "b"]));
    assert_eq!(after["nodes"].as_array().unwrap().len(), 3);
    assert_eq!(after["unanswered"], json!([]));
    let [then, now] = [&before, &after].map(|list| list["vms"][0].clone());
    assert!(now["at_us"].as_u64() > then["at_us"].as_u64());
    assert_eq!((&now["node"], &now["memory_limit_bytes"]), (&json!("two"), &json!(256 << 20)));
    assert_eq!(stats("?project=other")["vms"], json!([]));
    assert_eq!(nodes[0].get("/v1/stats?node=nobody").status, 404);

    // A reading for the metrics has all counters, and a request may share it.
    nodes[0].until("only processor time is read", || {
        let vm = stats("?node=two&cpu_only=true")["vms"][0].clone();
        vm["cpu_us"].is_u64() && vm["read_bytes"].is_null()
    });
    let all = stats("?node=two")["vms"][0].clone();
    assert!(all["read_bytes"].is_u64(), "{all}");
    assert_eq!(all["at_us"].as_u64().unwrap() % 1000, 7, "it is the time at which this VM was read");

    // An agent without cgroups refuses the request. What it has reported is still there.
    agents[0].refuse_usage();
    nodes[0].until("the agent has refused", || stats("?node=two")["vms"][0]["cpu_us"].is_null());
    assert!(stats("?node=two")["vms"][0]["memory_bytes"].is_u64());
    assert_eq!(names(&stats("?node=two&cpu_only=true")["vms"]), ["a"]);

    nodes[2].kill();
    let left = nodes[0].get("/v1/stats").json();
    assert_eq!((names(&left["vms"]), &left["unanswered"]), (vec!["a"], &json!(["three"])));
}

#[test]
fn the_usage_of_a_thousand_vms_is_read_in_one_request() {
    let node = Node::alone();
    // The agent already runs them, so that no report is needed for each.
    let agent = SimAgent::start_with(&node.agent_socket(), Manner::Prompt, 1, HostPlan::default()).unwrap();
    node.add_content();
    node.until("the agent is known", || node.get("/v1/nodes/one").json()["room"].is_object());
    std::thread::scope(|scope| {
        for first in 0..8 {
            let node = &node;
            scope.spawn(move || {
                for number in (first..MANY).step_by(8) {
                    let mut body = create(number + 1, &format!("vm{number}"));
                    body["spec"]["disk_mib"] = json!(16);
                    assert_eq!(node.post(VMS, &body).status, 201);
                }
            });
        }
    });
    agent.wait_for_plan(|plan| plan.vms.len() as u128 == MANY).unwrap();
    let count = || node.get("/v1/stats").json()["vms"].as_array().unwrap().len() as u128;
    node.until("all run", || count() == MANY);
    let time = || {
        let begin = Instant::now();
        assert_eq!(node.get("/v1/stats").status, 200);
        begin.elapsed()
    };
    // Other tests may use the processors meanwhile.
    let best = (0..20).map(|_| time()).min().unwrap();
    eprintln!("the use of {MANY} VMs was read in {best:?}");
    assert!(best < READ_MAX, "{best:?}");
}

#[test]
fn all_nodes_have_the_same_events_and_keep_them_over_a_restart() {
    let mut nodes = three();
    let agent = SimAgent::start(&nodes[1].agent_socket(), Manner::Manual).unwrap();
    let mut body = create(1, "a");
    body["spec"]["placement"] = json!({"constraints": [{"key": "node", "op": "equal", "value": "two"}]});
    assert_eq!(nodes[0].post(VMS, &body).status, 201);
    agent.wait_for_plan(|plan| plan.vms.len() == 1).unwrap();
    let vm: VmId = id(1).parse().unwrap();
    agent.happen(vm, |vm| {
        (vm.epoch, vm.start, vm.phase, vm.guest_ready) =
            (Epoch(1), Start(1), blixard_agent_api::Phase::Running, true);
    });
    let expected = ["a created", "a placed", "a started", "a ready"];
    let of_vm = |node: &Node| {
        events(node, "").into_iter().filter(|event| event.starts_with("a ")).collect::<Vec<_>>()
    };
    for node in &nodes {
        node.until("it has the events", || of_vm(node) == expected);
    }
    let joined = events(&nodes[0], "").into_iter().filter(|event| event.ends_with(" joined"));
    assert_eq!(joined.collect::<Vec<_>>(), ["one joined", "two joined", "three joined"]);
    let all = nodes[2].get("/v1/events").text();
    // A killed node applies again what it had not stored. A terminated one has stored everything.
    nodes[2].kill();
    nodes[2].start();
    // Others may have noticed its absence, so there may be more by now.
    nodes[2].until("it has the events again", || nodes[2].get("/v1/events").text().starts_with(&all));
    assert!(nodes[2].terminate());
    nodes[2].start();
    nodes[2].until("it has the events again", || nodes[2].get("/v1/events").text().starts_with(&all));
}

#[test]
fn events_are_followed_and_selected_by_time_and_project() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let after = node.get("/v1/version").revision();
    let mut follow =
        BufReader::new(node.open("GET", &format!("/v1/events?follow=true&after={after}"), &[], 0));
    assert_eq!(read_head(&mut follow).0, 200);
    node.create(1, "a");
    let first = String::from_utf8(read_chunk(&mut follow).unwrap()).unwrap();
    assert!(first.contains("\"created\"") && first.contains(&id(1)), "{first}");
    node.get(&format!("{VMS}/a?wait=ready"));
    assert_eq!(events(&node, "?project=other&since_ms=1"), ["one joined", "img created"]);
    assert_eq!(events(&node, "?until_ms=1"), [""; 0]);
    assert_eq!(events(&node, "?since_ms=99999999999999"), [""; 0]);
    let wrong = node.get("/v1/events?since_ms=soon");
    assert_eq!((wrong.status, wrong.details()), (422, vec![("since_ms".into(), "bad_format".into())]));
}

#[test]
fn a_token_gives_access_only_to_usage_and_events_of_its_projects() {
    let (node, _agent) = founder_with_agent();
    for (number, project) in [(1, "a"), (2, "b")] {
        let path = format!("/v1/projects/{project}/vms");
        assert_eq!(node.post(&path, &create(number, &format!("web-{project}"))).status, 201);
        assert_eq!(node.get(&format!("{path}/web-{project}?wait=ready")).status, 200);
    }
    let port = Port::of(&node);
    let viewer = token(&node, "viewer", &json!({"role": "viewer", "projects": ["a"]}));
    let stats = port.ask(&viewer, "GET", "/v1/stats", "").json();
    assert_eq!((names(&stats["vms"]), &stats["nodes"]), (vec!["web-a"], &json!([])));
    let events = port.ask(&viewer, "GET", "/v1/events", "").text();
    assert!(events.contains("web-a") && events.contains("img"), "{events}");
    assert!(!events.contains("web-b") && !events.contains("\"subject\":\"node\""), "{events}");
}

#[test]
fn log_lines_have_timestamps_and_can_be_selected_by_time() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let mut body = create(1, "a");
    // As `blixard run` does for workloads with pipes.
    body["spec"]["cmdline"] = json!("blixard.streams=recorded");
    assert_eq!(node.post(VMS, &body).status, 201);
    node.get(&format!("{VMS}/a?wait=ready"));
    let path = node.folder.path().join("output.log");
    let file = File::options().read(true).write(true).create(true).truncate(true).open(&path).unwrap();
    let mut writer = OutputWriter::open(|into, at| file.read_at(into, at)).unwrap();
    for (time, line) in [(1000, "one\n"), (2000, "two\n"), (3000, "three\n")] {
        let pieces = [(OutputStream::Stdout, line.as_bytes())];
        writer.append(time, &pieces, &mut |from, at| file.write_all_at(from, at)).unwrap();
    }
    let vm = agent.plan().vms[0].vm;
    agent.set_output(vm, file);
    let console = node.folder.path().join("console.log");
    std::fs::write(&console, "kernel\n").unwrap();
    agent.set_log(vm, File::open(&console).unwrap());
    let text = |query: &str| node.get(&format!("{VMS}/a:logs{query}")).text();
    assert_eq!(text(""), "one\ntwo\nthree\n");
    assert_eq!(text("?since_ms=2000"), "two\nthree\n");
    assert_eq!(text("?since_ms=1000&until_ms=3000&tail=1"), "two\n");
    assert_eq!(text("?timestamps=true&tail=1"), "1970-01-01T00:00:03.000Z three\n");
    assert_eq!(text("?timestamps=true&stream=console"), " kernel\n", "a console has no times");
    assert_eq!(text("?since_ms=99999999999999&stream=console"), "", "written before");
}
