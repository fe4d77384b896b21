//! What a node does not know is not shown as fine.

use serde_json::{Value, json};

use crate::harness::{Case, Cluster, User, case, until};

pub const ALL: &[Case] = &[
    case!(3, the_vm_of_a_dead_host_is_unknown_until_the_host_is_back),
    case!(1, the_vm_of_a_dead_agent_is_unknown),
    case!(3, a_node_without_a_majority_says_so),
    case!(1, lists_show_the_sizes_that_a_vm_runs_with),
];

const SHOP: &str = "{name: shop, vms: {db: {image: img, command: serve, memory: 64M, disk: 64M, \
                    volumes: ['data:/data'], health: {command: 'true'}}}}";

fn metrics(host: u32) -> String {
    format!("curl -s --unix-socket {host}/api.sock http://node/metrics")
}

fn until_unknown(user: &User, vm: &str, reason: &str) -> Value {
    until(reason, || user.vm(vm)["unknown"]["reason"] == reason);
    user.vm(vm)
}

fn the_vm_of_a_dead_host_is_unknown_until_the_host_is_back(c: &Cluster) {
    c.write("shop.yaml", SHOP);
    c.good("blixard node cordon n1 n2; blixard apply -f shop.yaml; blixard wait --for healthy db");
    c.run("--name idle img serve");
    c.good("blixard stop idle");
    let _watch = c.spawn("blixard ps --watch > watched");
    c.until("grep healthy watched");

    c.power_off(&[3]);
    let db = until_unknown(c, "db", "node n3 is down");
    assert_eq!((&db["unknown"]["waits_for"], &db["health"]), (&json!("node n3"), &Value::Null));
    assert!(db["unknown"]["since_ms"].as_u64() > db["started_at_ms"].as_u64(), "{db}");
    assert_eq!(c.vm("idle")["unknown"], Value::Null, "a stopped VM stays stopped");
    c.until("tail -n 1 watched | grep 'db .*unknown'");
    c.good("blixard ps | grep 'db .*unknown'; blixard ps | grep -c running | grep -x 0");
    c.says("blixard ps", "node n3 is down");
    assert_eq!(c.good("blixard -o name ps -f status=unknown"), "db");
    assert_eq!(c.good("blixard -o name ps -f status=running"), "");
    c.says("blixard compose ls", "unknown(1)");
    for state in ["ready", "healthy"] {
        c.fails(format!("blixard wait --for {state} --timeout 300ms db"), "node n3 is down");
    }
    c.fails("timeout 30 blixard exec db get /version", "is down");
    c.fails("blixard apply --timeout 1s -f shop.yaml", "node n3 is down");
    c.fails("blixard rollout status --timeout 1s shop", "node n3 is down");
    let gauges = c.quietly(metrics(1)).out;
    for line in [r#"vms{phase="unknown"} 1"#, r#"vms{phase="running"} 0"#, r#"{health="healthy"} 0"#] {
        assert!(gauges.contains(line), "{line}");
    }

    c.boot(&[3]);
    c.until("blixard apply -f shop.yaml && blixard wait --for healthy --timeout 2s db");
    c.until("tail -n 1 watched | grep 'db .*running'");
}

fn the_vm_of_a_dead_agent_is_unknown(c: &Cluster) {
    c.run("--name db img serve");
    let _watch = c.spawn("blixard ps --watch > watched");
    c.until("grep running watched");
    c.kill("agent", 1);
    until_unknown(c, "db", "the agent of node n1 does not answer");
    c.fails("blixard wait --for ready --timeout 300ms db", "agent");
    c.until("tail -n 1 watched | grep unknown");

    let _wait = c.spawn("sh -c 'blixard wait --for ready db && touch ready'");
    c.start("agent", 1);
    c.until("test -e ready && tail -n 1 watched | grep running");
    assert_eq!(c.starts("db"), 1);
}

fn a_node_without_a_majority_says_so(c: &Cluster) {
    c.good("blixard node cordon n1 n2");
    c.run("--name far --on-node-loss wait img serve");
    c.good("blixard node uncordon n1; blixard node cordon n3");
    c.run("--name near --on-node-loss wait img serve");
    c.until("blixard cluster transfer-leader n2; blixard cluster status | grep 'leader *n2'");
    let _watch = c.spawn("blixard ps --watch > watched");
    c.until("grep far watched");

    c.power_off(&[2, 3]);
    until("the node has noticed", || c.get("/v1/cluster")["no_majority"] == true);
    let (health, status) = (c.get("/v1/health"), c.get("/v1/cluster"));
    assert_eq!(
        (&health["ready"], &health["leader"], &status["leader"]),
        (&json!(false), &Value::Null, &Value::Null)
    );
    let nodes = c.list("node ls");
    assert_eq!(Vec::from_iter(nodes.iter().map(|node| &node["status"])), ["up", "unknown", "unknown"]);
    assert!(nodes.iter().all(|node| node["role"] == "voter"), "{nodes:?}");
    for command in ["cluster status", "node ls", "ps", "ps -f name=near"] {
        c.says(format!("blixard {command}"), "reaches no majority");
    }
    assert!(c.get("/v1/doctor").to_string().contains("reaches no majority"));
    assert_eq!(c.vm("far")["unknown"]["waits_for"], "a majority of the voters");
    c.until("grep 'far .*unknown' watched");
    c.good("blixard wait --for ready --timeout 5s near");
    let gauges = c.quietly(metrics(1)).out;
    for line in [r#"nodes{status="unknown"} 2"#, r#"nodes{status="up"} 1"#, r#"vms{phase="unknown"} 1"#] {
        assert!(gauges.contains(line), "{line}");
    }

    c.boot(&[2, 3]);
    c.until("blixard cluster status | grep 'leader *n[123]'");
    until("all is known", || c.vm("far")["unknown"].is_null());
}

fn lists_show_the_sizes_that_a_vm_runs_with(c: &Cluster) {
    c.image("next", "next");
    c.run("--name db img serve");
    c.good("blixard update db -m 1G --vcpus 2 --image next");
    let stats = c.get("/v1/stats")["vms"][0].clone();
    assert_eq!((&stats["memory_limit_bytes"], &stats["vcpus"]), (&json!(64 << 20), &json!(1)));
    c.good("blixard ps | grep -E 'img +running .* 1 +64 MiB'");
    c.good("blixard restart db; blixard ps | grep -E 'next +running .* 2 +1 GiB'");
}
