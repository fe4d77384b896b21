//! Health probes of nodes.

use std::os::unix::fs::MetadataExt;
use std::process::Command;

use serde_json::json;

use crate::common::port::{Port, token};
use crate::common::telemetry::metric;
use crate::common::three::{founder, free_address, leader_of, without_agents};
use crate::common::{Killed, Node};

/// The status that a probe without a token gets, and the status in its body.
fn anonymous(node: &Node, path: &str) -> (u16, String) {
    let answer = Port::of(node).ask("", "GET", path, "");
    assert_eq!(answer.json().as_object().unwrap().len(), 1, "{}", answer.text());
    (answer.status, answer.json()["status"].as_str().unwrap().to_owned())
}

#[test]
fn probes_show_the_status_to_everybody_and_the_checks_to_known_callers() {
    let node = founder("one");
    for (path, status) in [
        ("/health", "ready"),
        ("/health/ready", "ready"),
        ("/health/live", "alive"),
        ("/health/startup", "started"),
    ] {
        node.until(path, || anonymous(&node, path) == (200, status.into()));
    }
    let (port, secret) =
        (Port::of(&node), token(&node, "a", &json!({"role": "viewer", "projects": ["web"]})));
    node.until("a token gets the checks", || {
        let body = port.ask(&secret, "GET", "/health", "").json();
        let checks = json!({
            "storage": {"status": "up", "latency_ms": body["checks"]["storage"]["latency_ms"].as_u64().unwrap()},
            "p2p": {"status": "up", "peers": 0},
            "consensus": {"status": "up", "leader": true},
        });
        body == json!({"status": "ready", "checks": checks})
    });
    assert_eq!(port.ask("wrong", "GET", "/health/live", "").json(), json!({"status": "alive"}));
    for (method, path) in [("POST", "/health"), ("GET", "/health/other"), ("GET", "/v1/health")] {
        assert_eq!(port.ask("", method, path, "").status, 401, "{method} {path}");
    }
    assert_eq!(node.ask("POST", "/health", &[], b"").json()["error"], "method_not_allowed");
}

#[test]
fn a_node_in_maintenance_or_without_its_disk_is_alive_and_not_ready() {
    let node = founder("one");
    assert_eq!(node.ask("POST", "/v1/nodes/one:cordon", &[], b"").status, 200);
    assert_eq!(anonymous(&node, "/health/ready"), (503, "maintenance".into()));
    assert_eq!(anonymous(&node, "/health/startup").0, 200);
    assert_eq!(node.ask("POST", "/v1/nodes/one:uncordon", &[], b"").status, 200);
    node.until("it is ready again", || anonymous(&node, "/health/ready").0 == 200);

    let file = node.folder.path().join("state/health");
    std::fs::remove_file(&file).unwrap();
    std::os::unix::fs::symlink("/dev/full", &file).unwrap();
    node.until("the storage is down", || node.get("/health").json()["checks"]["storage"]["status"] == "down");
    assert_eq!(anonymous(&node, "/health/ready"), (503, "not_ready".into()));
    assert_eq!(anonymous(&node, "/health/live").0, 200);
}

#[test]
fn probes_overwrite_a_file_from_the_start_of_the_node_and_need_no_new_space() {
    let node = Node::alone();
    let path = node.folder.path().join("state/health");
    node.until("the file exists before any probe", || path.metadata().is_ok_and(|file| file.len() > 0));
    let before = path.metadata().unwrap();
    node.until("a probe writes it", || {
        node.get("/health").status == 200
            && path.metadata().unwrap().modified().unwrap() != before.modified().unwrap()
    });
    let after = path.metadata().unwrap();
    assert_eq!((after.ino(), after.len()), (before.ino(), before.len()));
}

#[test]
fn a_leader_that_is_cut_off_from_the_majority_is_not_ready() {
    let mut nodes = without_agents();
    for node in &nodes {
        node.until("it is ready", || {
            let answer = node.get("/health");
            answer.status == 200 && answer.json()["checks"]["p2p"]["peers"] == 2
        });
    }
    let leader = nodes.remove(leader_of(&nodes));
    leader.until("the metric shows a leader", || metric(&leader, "blixard_raft_has_leader") == Some(1.0));
    nodes.iter_mut().for_each(Node::kill);
    leader.until("it notices", || leader.get("/health").json()["checks"]["p2p"]["status"] == "down");
    let answer = leader.get("/health/ready");
    assert_eq!(answer.status, 503);
    assert_eq!(answer.json()["checks"]["consensus"], json!({"status": "down", "leader": false}));
    leader.until("the metric shows none", || metric(&leader, "blixard_raft_has_leader") == Some(0.0));
}

#[test]
fn the_probes_for_kubernetes_in_the_manual_pass_and_only_readiness_fails_in_maintenance() {
    let node = founder("one");
    let probes: Vec<(&str, &str)> = include_str!("../../../docs/how-to/balance-load.md")
        .lines()
        .collect::<Vec<_>>()
        .windows(2)
        .filter_map(|lines| {
            let path = lines[1].strip_prefix("  httpGet: {path: ")?;
            Some((lines[0], path.strip_suffix(", port: 7440, scheme: HTTPS}")?))
        })
        .collect();
    // Like the kubelet, this client sends no token and accepts the statuses from 200 to 399.
    let passing = || -> Vec<&str> {
        let passes = |path| (200..400).contains(&anonymous(&node, path).0);
        probes.iter().filter(|(_, path)| passes(*path)).map(|(kind, _)| *kind).collect()
    };
    node.until("all probes pass", || passing() == ["startupProbe:", "livenessProbe:", "readinessProbe:"]);
    assert_eq!(node.ask("POST", "/v1/nodes/one:cordon", &[], b"").status, 200);
    assert_eq!(passing(), ["startupProbe:", "livenessProbe:"]);
}

#[test]
fn haproxy_with_the_settings_of_the_manual_avoids_nodes_in_maintenance_and_dead_ones() {
    if !blixard_needs::program("/usr/sbin/haproxy") || !blixard_needs::program("curl") {
        return;
    }
    let (mut nodes, address) = (without_agents(), free_address());
    let page =
        include_str!("../../../docs/how-to/balance-load.md").split_once("HAProxy:\n\n```text\n").unwrap().1;
    let mut settings = page.split_once("```").unwrap().0.replace("bind :7440", &format!("bind {address}"));
    for (number, node) in (1..).zip(&nodes) {
        settings = settings.replace(&format!("192.0.2.{number}:7440"), &Port::of(node).address.to_string());
    }
    assert!(!settings.contains("bind :") && !settings.contains("192.0.2."), "{settings}");
    let file = nodes[0].folder.path().join("haproxy.cfg");
    std::fs::write(&file, settings).unwrap();
    // Debian installs the program in a folder that is not in the path of users.
    let path = format!("{}:/usr/sbin", std::env::var("PATH").unwrap());
    let process = Command::new("haproxy").env("PATH", path).arg("-db").arg("-f").arg(file).spawn();
    let _balancer = Killed(process.unwrap());
    let only_ready_nodes_answer = || {
        let url = format!("https://{address}/health/ready");
        let arguments = ["-sk", "--noproxy", "*", "--max-time", "2", &url];
        (0..12).all(|_| {
            Command::new("curl").args(arguments).output().unwrap().stdout == br#"{"status":"ready"}"#
        })
    };
    nodes[0].until("the load balancer passes requests on", only_ready_nodes_answer);

    let cordon = format!("/v1/nodes/{}:cordon", nodes[1].name());
    assert_eq!(nodes[1].ask("POST", &cordon, &[], b"").status, 200);
    nodes[1].until("it is in maintenance", || anonymous(&nodes[1], "/health/ready").0 == 503);
    nodes[0].until("the node in maintenance gets no requests", only_ready_nodes_answer);

    nodes[2].kill();
    nodes[0].until("the dead node gets no requests", only_ready_nodes_answer);
}
