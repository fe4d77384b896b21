//! Repetitions of changes that are not one command of the replicated state.

use std::io::Write;

use blixard_api::token::JoinToken;
use blixard_tests::sim_agent::{Manner, SimAgent};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::common::telemetry::three_configured;
use crate::common::three::{founder, founder_with_agent, free_address, join_token, joined, three_vote};
use crate::common::{Answer, Node, VMS, id, image};
use crate::named_volumes::disk;

fn keyed(node: &Node, path: &str, key: &str, body: &Value) -> Answer {
    node.ask("POST", path, &[("Idempotency-Key", key)], body.to_string().as_bytes())
}

fn succeeded(answer: &Answer) -> Value {
    assert_eq!(answer.status, 200, "{}", answer.text());
    answer.json()
}

#[test]
fn a_repeated_reload_gets_its_first_response_and_does_not_read_the_file_again() {
    let file = NamedTempFile::new().unwrap();
    let node = Node::with_arguments(&["--config", file.path().to_str().unwrap()]);
    let reload =
        |key: &str| succeeded(&node.ask("POST", "/v1/config:reload", &[("Idempotency-Key", key)], b""));
    std::fs::write(&file, "limits.body-bytes = 1024").unwrap();
    let first = reload("a");
    assert_eq!(first["applied"], json!(["limits.body-bytes"]));
    std::fs::write(&file, "limits.body-bytes = 1024\nretry.tries = 2").unwrap();
    assert_eq!(reload("a"), first);
    assert_eq!(reload("b")["applied"], json!(["retry.tries"]));
}

#[test]
fn one_key_reloads_each_node() {
    for one in &three_configured(|_| String::new()) {
        let reloaded = one.node.ask("POST", "/v1/config:reload", &[("Idempotency-Key", "k")], b"");
        assert_eq!(succeeded(&reloaded)["node"], one.node.name());
    }
}

#[test]
fn init_and_join_get_their_first_response_after_the_node_has_restarted_with_its_new_identity() {
    let check = |node: &Node, path: &str, mut body: Value| {
        let first = succeeded(&keyed(node, path, path, &body));
        node.until("it has restarted its parts", || {
            node.logged("api.sock").iter().filter(|line| line.contains("ready")).count() > 1
        });
        assert_eq!(succeeded(&keyed(node, path, path, &body)), first);
        assert_eq!(keyed(node, path, "another", &body).status, 409);
        body["address"] = json!("127.0.0.1:1");
        let reused = keyed(node, path, path, &body);
        assert!(reused.status == 409 && reused.text().contains("another request"), "{}", reused.text());
    };
    let (one, two) = (Node::alone(), Node::named("two", &[], &[]));
    let address = free_address().to_string();
    check(&one, "/v1/cluster:init", json!({"address": address}));
    one.until("its address is known", || one.get("/v1/nodes/one").json()["address"] == *address);
    check(&two, "/v1/node:join", json!({"token": join_token(&one), "address": free_address()}));
    assert_eq!(one.get("/v1/cluster").json()["nodes"], 2);
}

/// The header `Authorization` and the body with which a node asks `one` to admit it.
pub fn application(one: &Node) -> (String, Value) {
    let token: JoinToken = join_token(one).parse().unwrap();
    let bearer = format!("Bearer {}", token.access.secret);
    let applicant = json!({
        "name": "two", "address": free_address(), "public_key": "ab".repeat(32), "version": "1",
        "feature_level": one.get("/v1/cluster").json()["feature_level"],
    });
    (bearer, applicant)
}

#[test]
fn a_node_that_asks_twice_to_be_admitted_becomes_one_member() {
    let one = founder("one");
    let (bearer, applicant) = application(&one);
    let ask = || {
        let headers = [("Authorization", bearer.as_str()), ("Idempotency-Key", "k")];
        succeeded(&one.ask("POST", "/v1/cluster:join", &headers, applicant.to_string().as_bytes()))
    };
    let (first, again) = (ask(), ask());
    assert_eq!((&again["node"], &again["cluster"]), (&first["node"], &first["cluster"]));
    assert_eq!(one.get("/v1/cluster").json()["nodes"], 2);
}

#[test]
fn a_prune_whose_node_has_failed_lists_all_its_images_and_spares_newer_ones_when_it_is_repeated() {
    const NAMES: usize = 60;
    let mut node = Node::alone();
    node.add_content();
    for number in 1..NAMES {
        succeeded(&node.post("/v1/images/img:tag", &json!({"name": format!("old-{number}")})));
    }
    let all = json!({"all": true});
    let mut first = node.open("POST", "/v1/images:prune", &[("Idempotency-Key", "k")], all.to_string().len());
    first.write_all(all.to_string().as_bytes()).unwrap();
    node.until("the first image is gone", || node.get("/v1/images/img").status == 404);
    node.kill();
    node.start();
    assert_eq!(node.ask("POST", "/v1/images?name=new", &[], &image()).status, 201);

    let again = succeeded(&keyed(&node, "/v1/images:prune", "k", &all));
    assert_eq!(again["items"].as_array().unwrap().len(), NAMES, "{again}");
    let left = node.get("/v1/images").json();
    assert_eq!((&left["items"][0]["name"], &left["items"][1]), (&json!("new"), &Value::Null));
}

const RESTORE: &str = "/v1/projects/default/volumes/data:restore";

/// Creates the stopped VM `web`, and the volume `data` from which it can be restored.
fn prepare_restore(node: &Node, agent: &SimAgent) {
    let (volumes, web) = ("/v1/projects/default/volumes", format!("{VMS}/web"));
    node.create(1, "web");
    succeeded(&node.get(&format!("{web}?wait=ready")));
    succeeded(&node.post(&format!("{web}:stop"), &json!({})));
    succeeded(&node.get(&format!("{web}?wait=stopped")));
    let volume = json!({"id": id(2), "name": "data", "node": "one", "size_mib": 16, "import": true});
    assert!(node.post(volumes, &volume).status < 300);
    agent.wait_for_plan(|plan| plan.volumes.len() == 1).unwrap();
    succeeded(&node.ask("POST", &format!("{volumes}/data:import"), &[], &disk()));
}

#[test]
fn a_restore_with_a_key_does_not_begin_without_a_majority() {
    let (node, agent) = founder_with_agent();
    prepare_restore(&node, &agent);
    let others = ["two", "three"].map(|name| joined(name, &join_token(&node)));
    node.until("all three vote", || three_vote(&node));
    drop(others);
    let refused = keyed(&node, RESTORE, "k", &json!({"vm": "web"}));
    assert_eq!(refused.status, 503, "{}", refused.text());
    succeeded(&node.post(RESTORE, &json!({"vm": "web"})));
}

#[test]
fn a_restore_without_a_response_is_not_repeated_after_its_vm_was_started() {
    let (node, agent) = Node::with_agent(Manner::Prompt);
    prepare_restore(&node, &agent);
    drop(agent);
    let restore = || keyed(&node, RESTORE, "k", &json!({"vm": "web"}));
    assert_eq!([restore().status, restore().status], [503, 503], "it may be tried again");
    succeeded(&node.ask("POST", &format!("{VMS}/web:start"), &[], b""));
    let late = restore();
    assert!(late.status == 409 && late.text().contains("was started after"), "{}", late.text());
}
