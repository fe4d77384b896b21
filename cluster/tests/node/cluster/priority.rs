//! The priority of connections between members, as `ss` shows it.

use std::process::Command;

use crate::common::three::{founder, join_token, joined};

#[test]
fn both_ends_of_the_connections_for_log_entries_have_priority() {
    if !blixard_needs::program("ss") {
        return;
    }
    let one = founder("one");
    let two = joined("two", &join_token(&one));
    two.until("it has joined", || two.get("/v1/nodes/two?linearizable=true").status == 200);
    for (node, end) in [("one", "src"), ("one", "dst"), ("two", "src"), ("two", "dst")] {
        let address = one.get(&format!("/v1/nodes/{node}")).json()["address"].as_str().unwrap().to_owned();
        one.until(&format!("a socket with {end} {node} has priority"), || {
            let sockets = Command::new("ss").args(["-Htn", "--tos", end, &address]).output().unwrap();
            String::from_utf8_lossy(&sockets.stdout).contains("class_id:0x6")
        });
    }
}
