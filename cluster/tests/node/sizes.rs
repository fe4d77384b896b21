//! Default sizes, disks that grow, and workloads that run out of memory.

use blixard_agent_api::Phase;
use blixard_agent_api::report::ReasonKind;
use blixard_api::VmId;
use blixard_tests::sim_agent::{Manner, SimAgent};
use blixard_vmm_api::guest::WorkloadExit;
use serde_json::{Value, json};

use crate::common::{Node, VMS, create, id};

const DEFAULTS: &str = "/v1/projects/default/defaults";
const QUOTA: &str = "/v1/projects/default/quota";
const VOLUMES: &str = "/v1/projects/default/volumes";

fn put(node: &Node, path: &str, body: Value) {
    let answer = node.ask("PUT", path, &[], body.to_string().as_bytes());
    assert_eq!(answer.status, 200, "{}", answer.text());
}

fn sizes(vm: &Value) -> [u64; 3] {
    ["vcpus", "memory_mib", "disk_mib"]
        .map(|name| vm["spec"][name].as_u64().unwrap_or_else(|| panic!("{vm}")))
}

fn reasons(node: &Node, action: &str) -> Vec<String> {
    let text = node.get("/v1/events").text();
    let events = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    events.filter(|event| event["action"] == action).map(|event| event["reason"].to_string()).collect()
}

#[test]
fn a_new_cluster_has_defaults_that_suit_its_hosts_and_quotas() {
    let node = Node::with_arguments(&["--small-defaults", "false"]);
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    for (host_mib, mib) in [(1000, 256), (2000, 512), (3900, 1024)] {
        agent.set_memory(host_mib);
        let expected = json!({"memory_mib": mib, "disk_mib": 4096});
        node.until("the default follows the host", || node.get(DEFAULTS).json()["effective"] == expected);
    }
    put(&node, QUOTA, json!({"vms": 4, "memory_mib": 2048, "disk_mib": 4096}));
    assert_eq!(node.get(DEFAULTS).json()["effective"], json!({"memory_mib": 512}));
}

#[test]
fn defaults_apply_to_what_is_new_and_not_stated() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    assert_eq!(sizes(&node.create(1, "old")), [1, 256, 1024]);
    put(&node, "/v1/cluster/defaults", json!({"vcpus": 2, "memory_mib": 600}));
    put(&node, DEFAULTS, json!({"memory_mib": 700, "disk_mib": 100}));
    assert_eq!(sizes(&node.create(2, "new")), [2, 700, 100]);
    assert_eq!(sizes(&node.post(VMS, &create(1, "old")).json()), [1, 256, 1024], "a repeated request");
    assert_eq!(sizes(&node.post("/v1/projects/default/jobs", &create(3, "job")).json()), [2, 700, 100]);
    assert_eq!(sizes(&node.post("/v1/projects/other/vms", &create(4, "other")).json()), [2, 600, 1024]);
    let mut stated = create(5, "stated");
    stated["spec"]["memory_mib"] = json!(256);
    assert_eq!(sizes(&node.post(VMS, &stated).json()), [2, 256, 100]);
    let volume = node.post(VOLUMES, &json!({"id": id(6), "name": "data"})).json();
    assert_eq!((&volume["size_mib"], &volume["grows"]), (&json!(100), &json!(true)));
    assert_eq!(node.ask("PUT", DEFAULTS, &[], br#"{"vcpus": 0, "disk_mib": 1}"#).details().len(), 2);
}

#[test]
fn disks_without_a_size_grow_within_the_quota_whatever_the_guest_reports() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let mut body = create(1, "db");
    let mounts =
        json!([{"volume": "free", "path": "/a"}, {"volume": "fixed", "path": "/b", "size_mib": 100}]);
    body["attachments"] = json!({ "mounts": mounts });
    assert_eq!(node.post(VMS, &body).status, 201);
    node.get(&format!("{VMS}/db?wait=ready"));
    let volume = |name: &str| node.get(&format!("{VOLUMES}/{name}")).json();
    let vm: VmId = id(1).parse().unwrap();
    let [free, fixed] =
        ["free", "fixed"].map(|name| volume(name)["id"].as_str().unwrap().parse::<VmId>().unwrap());
    let report = |filling: &[(VmId, u32)]| assert!(agent.happen(vm, |vm| vm.filling = filling.to_vec()));
    let has = |mib: u64| agent.wait_for_plan(|plan| plan.vms[0].volume.size_bytes == mib << 20).is_some();

    put(&node, QUOTA, json!({"disk_mib": 3000 + 2048 + 100}));
    report(&[(vm, 980), (free, 980), (fixed, 90)]);
    assert!(has(2048));
    node.until("the volume has grown", || volume("free")["size_mib"] == 2048);
    for lie in 0..20 {
        report(&[(vm, u32::MAX - lie), (fixed, u32::MAX)]);
        assert!(has(3000));
    }
    node.until("the refusal is an event", || !reasons(&node, "disk-full").is_empty());
    report(&[(vm, 2900)]);
    let refusals = reasons(&node, "disk-full");
    assert!(matches!(&refusals[..], [one] if one.contains("quota set --disk")), "{refusals:?}");
    put(&node, QUOTA, json!({"disk_mib": 6000 + 2048 + 100}));
    assert!(has(6000));
    let seen = node.get(&format!("{VMS}/db")).json();
    assert_eq!([&seen["generation"], &seen["start"], &volume("fixed")["size_mib"]], [1, 1, 100]);
    assert_eq!(node.post(VMS, &body).status, 200, "a repeated request");

    let measure = |mib: u64| {
        assert!(agent.happen(vm, |it| (it.filling, it.stored_mib) = (vec![(vm, 11_900)], vec![(vm, mib)])));
    };
    put(&node, QUOTA, json!({"disk_mib": 20_000 + 2048 + 100}));
    report(&[(vm, 5900)]);
    assert!(has(12_000));
    measure(70);
    node.until("the host contradicts the guest", || {
        reasons(&node, "disk-full").concat().contains("little data")
    });
    assert!(has(12_000));
    measure(9000);
    assert!(has(20_000));
}

#[test]
fn a_lack_of_memory_is_shown_with_the_command_that_helps() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "db");
    node.get(&format!("{VMS}/db?wait=ready"));
    agent.set_manner(Manner::Manual);
    let vm: VmId = id(1).parse().unwrap();
    assert!(agent.happen(vm, |vm| (vm.reason, vm.cause) =
        (Some("one is gone".into()), Some(ReasonKind::ProcessKilled))));
    node.until("the killed process is an event", || reasons(&node, "oom").len() == 1);
    assert!(agent.happen(vm, |vm| {
        (vm.phase, vm.workload) = (Phase::Stopped, Some(WorkloadExit::Signal(9)));
        (vm.reason, vm.cause) = (Some("it is out of memory".into()), Some(ReasonKind::WorkloadKilled));
    }));
    let seen = node.get(&format!("{VMS}/db?wait=stopped")).json();
    assert_eq!(seen["reason_code"], "out_of_memory");
    assert!(seen["reason"].to_string().contains("blixard update --memory 512M db"), "{seen}");
    node.until("the end is explained", || reasons(&node, "ended").concat().contains("out of memory"));
}
