//! Named volumes and snapshots: their life, and their content through any node.

use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};

use crate::common::three::three;
use crate::common::{Answer, Node, VMS, create, id};

const VOLUMES: &str = "/v1/projects/default/volumes";

/// The start of a disk with an ext4 file system of 16 MiB: superblock with the number of blocks, their size
/// (1 KiB) and the magic number.
pub fn disk() -> Vec<u8> {
    let mut disk = vec![0; 16 << 20];
    disk[1024 + 4..1024 + 8].copy_from_slice(&(16_u32 << 10).to_le_bytes());
    disk[1024 + 0x38..1024 + 0x3a].copy_from_slice(&[0x53, 0xef]);
    disk[9 << 20] = 7;
    disk
}

fn volume(node: &Node, name: &str) -> Value {
    let answer = node.get(&format!("{VOLUMES}/{name}?wait=exists"));
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.json()
}

fn with_volume(number: u128, name: &str, mounts: &Value) -> Value {
    let mut body = create(number, name);
    body["attachments"] = json!({ "mounts": mounts });
    body
}

fn suggestion(answer: &Answer) -> String {
    answer.json()["suggestion"].as_str().unwrap_or_default().to_owned()
}

#[test]
fn the_refusal_of_a_volume_that_is_too_large_for_its_node_is_about_the_volume() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    // The host has 1 TiB, and volumes may have ten times that together.
    let huge: u64 = 16 << 20;
    let make = |number, name: &str, size_mib: u64| {
        node.post(VOLUMES, &json!({"id": id(number), "name": name, "node": "one", "size_mib": size_mib}))
    };
    assert_eq!(make(1, "small", 16).status, 201);
    let grown = node.post(&format!("{VOLUMES}/small:grow"), &json!({"size_mib": huge}));
    for refused in [make(2, "large", huge), grown] {
        assert_eq!(refused.status, 507, "{}", refused.text());
        assert_eq!(refused.json()["message"], "node one has no room for the volume: not enough disk");
    }
}

#[test]
fn a_volume_is_created_by_the_vm_that_names_it_and_stays_until_a_user_deletes_it() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    let mounts = json!([{ "volume": "pg_data", "path": "/data" }]);
    let made = node.post(VMS, &with_volume(1, "pg", &mounts));
    assert_eq!(made.status, 201, "{}", made.text());
    assert_eq!(made.json()["spec"]["placement"]["on_node_loss"], "wait");
    let data = volume(&node, "pg_data");
    assert_eq!((&data["exists"], &data["used_by"][0]["vm"]), (&json!(true), &json!("pg")));

    let second = node.post(VMS, &with_volume(2, "other", &mounts));
    assert_eq!((second.status, suggestion(&second).contains("blixard stop pg")), (409, true));
    let rm = || node.delete(&format!("{VOLUMES}/pg_data"));
    let refused = rm();
    assert_eq!((refused.status, suggestion(&refused).contains("blixard rm pg")), (409, true));
    node.delete(&format!("{VMS}/pg?force=true"));
    assert_eq!(node.get(&format!("{VMS}/pg?wait=gone")).status, 404);
    assert_eq!(agent.plan().volumes.len(), 1);
    assert_eq!(rm().status, 200);
    agent.wait_for_plan(|plan| plan.volumes.is_empty() && plan.removed.is_empty()).unwrap();
    assert_eq!(node.get(&format!("{VOLUMES}/pg_data")).status, 404);
}

#[test]
fn requests_with_a_key_are_done_once_and_those_about_an_older_volume_are_refused() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let body = json!({ "id": id(1), "name": "data", "node": node.name(), "labels": { "a": "b" } });
    let ask = |key: &str, method: &str, path: &str, body: &Value| {
        let headers = [("idempotency-key", key), ("content-type", "application/json")];
        node.ask(method, path, &headers, body.to_string().as_bytes())
    };
    let made = ask("k1", "POST", VOLUMES, &body);
    assert_eq!((made.status, ask("k1", "POST", VOLUMES, &body).json()), (201, made.json()));
    let grow = |size: u64| json!({ "size_mib": size });
    let path = format!("{VOLUMES}/data:grow");
    assert_eq!(ask("k2", "POST", &path, &grow(2048)).json()["generation"], 2);
    assert_eq!(ask("k2", "POST", &path, &grow(2048)).json()["generation"], 2);
    let headers = [("if-match", "1"), ("content-type", "application/json")];
    assert_eq!(node.ask("POST", &path, &headers, grow(4096).to_string().as_bytes()).status, 412);
    assert_eq!(ask("k3", "POST", &path, &grow(1024)).status, 409, "volumes do not shrink");

    for number in 2..5 {
        let made = node.post(VOLUMES, &json!({ "id": id(number), "name": format!("v{number}") }));
        assert_eq!(made.status, 201);
    }
    let page = node.get(&format!("{VOLUMES}?limit=3")).json();
    let next = node.get(&format!("{VOLUMES}?cursor={}", page["cursor"].as_str().unwrap())).json();
    assert_eq!(
        (page["items"][0]["name"].as_str(), next["items"][0]["name"].as_str()),
        (Some("data"), Some("v4"))
    );
    assert_eq!(node.get(&format!("{VOLUMES}?label=a=b")).json()["items"].as_array().unwrap().len(), 1);
}

#[test]
fn wrong_volumes_are_refused_with_all_reasons() {
    let (node, _agent) = Node::with_agent(Manner::Prompt);
    let wrong = node.post(VOLUMES, &json!({ "id": id(1), "name": "a/b", "size_mib": 1, "snapshot": true }));
    let expected = [("copy_of", "required"), ("name", "bad_format"), ("size_mib", "out_of_range")];
    assert_eq!(wrong.details(), expected.map(|(field, code)| (field.to_owned(), code.to_owned())));
    for mounts in [
        json!([{ "volume": "a", "path": "data" }]),
        json!([{ "volume": "a", "path": "/a/../b" }]),
        json!([{ "volume": "a", "path": "/proc/x" }]),
        json!([{ "volume": "a", "path": "/", "read_only": true }]),
        json!([{ "volume": "a", "path": "/a", "subpath": "../b" }]),
        json!([{ "volume": "a", "path": "/a" }, { "volume": "b", "path": "/a" }]),
        json!([{ "volume": "../a", "path": "/a" }]),
    ] {
        let answer = node.post(VMS, &with_volume(1, "vm", &mounts));
        assert_eq!(answer.status, 422, "{mounts}: {}", answer.text());
    }
    assert_eq!(node.get(VOLUMES).json()["items"], json!([]), "a refused VM leaves no volumes");
}

#[test]
fn a_volume_waits_for_the_first_report_of_its_node() {
    let node = Node::alone();
    let body = json!({ "id": id(1), "name": "data", "size_mib": 16, "import": true });
    let early = node.post(VOLUMES, &body);
    assert_eq!((early.status, suggestion(&early).contains("agents run")), (507, true), "{}", early.text());
    let _agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    node.until("the agent is known", || node.get("/v1/health").json()["agent"] == true);
    assert_eq!(node.post(VOLUMES, &body).status, 201);
}

#[test]
fn an_import_waits_until_the_agent_knows_its_volume() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    agent.miss_imports(3);
    let body = json!({ "id": id(1), "name": "data", "size_mib": 16, "import": true });
    assert_eq!(node.post(VOLUMES, &body).status, 201);
    let imported = node.ask("POST", &format!("{VOLUMES}/data:import"), &[], &disk());
    assert_eq!(imported.status, 200, "{}", imported.text());
    assert!(node.post(&format!("{VOLUMES}/data:export"), &json!({})).body == disk());
}

#[test]
fn a_disk_is_imported_exported_copied_and_restored_through_any_node() {
    let nodes = three();
    let agents: Vec<SimAgent> =
        nodes.iter().map(|node| SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap()).collect();
    let body = json!({ "id": id(1), "name": "data", "node": "three", "size_mib": 16, "import": true });
    assert_eq!(nodes[0].post(VOLUMES, &body).status, 201);
    let path = format!("{VOLUMES}/data:import");
    let text = nodes[0].ask("POST", &path, &[], &[b'x'; 10_000]);
    assert_eq!((text.status, text.text().contains("ext4")), (422, true), "{}", text.text());
    let larger = [disk(), vec![0]].concat();
    assert_eq!(nodes[0].ask("POST", &path, &[], &larger).status, 413);
    let imported = nodes[0].ask("POST", &path, &[], &disk());
    assert_eq!(imported.status, 200, "{}", imported.text());
    assert_eq!(volume(&nodes[1], "data")["node"], "three");

    let snapshot = json!({ "id": id(2), "name": "a", "copy_of": { "volume": "data" }, "snapshot": true });
    let made = nodes[0].post(VOLUMES, &snapshot);
    assert_eq!((made.status, &made.json()["name"]), (201, &json!("data@a")), "{}", made.text());
    volume(&nodes[1], "data@a");
    let exported = nodes[1].post(&format!("{VOLUMES}/data@a:export"), &json!({}));
    assert_eq!(exported.status, 200);
    assert!(exported.body == disk(), "{} bytes", exported.body.len());
    let again = nodes[0].ask("POST", &path, &[], &disk());
    assert_eq!(again.status, 409, "it has content already");

    let mut vm = create(3, "web");
    let there = json!([{ "key": "node", "op": "equal", "value": "three" }]);
    vm["spec"]["placement"] = json!({ "constraints": there });
    assert_eq!(nodes[0].post(VMS, &vm).status, 201);
    nodes[0].until("it runs", || nodes[0].get(&format!("{VMS}/web")).json()["phase"] == "running");
    let restore = || nodes[0].post(&format!("{VOLUMES}/data@a:restore"), &json!({ "vm": "web" }));
    let runs = restore();
    assert_eq!((runs.status, suggestion(&runs)), (409, "blixard stop web".to_owned()));
    nodes[0].post(&format!("{VMS}/web:stop"), &json!({}));
    assert_eq!(nodes[0].get(&format!("{VMS}/web?wait=stopped")).json()["phase"], "stopped");
    assert_eq!(restore().status, 200);
    let expected = (id(2).parse().unwrap(), id(3).parse().unwrap());
    assert_eq!(agents[2].restored(), [expected]);
}

#[test]
fn a_vm_is_placed_where_its_volume_is() {
    let nodes = three();
    let _agents: Vec<SimAgent> =
        nodes.iter().map(|node| SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap()).collect();
    for (number, name, node) in [(1, "a", "two"), (2, "b", "three")] {
        let made = nodes[0].post(VOLUMES, &json!({ "id": id(number), "name": name, "node": node }));
        assert_eq!(made.status, 201, "{}", made.text());
    }
    let a = json!({ "volume": "a", "path": "/a" });
    let vm = nodes[0].post(VMS, &with_volume(3, "vm", &json!([a])));
    assert_eq!((vm.status, &vm.json()["node"]), (201, &json!("two")), "{}", vm.text());
    let both = nodes[0].post(VMS, &with_volume(4, "both", &json!([a, { "volume": "b", "path": "/b" }])));
    assert_eq!(both.status, 409);
    assert!(
        both.text().contains("is on node two") && suggestion(&both).contains("volume move b --node two"),
        "{}",
        both.text()
    );
    let removed = nodes[0].delete("/v1/nodes/two");
    assert_eq!(removed.status, 409, "{}", removed.text());
}
