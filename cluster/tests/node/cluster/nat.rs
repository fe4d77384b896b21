//! The settings of nodes behind NAT. The lab tests such nodes with their links.

use serde_json::json;

use crate::common::Node;
use crate::common::three::{founder, free_address, join_token, joined};

#[test]
fn a_node_behind_nat_cannot_recover_a_cluster() {
    let (one, address) = (founder("one"), free_address().to_string());
    let mut two = Node::named("two", &[], &["--behind-nat", "--bind", &address, "--join", &join_token(&one)]);
    let seen = one.get("/v1/nodes/two").json();
    assert_eq!((&seen["behind_nat"], &seen["address"]), (&json!(true), &json!(null)));

    assert!(two.terminate());
    two.configure(&["--force-new-cluster"]);
    assert!(!two.try_start());
    assert!(!two.logged("this node is behind NAT, so it cannot vote").is_empty(), "{:#?}", two.logged(""));
    two.wait();
}

#[test]
fn a_node_that_has_joined_with_an_address_keeps_it() {
    let one = founder("one");
    let token = join_token(&one);
    let mut two = joined("two", &token);
    two.until("it has joined", || two.get("/v1/nodes/one").status == 200);
    let address = one.get("/v1/nodes/two").json()["address"].clone();
    assert!(two.terminate());
    two.configure(&["--behind-nat", "--join", &token]);
    two.start();
    assert!(!two.logged("behind-nat has no effect").is_empty(), "{:#?}", two.logged(""));
    assert_eq!(two.get("/v1/nodes/two?linearizable=true").json()["address"], address);
}
