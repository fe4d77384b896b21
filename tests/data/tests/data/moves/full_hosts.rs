//! Saved memory continues on another host if its own is full.

use std::path::Path;

use serde_json::{Value, json};

use super::{Hold, run_on_n1, until_empty};
use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(2, sandboxes_resume_and_fork_on_another_host_if_theirs_is_full),
    case!(2, vms_resume_fork_and_are_restored_on_another_host_or_are_refused_with_the_cause),
    case!(2, the_cluster_finishes_a_resumption_without_its_client_and_after_a_crash).long(),
];

/// Leaves a host less memory than one VM needs.
fn fill(c: &Cluster, host: u32) {
    c.good(format!("blixard node set n{host} --overcommit-memory 1"));
}

/// The guest has a word that is only in its memory, and runs on host 2.
#[track_caller]
fn continues_on_n2(c: &Cluster, vm: &str) {
    c.has(vm, "/file", "cached");
    assert_eq!(c.host_of(vm), 2);
}

fn sandboxes_resume_and_fork_on_another_host_if_theirs_is_full(c: &Cluster) {
    c.with_mesh(2);
    let key = c.member("default", "user").token.unwrap();
    let _gateway = c.spawn("blixard --host https://127.0.0.1:7441 sandbox serve --memory 64M --disk 64M");
    let curl = format!("curl -sS --fail-with-body -H 'X-API-Key: {key}' http://127.0.0.1:7450");
    c.until(format!("{curl}/health"));
    let post = |path: &str, body: Value| c.good(format!("{curl}{path} --json '{body}'"));
    let create = |template: &str| {
        let made = post("/sandboxes", json!({"templateID": template, "timeout": 900}));
        serde_json::from_str::<Value>(&made).unwrap()["sandboxID"].as_str().unwrap().to_owned()
    };
    c.good("blixard node cordon n2");
    let first = create("img");
    c.good(format!("blixard node uncordon n2; blixard exec sandbox-{first} put /file cached"));
    post(&format!("/sandboxes/{first}/snapshots"), json!({"name": "prepared"}));
    post(&format!("/sandboxes/{first}/pause"), json!({}));
    fill(c, 1);

    continues_on_n2(c, &format!("sandbox-{}", create("prepared")));
    post(&format!("/sandboxes/{first}/connect"), json!({"timeout": 900}));
    continues_on_n2(c, &format!("sandbox-{first}"));
    assert_eq!(c.vm(&format!("sandbox-{first}"))["start"], 1);
}

fn vms_resume_fork_and_are_restored_on_another_host_or_are_refused_with_the_cause(c: &Cluster) {
    c.with_mesh(2);
    for words in ["db", "web", "bound -p 127.0.0.1:8080:80"] {
        run_on_n1(c, &format!("--name {words} img serve"));
    }
    c.good("blixard exec db put /file cached; blixard exec web put /file cached");
    c.good("blixard snapshot --memory web warm; blixard exec web put /file later; blixard stop web");
    c.good("blixard suspend bound");
    fill(c, 1);
    c.good("blixard fork db one two");
    c.fails("blixard fork db three --node n1", "not enough memory");
    c.good("blixard suspend db");
    c.fails("blixard resume --on n1 db", "not enough memory");
    c.fails("blixard resume bound", "publishes a port on the address 127.0.0.1");
    c.good("blixard node cordon n2");
    c.fails("blixard resume db", "no other node can take it: n2");
    assert_eq!(c.vm("db")["inactive"], "suspended");
    c.good("blixard node uncordon n2; blixard start db; blixard restore web warm");
    ["db", "one", "two", "web"].into_iter().for_each(|vm| continues_on_n2(c, vm));
    assert_eq!(c.vm("db")["start"], 1);
}

fn the_cluster_finishes_a_resumption_without_its_client_and_after_a_crash(c: &Cluster) {
    c.with_mesh(2);
    run_on_n1(c, "--name db img serve");
    c.good("blixard exec db put /file cached; blixard suspend db");
    fill(c, 1);
    let hold = Hold("1/node/hold-move".into());
    c.write(&hold.0, "prepared");
    c.says("blixard resume --no-wait db", "n1 had no room for db, which continues on n2");
    until("the move has begun", || Path::new("1/node/hold-move.reached").exists());
    c.kill("node", 1);
    drop(hold);
    c.start("node", 1);
    c.until_serves(1);
    continues_on_n2(c, "db");
    assert_eq!(c.vm("db")["start"], 1);
    until_empty(c, 1);
}
