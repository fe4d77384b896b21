//! Two hosts behind NAT gateways of their own join a host that has an address.

use blixard_lab::{Cluster, Host, eventually};

use crate::scenario::{Scenario, three_hosts};

pub const ALL: &[Scenario] = &[
    three_hosts!(hosts_behind_ordinary_nat_join_run_vms_and_leave).apart(),
    three_hosts!(hosts_behind_random_ports_run_vms_and_one_gets_an_address).apart().long(),
    three_hosts!(hosts_without_udp_join_and_run_vms).apart().long(),
    three_hosts!(vms_behind_nat_reach_each_other_through_wireguard).apart().long().only_in_rig(),
];

pub const ORDINARY: &str = "masquerade";
const RANDOM_PORTS: &str = "masquerade fully-random";
pub const BLOCK_UDP: &str = "ip netns exec gateway nft add rule ip gateway forward meta l4proto udp drop";

/// Only ssh keeps using the host's own address. Everything else passes a gateway with another one.
fn put_behind_gateway(host: Host, translation: &str) {
    let public = format!("{}0", host.ip());
    host.sh(&format!(
        "set -e; ip netns add gateway
        ip link add wan link eth1 netns gateway type macvlan
        ip link add lan0 up type veth peer name lan netns gateway
        ip netns exec gateway sh -ec 'ip addr add {public}/24 dev wan; ip link set wan up
            ip addr add 192.168.1.1/24 dev lan; ip link set lan up; echo 1 >/proc/sys/net/ipv4/ip_forward'
        ip netns exec gateway nft 'table ip gateway {{
            chain input {{ type filter hook input priority 0; policy drop; }}
            chain forward {{ type filter hook forward priority 0; }}
            chain nat {{ type nat hook postrouting priority 100; oifname wan {translation}; }}
        }}'
        ip addr add 192.168.1.2/24 dev lan0
        echo 2 >/proc/sys/net/ipv4/conf/eth1/rp_filter
        ip route add 10.77.0.0/24 dev eth1 table 22; ip rule add priority 1000 ipproto tcp sport 22 table 22
        ip route add 10.77.0.0/25 via 192.168.1.1
        nft 'table inet only_ssh {{
            chain input {{ type filter hook input priority 0; iifname eth1 tcp dport 22 accept; iifname eth1 drop; }}
        }}'"
    ))
    .good();
}

fn link_runs(host: Host) -> bool {
    host.sh("systemctl is-active -q blixard-link.service").code == 0
}

/// Joins the hosts, and starts a VM on each that serves its name and 300 kB.
pub fn join_and_run(all: &Cluster, translation: &str, more_rules: &str) {
    let [first, second, third] = all.hosts();
    all.init();
    assert!(!link_runs(first), "nothing needs it yet");
    for host in [second, third] {
        put_behind_gateway(host, translation);
        host.sh(more_rules).good();
        let token = first.blixard(&["cluster", "token", "create"]).good();
        // The cluster detects the gateway of one host, and the other host names its own.
        let option = if host == third { "--behind-nat" } else { "" };
        let joined = host.sh(&format!("blixard join {} {option} --timeout 5m", token.trim()));
        assert!(joined.err.contains("this host is behind NAT"), "{}", joined.err);
        joined.good();
    }
    let serve = "hostname >/tmp/name; head -c 300000 /dev/urandom >/tmp/large; exec httpd -f -h /tmp";
    all.on_all(|host| {
        all.until_up(host);
        let is_in_mesh = |mesh: &serde_json::Value| {
            mesh["nodes"].as_array().unwrap().iter().all(|node| node["in_mesh"] == true)
        };
        eventually(
            "all hosts have tunnels",
            || first.blixard(&["-o", "json", "cluster", "mesh"]).json(),
            is_in_mesh,
        );
        let place = format!("node={}", host.name());
        first.run(&vm_on(host), &["--constraint", &place], "busybox", &["sh", "-c", serve]);
    });
    assert_eq!(first.get("/v1/cluster")["voters"], serde_json::json!([first.name()]));
}

fn vm_on(host: Host) -> String {
    format!("on-{}", host.name())
}

/// The command goes through the node of `from` to that of the calling VM, so it crosses a gateway too.
#[track_caller]
fn until_fetches(from: Host, caller: Host, server: Host) {
    let (caller, server) = (vm_on(caller), vm_on(server));
    let fetch = format!("wget -qT 20 -O- {server}/name; wget -qT 20 -O- {server}/large | wc -c");
    let answer = || from.blixard(&["exec", &caller, "sh", "-c", &fetch]).out;
    eventually("the VM fetches both files", answer, |out| *out == format!("{server}\n300000\n"));
}

#[track_caller]
fn until_path(from: Host, to: Host, path: &str) {
    let row = || from.sh(&format!("blixard node ls | grep ^{}", to.name())).out;
    eventually("node ls shows the path", row, |row| row.contains(" NAT ") && row.trim_end().ends_with(path));
}

pub fn all_reach_each_other(all: &Cluster, to_first: &str, between: &str) {
    let [first, second, third] = all.hosts();
    until_fetches(first, second, first);
    until_fetches(second, third, second);
    until_fetches(third, first, third);
    until_path(first, second, to_first);
    until_path(second, third, between);
}

fn hosts_behind_ordinary_nat_join_run_vms_and_leave(all: &Cluster) {
    let [first, second, third] = all.hosts();
    join_and_run(all, ORDINARY, ":");
    all_reach_each_other(all, "direct", "direct");
    first.blixard(&["run", "-d", "-p", "18057:80", "busybox"]).refused(4, &["hosts behind NAT"]);

    let life = all.life(&vm_on(second));
    all.on_all(|host| drop(host.sh("systemctl kill -s KILL blixard-link").good()));
    until_fetches(first, second, third);
    second.sh("systemctl stop blixard-node blixard-link; systemctl start blixard-node").good();
    until_fetches(first, second, third);
    assert_eq!(all.life(&vm_on(second)), life);

    third.sh("systemctl stop blixard-link.socket").good();
    let advice = || third.blixard(&["doctor"]).out;
    eventually("doctor names the cause", advice, |out| out.contains("blixard-link does not answer"));
    third.sh("systemctl start blixard-link.socket").good();
    until_fetches(first, third, second);

    all.on_all(|host| first.remove(&vm_on(host)));
    first.blixard(&["node", "rm", &first.name()]).refused(4, &["all other nodes are behind NAT"]);
    for host in [second, third] {
        first.blixard(&["node", "rm", &host.name()]).good();
    }
    eventually("the link ends", || link_runs(first), |runs| !runs);
}

fn hosts_behind_random_ports_run_vms_and_one_gets_an_address(all: &Cluster) {
    join_and_run(all, RANDOM_PORTS, ":");
    all_reach_each_other(all, "direct", "relayed");

    let [first, second, third] = all.hosts();
    let (address, life) = (format!("{}:7440", third.ip()), all.life(&vm_on(third)));
    third.sh("nft delete table inet only_ssh && ip route del 10.77.0.0/25").good();
    third.sh(&format!("sed -i '1i address = \"{address}\"' /etc/blixard/node.toml")).good();
    third.sh("systemctl restart blixard-node").good();
    let node = || first.get(&format!("/v1/nodes/{}", third.name()));
    eventually("the host has an address", node, |it| it["address"] == *address && it["behind_nat"] != true);
    until_fetches(first, third, first);
    until_fetches(third, second, third);
    assert_eq!(all.life(&vm_on(third)), life);
}

fn hosts_without_udp_join_and_run_vms(all: &Cluster) {
    let [first, second, third] = all.hosts();
    join_and_run(all, ORDINARY, BLOCK_UDP);
    all_reach_each_other(all, "relayed", "relayed");

    first.run_idle("moved", &["--constraint", &format!("node!={}", first.name())]);
    first.exec("moved", &["sh", "-c", "echo kept >/note"]);
    let target = if all.place("moved") == Some(second) { third } else { second };
    first.blixard(&["migrate", "moved", "--to", &target.name()]).good();
    assert_eq!((all.place("moved"), first.exec("moved", &["cat", "/note"])), (Some(target), "kept\n".into()));
}

fn vms_behind_nat_reach_each_other_through_wireguard(all: &Cluster) {
    let [first, second, third] = all.hosts();
    join_and_run(all, ORDINARY, ":");
    assert_eq!(first.blixard(&["-o", "json", "cluster", "mesh"]).json()["settings"]["encrypted"], true);
    all_reach_each_other(all, "direct", "direct");
    for host in [second, third] {
        host.sh(BLOCK_UDP).good();
    }
    all_reach_each_other(all, "relayed", "relayed");
}
