//! The history of usage, and anomalies.

use blixard_agent_api::Phase;
use blixard_agent_api::report::StepTime;
use blixard_tests::sim_agent::{Manner, Moves, SimAgent};
use blixard_vmm_api::guest::WorkloadExit;
use serde_json::{Value, json};

use crate::common::port::{Port, token};
use crate::common::telemetry::{Configured, metric, three_configured};
use crate::common::{Node, VMS, id};
use crate::watch_kinds::until;

/// Three nodes that take a sample every 100 ms. The VM `web` runs on the second one.
fn with_vm(restart: &Value) -> (Vec<Configured>, Vec<SimAgent>) {
    let nodes = three_configured(|_| "[metrics]\nhistory-interval-ms = 100\n".into());
    let start = |it: &Configured| SimAgent::start(&it.node.agent_socket(), Manner::Prompt).unwrap();
    let agents: Vec<SimAgent> = nodes.iter().map(start).collect();
    let node = &nodes[0].node;
    node.until("the room is known", || node.get("/v1/nodes/two").json()["room"].is_object());
    let placement = json!({"constraints": [{"key": "node", "op": "equal", "value": "two"}]});
    let spec = json!({"image": "img", "restart": restart, "placement": placement});
    assert_eq!(node.post(VMS, &json!({"id": id(1), "name": "web", "spec": spec})).status, 201);
    assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
    (nodes, agents)
}

fn anomalies(node: &Node) -> Vec<Value> {
    let all = node.get("/v1/anomalies").json()["items"].as_array().unwrap().clone();
    // The nodes also examine the real memory and disks of this machine.
    all.into_iter().filter(|it| it["vm"].is_object() || it["kind"] == "slow_starts").collect()
}

fn has_event(node: &Node, name: &str, action: &str, reason: &str) -> bool {
    let text = node.get("/v1/events").text();
    let mut events = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    events.any(|it| {
        it["name"] == name && it["action"] == action && it["reason"].as_str().unwrap().starts_with(reason)
    })
}

#[test]
fn any_node_gives_the_history_of_a_vm_or_a_host_to_those_who_may_read_it() {
    let (nodes, _agents) = with_vm(&json!({}));
    let node = &nodes[0].node;
    let history = |query: &str| node.get(&format!("/v1/stats/history?{query}"));
    // In each reading of the simulated agent, a VM has used 1 ms of 100 ms.
    node.until("a sample has a rate", || history("vm=web").json()["samples"][1]["cpu_milli"] == 10);
    assert_eq!(history("vm=web").json()["interval_ms"], 100);
    assert!(history("node=three").json()["samples"][0]["memory_used_bytes"].as_u64().unwrap() > 0);
    assert_eq!(
        ["", "vm=web&node=one", "vm=none", "node=none"].map(|it| history(it).status),
        [400, 400, 404, 404]
    );

    let stranger = token(node, "stranger", &json!({"role": "admin", "projects": ["other"]}));
    let status =
        |query| Port::of(node).ask(&stranger, "GET", &format!("/v1/stats/history?{query}"), "").status;
    assert_eq!(["vm=web", "vm=none", "node=two", "project=other&vm=none"].map(status), [403, 403, 403, 404]);
}

#[test]
fn a_restart_loop_is_an_anomaly_an_event_and_a_metric_until_the_vm_is_stopped() {
    let (nodes, agents) = with_vm(&json!({"when": "always", "backoff_ms": 100, "backoff_max_ms": 60_000}));
    let node = &nodes[0].node;
    for start in 1..=5 {
        assert_eq!(anomalies(node), [] as [Value; 0]);
        assert!(agents[1].happen(id(1).parse().unwrap(), |vm| {
            (vm.phase, vm.workload) = (Phase::Stopped, Some(WorkloadExit::Code(1)));
            vm.ended_at_ms = vm.started_at_ms;
        }));
        agents[1].wait_for_plan(|plan| plan.vms[0].start.0 == start + 1).unwrap();
    }
    // The simulated agent begins each start at a time long ago.
    assert!(agents[1].happen(id(1).parse().unwrap(), |vm| {
        (vm.phase, vm.started_at_ms) = (Phase::Starting, Some(blixard_node::clock::now_ms()));
    }));
    node.until("it is reported", || !anomalies(node).is_empty());
    let found = &anomalies(node)[0];
    assert_eq!([&found["kind"], &found["node"], &found["vm"]["name"]], ["restart_loop", "two", "web"]);
    assert_eq!(found["command"], "blixard -p default logs --tail 50 web");
    node.until("it is an event", || {
        has_event(node, "web", "anomaly", "restart_loop: it was restarted 5 times in a row")
    });
    let gauge = || metric(&nodes[1].node, r#"blixard_anomalies{kind="restart_loop"}"#);
    node.until("its node counts it", || gauge() == Some(1.0));

    let stranger = token(node, "stranger", &json!({"role": "admin", "projects": ["other"]}));
    assert_eq!(Port::of(node).ask(&stranger, "GET", "/v1/anomalies", "").json()["items"], json!([]));

    assert_eq!(node.post(&format!("{VMS}/web:stop"), &json!({})).status, 200);
    node.until("it has ended", || anomalies(node).is_empty() && gauge() == Some(0.0));
    node.until("its end is an event", || has_event(node, "web", "anomaly-ended", "restart_loop"));
}

#[test]
fn memory_that_a_guest_cannot_reclaim_is_an_anomaly_while_it_grows_or_is_full() {
    let (nodes, agents) = with_vm(&json!({}));
    let node = &nodes[0].node;
    let samples = |permille: u16| {
        let history = node.get("/v1/stats/history?vm=web").json();
        let all = history["samples"].as_array().unwrap();
        all.iter().rev().take_while(|it| it["memory_full_permille"] == permille).count()
    };
    let hold = |permille: u16, count: usize| {
        assert!(agents[1].happen(id(1).parse().unwrap(), |vm| vm.memory_permille = Some(permille)));
        node.until("it is in the history", || samples(permille) >= count);
    };
    let after = node.get(VMS).revision();
    hold(900, 25);
    assert!(!has_event(node, "web", "anomaly", "memory_filling"));
    let mut permille = 900;
    while anomalies(node).is_empty() {
        permille += 1;
        assert!(permille < 970, "the growth was not reported");
        hold(permille, 1);
    }
    let found = &anomalies(node)[0];
    assert!(found["message"].as_str().unwrap().contains("% full and has grown steadily"), "{found}");
    assert_eq!(found["command"], "blixard -p default update --now --memory 512M web");
    // The advice follows from the size with which the VM runs.
    let patch = |spec: Value| {
        let (kind, body) = (("Content-Type", "application/merge-patch+json"), json!({ "spec": spec }));
        assert_eq!(
            node.ask("PATCH", &format!("{VMS}/web"), &[kind], body.to_string().as_bytes()).status,
            200
        );
    };
    hold(980, 1);
    patch(json!({"memory_mib": 512}));
    assert_eq!(anomalies(node)[0]["command"], found["command"]);

    hold(600, 1);
    node.until("it has ended", || has_event(node, "web", "anomaly-ended", "memory_filling"));
    let watch = |name: &str, project: &str| {
        let secret = token(node, name, &json!({"role": "user", "projects": [project]}));
        assert_eq!(
            node.post(&format!("/v1/projects/{project}/networks"), &json!({"name": name})).status,
            201
        );
        let (_, mut lines) =
            Port::of(node).stream(&secret, "GET", &format!("/v1/watch?after={after}&kinds=anomaly,network"));
        let mut events = until(&mut lines, &format!("network {name}"));
        events.dedup();
        events
    };
    let [begun, ended] = ["updated", "gone"].map(|verb| format!("{verb} anomaly {}", id(1)));
    assert_eq!(watch("owner", "default"), [begun, ended, "network owner".into()]);
    assert_eq!(watch("stranger", "other"), ["network stranger"]);
    hold(980, 1);
    node.until("it is reported", || {
        has_event(node, "web", "anomaly", "memory_filling: its memory is 98 % full")
    });
}

#[test]
fn a_host_whose_starts_become_slow_is_drained_on_request() {
    let (nodes, agents) = with_vm(&json!({}));
    agents.iter().for_each(|agent| agent.offer_moves(Moves::Empty));
    let node = &nodes[0].node;
    let samples = || node.get("/v1/stats/history?node=two").json()["samples"].as_array().unwrap().len();
    agents[1].set_manner(Manner::Manual);
    let start = |number: u64, launch_us: u64| {
        assert_eq!(node.post(&format!("{VMS}/web:restart"), &json!({})).status, 200);
        agents[1].wait_for_plan(|plan| plan.vms[0].start.0 == number).unwrap();
        assert!(agents[1].happen(id(1).parse().unwrap(), |vm| {
            let (begin_us, end_us) = (number * 10_000_000, number * 10_000_000 + launch_us);
            (vm.start.0, vm.boot.vcpu_start_us) = (number, Some(end_us));
            vm.steps = vec![StepTime { step: "launch".into(), begin_us, end_us }];
        }));
        assert_eq!(node.get(&format!("{VMS}/web?wait=ready")).status, 200);
        let before = samples();
        node.until("a reading has followed", || samples() > before);
    };
    (2..30).for_each(|number| start(number, 5_000));
    assert_eq!(anomalies(node), [] as [Value; 0]);
    (30..36).for_each(|number| start(number, 2_000_000));
    node.until("it is reported", || {
        has_event(node, "two", "anomaly", "slow_starts: the host's part of a cold")
    });
    assert_eq!(node.get("/v1/nodes/two").json()["cordoned"], false);

    assert_eq!(node.ask("PUT", "/v1/nodes/two/policy", &[], br#"{"drain_when_slow": true}"#).status, 200);
    node.until("it is drained", || has_event(node, "two", "draining", "its host is slow"));
}
