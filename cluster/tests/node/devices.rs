//! VMs with PCI devices of their hosts.

use blixard_tests::sim_agent::{Manner, Moves, SimAgent};
use serde_json::{Value, json};

use crate::common::port::{Port, token};
use crate::common::three::founder_with_agent;
use crate::common::{Answer, Node, VMS, create, id};
use crate::moves::{expect, second};
use crate::rights::put;

fn offer(node: &Node, (name, agent): (&str, &SimAgent), gpus: u32) {
    agent.offer_devices("gpu", gpus);
    let offered = || node.get(&format!("/v1/nodes/{name}")).json()["devices"]["gpu"]["offered"] == gpus;
    node.until("its devices are known", offered);
}

fn wanting(number: u128, name: &str, placement: Value) -> Value {
    let mut vm = create(number, name);
    vm["spec"]["placement"] = placement;
    vm
}

fn patch(node: &Node, vm: &str, body: &Value) -> Answer {
    node.ask("PATCH", &format!("{VMS}/{vm}"), &[], body.to_string().as_bytes())
}

#[test]
fn accelerators_become_devices_unless_a_node_counts_them_and_users_need_a_permission() {
    let (node, agent) = founder_with_agent();
    let gpu = || json!({"devices": {"gpu": 1}});
    expect(&node.post(VMS, &wanting(1, "a", gpu())), 507, "not enough free devices for gpu=1");
    offer(&node, ("one", &agent), 2);
    let created = node.post(VMS, &wanting(1, "a", json!({"accelerators": {"gpu": 1}}))).json();
    assert_eq!(created["spec"]["placement"]["devices"], json!({"gpu": 1}));
    assert_eq!(node.get(&format!("{VMS}/a?wait=ready")).status, 200);
    assert_eq!(json!(agent.plan().vms[0].devices), json!({"gpu": 1}));

    assert_eq!(node.ask("PUT", "/v1/nodes/one/policy", &[], br#"{"accelerators":{"gpu":1}}"#).status, 200);
    let counted = node.post(VMS, &wanting(2, "b", json!({"accelerators": {"gpu": 1}}))).json();
    assert_eq!((&counted["name"], &counted["spec"]["placement"]["devices"]), (&json!("b"), &Value::Null));
    assert_eq!(node.get("/v1/nodes/one").json()["devices"], json!({"gpu": {"offered": 2, "used": 1}}));
    for count in [0, 17] {
        expect(
            &node.post(VMS, &wanting(3, "c", json!({"devices": {"gpu": count}}))),
            422,
            "placement.devices",
        );
    }

    let (port, user) = (Port::of(&node), token(&node, "user", &json!({"role": "user"})));
    expect(&port.ask(&user, "POST", VMS, &wanting(3, "c", gpu()).to_string()), 403, "device:use");
    assert_eq!(port.ask(&user, "PATCH", &format!("{VMS}/a"), r#"{"spec":{"vcpus":2}}"#).status, 200);
    let permit = r#"permit (principal, action == Action::"device:use", resource);"#;
    assert_eq!(put(&node, "/v1/policies/p", permit).status, 200);
    assert_eq!(port.ask(&user, "POST", VMS, &wanting(3, "c", gpu()).to_string()).status, 201);
    let both = json!({"devices": {"gpu": 2}, "accelerators": {"gpu": 1}});
    expect(&node.post(VMS, &wanting(4, "d", both)), 422, "twice");
}

#[test]
fn a_count_of_zero_ends_counting_and_a_change_never_turns_devices_into_a_count() {
    let (node, agent) = founder_with_agent();
    offer(&node, ("one", &agent), 2);
    let count = |gpus: u32| {
        let policy = json!({"accelerators": {"gpu": gpus}}).to_string();
        assert_eq!(node.ask("PUT", "/v1/nodes/one/policy", &[], policy.as_bytes()).status, 200);
    };
    count(0);
    let created = node.post(VMS, &wanting(1, "a", json!({"accelerators": {"gpu": 1}}))).json();
    assert_eq!(created["spec"]["placement"]["devices"], json!({"gpu": 1}), "{created}");
    assert_eq!(node.get(&format!("{VMS}/a?wait=ready")).status, 200);
    assert_eq!(node.post(&format!("{VMS}/a:stop"), &json!({})).status, 200);
    assert_eq!(node.get(&format!("{VMS}/a?wait=stopped")).status, 200);

    count(4);
    // The first is what a client sends that does not know devices, the second what `update` sends.
    for (gpus, placement) in [
        (2, json!({"accelerators": {"gpu": 2}})),
        (1, json!({"accelerators": {"gpu": 1}, "devices": {"gpu": null}})),
    ] {
        let changed = patch(&node, "a", &json!({"spec": {"placement": placement}})).json();
        assert_eq!(changed["spec"]["placement"]["devices"], json!({"gpu": gpus}), "{changed}");
    }
}

#[test]
fn nothing_saves_the_memory_of_such_a_vm_and_its_devices_change_only_while_it_is_stopped() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    agent.offer_moves(Moves::Stuck);
    offer(&node, (node.name(), &agent), 2);
    let all = node.post(VMS, &wanting(1, "a", json!({"devices": {"gpu": u32::MAX}}))).json();
    assert_eq!(all["spec"]["placement"]["devices"], json!({"gpu": 2}));
    assert_eq!(node.get(&format!("{VMS}/a?wait=ready")).status, 200);
    expect(&node.post(&format!("{VMS}/a:fork"), &json!({"id": id(2)})), 409, "has devices of its host");
    expect(&node.ask("POST", &format!("{VMS}/a:suspend"), &[], b""), 409, "has devices of its host");
    expect(&patch(&node, "a", &json!({"attachments": {"idle_suspend_ms": 5000}})), 422, "cannot sleep");
    let fewer = json!({"spec": {"placement": {"devices": {"gpu": 1}}}});
    expect(&patch(&node, "a", &fewer), 409, "only while it is stopped");

    assert_eq!(node.post(&format!("{VMS}/a:stop"), &json!({})).status, 200);
    assert_eq!(node.get(&format!("{VMS}/a?wait=stopped")).status, 200);
    assert_eq!(node.post(VMS, &wanting(2, "b", json!({"devices": {"gpu": 1}}))).status, 201);
    expect(&node.post(&format!("{VMS}/a:start"), &json!({})), 507, "not enough free devices for gpu=2");
    assert_eq!(patch(&node, "a", &fewer).status, 200);
    assert_eq!(node.post(&format!("{VMS}/a:start"), &json!({})).status, 200);
}

#[test]
fn nodes_are_ranked_and_a_drain_restarts_such_a_vm_where_a_device_is_free() {
    let (one, agent) = founder_with_agent();
    agent.offer_moves(Moves::Stuck);
    let (_two, other) = second(&one, Moves::Stuck);
    offer(&one, ("one", &agent), 1);
    assert_eq!(one.ask("PUT", "/v1/nodes/one/policy", &[], br#"{"cost":7}"#).status, 200);
    let wanted = wanting(1, "a", json!({"devices": {"gpu": 1}}));
    let ranking = |vm: &Value| one.post(&format!("{VMS}?dry_run=true"), vm).json()["ranking"].clone();
    let (plain, with_gpu) = (ranking(&create(1, "a")), ranking(&wanted));
    assert_eq!(
        [&plain[0]["node"], &plain[0]["cost"], &plain[1]["cost"]],
        [&json!("two"), &json!(0), &json!(7)]
    );
    assert!(plain[0]["score"].as_i64().unwrap() > plain[1]["score"].as_i64().unwrap(), "{plain}");
    assert_eq!(
        with_gpu[1],
        json!({"node": "two", "cost": 0, "refused_by": "not enough free devices for gpu=1"})
    );
    let tenant = token(&one, "tenant", &json!({"role": "operator", "projects": ["default"]}));
    let body = create(1, "a").to_string();
    let hidden = Port::of(&one).ask(&tenant, "POST", &format!("{VMS}?dry_run=true"), &body).json();
    assert_eq!((&hidden["node"], &hidden["ranking"]), (&json!("two"), &Value::Null));

    assert_eq!(one.post(VMS, &wanted).json()["node"], "one");
    assert_eq!(one.get(&format!("{VMS}/a?wait=ready")).status, 200);
    let migrate = |restart: &str| {
        one.post(
            &format!("{VMS}/a:migrate?dry_run=true"),
            &json!({"id": id(9), "to": "two", "restart": restart}),
        )
    };
    one.until("both agents are known", || migrate("always").text().contains("not enough free devices"));
    offer(&one, ("two", &other), 1);
    expect(&migrate("never"), 409, "it has devices of its host");
    assert_eq!(one.post("/v1/nodes/one:drain", &json!({})).status, 200);
    let moving = || one.get(&format!("{VMS}/a")).json()["migration"].clone();
    one.until("it moves", || moving()["to"] == "two");
    assert_eq!(moving()["method"], "restart");
    assert_eq!(one.get("/v1/nodes/two").json()["devices"]["gpu"]["used"], 1);
}

#[test]
fn a_refusal_says_why_a_listed_device_of_the_wanted_kind_is_unusable() {
    const CAUSE: &str = "the host uses 0000:01:00.0 with the driver nouveau";
    let (one, agent) = founder_with_agent();
    let (_two, other) = second(&one, Moves::Stuck);
    let gpu = || json!({"devices": {"gpu": 1}});
    offer(&one, ("two", &other), 1);
    assert_eq!(one.post(VMS, &wanting(1, "a", gpu())).json()["node"], "two");
    assert_eq!(one.get(&format!("{VMS}/a?wait=ready")).status, 200);
    assert_eq!(one.post(&format!("{VMS}/a:stop"), &json!({})).status, 200);
    assert_eq!(one.get(&format!("{VMS}/a?wait=stopped")).status, 200);

    agent.set_unusable_device("disk", Some("0000:02:00.0 is in no IOMMU group"));
    offer(&one, ("one", &agent), 0);
    other.set_unusable_device("gpu", Some(CAUSE));
    offer(&one, ("two", &other), 0);
    let refusal = || one.post(VMS, &wanting(2, "b", gpu()));
    // Count and cause are two entries of the log.
    one.until("the cause is known", || refusal().text().contains(CAUSE));
    expect(&refusal(), 507, &format!("not enough free devices for gpu=1 (2); on two, {CAUSE}"));
    assert!(!refusal().text().contains("IOMMU group"));
    expect(&one.post(&format!("{VMS}/a:start"), &json!({})), 507, &format!("for gpu=1; {CAUSE}"));

    assert_eq!(one.post("/v1/nodes/two:cordon", &json!({})).status, 200);
    assert!(!refusal().text().contains(CAUSE), "a cordoned node would not take the VM anyway");
    assert_eq!(one.post("/v1/nodes/two:uncordon", &json!({})).status, 200);
    offer(&one, ("two", &other), 1);
    let both = one.post(VMS, &wanting(2, "b", json!({"devices": {"gpu": 1, "disk": 1}})));
    expect(&both, 507, "on one, 0000:02:00.0 is in no IOMMU group");
    assert!(!both.text().contains(CAUSE), "the node has a free GPU");

    offer(&one, ("two", &other), 0);
    other.set_unusable_device("gpu", None);
    one.until("the cause is gone", || !refusal().text().contains(CAUSE));
}
