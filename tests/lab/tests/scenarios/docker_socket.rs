//! Docker's socket inside a VM: what it reaches, and Traefik as its client.

use std::collections::BTreeSet;
use std::fs;

use blixard_lab::{Cluster, Host, IMAGES, SOURCE, eventually};
use serde_json::json;

use crate::scenario::{Scenario, three_hosts, two_hosts};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    two_hosts!(the_socket_gives_a_vm_its_project_and_nothing_else_wherever_it_runs).long(),
    three_hosts!(traefik_serves_a_website_through_a_rollout_and_the_loss_of_a_host).with_image("traefik.sh"),
];

const SOCKET: &str = "/var/run/docker.sock:/var/run/docker.sock";

/// The line that sends a request from a VM. It prints the body, and then the status.
fn call(vm: &str, method: &str, path: &str, body: &str) -> String {
    let body = if body.is_empty() { String::new() } else { format!("--json '{body}'") };
    let options = "-sS -w ' %{http_code}' --unix-socket /var/run/docker.sock";
    format!("blixard exec {vm} curl {options} -X {method} {body} 'http://docker{path}'")
}

fn the_socket_gives_a_vm_its_project_and_nothing_else_wherever_it_runs(cluster: &Cluster) {
    let [first, second] = cluster.hosts();
    first.import("debian");
    first.enter("mkdir /srv/site; echo private >/srv/site/file; blixard share add --read-only /srv/site");
    first
        .enter("blixard -p other create --name foreign busybox true; blixard create --name own busybox true");
    // Its creator's token is gone before the first request.
    first.enter(&format!(
        "set -e; token=$(blixard -q token create ci --role user --project default)
        BLIXARD_TOKEN=$token blixard -H https://{}:7440 run -d --wait ready --name client -v {SOCKET} \
            --stop-timeout 1 debian sleep 9999
        blixard token rm ci",
        first.ip()
    ));
    let list = call("client", "GET", "/containers/json?all=1", "");
    let listed = first.enter(&list);
    assert!(listed.contains("\"/own\"") && !listed.contains("foreign"), "{listed}");
    first.shows(&call("client", "DELETE", "/containers/foreign?force=1", ""), " 404");
    let events = first.enter(&call("client", "GET", "/events?since=1&until='$(date +%s)'", ""));
    assert!(events.contains("own") && !events.contains("foreign"), "{events}");
    first.fails(
        "blixard exec -u 1000:1000 client curl -sS --unix-socket /var/run/docker.sock http://d/_ping",
        "(7)",
    );

    let create = |config: serde_json::Value| {
        call("client", "POST", "/containers/create?name=made", &config.to_string())
    };
    for path in ["/etc", "/etc/hostname", "/srv/site", "/run/blixard/node.sock", "../../etc"] {
        let bind = json!({"Image": "busybox", "HostConfig": {"Binds": [format!("{path}:/host:ro")]}});
        let mounts = json!([{"Type": "bind", "Source": path, "Target": "/host"}]);
        for config in [bind, json!({"Image": "busybox", "HostConfig": {"Mounts": mounts}})] {
            first.shows(&create(config), " 40");
        }
    }
    // For `docker run -e INVOCATION_ID`, a server must not take the value from its own variables.
    first.shows(&create(json!({"Image": "busybox", "Cmd": ["true"], "Env": ["INVOCATION_ID"]})), " 201");
    assert_eq!(first.vm("made")["spec"]["env"], json!({}));
    first.soon_shows("blixard audit", "vm:default/client");

    let other = if cluster.place("client") == Some(first) { second } else { first };
    first.enter(&format!("blixard migrate client --to {}", other.name()));
    first.shows(&list, "\"/made\"");
    first.enter("blixard suspend client && blixard resume client");
    first.shows(&list, "\"/made\"");
    other.enter("systemctl restart blixard-node blixard-docker");
    first.soon_shows(&list, "\"/made\"");
    first.enter("blixard fork client copy");
    first.fails("blixard exec copy curl -sS -m 5 --unix-socket /var/run/docker.sock http://d/_ping", "(28)");

    first.enter(&format!(
        "blixard rm -f copy; blixard update -v {SOCKET}:ro client && blixard restart client"
    ));
    first.soon_shows(&list, "\"/made\"");
    first.shows(&call("client", "DELETE", "/containers/made", ""), "without :ro");
}

/// Starts the server for ACME on a host. It checks the names at that host's port 80.
fn start_pebble(host: Host) {
    let (address, folder) = (host.ip(), format!("{IMAGES}/pebble"));
    let settings = json!({"pebble": {
        "listenAddress": format!("{address}:14000"), "managementListenAddress": format!("{address}:15000"),
        "certificate": format!("{folder}/cert.pem"), "privateKey": format!("{folder}/key.pem"),
        "httpPort": 80, "tlsPort": 443,
    }});
    fs::write("pebble.json", settings.to_string()).unwrap();
    host.enter(&format!(
        "echo {address} www.site.test shop.site.test >>/etc/hosts
        systemd-run -u pebble -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 {folder}/pebble -config $PWD/pebble.json"
    ));
    host.until(&format!("curl -fsS --cacert {folder}/cert.pem https://{address}:15000/roots/0 -o root.pem"));
}

fn traefik_serves_a_website_through_a_rollout_and_the_loss_of_a_host(cluster: &Cluster) {
    let [first, _, last] = cluster.hosts();
    first.import("traefik");
    start_pebble(first);
    // The file of the manual, with other images and another authority.
    let up = |release: u8| {
        // The server listens late, and ends at once when it is asked to.
        let script = format!(
            "mkdir -p /www; echo $$(hostname) {release} >/www/index.html; sleep 3; exec httpd -f -h /www"
        );
        let backend = |constraint: &str| {
            json!({"image": "busybox", "command": ["sh", "-c", script], "stop_grace_period": "1s",
                "healthcheck": {"start_period": "10m"}, "x-blixard": {"constraints": [constraint]}})
        };
        let proxy = json!({"image": "traefik", "command": "traefik", "mem_limit": "512M",
            "x-blixard": {"constraints": ["node=rig0"]}, "environment": {
            "LEGO_CA_CERTIFICATES": "/pebble.pem",
            "TRAEFIK_CERTIFICATESRESOLVERS_ACME_ACME_CASERVER": format!("https://{}:14000/dir", first.ip()),
        }});
        let services = json!({"proxy": proxy, "www": backend("node!=rig0"), "shop": backend("node=rig1")});
        fs::write("lab.json", json!({ "services": services }).to_string()).unwrap();
        first.enter(&format!(
            "DOMAIN=site.test blixard compose -f {SOURCE}/docs/examples/website.yaml -f lab.json up -d"
        ));
    };
    let get = |name: &str| format!("curl -fsSL -m 20 --cacert root.pem http://{name}.site.test/");
    let servers = || {
        let answers = first.sh(&format!("for _ in 1 2 3 4 5 6; do {} || echo lost; done", get("www"))).out;
        BTreeSet::from_iter(answers.lines().map(str::to_owned))
    };
    let until_served_by = |all: &[&str]| eventually("these VMs serve", servers, |seen| seen.iter().eq(all));
    up(1);
    first.soon_shows(&get("shop"), "website-shop-1 1");
    until_served_by(&["website-www-1 1", "website-www-2 1"]);
    let hosts = ["website-www-1", "website-www-2"].map(|vm| cluster.place(vm));
    assert_ne!(hosts[0], hosts[1]);

    let ask = format!("until [ -e done ]; do {} || echo lost; sleep .1; done; touch ended", get("www"));
    first.enter(&format!("setsid sh -c '{ask}' </dev/null >requests 2>&1 &"));
    up(2);
    until_served_by(&["website-www-1 2", "website-www-2 2"]);
    first.until("touch done; test -e ended");
    let requests = fs::read_to_string("requests").unwrap();
    let failed = Vec::from_iter(requests.lines().filter(|line| !line.starts_with("website-www-")));
    assert!(requests.contains(" 1\n") && failed.is_empty(), "{failed:?} of {}", requests.lines().count());

    let remaining =
        if cluster.place("website-www-1") == Some(last) { "website-www-2 2" } else { "website-www-1 2" };
    last.disconnect();
    until_served_by(&[remaining]);
    first.shows(&get("shop"), "website-shop-1 2");
    last.reconnect();
    until_served_by(&["website-www-1 2", "website-www-2 2"]);
}
