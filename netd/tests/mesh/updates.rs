//! Numbered updates, large and wrong ones, and what a host can have against the mesh.

use std::net::{Ipv4Addr, UdpSocket};

use blixard_netd_api::routing::{
    Entry, Key, MeshSpec, Part, PeerSpec, RouteSpec, RoutingStatus, RoutingUpdate,
};

use crate::hosts::{PATIENCE, PROGRAM, VXLAN_PORT, connect, eventually, hosts, routed};
use crate::support::{default_network, network};

fn route(n: u32) -> Entry {
    Entry::Route(RouteSpec { address: Ipv4Addr::from_bits(0x0a58_0000 + n).into(), peer: 2 })
}

#[track_caller]
pub fn assert_problem(status: &RoutingStatus, key: &Key, text: &str) {
    assert!(status.problems.iter().any(|(of, problem)| of == key && problem.contains(text)), "{status:?}");
}

#[test]
fn only_a_complete_update_that_follows_the_last_one_changes_the_host() {
    let Some([host]) = hosts() else { return };
    let routes = || host.sh("ip route show table all").lines().filter(|l| l.starts_with("10.88.")).count();
    let send = |base, part| {
        let update = RoutingUpdate { base, number: 9, put: vec![route(60_000)], part, ..Default::default() };
        host.netd.route(update).unwrap().number
    };
    assert_eq!(send(Some(0), None), None);
    host.put((1..=25_000).map(route).chain([Entry::Mesh(host.mesh.clone())]));
    assert_eq!(send(Some(8), None), Some(1));
    assert_eq!(send(None, Some(Part { index: 0, is_last: false })), Some(1));
    assert_eq!(send(None, Some(Part { index: 2, is_last: true })), Some(1));
    assert_eq!(routes(), 25_000);
    host.remove((3..=25_000).map(|n| route(n).key()));
    assert_eq!(routes(), 2);

    host.start("");
    assert_eq!((host.status().number, routes()), (None, 2));
    host.entries.borrow_mut().remove(&route(1).key());
    host.send_all();
    assert_eq!(routes(), 1);
}

#[test]
fn a_wrong_entry_is_named_and_leaves_the_host_as_it_is() {
    let Some([a, b]) = hosts() else { return };
    connect(&[&a, &b], &[]);
    let before = a.network_state();
    let to = |address: &str, peer| Entry::Route(RouteSpec { address: address.parse().unwrap(), peer });
    for (entry, text) in [
        (to("10.88.0.5", 9000), "index: must be 1 to 8190"),
        (to("ff02::1", 2), "address: ff02::1"),
        (to("192.0.2.100", 2), "overlaps 192.0.2.0/24 of the interface uplink"),
        (Entry::Peer(a.peer()), "belongs to this host"),
        (
            Entry::Peer(PeerSpec { index: 3, endpoint: "2001:db8::3".parse().unwrap(), ..b.peer() }),
            "IP version",
        ),
        (Entry::Network(routed(&network("a b", &["10.89.0.1/24"], true))), "name:"),
        (Entry::Network(routed(&network("all", &["10.0.0.1/0"], true))), "subnets:"),
        (Entry::Network(routed(&network("lan", &["192.0.2.65/26"], true))), "overlaps"),
    ] {
        let key = entry.key();
        assert_problem(&a.try_put([entry]), &key, text);
        assert_eq!(a.network_state(), before);
        a.remove([key]);
    }
    let overlapping = MeshSpec { range: "192.0.0.0".parse().unwrap(), ..a.mesh.clone() };
    assert_problem(&a.try_put([Entry::Mesh(overlapping)]), &Key::Mesh, "interface uplink");
    let put = vec![Entry::Mesh(MeshSpec { vxlan_port: 0, ..a.mesh.clone() })];
    assert!(a.netd.route(RoutingUpdate { put, ..Default::default() }).is_err());
    assert_eq!(a.network_state(), before);
    assert!(a.sh(&format!("! {PROGRAM} --check-config --mark-mask 0xff 2>&1")).contains("14 adjacent bits"));
}

#[test]
fn the_mesh_forms_when_its_range_and_its_port_become_free() {
    let Some([a, b]) = hosts() else { return };
    a.sh("ip route add 10.47.0.0/16 via 192.0.2.100");
    let before = a.network_state();
    assert_problem(&a.try_put([Entry::Mesh(a.mesh.clone())]), &Key::Mesh, "route to 10.47.0.0/16");
    assert_eq!(a.network_state(), before);
    let socket = b.enter(|| UdpSocket::bind(("0.0.0.0", VXLAN_PORT)).unwrap());
    assert_problem(&b.try_put([Entry::Mesh(b.mesh.clone())]), &Key::Mesh, "UDP port 4797");
    a.enter(|| UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"x", ("192.0.2.2", VXLAN_PORT)).unwrap());
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_eq!(socket.recv(&mut [0; 9]).unwrap(), 1);

    a.sh("ip route del 10.47.0.0/16");
    drop(socket);
    for host in [&a, &b] {
        eventually("the problem ends", || host.status().problems.is_empty());
        assert!(host.sh("ip route get 10.47.192.9").contains("bxm"));
    }
    a.sh("ip route add 10.47.0.0/16 via 192.0.2.100");
    a.start("");
    a.send_all();

    // This is what wg-quick does.
    b.sh("ip rule add table main suppress_prefixlength 0");
    eventually("the rule is noticed", || !b.status().problems.is_empty());
    assert_problem(&b.status(), &Key::Mesh, "priority above 624");
    b.sh("ip rule del table main suppress_prefixlength 0
          ip rule add priority 700 table main suppress_prefixlength 0");
    b.send_all();
}

#[test]
fn nothing_is_left_of_removed_entries_or_after_the_removal_of_blixard() {
    let Some([a, b]) = hosts() else { return };
    let state = || [&a, &b].map(|host| host.network_state() + &host.sh("nft list ruleset"));
    let empty = state();
    connect(&[&a, &b], &[&default_network()]);
    a.put([route(5)]);
    a.remove([route(5).key(), Key::Peer(2), Key::Network("default".into())]);
    let left = a.network_state();
    assert!(["10.88.", "6278002", "02:62:78"].iter().all(|text| !left.contains(text)), "{left}");
    a.remove([Key::Mesh]);
    b.kill();
    b.sh(&format!("{PROGRAM} --clear"));
    assert_eq!(state(), empty);
}

#[test]
fn iptables_saves_and_restores_the_rules_for_the_mesh_beside_those_of_the_operator() {
    let Some([host]) = hosts() else { return };
    if !blixard_needs::program("iptables-nft") {
        return;
    }
    host.sh("iptables-nft -P INPUT DROP; iptables-nft -P FORWARD DROP
             iptables-nft -A INPUT -p udp --dport 4797 -m comment --comment mine -j ACCEPT");
    let rules = || host.sh("iptables-nft -S");
    let untouched = rules();
    connect(&[&host], &[]);
    let admitting = rules();
    assert!(admitting.contains("! -i bxv+ -p udp -m udp --dport 4797"), "{admitting}");
    assert!(admitting.contains("FORWARD -o bx+"), "{admitting}");
    host.kill();
    host.sh("saved=$(iptables-nft-save -t filter); echo \"$saved\" | iptables-nft-restore");
    host.start("");
    host.send_all();
    assert_eq!(rules(), admitting);
    host.remove([Key::Mesh]);
    assert_eq!(rules(), untouched);
}
