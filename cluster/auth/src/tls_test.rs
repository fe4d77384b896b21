//! Handshakes between nodes with certificates that are valid, have expired, or are not valid yet.

use std::io;
use std::time::Duration;

use tokio::net::TcpListener;

use super::*;
use crate::authority::{begin, certify_vouched};
use crate::identity::new_key;
use crate::state::TrustRecord;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// Returns a node whose certificate was created at this time and is valid for a day.
fn node(trust: &TrustRecord, node: NodeId, made_ms: u64) -> Tls {
    let (key_pem, public) = new_key().unwrap();
    let address = "127.0.0.1:1".parse().unwrap();
    let identity = Identity {
        cluster: trust.cluster.clone(),
        node,
        address,
        bind: address,
        trust_version: 1,
        others: None,
        contacts: Default::default(),
    };
    let certificate_pem =
        certify_vouched(trust, node, &public, made_ms, Duration::from_millis(DAY_MS), &[]).unwrap();
    Tls::new(Keys { identity, key_pem, certificate_pem, authorities_pem: trust.authorities_pem() }).unwrap()
}

/// Connects node 2 to node 1. Returns the results of both ends, that of node 1 first.
async fn meet(asked: &Tls, asks: &Tls) -> [Result<(), String>; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accept = async { asked.accept(listener.accept().await?.0).await.map(drop) };
    let (accepted, connected) =
        tokio::join!(accept, async { asks.connect(NodeId(1), address).await.map(drop) });
    [accepted, connected].map(|result: io::Result<()>| result.map_err(|error| error.to_string()))
}

#[tokio::test]
async fn expired_and_not_yet_valid_certificates_are_refused_in_both_directions() {
    let now = crate::testing::now_ms();
    let trust = begin("c", now - 10 * DAY_MS).unwrap();
    let (one, two) = (node(&trust, NodeId(1), now), node(&trust, NodeId(2), now));
    assert_eq!(meet(&one, &two).await, [Ok(()), Ok(())]);
    for (made_ms, why) in [(now - 2 * DAY_MS, "expired"), (now + 2 * DAY_MS, "not valid yet")] {
        let [asked, _] = meet(&one, &node(&trust, NodeId(2), made_ms)).await;
        assert!(asked.as_ref().is_err_and(|error| error.contains(why)), "{asked:?}");
        let [_, asks] = meet(&node(&trust, NodeId(1), made_ms), &two).await;
        assert!(asks.as_ref().is_err_and(|error| error.contains(why)), "{asks:?}");
    }
}
