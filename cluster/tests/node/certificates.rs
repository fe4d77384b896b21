//! Certificates of the API, as curl verifies them.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use blixard_node::auth::authority;
use blixard_node::clock;
use serde_json::json;

use crate::common::Node;
use crate::common::port::Port;
use crate::common::three::{founder, join_token, joined};

/// The exit code of curl when it cannot verify a certificate.
const UNVERIFIED: i32 = 60;

/// Asks the node at `address`, which is called `host`, and returns the exit code of curl.
fn curl(authorities: &Path, token: &str, host: &str, address: SocketAddr) -> i32 {
    let mut curl = Command::new("curl");
    curl.args(["-q", "-sSf", "--noproxy", "*", "--connect-to", &format!("::{address}"), "--cacert"]);
    curl.arg(authorities).args(["-H", &format!("Authorization: Bearer {token}")]);
    curl.arg(format!("https://{host}/v1/version")).output().unwrap().status.code().unwrap()
}

fn whole_token(node: &Node) -> String {
    node.post("/v1/tokens", &json!({"name": "curl", "allow_unlimited": true})).json()["token"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Restarts a node with these settings. Returns whether it starts.
fn configure(node: &mut Node, settings: &str) -> bool {
    let file = node.folder.path().join("node.toml");
    std::fs::write(&file, settings).unwrap();
    node.kill();
    node.configure(&["--config", file.to_str().unwrap()]);
    node.try_start()
}

#[test]
fn curl_verifies_each_node_by_address_and_name_also_after_the_authority_is_replaced() {
    if !blixard_needs::program("curl") {
        return;
    }
    let mut one = founder("one");
    assert!(configure(&mut one, "[tls]\nnames = [\"api.example.test\"]\n"));
    let (two, token) = (joined("two", &join_token(&one)), whole_token(&one));
    let file = one.folder.path().join("ca.crt");
    let fetch =
        || std::fs::write(&file, one.get("/v1/cluster/ca").json()["certificates_pem"].as_str().unwrap());
    fetch().unwrap();
    let ask = |node: &Node, host: &str| curl(&file, &token, host, Port::of(node).address);
    for host in ["127.0.0.1", "one", "api.example.test"] {
        assert_eq!(ask(&one, host), 0, "{host}");
    }
    assert_eq!(ask(&one, "other.example.test"), UNVERIFIED);
    two.until("curl accepts the node that has joined", || ask(&two, "127.0.0.1") == 0);

    assert_eq!(one.post("/v1/cluster:rotate-authority", &json!({})).status, 200);
    one.until("the old authority no longer counts", || ask(&one, "one") == UNVERIFIED);
    fetch().unwrap();
    assert_eq!(ask(&one, "one"), 0);
}

#[test]
fn an_own_certificate_is_served_and_renewed_without_disturbing_members() {
    if !blixard_needs::program("curl") {
        return;
    }
    let mut one = founder("one");
    let (token, folder) = (whole_token(&one), one.folder.path().to_owned());
    let install = |name: &str| {
        let other = authority::begin(name, clock::now_ms()).unwrap();
        let (certificate, key) =
            authority::certify_api(&other, &["vms.example.test".into()], clock::now_ms()).unwrap();
        for (file, text) in [("api.crt", certificate), ("api.key", key), ("ca.crt", other.authorities_pem())]
        {
            std::fs::write(folder.join(file), text).unwrap();
        }
    };
    install("first");
    let settings =
        format!("[tls]\ncertificate = {:?}\nkey = {:?}\n", folder.join("api.crt"), folder.join("api.key"));
    assert!(configure(&mut one, &settings));
    let port = Port::of(&one);
    let ask = || curl(&folder.join("ca.crt"), &token, "vms.example.test", port.address);
    assert_eq!(ask(), 0);
    install("second");
    one.until("it serves the new certificate", || ask() == 0);
    // Members and the command line still get the certificate of the cluster.
    assert_eq!(port.ask(&token, "GET", "/v1/version", "").status, 200);
    let two = joined("two", &join_token(&one));
    two.until("it has joined", || two.get("/v1/nodes/one").status == 200);

    std::fs::write(folder.join("api.key"), "no key").unwrap();
    one.until("it warns", || !one.logged("the key is not in PEM format").is_empty());
    assert_eq!(ask(), 0);
    assert!(!configure(&mut one, &settings));
}
