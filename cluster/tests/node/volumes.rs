//! Volumes in plans, and kept volumes, which any node lists, deletes and attaches.

use std::time::{Duration, Instant};

use crate::common::three::{three, without_agents};
use crate::common::{Answer, Node, VMS, create};
use blixard_agent_api::{Epoch, KeptDisk};
use blixard_api::{ProjectName, VmId};
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};

fn id(number: u128) -> VmId {
    VmId::from_parts(1_795_000_000_000, number)
}

#[test]
fn an_agent_with_another_protocol_keeps_its_plan_and_its_lease_and_the_node_says_so() {
    let nodes = without_agents();
    let (node, agent) = (&nodes[1], SimAgent::start(&nodes[1].agent_socket(), Manner::Prompt).unwrap());
    node.until("the agent has a lease", || agent.lease().is_some());
    agent.set_other_protocol(true);
    let says_so = || node.get("/v1/health").json()["problems"].to_string().contains("different versions");
    node.until("the node names the cause", says_so);
    let (plans, lease) = (agent.plans_received(), agent.lease());
    node.until("the lease is renewed", || agent.lease() > lease);
    assert_eq!(agent.plans_received(), plans);
    agent.set_other_protocol(false);
    node.until("the restarted agent gets its plan", || agent.plans_received() > plans && !says_so());
}

#[test]
fn a_plan_lists_deleted_vms_until_nothing_of_them_is_left() {
    let (node, agent) = Node::with_agent(Manner::Manual);
    node.create(1, "a");
    agent.wait_for_plan(|plan| plan.vms.len() == 1).unwrap();
    assert_eq!(node.delete(&format!("{VMS}/a?force=true")).status, 202);
    let plan = agent.wait_for_plan(|plan| plan.vms.is_empty()).unwrap();
    assert_eq!(plan.removed, [id(1)]);
    assert_eq!(plan.removed_projects[&id(1)], "default");
    agent.finish_removals();
    assert_eq!(node.get(&format!("{VMS}/a?wait=gone")).status, 404);
    agent.wait_for_plan(|plan| plan.removed.is_empty()).unwrap();
}

#[test]
fn a_removal_that_keeps_the_disk_is_not_undone_by_another() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "a");
    assert_eq!(node.get(&format!("{VMS}/a?wait=ready")).json()["phase"], "running");
    agent.set_manner(Manner::Manual);
    for (query, status) in
        [("keep_disk=yes", 422), ("keep_disk=stays", 409), ("force=true&keep_disk=stays", 202)]
    {
        assert_eq!(node.delete(&format!("{VMS}/a?{query}")).status, status, "{query}");
    }
    assert_eq!(node.delete(&format!("{VMS}/a")).status, 202);
    let plan = agent.wait_for_plan(|plan| plan.vms.is_empty()).unwrap();
    assert!(plan.removed.is_empty() && plan.keep.contains_key(&id(1)), "{plan:?}");
}

/// A kept disk with this number, of the VM `web` with the number `vm`.
pub fn kept_disk(number: u128, vm: u128) -> KeptDisk {
    KeptDisk {
        id: id(number),
        vm: id(vm),
        name: "web".into(),
        project: ProjectName::default(),
        epoch: Epoch(1),
        size_bytes: 1 << 30,
        since_ms: 5,
        went_back: false,
        image: None,
        vm_removed: false,
        diverged: false,
        shared: false,
    }
}

#[test]
fn kept_volumes_of_all_nodes_are_listed_deleted_and_attached_at_any_node() {
    let nodes = three();
    let agent = SimAgent::start(&nodes[2].agent_socket(), Manner::Prompt).unwrap();
    let _other = SimAgent::start(&nodes[1].agent_socket(), Manner::Prompt).unwrap();
    for (number, vm) in [(100, 1), (200, 7)] {
        agent.keep(kept_disk(number, vm));
    }
    let volumes = |path: &str| nodes[0].get(&format!("/v1/volumes{path}")).json();
    nodes[0].until("they are listed", || volumes("")["items"].as_array().is_some_and(|all| all.len() == 2));
    let list = volumes("");
    assert_eq!(list["unanswered"], json!([]));
    let first = &list["items"][0];
    assert_eq!((&first["node"], &first["vm_name"]), (&json!("three"), &json!("web")));
    assert!(first["reason"].as_str().unwrap().contains("does not know"), "{list}");
    assert_eq!((volumes("?node=one")["items"].clone(), volumes("?node=three")), (json!([]), list));
    assert_eq!(nodes[0].get("/v1/volumes?node=nobody").status, 404);

    let attach = |vm: &str| nodes[0].post(&format!("/v1/volumes/{}:attach", id(100)), &json!({ "vm": vm }));
    let make = |number, name: &str, node: &str| {
        let mut body: Value = create(number, name);
        let here = json!([{"key": "node", "op": "equal", "value": node}]);
        body["spec"]["placement"] = json!({ "constraints": here });
        let made = nodes[0].post(VMS, &body);
        assert_eq!(made.status, 201, "{}", made.text());
    };
    make(2, "here", "three");
    make(3, "there", "two");
    nodes[0].until("it runs", || nodes[0].get(&format!("{VMS}/here")).json()["phase"] == "running");
    let runs = attach("here");
    assert_eq!((runs.status, &runs.json()["suggestion"]), (409, &json!("blixard stop here")));
    let elsewhere = attach("there");
    assert!(elsewhere.text().contains("on node three, the VM \\\"there\\\" on two"), "{}", elsewhere.text());
    nodes[0].post(&format!("{VMS}/here:stop"), &json!({}));
    assert_eq!(nodes[0].get(&format!("{VMS}/here?wait=stopped")).json()["phase"], "stopped");
    let attached = attach("here");
    assert_eq!(attached.status, 200, "{}", attached.text());
    assert_eq!(agent.attached(), [(id(100), id(2))]);

    let other = format!("/v1/volumes/{}", id(200));
    assert_eq!(nodes[1].delete(&other).status, 200);
    nodes[1].until("it is gone", || volumes("")["items"] == json!([]));
    let gone = nodes[1].delete(&other);
    assert_eq!((gone.status, &gone.json()["suggestion"]), (404, &json!("blixard volume ls")));
}

#[test]
fn a_kept_disk_can_become_the_named_volume_that_it_was() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    for (number, was, epoch) in [(100, 50, 0), (101, 51, 1)] {
        agent.keep(KeptDisk {
            id: id(number),
            vm: id(was),
            name: "data".into(),
            project: ProjectName::default(),
            epoch: Epoch(epoch),
            size_bytes: 64 << 20,
            since_ms: 5,
            went_back: false,
            image: None,
            vm_removed: false,
            diverged: false,
            shared: false,
        });
    }
    let listed = || node.get("/v1/volumes").json()["items"].as_array().map_or(0, Vec::len);
    node.until("they are listed", || listed() == 2);
    let adopt = |number, body: &Value| node.post(&format!("/v1/volumes/{}:adopt", id(number)), body);
    let of_vm = adopt(101, &json!({}));
    assert_eq!(of_vm.status, 409, "{}", of_vm.text());
    assert!(of_vm.json()["suggestion"].as_str().unwrap().contains("blixard volume attach"));
    assert_eq!(adopt(100, &json!({ "name": "a/b" })).status, 422);
    let adopted = adopt(100, &json!({})).json();
    assert_eq!(
        (&adopted["id"], &adopted["name"], &adopted["size_mib"]),
        (&json!(id(50)), &json!("data"), &json!(64))
    );
    // The agent must not create an empty one if it has lost the data meanwhile.
    agent
        .wait_for_plan(|plan| {
            plan.volumes.iter().any(|volume| volume.id.untyped() == id(50) && volume.exists)
        })
        .unwrap();
}

/// A kept disk that was a named volume of the project `shop`.
fn kept_in_shop(number: u128, name: &str) -> KeptDisk {
    KeptDisk {
        id: id(number),
        vm: id(number + 100),
        name: name.into(),
        project: "shop".into(),
        epoch: Epoch(0),
        size_bytes: 64 << 20,
        since_ms: 5,
        went_back: false,
        image: None,
        vm_removed: false,
        diverged: false,
        shared: false,
    }
}

#[test]
fn a_kept_disk_shows_its_project_and_moves_to_the_project_that_adopts_it() {
    let nodes = three();
    let agent = SimAgent::start(&nodes[2].agent_socket(), Manner::Prompt).unwrap();
    for (number, name) in [(100, "near"), (101, "far"), (102, "left")] {
        agent.keep(kept_in_shop(number, name));
    }
    let project = |index: usize| nodes[0].get("/v1/volumes").json()["items"][index]["project"].clone();
    nodes[0].until("they are listed", || project(2) == "shop");
    for (node, number) in [(&nodes[2], 100), (&nodes[0], 101)] {
        let adopted = node.post(&format!("/v1/volumes/{}:adopt", id(number)), &json!({}));
        assert_eq!(adopted.status, 201, "{}", adopted.text());
    }
    nodes[0].until("they have moved", || [0, 1, 2].map(project) == ["default", "default", "shop"]);
    let plan = agent.wait_for_plan(|plan| plan.volumes.len() == 2).unwrap();
    assert!(plan.volumes.iter().all(|volume| volume.project == "default"));

    // The agent protects a disk with a project, so its id is free.
    let new = nodes[0].post("/v1/projects/default/volumes", &json!({ "id": id(202), "name": "new" }));
    assert_eq!(new.status, 201, "{}", new.text());
}

#[test]
fn a_kept_disk_stays_in_its_project_if_the_request_to_adopt_it_is_refused() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    for number in [100, 101] {
        agent.keep(kept_in_shop(number, "data"));
    }
    let project = |index: usize| node.get("/v1/volumes").json()["items"][index]["project"].clone();
    node.until("they are listed", || project(1) == "shop");
    let taken = node.post("/v1/projects/default/volumes", &json!({ "id": id(1), "name": "data" }));
    assert_eq!(taken.status, 201, "{}", taken.text());
    let adopt = |number, body: Value| node.post(&format!("/v1/volumes/{}:adopt", id(number)), &body).status;
    assert_eq!(adopt(100, json!({})), 409);
    // A report that shows the second request would show the first one too.
    assert_eq!(adopt(101, json!({ "name": "free" })), 201);
    node.until("the second disk has moved", || project(1) == "default");
    assert_eq!(project(0), "shop");
}

#[test]
fn no_new_volume_vm_or_fork_gets_a_kept_disk_without_a_project_by_its_id() {
    const VOLUMES: &str = "/v1/projects/default/volumes";
    let (node, agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "web");
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    for (number, was, epoch) in [(100, 50, 0), (101, 51, 1), (102, 1, 1)] {
        agent.keep(KeptDisk {
            id: id(number),
            vm: id(was),
            name: "old".into(),
            project: ProjectName::default(),
            epoch: Epoch(epoch),
            size_bytes: 64 << 20,
            since_ms: 5,
            went_back: false,
            image: None,
            vm_removed: false,
            diverged: false,
            shared: false,
        });
    }
    node.until("they are listed", || node.get("/v1/volumes").json()["items"][2].is_object());
    for number in [50, 51, 100] {
        for refused in [
            node.post(VOLUMES, &json!({ "id": id(number), "name": "new" })),
            node.post(VMS, &create(number, "new")),
            node.post(&format!("{VMS}/web:fork"), &json!({ "id": id(number) })),
        ] {
            assert_eq!(refused.status, 409, "{}", refused.text());
            assert!(refused.text().contains("belongs to a kept disk"), "{}", refused.text());
        }
    }
    let repeated = node.post(VMS, &create(1, "web"));
    assert!(repeated.status < 300, "{}", repeated.text());
    assert_eq!(node.post(VOLUMES, &json!({ "id": id(52), "name": "new" })).status, 201);
}

#[test]
fn a_copy_cannot_have_the_id_of_a_disk_in_a_snapshot_with_memory() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    node.create(1, "web");
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    agent.set_manner(Manner::Manual);
    assert_eq!(node.post(&format!("{VMS}/web:fork"), &json!({ "id": id(2), "suspended": true })).status, 201);
    let plan = agent.wait_for_plan(|plan| plan.vms.iter().any(|vm| vm.fork.is_some())).unwrap();
    let snapshot = plan.vms.iter().find_map(|vm| vm.fork).unwrap().snapshot;
    for taken in [snapshot, VmId::from_u128(snapshot.to_u128() ^ (1 << 64))] {
        let copy = json!({ "id": taken, "name": "copy", "copy_of": { "vm": "web" } });
        let refused = node.post("/v1/projects/default/volumes", &copy);
        assert_eq!((refused.status, &refused.json()["suggestion"]), (409, &json!("choose a new id")));
    }
}

#[test]
fn a_watch_of_kept_disks_waits_for_a_change_and_continues_after_a_restart() {
    let (mut node, agent) = Node::with_agent(Manner::Prompt);
    let keep = |number| agent.keep(kept_disk(number, number + 100));
    let after =
        |seen: &Answer| format!("/v1/volumes?after={}", seen.header("etag").unwrap().trim_matches('"'));
    let count = |list: &Answer| list.json()["items"].as_array().unwrap().len();
    let waiting = node.open("GET", &after(&node.get("/v1/volumes")), &[], 0);
    keep(1);
    let one = Answer::read(waiting);
    assert_eq!(count(&one), 1);

    node.kill();
    node.start();
    node.until("its agent has reported", || count(&node.get("/v1/volumes")) == 1);
    let begin = Instant::now();
    let same = node.get(&format!("{}&timeout_ms=200", after(&one)));
    assert!(begin.elapsed() >= Duration::from_millis(200), "nothing has changed");
    assert_eq!((same.status, same.header("etag")), (200, one.header("etag")));
    keep(2);
    assert_eq!(count(&node.get(&after(&one))), 2);
}
