//! Packets between hosts: with and without encryption, after changes, and after damage.

use std::process::Command;

use blixard_netd_api::NicSpec;
use blixard_netd_api::linked::{LOCAL_PORT, address_of};
use blixard_netd_api::routing::{Entry, Key, MeshSpec, PROBE_PORT, PeerSpec, RoutingUpdate};

use crate::hosts::{Computer, Host, VXLAN_PORT, WIREGUARD_PORT, connect, eventually, hosts};
use crate::site::socket;
use crate::support::{default_network, nft, nic};
use crate::updates::assert_problem;

const SECOND: [&str; 2] = ["10.88.0.12:80", "[fd88::12]:80"];

fn nics() -> [NicSpec; 2] {
    [nic(1, "default", &["10.88.0.11", "fd88::11"]), nic(2, "default", &["10.88.0.12", "fd88::12"])]
}

/// Starts a guest on each host, and then connects the hosts.
fn guests(a: &Host, b: &Host) -> [Computer; 2] {
    let ([first, second], network) = (nics(), default_network());
    let guests = [a.guest("first", &network, &first), b.guest("second", &network, &second)];
    connect(&[a, b], &[&network]);
    a.put(b.routes(&second));
    b.put(a.routes(&first));
    guests
}

#[track_caller]
fn assert_reaches(from: &Computer) {
    for to in SECOND {
        from.call(to).exchange();
        eventually("full-size datagrams pass", || from.gets_echo(to, 3000));
    }
}

#[test]
fn guests_reach_each_other_after_the_tunnels_get_another_range() {
    let Some([a, b]) = hosts() else { return };
    let [first, _second] = guests(&a, &b);
    for range in ["172.20.64.0".parse().unwrap(), a.mesh.range] {
        for host in [&a, &b] {
            host.put([Entry::Mesh(MeshSpec { range, vxlan_port: 5000, ..host.mesh.clone() })]);
        }
        assert_reaches(&first);
    }
    let state = a.sh("ip address; ip route show table all; ip neighbour");
    assert!(!state.contains("172.20."), "{state}");
}

#[test]
fn the_device_of_an_earlier_release_stays_until_a_host_behind_nat_joins() {
    let Some([a, b]) = hosts() else { return };
    let [first, _second] = guests(&a, &b);
    a.kill();
    a.sh(&format!(
        "alias=$(ip link show bxm | sed -n 's/^ *alias //p'); ip link delete bxm
        ip link add bxm type vxlan id 1 dstport {VXLAN_PORT} local 192.0.2.1 ttl 1 nolearning gbp
        ip link set bxm addrgenmode none alias \"$alias\""
    ));
    let index = || a.sh("ip -o link show bxm | cut -d: -f1");
    let old = index();
    a.start("");
    a.send_all();
    assert_reaches(&first);
    assert_eq!(index(), old);

    let peer = PeerSpec { index: 3, endpoint: address_of(3).into(), key: None, is_edge: true };
    let status = a.try_put([Entry::Peer(peer)]);
    if status.problems.iter().any(|(_, problem)| problem.contains("needs Linux 6.5")) {
        let release = a.sh("printf '6.5\\n%s\\n' $(uname -r) | sort -V | head -n 1");
        assert_ne!(release.trim(), "6.5", "this kernel is new enough");
    } else {
        let (link, sender) = (socket(&a, LOCAL_PORT), socket(&a, 0));
        eventually("the link gets the packets of the tunnel", || {
            sender.send_to(b"?", (a.mesh.address(3), PROBE_PORT)).is_ok() && link.recv(&mut [0]).is_ok()
        });
    }
    assert_reaches(&first);
}

/// Damages a host in each of these ways, and waits until it is as before.
fn assert_repairs(host: &Host, guest: &Computer, damages: &[&str]) {
    let before = host.network_state();
    for damage in damages {
        host.sh(damage);
        eventually(damage, || {
            host.network_state() == before && SECOND.iter().all(|to| guest.gets_echo(to, 9))
        });
    }
}

/// Counts all TCP and UDP packets on the LAN from now on, except those of WireGuard.
fn count_plain_text() {
    nft("add table bridge watch");
    nft("add chain bridge watch lan { type filter hook prerouting priority 0; }");
    nft(&format!("add rule bridge watch lan meta l4proto {{ 6, 17 }} th dport != {WIREGUARD_PORT} counter"));
}

fn saw_plain_text() -> bool {
    !nft("list table bridge watch").contains("packets 0 ")
}

fn has_wireguard() -> bool {
    Command::new("ip").args(["link", "add", "trial", "type", "wireguard"]).output().unwrap().status.success()
}

#[test]
fn a_connection_survives_a_restart_of_netd_and_new_addresses_of_the_hosts() {
    let Some([mut a, mut b]) = hosts() else { return };
    let [first, _second] = guests(&a, &b);
    assert_reaches(&first);
    assert_reaches(&a);
    let mut call = first.call(SECOND[0]);
    assert_eq!(call.client, "10.88.0.11");
    let before = a.network_state() + &a.sh("ip link show bxm");
    a.start("");
    call.exchange();
    a.send_all();
    assert_eq!(a.network_state() + &a.sh("ip link show bxm"), before);

    b.sh("ip address add 192.0.2.22/24 dev uplink");
    for endpoints in [["192.0.2.1", "192.0.2.22"], ["2001:db8::1", "2001:db8::2"]] {
        [a.mesh.endpoint, b.mesh.endpoint] = endpoints.map(|text| text.parse().unwrap());
        a.put([Entry::Mesh(a.mesh.clone()), Entry::Peer(b.peer())]);
        b.put([Entry::Mesh(b.mesh.clone()), Entry::Peer(a.peer())]);
        call.exchange();
        assert_reaches(&first);
    }
}

#[test]
fn a_route_to_another_host_takes_precedence_over_a_local_nic() {
    let Some([a, b]) = hosts() else { return };
    let ([first, _second], [_, moved]) = (guests(&a, &b), nics());
    let servers = || SECOND.map(|to| first.call(to).server);
    let _local = a.guest("local", &default_network(), &moved);
    a.netd.ensure_nic(&moved).unwrap();
    assert_eq!(servers(), ["second"; 2]);
    a.remove(b.routes(&moved).iter().map(Entry::key));
    assert_eq!(servers(), ["local"; 2]);
    a.put(b.routes(&moved));
    assert_eq!(servers(), ["second"; 2]);
    a.netd.remove_nic(&moved.id).unwrap();
    assert_eq!(servers(), ["second"; 2]);
}

#[test]
fn what_other_programs_damage_is_repaired() {
    let Some([a, b]) = hosts() else { return };
    let [first, _second] = guests(&a, &b);
    let damages = [
        "ip link del bxm",
        "ip link set bxm down",
        "ip link set bxm address 02:00:00:00:00:09",
        "ip address del 10.47.192.1/32 dev bxm",
        "ip route del 10.88.0.12 table 6278000",
        "ip -6 route del fd88::12 table 6278000",
        "ip route add 10.88.0.11 dev uplink table 6278000",
        "ip route del unreachable 10.88.0.0/16",
        "ip rule del priority 619",
        "ip rule del priority 623",
        "ip -6 rule del priority 622",
        "ip neigh del 10.47.192.2 dev bxm",
        "bridge fdb replace 02:62:78:6d:00:02 dev bxm dst 192.0.2.9",
    ];
    assert_repairs(&a, &first, &damages);
    a.sh("tc qdisc del dev bxm clsact");
    eventually("the tc filter is back", || a.sh("tc filter show dev bxm ingress").contains("bpf"));
}

#[test]
fn marked_replies_lead_to_their_edge_host_and_nothing_follows_the_default_route() {
    let Some([a, b]) = hosts() else { return };
    connect(&[&a, &b], &[&default_network()]);
    let way = |to: &str| a.sh(&format!("ip route get {to} 2>&1 || :"));
    assert!(way("203.0.113.9 mark 0x12002").contains("via 10.47.192.2 "));
    assert!(way("203.0.113.9 mark 2").contains("uplink"));
    a.start("--mark-mask 0x3fff0000");
    a.send_all();
    assert!(way("2001:db8:9::9 mark 0x20020000").contains("via fd47::2 "));
    assert!(way("203.0.113.9 mark 0x2002").contains("uplink"));
    a.kill();
    a.sh("ip link del bxm");
    for to in
        ["10.88.0.12", "fd88::12", "10.47.192.2", "10.47.224.2", "fd47::2", "203.0.113.9 mark 0x20020000"]
    {
        assert!(way(to).contains("No route to host"), "{to}: {}", way(to));
    }
}

/// Gives a host a firewall that drops everything but replies and neighbour discovery.
fn close_firewall(host: &Host) {
    for family in ["ip", "ip6"] {
        host.sh(&format!(
            "nft 'table {family} filter {{
                chain FORWARD {{ type filter hook forward priority 0; policy drop; }}
                chain INPUT {{ type filter hook input priority 0; policy drop
                    ct state established accept; meta l4proto 58 accept
                }}
            }}'"
        ));
    }
}

#[test]
fn other_firewalls_admit_the_mesh_while_it_exists() {
    let Some([a, b]) = hosts() else { return };
    close_firewall(&b);
    let [first, _second] = guests(&a, &b);
    assert_reaches(&first);
    b.serve(PROBE_PORT, "node");
    b.serve(22, "other");
    a.call(&format!("10.47.192.2:{PROBE_PORT}")).exchange();
    assert!(a.cannot_call("10.47.192.2:22"));

    let rules = || b.sh("nft -as list table ip filter; nft -as list table ip6 filter");
    let before = rules();
    assert_eq!(before.matches("udp dport 4797").count(), 2);
    b.start("");
    b.netd.ensure_network(&default_network()).unwrap();
    b.send_all();
    assert_eq!(rules(), before);
    b.sh("nft flush chain ip filter INPUT");
    assert_reaches(&first);
    b.remove([Key::Mesh]);
    assert!(!rules().contains("dport"), "{}", rules());
}

#[test]
fn an_encrypted_mesh_sends_nothing_without_wireguard_or_without_the_key_of_a_peer() {
    let Some([a, b]) = hosts() else { return };
    let (_router, [first, _second]) = (Computer::on_lan(100), guests(&a, &b));
    count_plain_text();
    let status = a.try_put([Entry::Mesh(MeshSpec { encrypted: true, ..a.mesh.clone() })]);
    assert_eq!(status.lacks_wireguard, !has_wireguard());
    if status.lacks_wireguard {
        assert_problem(&status, &Key::Mesh, "has no WireGuard");
    }
    assert!(SECOND.iter().all(|to| first.cannot_call(to)) && a.cannot_call("10.47.224.2:80"));
    assert!(!saw_plain_text());
    a.put([Entry::Mesh(a.mesh.clone())]);
    assert_reaches(&first);
    assert!(saw_plain_text() && !a.sh("ip link").contains("bxw"));
}

#[test]
fn wireguard_carries_everything_through_restarts_new_keys_and_new_addresses() {
    let Some([mut a, mut b]) = hosts() else { return };
    if !has_wireguard() {
        return blixard_needs::missing_optional("a kernel with WireGuard");
    }
    (a.mesh.encrypted, b.mesh.encrypted) = (true, true);
    count_plain_text();
    close_firewall(&b);
    let (_router, [first, _second]) = (Computer::on_lan(100), guests(&a, &b));
    assert_reaches(&first);
    let (mut call, key) = (first.call(SECOND[0]), a.status().key.unwrap());
    let received = || a.update(RoutingUpdate { count_received: true, ..Default::default() }).received;

    // The list of these peers needs several messages.
    let template = b.peer();
    a.put((3..=255).map(|n| {
        Entry::Peer(PeerSpec { index: n.into(), key: Some([n; 32]), is_edge: false, ..template.clone() })
    }));
    assert_eq!(received().len(), 254);
    a.start("");
    a.entries.borrow_mut().retain(|key, _| !matches!(key, Key::Peer(3..)));
    a.send_all();
    assert_eq!(a.status().key, Some(key));
    assert!(matches!(received()[..], [(2, 40_000..)]), "the peer was not kept: {:?}", received());
    assert_repairs(&a, &first, &["ip link set bxw down", "ip link del bxm"]);

    a.kill();
    a.sh("ip link del bxw; ip route del unreachable 10.47.192.0/18");
    assert!(first.cannot_call(SECOND[0]));
    a.start("");
    a.send_all();
    assert_ne!(a.status().key, Some(key));
    b.put([Entry::Peer(a.peer())]);
    call.exchange();

    b.sh("ip address del 192.0.2.2/24 dev uplink");
    b.mesh.endpoint = "2001:db8::2".parse().unwrap();
    b.mesh.vxlan_port += 2;
    a.mesh.vxlan_port += 2;
    connect(&[&a, &b], &[]);
    call.exchange();
    assert_reaches(&first);
    b.remove([Key::Peer(1)]);
    assert!(first.cannot_call(SECOND[0]));
    assert!(!saw_plain_text());
}
