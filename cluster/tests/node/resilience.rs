//! The settings for rates, times and circuit breakers.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::json;
use tempfile::NamedTempFile;

use crate::common::port::{Port, token};
use crate::common::registry::Registry;
use crate::common::telemetry::{self, metric, three_configured};
use crate::common::three::{free_address, join_token, leader_of, without_agents, without_agents_with};
use crate::common::{Node, VMS, tar};
use crate::settings::{check, configured, refused, reload};

#[test]
fn tokens_and_projects_beyond_their_rates_get_429_and_others_do_not() {
    let (node, file) = configured("[rate-limits]\nper-token = 1\nburst-seconds = 2");
    let port = Port::of(&node);
    let [busy, other] = ["busy", "other"].map(|name| token(&node, name, &json!({"role": "viewer"})));
    let exhaust =
        |path| (0..1000).map(|_| port.ask(&busy, "GET", path, "")).find(|answer| answer.status != 200);
    let refused = exhaust(VMS).unwrap();
    assert_eq!((refused.status, refused.header("retry-after")), (429, Some("1".into())));
    assert!(refused.json()["retryable"] == true && refused.text().contains("token:busy"));
    assert_eq!(port.ask(&other, "GET", VMS, "").status, 200);
    assert_eq!(port.ask(&busy, "GET", "/health/live", "").status, 200);
    node.until("the limit allows the next one", || port.ask(&busy, "GET", VMS, "").status == 200);

    assert_eq!(reload(&node, &file, "[rate-limits]\nper-project = 1").status, 200);
    assert!(exhaust(VMS).unwrap().text().contains("project default"));
    assert!(exhaust("/v1/projects/%64efault/vms").unwrap().text().contains("project default"));
    assert!((0..20).all(|_| port.ask(&busy, "GET", "/v1/projects/web/nothing", "").status == 404));
    assert_eq!(port.ask(&busy, "GET", "/v1/projects/web/vms", "").status, 200);
    assert!((0..20).all(|_| node.get(VMS).status == 200), "an operator on the host has no limit");
}

#[test]
fn an_action_beyond_its_rate_gets_429_and_other_actions_and_tokens_do_not() {
    let rates = "'vm:list' = 0.001\n'image:read' = 0.001\n'project-image:read' = 1000";
    let (node, file) = configured(&format!("[rate-limits.per-action]\n{rates}"));
    let port = Port::of(&node);
    let [busy, other] = ["busy", "other"].map(|name| token(&node, name, &json!({"role": "viewer"})));
    let get = |token, path| port.ask(token, "GET", path, "");
    assert_eq!(get(&busy, VMS).status, 200);
    let refusal = get(&busy, VMS);
    assert_eq!(refusal.status, 429);
    assert!(
        refusal.text().contains("0.001 requests per second for vm:list by token:busy"),
        "{}",
        refusal.text()
    );
    assert!(refusal.header("retry-after").unwrap().parse::<u32>().unwrap() > 500);
    assert_eq!([get(&other, VMS).status, get(&busy, "/v1/nodes").status, node.get(VMS).status], [200; 3]);
    assert_eq!(["/v1/images", "/v1/projects/default/images"].map(|path| get(&busy, path).status), [200, 429]);
    assert_eq!(metric(&node, r#"blixard_rate_limited_requests_total{limit="action"}"#), Some(2.0));
    assert_eq!(reload(&node, &file, "rate-limits.per-action.'vm:list' = 1000").status, 200);
    assert_eq!(get(&busy, "/v1/images").status, 200);

    let wrong =
        "[rate-limits.per-action]\n'vm:make' = 1\n'vm:publish-ssh' = 1\n'vm:list' = 0\n'vm:create' = 2";
    let keys = ["vm:list", "vm:make", "vm:publish-ssh"].map(|name| format!("rate-limits.per-action.{name}"));
    assert_eq!(refused(&check(wrong, &[], &[])), keys);
}

#[test]
fn the_breaker_of_a_node_opens_while_it_is_away_and_closes_when_it_is_back() {
    let mut nodes = without_agents();
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, "breaker.failures = 1").unwrap();
    nodes[0].kill();
    nodes[0].configure(&["--config", file.path().to_str().unwrap()]);
    nodes[0].start();
    // Without a majority the node is not declared down, which would refuse requests before the breaker.
    nodes[1].kill();
    nodes[2].kill();
    let logs = |node: &Node, text: &str| {
        node.get("/v1/nodes/two/doctor");
        node.logged(text).iter().any(|line| line.contains("name=\"two\""))
    };
    nodes[0].until("it opens", || logs(&nodes[0], "a circuit breaker opens"));
    nodes[1].start();
    nodes[0].until("it closes", || logs(&nodes[0], "a circuit breaker closes"));
}

#[test]
fn the_times_to_connect_to_another_node_and_to_wait_for_its_answer_are_settings() {
    let file = NamedTempFile::new().unwrap();
    let mut nodes = without_agents_with(&["--config", file.path().to_str().unwrap()]);
    let examine = |node: &Node| node.get("/v1/nodes/two/doctor").text();
    // Node two waits 20 s for this agent, which accepts no connection.
    let _agent = blixard_ipc::Listener::bind(&nodes[1].agent_socket(), 0o600).unwrap();
    assert_eq!(reload(&nodes[0], &file, "timeouts.request-ms = 100").status, 200);
    let found = examine(&nodes[0]);
    assert!(found.contains("node two, which does not answer\""), "{found}");

    // The pause after the first refused connection is longer than the time for all tries.
    let settings = "timeouts.connect-ms = 100\nbreaker.failures = 0\n\
        retry.first-pause-ms = 60000\nretry.longest-pause-ms = 60000";
    assert_eq!(reload(&nodes[0], &file, settings).status, 200);
    // Without a majority the node is not declared down, which would refuse requests at once.
    nodes[1..].iter_mut().for_each(Node::kill);
    nodes[0].until("it gives up before the default of 5 s", || {
        let begin = Instant::now();
        examine(&nodes[0]).contains("cannot be reached: timed out")
            && begin.elapsed() < Duration::from_secs(4)
    });
}

#[test]
fn a_reload_changes_how_long_a_write_waits_for_a_leader_and_for_its_answer() {
    let file = NamedTempFile::new().unwrap();
    let mut nodes = without_agents_with(&["--config", file.path().to_str().unwrap()]);
    let follower = (leader_of(&nodes) + 1) % 3;
    let node = nodes.remove(follower);
    let write = || {
        let begin = Instant::now();
        (
            node.ask("PUT", "/v1/projects/shop/quota", &[("Content-Type", "application/json")], b"{}").status,
            begin.elapsed(),
        )
    };
    node.until("a write succeeds", || write().0 == 200);
    assert_eq!(reload(&node, &file, "timeouts.leader-ms = 1000\ntimeouts.answer-ms = 2000").status, 200);

    for other in &nodes {
        other.signal(Signal::SIGSTOP);
    }
    // A process may still answer just after the signal was sent.
    let (status, took) = (0..100).map(|_| write()).find(|(status, _)| *status != 200).unwrap();
    assert!(status >= 500 && took < Duration::from_secs(9), "the default is 10 s: {status} after {took:?}");

    nodes.iter_mut().for_each(Node::kill);
    node.until("it gives up before the default of 3 s", || {
        let (status, took) = write();
        status == 503 && (1..3).contains(&took.as_secs())
    });
}

#[test]
fn a_reload_changes_how_long_a_tls_handshake_may_take() {
    let (node, file) = configured("");
    assert_eq!(reload(&node, &file, "timeouts.handshake-ms = 2000").status, 200);
    let address = Port::of(&node).address;
    node.until("it closes the connection before the default of 5 s", || {
        let begin = Instant::now();
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        // The first byte of a TLS handshake. Without it, another limit would close the connection.
        stream.write_all(&[0x16]).unwrap();
        stream.read_to_end(&mut Vec::new()).is_ok() && (2..5).contains(&begin.elapsed().as_secs())
    });
}

#[test]
fn a_registry_that_fails_again_and_again_is_not_asked_for_a_while() {
    let away = free_address();
    let (node, _file) = configured("[breaker]\nfailures = 2\nopen-ms = 600000");
    let pull = || node.post("/v1/images:pull", &json!({"reference": format!("{away}/app")}));
    for is_open in [false, false, true] {
        let answer = pull();
        assert_eq!((answer.status, answer.text().contains("2 failures in a row")), (503, is_open));
        assert_ne!(answer.json()["retryable"], json!(true));
    }
}

#[test]
fn each_mirror_and_their_registry_have_a_breaker_of_their_own() {
    let (good, away, registry) = (Registry::start(), free_address(), free_address());
    let mirrors = format!("'{registry}' = ['http://{away}', 'http://{}']", good.address);
    let (node, _file) =
        configured(&format!("[breaker]\nfailures = 1\nopen-ms = 600000\n[registries.mirrors]\n{mirrors}"));
    let pull = |name: &str| node.post("/v1/images:pull", &json!({"reference": format!("{registry}/{name}")}));
    for is_refused in [false, true] {
        let answer = pull("none");
        assert_eq!((answer.status, answer.text().contains("failures in a row")), (503, is_refused));
    }
    assert!(is_open(&node, "mirror", &away.to_string()) && is_open(&node, "registry", &registry.to_string()));
    assert!(!is_open(&node, "mirror", &good.address.to_string()));

    let back = std::net::TcpListener::bind(away).unwrap();
    back.set_nonblocking(true).unwrap();
    let answer = pull("app");
    assert!(answer.text().contains("\"done\""), "{}", answer.text());
    assert!(back.accept().is_err(), "the first mirror is not asked");
}

#[test]
fn copies_of_images_have_breakers_that_do_not_delay_the_only_sender() {
    let settings = "[breaker]\nfailures = 1\nopen-ms = 600000";
    let mut all = three_configured(|_| settings.to_owned());
    let (address, token) = (free_address().to_string(), join_token(&all[0].node));
    all.push(telemetry::configured("four", settings, &["--address", &address, "--join", &token]));
    let (one, four) = (&all[0].node, &all[3].node);
    one.until("four is a member", || one.get("/v1/nodes/four").status == 200);
    let not_on_four = |number: u8| {
        let name = format!("image-{number}");
        let added = one.ask("POST", &format!("/v1/images?name={name}"), &[], &tar(&[("file", &[number])]));
        assert_eq!(added.status, 201, "{}", added.text());
        let image = one.get(&format!("/v1/images/{name}")).json();
        (!image["nodes"].as_array().unwrap().contains(&json!("four"))).then_some(name)
    };
    let name = (0..100).find_map(not_on_four).unwrap();
    four.until("it knows the image", || four.get(&format!("/v1/images/{name}")).status == 200);

    let (others, four) = all.split_at_mut(3);
    let four = &four[0].node;
    let save = || four.get(&format!("/v1/images:save?name={name}")).status;
    others.iter_mut().for_each(|other| other.node.kill());
    assert_eq!(save(), 503);
    assert!(others.iter().all(|other| is_open(four, "copy", other.node.name())));
    others.iter_mut().for_each(|other| other.node.start());
    four.until("it gets the image", || save() == 200);
    assert!(others.iter().any(|other| !is_open(four, "copy", other.node.name())));
}

/// Whether the metrics show this breaker as open.
fn is_open(node: &Node, kind: &str, target: &str) -> bool {
    let labels = [format!("kind=\"{kind}\""), format!("target=\"{target}\""), "state=\"open\"".to_owned()];
    node.get("/metrics").text().lines().any(|line| labels.iter().all(|label| line.contains(label)))
}
