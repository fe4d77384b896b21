//! The mesh forms, follows its nodes, and outlasts a node whose state is old or lost.

use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use blixard_netd_api::routing::{Entry, Key, PeerSpec};
use blixard_tests::sim_agent::{Manner, SimAgent, SimNetd};
use serde_json::{Value, json};

use super::recovery::{create_patiently, force_new_cluster};
use crate::common::Node;
use crate::common::three::{
    founder_with_agent_and, free_address, join_token, joined, leader_of, without_agents,
};

const UPDATE: &str = "/v1/cluster:update-mesh";
/// Time in which a node asks netd at least once.
const ROUND: Duration = Duration::from_millis(1200);

fn mesh(node: &Node) -> Value {
    node.get("/v1/cluster/mesh").json()
}

fn until_meshed(node: &Node) {
    node.until("both are in the mesh", || {
        [0, 1].iter().all(|at| mesh(node)["nodes"][*at]["in_mesh"] == true)
    });
}

fn routes(agent: &SimAgent) -> usize {
    agent.netd(|netd| netd.entries.keys().filter(|key| matches!(key, Key::Route(_))).count())
}

fn second_peer(agent: &SimAgent) -> Option<PeerSpec> {
    let Entry::Peer(peer) = agent.netd(|netd| netd.entries.get(&Key::Peer(2)).cloned())? else { return None };
    Some(peer)
}

fn pair(arguments: &[&str]) -> [(Node, SimAgent); 2] {
    let (one, first) = founder_with_agent_and(arguments);
    let two = joined("two", &join_token(&one));
    let second = SimAgent::start(&two.agent_socket(), Manner::Prompt).unwrap();
    until_meshed(&one);
    [(one, first), (two, second)]
}

#[test]
fn the_mesh_follows_a_node_that_joins_reboots_moves_and_leaves() {
    let [(one, first), (mut two, second)] = pair(&[]);
    assert_eq!(mesh(&one)["settings"]["encrypted"], true);
    create_patiently(&one, "one", 1, "a");
    create_patiently(&one, "two", 2, "b");
    one.until("each host has routes to the other VM", || (routes(&first), routes(&second)) == (2, 2));

    second.netd(|netd| *netd = SimNetd { key: [7; 32], ..SimNetd::default() });
    one.until("the new key is known", || second_peer(&first).unwrap().key == Some([7; 32]));
    assert_eq!(routes(&second), 2);

    assert!(two.terminate());
    two.configure(&["--address", &format!("127.0.0.2:{}", free_address().port())]);
    two.start();
    one.until("the new address is known", || {
        second_peer(&first).unwrap().endpoint.to_string() == "127.0.0.2"
    });
    until_meshed(&one);
    one.until("the log rests", || {
        let before = one.get("/v1/cluster").revision();
        std::thread::sleep(ROUND);
        one.get("/v1/cluster").revision() == before
    });

    assert!(one.delete("/v1/projects/default/vms/b?force=true").status < 300);
    one.until("the routes are gone", || routes(&first) == 0);
    assert_eq!(one.delete("/v1/nodes/two?force=true").status, 200);
    for agent in [&first, &second] {
        one.until("the tunnels are gone", || agent.netd(|netd| netd.entries.is_empty()));
    }
    assert_eq!(first.netd(|netd| netd.wholes), 1, "all later updates were differences");
}

#[test]
fn a_node_announces_its_new_address_to_a_leader_that_it_does_not_know() {
    let mut nodes = without_agents();
    let at = leader_of(&nodes);
    let mut moved = nodes.remove(at);
    moved.kill();
    nodes[0].until("another node leads", || nodes[0].post("/v1/join-tokens", &json!({})).status == 201);
    moved.configure(&["--address", &format!("127.0.0.2:{}", free_address().port())]);
    moved.start();
    moved.until("it gets the log again", || mesh(&moved)["nodes"][at]["endpoint"] == "127.0.0.2");
}

#[test]
fn a_change_that_cannot_work_is_refused_and_nothing_falls_back_to_plain_text() {
    let [(one, first), (_two, second)] = pair(&[]);
    second.netd(|netd| netd.lacks_wireguard = true);
    one.until("the cause is shown", || mesh(&one)["nodes"][1]["problem"] == "no WireGuard");
    assert_eq!(mesh(&one)["settings"]["encrypted"], true);
    one.until("the network is trusted", || one.post(UPDATE, &json!({"encrypted": false})).status == 200);
    until_meshed(&one);

    let (before, busy) = (mesh(&one)["settings"].take(), UdpSocket::bind(free_address()).unwrap());
    for (body, status, text) in [
        (json!({"encrypted": true}), 409, "node two has no WireGuard"),
        (json!({"vxlan_port": busy.local_addr().unwrap().port()}), 409, "is in use on node"),
        (json!({"range": "10.88.64.0/18"}), 409, "overlaps with"),
        (json!({"range": "8.8.0.0/18"}), 422, "private"),
        (json!({"range": "10.1.0.0/24"}), 422, "18 bits"),
        (json!({"wireguard_port": 53}), 422, "1024 to 32767"),
        (json!({"vxlan_port": before["wireguard_port"]}), 422, "different ports"),
    ] {
        let answer = one.post(UPDATE, &body);
        assert!(answer.status == status && answer.text().contains(text), "{body}: {}", answer.text());
    }
    assert_eq!(mesh(&one)["settings"], before);

    second.netd(|netd| netd.lacks_wireguard = false);
    one.until("encryption is possible", || one.post(UPDATE, &json!({"encrypted": true})).status == 200);
    until_meshed(&one);
    one.until("the key is known", || second_peer(&first).unwrap().key.is_some());
}

/// Copies the state while the node is stopped. Returns the folders of the state and of its copy.
fn back_up(node: &mut Node) -> [PathBuf; 2] {
    let folders = ["state", "backup"].map(|name| node.folder.path().join(name));
    assert!(node.terminate());
    assert!(Command::new("cp").arg("-a").args(&folders).status().unwrap().success());
    node.start();
    folders
}

#[test]
fn a_node_whose_state_is_lost_or_restored_keeps_routes_and_encryption() {
    let [(mut one, first), (mut two, second)] = pair(&["--trusted-network", "--lease", "300000"]);
    assert_eq!(mesh(&one)["settings"]["encrypted"], false);
    create_patiently(&one, "one", 1, "a");
    create_patiently(&one, "two", 2, "b");
    let [state, backup] = back_up(&mut one);
    one.until("the mesh is encrypted", || one.post(UPDATE, &json!({"encrypted": true})).status == 200);
    create_patiently(&one, "one", 3, "c");
    create_patiently(&one, "two", 4, "d");
    until_meshed(&one);
    one.until("both VMs have routes", || routes(&first) == 4);
    // The restored state learns of the newer VMs only from the plans that the agents have stored.
    for agent in [&first, &second] {
        agent.wait_for_plan(|plan| plan.vms.len() == 2).unwrap();
    }
    assert!(two.terminate() && one.terminate());
    let wholes = first.netd(|netd| netd.wholes);
    let is_untouched = || {
        std::thread::sleep(ROUND);
        first.netd(|netd| netd.wholes) == wholes
    };

    std::fs::remove_dir_all(&state).unwrap();
    one.start();
    assert!(is_untouched(), "the node has begun another cluster");
    assert!(one.terminate());

    std::fs::remove_dir_all(&state).unwrap();
    std::fs::rename(&backup, &state).unwrap();
    force_new_cluster(&mut one);
    one.until("the encryption is adopted", || mesh(&one)["settings"]["encrypted"] == true);
    assert!(is_untouched(), "the newer VM of the other host is unknown");
    two.start();
    one.until("the node routes again", || first.netd(|netd| netd.wholes) > wholes);
    assert_eq!(routes(&first), 4);
}

#[test]
fn a_restore_after_all_hosts_have_rebooted_keeps_encryption_scopes_services_and_addresses() {
    let [(mut one, first), (mut two, second)] = pair(&["--trusted-network", "--lease", "300000"]);
    let path = |rest: &str| format!("/v1/projects/default/{rest}");
    let publish = |node: &Node, name: &str, host: u16, scope: &str| {
        let body = json!({
            "spec": {"labels": {"app": "web"}},
            "attachments": {"ports": [{"host": host, "vm": 80, "scope": scope}]},
        });
        let answer = node.ask("PATCH", &path(&format!("vms/{name}")), &[], body.to_string().as_bytes());
        assert_eq!(answer.status, 200, "{}", answer.text());
    };
    create_patiently(&one, "one", 1, "a");
    create_patiently(&one, "two", 2, "b");
    publish(&one, "a", 28_080, "cluster");
    let [state, backup] = back_up(&mut one);

    one.until("the mesh is encrypted", || one.post(UPDATE, &json!({"encrypted": true})).status == 200);
    create_patiently(&one, "one", 3, "c");
    publish(&one, "a", 28_080, "host");
    publish(&one, "c", 28_081, "cluster");
    let spec = json!({"selector": {"app": "web"}, "ports": [{"host": 28_082, "vm": 80}]});
    assert_eq!(one.post(&path("services"), &json!({"name": "web", "spec": spec})).status, 201);
    assert!(one.ask("PUT", "/v1/address-pools/lan", &[], br#"{"ranges": ["203.0.113.9"]}"#).status < 300);
    assert_eq!(one.post(&path("addresses"), &json!({"service": "web"})).status, 200);
    first.wait_for_plan(|plan| plan.memo.contains("203.0.113.9")).unwrap();
    let seen = |node: &Node| {
        let [service, given] = ["services/web", "addresses"].map(|rest| node.get(&path(rest)).json());
        let (backends, given) = (service["backends"].as_array().map(Vec::len), &given["items"][0]);
        json!([service["spec"], service["addresses"], backends, given["address"], given["service"]])
    };
    let before = seen(&one);
    assert!(two.terminate() && one.terminate());
    for agent in [&first, &second] {
        agent.netd(|netd| *netd = SimNetd::default());
    }

    std::fs::remove_dir_all(&state).unwrap();
    std::fs::rename(&backup, &state).unwrap();
    force_new_cluster(&mut one);
    one.until("the host routes again", || first.netd(|netd| netd.entries.contains_key(&Key::Mesh)));
    assert!(first.netd(|netd| matches!(&netd.entries[&Key::Mesh], Entry::Mesh(mesh) if mesh.encrypted)));
    assert_eq!(seen(&one), before);
    two.start();
    let forwarded = |netd: &mut SimNetd| -> Vec<u16> {
        let port = |it: &Entry| if let Entry::Port(it) = it { Some(it.port.host) } else { None };
        netd.entries.values().filter_map(port).collect()
    };
    one.until("only the newer port answers on the other node", || second.netd(forwarded) == [28_081]);
}
