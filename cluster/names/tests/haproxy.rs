//! HAProxy prefers IPv6 and tries only one address of a name. It runs in a network namespace.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a failed test panics")]

use std::process::Command;

use serde_json::json;

/// The frontend `app` stands for both VMs, and responds with the address at which it was reached.
const CONFIG: &str = r#"
global
    maxconn 32
defaults
    mode http
    timeout connect 5s
    timeout client 5s
    timeout server 5s
resolvers vms
    nameserver names 127.0.0.1:53
frontend app
    bind :::3000 v4v6
    http-request return status 200 content-type text/plain lf-string "%[dst] "
listen four
    bind 127.0.0.1:8004
    server app four:3000 resolvers vms init-addr none
listen six
    bind 127.0.0.1:8006
    server app six:3000 resolvers vms init-addr none
"#;

const SCRIPT: &str = r#"
    set -e
    ip link set lo up
    for address in 10.77.0.4 fd00::4 10.77.0.6 fd00::6; do ip address add $address dev lo; done
    "$1" --node . --state names.json --listen 127.0.0.1:53 --resolver 127.0.0.1:9 &
    trap "kill $!" EXIT
    names=$!
    # After a query for IPv6 without a response, HAProxy would ask for IPv4.
    until ss -Hlun 'sport = 53' | grep -q .; do sleep 0.05; done
    /usr/sbin/haproxy -db -f haproxy.cfg >&2 &
    trap "kill $names $!" EXIT
    for port in 8004 8006; do
        until curl -sf --noproxy '*' http://127.0.0.1:$port/; do sleep 0.1; done
    done
"#;

#[test]
fn haproxy_uses_ipv4_unless_the_network_has_ipv6_names() {
    if !blixard_needs::program("/usr/sbin/haproxy") || !blixard_needs::program("curl") {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let vm = |id: u32, name: &str, addresses: &[&str]| {
        json!({"id": format!("{id:026}"), "project": "shop", "name": name, "network": name,
            "addresses": addresses, "ipv4_names_only": name == "four"})
    };
    let vms = [
        vm(1, "proxy", &["127.0.0.1"]),
        vm(4, "four", &["10.77.0.4", "fd00::4"]),
        vm(6, "six", &["10.77.0.6", "fd00::6"]),
    ];
    let reach = json!({"shop": {"four": [["shop", "proxy"]], "six": [["shop", "proxy"]]}});
    let known = json!({ "vms": vms, "reach": reach });
    std::fs::write(folder.path().join("names.json"), known.to_string()).unwrap();
    std::fs::write(folder.path().join("haproxy.cfg"), CONFIG).unwrap();
    let output = Command::new("unshare")
        .args(["--net", "timeout", "60", "sh", "-c", SCRIPT, "sh", env!("CARGO_BIN_EXE_blixard-names")])
        .current_dir(folder.path())
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    if errors.contains("unshare failed") {
        blixard_needs::missing("root with namespaces");
        return;
    }
    let reached = String::from_utf8_lossy(&output.stdout).replace("::ffff:", "");
    assert_eq!(reached, "10.77.0.4 fd00::6 ", "{errors}");
}
