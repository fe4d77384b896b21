//! Three nodes with agents, each in its own network namespace. They form a cluster, and the leader is cut off
//! under load and comes back. VMs of a host that is cut off run elsewhere, and a drained host becomes empty.
//! Needs root and `ip`.

use std::fs::Permissions;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::common::{Node, VMS, create, id};
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};

const PORT: u16 = 7440;

/// A bridge in a namespace, and three namespaces that are connected to it.
struct Hosts {
    prefix: String,
}

fn ip(arguments: &str) -> bool {
    let output = Command::new("ip").args(arguments.split(' ')).output();
    match output {
        Ok(output) if output.status.success() => true,
        Ok(output) => {
            eprintln!("ip {arguments}: {}", String::from_utf8_lossy(&output.stderr).trim());
            false
        }
        Err(_) => false,
    }
}

impl Hosts {
    /// `None` where namespaces cannot be created.
    fn new() -> Option<Self> {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let hosts = Self { prefix: format!("blx{}x{number}", std::process::id()) };
        let hub = hosts.name(0);
        let mut good = ip(&format!("netns add {hub}"))
            && ip(&format!("-n {hub} link add br0 type bridge"))
            && ip(&format!("-n {hub} link set br0 up"));
        for host in 1..=3 {
            let name = hosts.name(host);
            good = good
                && ip(&format!("netns add {name}"))
                && ip(&format!("-n {hub} link add v{host} type veth peer name eth0 netns {name}"))
                && ip(&format!("-n {hub} link set v{host} master br0 up"))
                && ip(&format!("-n {name} addr add 10.77.0.{host}/24 dev eth0"))
                && ip(&format!("-n {name} link set eth0 up"))
                && ip(&format!("-n {name} link set lo up"));
        }
        good.then_some(hosts)
    }

    fn name(&self, host: usize) -> String {
        format!("{}n{host}", self.prefix)
    }

    fn link(&self, host: usize, state: &str) {
        assert!(ip(&format!("-n {} link set v{host} {state}", self.name(0))));
    }

    fn node(&self, host: usize, token: Option<&str>) -> Node {
        let (name, address) = (self.name(host), format!("10.77.0.{host}:{PORT}"));
        let node = format!("n{host}");
        let mut arguments = vec!["--address", &address];
        arguments.extend(token.into_iter().flat_map(|token| ["--join", token]));
        Node::named(&node, &["ip", "netns", "exec", &name], &arguments)
    }
}

/// Three voters on these hosts and their agents, which enforce leases.
fn cluster(hosts: &Hosts) -> ([Node; 3], Vec<SimAgent>) {
    let first = hosts.node(1, None);
    first.until("its address is known", || !first.get("/v1/nodes/n1").json()["address"].is_null());
    first.add_content();
    let token = || first.post("/v1/join-tokens", &json!({})).json()["token"].as_str().unwrap().to_owned();
    let (second, third) = (hosts.node(2, Some(&token())), hosts.node(3, Some(&token())));
    let nodes = [first, second, third];
    let agents =
        nodes.iter().map(|node| SimAgent::start(&node.agent_socket(), Manner::Prompt).unwrap()).collect();
    for node in &nodes {
        node.until("all vote", || node.get("/v1/cluster").json()["voters"].as_array().unwrap().len() == 3);
        let own = format!("/v1/nodes/{}", node.name());
        node.until("leases are enforced", || node.get(&own).json()["leased"] == true);
    }
    (nodes, agents)
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for host in 0..=3 {
            ip(&format!("netns del {}", self.name(host)));
        }
    }
}

fn written(socket: &std::path::Path, number: u128) -> bool {
    let body = create(number, &format!("vm-{number}")).to_string();
    let Ok(mut stream) = UnixStream::connect(socket) else { return false };
    stream.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    let length = body.len();
    let head =
        format!("POST {VMS} HTTP/1.1\r\nHost: n\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    let mut answer = String::new();
    stream.write_all(head.as_bytes()).is_ok()
        && stream.write_all(body.as_bytes()).is_ok()
        && stream.read_to_string(&mut answer).is_ok()
        && (answer.starts_with("HTTP/1.1 201") || answer.starts_with("HTTP/1.1 200"))
}

fn leader(node: &Node) -> String {
    node.get("/v1/cluster").json()["leader"].as_str().unwrap_or_default().to_owned()
}

#[test]
fn a_cluster_continues_without_an_isolated_node_which_catches_up_when_it_returns() {
    let Some(hosts) = Hosts::new() else {
        blixard_needs::missing("root with namespaces");
        return;
    };
    let (nodes, agents) = cluster(&hosts);
    // The leader is cut off while writers go from node to node.
    let before = leader(&nodes[0]);
    let cut = nodes.iter().position(|node| node.name() == before).unwrap();
    let (stop, acknowledged) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let healed = std::thread::scope(|scope| {
        let _stop = crate::cluster::StopAtEnd(&stop);
        for part in 1..=3_u128 {
            let (nodes, stop, acknowledged) = (&nodes, &stop, &acknowledged);
            scope.spawn(move || {
                let (mut number, mut at) = (part * 1_000_000, part as usize);
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    while !stop.load(Ordering::Relaxed) && !written(&nodes[at % 3].socket(), number) {
                        at += 1;
                    }
                    if !stop.load(Ordering::Relaxed) {
                        acknowledged.lock().unwrap().push((number, Instant::now()));
                    }
                }
            });
        }
        let count = |since: Option<Instant>| {
            acknowledged
                .lock()
                .unwrap()
                .iter()
                .filter(|(_, at)| since.is_none_or(|since| *at > since))
                .count()
        };
        nodes[0].until("writes go through", || count(None) > 20);
        hosts.link(cut + 1, "down");
        let moment = Instant::now();
        nodes[0].until("writes go through without the leader", || count(Some(moment)) > 20);
        let alone = nodes[cut].get("/v1/cluster?linearizable=true");
        assert_eq!(alone.status, 503, "a node that is cut off confirms nothing: {}", alone.text());
        hosts.link(cut + 1, "up");
        Instant::now()
    });
    let other = (cut + 1) % 3;
    assert_ne!(leader(&nodes[other]), before);
    nodes[cut].until("it follows again", || {
        let (old, new) = (nodes[cut].get("/v1/cluster").json(), nodes[other].get("/v1/cluster").json());
        old["leader"] == new["leader"] && old["applied"].as_u64() >= new["applied"].as_u64()
    });
    eprintln!("converged {} ms after the partition healed", healed.elapsed().as_millis());
    for node in &nodes {
        assert_eq!(node.get("/v1/cluster?linearizable=true").status, 200);
        for (number, _) in acknowledged.lock().unwrap().iter() {
            assert_eq!(node.get(&format!("{VMS}/{}", id(*number))).status, 200, "vm-{number}");
        }
    }
    // Each agent has got the VMs of its node.
    for (node, agent) in nodes.iter().zip(&agents) {
        let placed = node.get(&format!("/v1/nodes/{}", node.name())).json()["vms"].as_u64().unwrap();
        assert!(agent.wait_for_plan(|plan| plan.vms.len() as u64 == placed).is_some());
    }
}

/// Milliseconds of CLOCK_BOOTTIME, in steps of 10.
fn boottime_ms() -> u64 {
    let uptime = std::fs::read_to_string("/proc/uptime").unwrap();
    uptime.split(' ').next().unwrap().replace('.', "").parse::<u64>().unwrap() * 10
}

#[test]
fn vms_of_an_isolated_host_run_elsewhere_after_its_lease_and_a_drained_host_becomes_empty() {
    let Some(hosts) = Hosts::new() else {
        blixard_needs::missing("root with namespaces");
        return;
    };
    let (nodes, agents) = cluster(&hosts);
    let leader = nodes.iter().position(|node| node.name() == leader(&nodes[0])).unwrap();
    let (cut, drained) = ((leader + 1) % 3, (leader + 2) % 3);
    let vm = |number: u128| nodes[leader].get(&format!("{VMS}/vm-{number}")).json();
    for number in 1..=6 {
        let mut body = create(number, &format!("vm-{number}"));
        body["spec"]["placement"] = json!({"anti_affinity": [{"group": "g", "scope": "node", "soft": true}], "on_node_loss": "restart"});
        assert_eq!(nodes[leader].post(VMS, &body).status, 201);
    }
    let all_run = |off: &Node| (1..=6).all(|n| vm(n)["phase"] == "running" && vm(n)["node"] != off.name());
    nodes[leader].until("all run", || (1..=6).all(|n| vm(n)["phase"] == "running"));
    assert_eq!(agents[cut].wait_for_plan(|plan| plan.vms.len() == 2).unwrap().vms.len(), 2);

    hosts.link(cut + 1, "down");
    nodes[leader].until("its VMs run elsewhere", || all_run(&nodes[cut]));
    let lease = agents[cut].lease().unwrap();
    assert!(lease <= boottime_ms(), "its agent may not run them any more: {lease}");
    hosts.link(cut + 1, "up");
    assert!(agents[cut].wait_for_plan(|plan| plan.vms.is_empty()).is_some(), "it is told to end them");

    let drain = format!("/v1/nodes/{}:drain", nodes[drained].name());
    assert_eq!(nodes[leader].post(&drain, &json!({"grace_ms": 100})).status, 200);
    nodes[leader].until("it is empty", || all_run(&nodes[drained]));
    assert!(agents[drained].wait_for_plan(|plan| plan.vms.is_empty()).is_some());
}

/// A build that knows the next feature level: see `test_offset` in
/// `state/src/upgrade/level.rs`. `None` if this is an optimised build, which has no mark.
fn next_build(folder: &Path) -> Option<PathBuf> {
    const MARK: &[u8] = b"blixard-node-test-feature-level+0";
    let mut program = std::fs::read(env!("CARGO_BIN_EXE_blixard-node")).unwrap();
    let at = program.windows(MARK.len()).position(|bytes| bytes == MARK)?;
    program[at + MARK.len() - 1] = b'1';
    let path = folder.join("next");
    std::fs::write(&path, program).unwrap();
    std::fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    Some(path)
}

#[test]
fn a_rolling_upgrade_keeps_vms_running_and_can_be_reverted_until_the_level_is_raised() {
    let Some(hosts) = Hosts::new() else {
        blixard_needs::missing("root with namespaces");
        return;
    };
    let folder = tempfile::tempdir().unwrap();
    let Some(next) = next_build(folder.path()) else {
        blixard_needs::missing("a development build");
        return;
    };
    let old = PathBuf::from(env!("CARGO_BIN_EXE_blixard-node"));
    let (mut nodes, _agents) = cluster(&hosts);
    for number in 1..=6 {
        assert_eq!(nodes[0].post(VMS, &create(number, &format!("vm-{number}"))).status, 201);
    }
    let lives = |node: &Node| -> Vec<_> {
        let life =
            |vm: Value| (vm["phase"].clone(), vm["node"].clone(), vm["epoch"].clone(), vm["start"].clone());
        (1..=6).map(|n| life(node.get(&format!("{VMS}/vm-{n}")).json())).collect()
    };
    nodes[0].until("all run", || lives(&nodes[0]).iter().all(|life| life.0 == "running"));
    let before = lives(&nodes[0]);
    let level = |node: &Node| {
        let status = node.get("/v1/cluster").json();
        (status["feature_level"].as_u64().unwrap(), status["feature_level_known"].as_u64().unwrap())
    };
    let (now, _) = level(&nodes[0]);
    let mut written = 100;
    let mut replace = |nodes: &mut [Node; 3], at: usize, program: &Path, knows: u64| {
        assert!(nodes[at].terminate());
        nodes[at].install(program);
        nodes[at].start();
        let (node, other) = (&nodes[at], &nodes[(at + 1) % 3]);
        let path = format!("/v1/nodes/{}", node.name());
        node.until("the others know it", || other.get(&path).json()["feature_level"] == knows);
        node.until("it takes part", || node.get("/v1/cluster?linearizable=true").status == 200);
        assert_eq!(level(node), (now, knows));
        // Old and new versions serve together.
        for node in nodes.iter() {
            written += 1;
            let made = node.post(VMS, &create(written, &format!("mixed-{written}")));
            assert_eq!(made.status, 201, "{}", made.text());
        }
    };
    let raise = |node: &Node| node.post("/v1/cluster:raise-level", &json!({}));
    replace(&mut nodes, 0, &next, now + 1);
    replace(&mut nodes, 1, &next, now + 1);
    let early = raise(&nodes[0]);
    assert_eq!(early.status, 409, "{}", early.text());
    assert!(early.text().contains("n3"), "who is behind is named: {}", early.text());
    // Going back is possible until the level is raised.
    replace(&mut nodes, 0, &old, now);
    replace(&mut nodes, 0, &next, now + 1);
    replace(&mut nodes, 2, &next, now + 1);
    assert_eq!(raise(&nodes[0]).status, 200);
    for node in &nodes {
        node.until("the level is raised", || level(node) == (now + 1, now + 1));
    }
    assert_eq!(lives(&nodes[0]), before, "VMs ran on");

    assert!(nodes[2].terminate());
    nodes[2].install(&old);
    // It may have to apply its log first to find out.
    nodes[2].try_start();
    let why = format!("the cluster has feature level {}, ", now + 1);
    nodes[2].until("the old version says why it ends", || !nodes[2].logged(&why).is_empty());
    nodes[2].wait();
    nodes[2].install(&next);
    nodes[2].start();
    nodes[2].until("it takes part again", || nodes[2].get("/v1/cluster?linearizable=true").status == 200);
    assert_eq!(lives(&nodes[2]), before);
}
