//! A cluster of three nodes.

use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Mutex;

use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};

use super::Node;

/// An address on which nothing listens, and which no other test gets. Its port is below Linux's ephemeral
/// ports, because the kernel could give one of those to another test while the node is not running.
pub fn free_address() -> SocketAddr {
    static CLAIMED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut claimed = CLAIMED.lock().unwrap();
    loop {
        let Some(port) = claimed.next() else {
            *claimed = blixard_tests::ports::claim().unwrap();
            continue;
        };
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        // This socket does not listen, because a child of another test may hold a copy until its exec.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        if socket.bind(address).is_ok() {
            return address;
        }
    }
}

pub fn join_token(node: &Node) -> String {
    let answer = node.post("/v1/join-tokens", &json!({}));
    assert_eq!(answer.status, 201, "{}", answer.text());
    answer.json()["token"].as_str().unwrap().to_owned()
}

/// A node that creates a cluster which others can join.
pub fn founder(zone: &str) -> Node {
    founder_with(zone, &[])
}

/// The same with an agent, an image `img` and a kernel.
pub fn founder_with_agent() -> (Node, SimAgent) {
    founder_with_agent_and(&[])
}

/// The same with these additional arguments.
pub fn founder_with_agent_and(more: &[&str]) -> (Node, SimAgent) {
    let node = founder_with("one", more);
    let agent = SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap();
    node.add_content();
    node.until("its room is known", || node.get("/v1/nodes/one").json()["room"].is_object());
    (node, agent)
}

fn founder_with(zone: &str, more: &[&str]) -> Node {
    let address = free_address().to_string();
    let label = format!("zone={zone}");
    let arguments = [&["--address", &address, "--label", &label], more].concat();
    let node = Node::named("one", &[], &arguments);
    node.until("its address is known", || node.get("/v1/nodes/one").json()["address"] == *address);
    node
}

pub fn joined(name: &str, token: &str) -> Node {
    joined_with(name, token, &[])
}

fn joined_with(name: &str, token: &str, more: &[&str]) -> Node {
    let (address, label) = (free_address().to_string(), format!("zone={name}"));
    let arguments = [&["--address", &address, "--label", &label, "--join", token], more].concat();
    Node::named(name, &[], &arguments)
}

pub fn voters(node: &Node) -> Vec<Value> {
    node.get("/v1/cluster").json()["voters"].as_array().unwrap().clone()
}

/// Whether three nodes vote and the change to them is complete. Until then, the first node must not fail.
pub fn three_vote(node: &Node) -> bool {
    let status = node.get("/v1/cluster").json();
    status["voters"].as_array().unwrap().len() == 3 && status["changing_voters"] != true
}

/// Three voters with an image and a kernel, whose agents have reported the capacity of their hosts.
pub fn three() -> Vec<Node> {
    let nodes = without_agents();
    nodes.iter().for_each(Node::tell);
    nodes
}

/// Three voters with an image and a kernel, which never had an agent.
pub fn without_agents() -> Vec<Node> {
    without_agents_with(&[])
}

/// The same with these additional arguments.
pub fn without_agents_with(more: &[&str]) -> Vec<Node> {
    let one = founder_with("one", more);
    one.add_content();
    let two = joined_with("two", &join_token(&one), more);
    let three = joined_with("three", &join_token(&one), more);
    let nodes = vec![one, two, three];
    for node in &nodes {
        node.until("all three vote", || three_vote(node));
    }
    nodes
}

pub fn leader_of(nodes: &[Node]) -> usize {
    let leader = || {
        let leader = nodes[0].get("/v1/cluster").json()["leader"].clone();
        nodes.iter().position(|node| leader == node.name())
    };
    nodes[0].until("there is a leader", || leader().is_some());
    leader().unwrap()
}
