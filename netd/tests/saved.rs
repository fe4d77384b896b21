//! Operators save the host's packet filter with nft or iptables while VMs run, and load it again later.
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, clippy::print_stdout))]

mod support;

use blixard_netd::Node;
use blixard_netd::nft::{Filter, obstacles};
use blixard_netd_api::{NAMES_ADDRESS, PortSpec, Protocol};
use support::{
    ARP, BROADCAST, Guest, IPV4, IPV6, alone, arp, default_network, ethernet, gateway, icmp6, ipv4, nft, nic,
    on_bridge, run, udp, udp6,
};

fn load(program: &str, options: &str, saved: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), saved).unwrap();
    run(program, &format!("{options} {}", file.path().display()));
}

/// Two guests that publish a port each.
fn guests(node: &Node) -> [Guest; 2] {
    [1, 2].map(|n| {
        let mut spec = nic(n, "default", &[&format!("10.88.0.1{n}"), &format!("fd88::1{n}")]);
        let host = 8080 + u16::from(n);
        spec.ports.push(PortSpec { protocol: Protocol::Tcp, address: None, host, nic: 80, count: 1 });
        Guest::ensure(node, &spec)
    })
}

/// One guest finds the other, and sends it datagrams over IPv4 and IPv6.
fn talk(a: &mut Guest, b: &mut Guest) {
    let router = gateway("default");
    a.send(&ethernet(BROADCAST, a.mac, ARP, &arp(1, (a.mac, a.v4), (BROADCAST, b.v4))));
    a.send(&ethernet(router, a.mac, IPV6, &icmp6(a.v6, b.v6, 135, &support::solicited(b.v6, a.mac))));
    assert_eq!(a.receive(support::advertised), (b.v6, router));
    a.send(&ethernet(router, a.mac, IPV4, &ipv4(a.v4, b.v4, 17, &udp(1, 2, b"over IPv4"))));
    b.receive_until(b"over IPv4");
    a.send(&ethernet(router, a.mac, IPV6, &udp6(a.v6, b.v6, (1, 2), b"over IPv6")));
    b.receive_until(b"over IPv6");
}

#[test]
fn the_listed_ruleset_loads_again_at_once_and_after_a_reboot() {
    let Some(mut node) = alone() else { return };
    let _bridged = on_bridge(&mut node, &[nic(3, "default", &["10.88.0.13", "fd88::13"])]);
    let [mut a, mut b] = guests(&node);
    // Packets add elements to sets, which are listed too.
    a.send(&ethernet(gateway("default"), a.mac, IPV4, &ipv4(a.v4, NAMES_ADDRESS, 17, &udp(1, 53, b"?"))));
    talk(&mut a, &mut b);
    for set in ["speakers", "strangers", "askers", "flows4", "flows6"] {
        let family = if ["speakers", "strangers"].contains(&set) { "arp" } else { "inet" };
        assert!(nft(&format!("list set {family} blixard {set}")).contains("elements"), "{set}");
    }
    let read = || Filter::connect().unwrap().read().unwrap();
    let (saved, before) = (format!("flush ruleset\n{}", nft("list ruleset")), read());
    assert_eq!((before.networks.len(), before.published.len(), before.bridged.len()), (1, 2, 1));

    load("nft", "-f", &saved);
    Node::open().unwrap().ensure_network(&default_network()).unwrap();
    assert_eq!(read(), before);
    talk(&mut b, &mut a);

    // After a reboot the host has none of the interfaces.
    let node = alone().unwrap();
    load("nft", "-f", &saved);
    node.ensure_network(&default_network()).unwrap();
    assert!(read().published.is_empty());
    let [mut a, mut b] = guests(&node);
    talk(&mut a, &mut b);
}

#[test]
fn iptables_saves_and_restores_its_chains_with_the_rules_for_guests() {
    const PROGRAMS: [&str; 2] = ["iptables-nft", "ip6tables-nft"];
    let Some(node) = alone() else { return };
    if !blixard_needs::program("iptables-nft") {
        return;
    }
    for program in PROGRAMS {
        run(program, "-P INPUT DROP");
        run(program, "-A FORWARD -i eth0 -m conntrack --ctstate ESTABLISHED -j ACCEPT");
        run(program, "-A FORWARD -j REJECT");
    }
    let rules = || PROGRAMS.map(|program| run(program, "-S"));
    let untouched = rules();
    node.ensure_network(&default_network()).unwrap();
    let [mut a, mut b] = guests(&node);
    talk(&mut a, &mut b);
    let admitting = rules();
    assert_eq!(admitting.each_ref().map(|rules| rules.matches(" bx+ ").count()), [3, 2], "{admitting:?}");

    for program in PROGRAMS {
        load(&format!("{program}-restore"), "", &run(&format!("{program}-save"), ""));
    }
    node.ensure_network(&default_network()).unwrap();
    assert_eq!(rules(), admitting, "netd recognises its rules");
    assert_eq!(obstacles().unwrap(), []);
    talk(&mut b, &mut a);

    for (id, _) in node.list().unwrap().nics {
        node.remove_nic(&id).unwrap();
    }
    node.remove_network("default").unwrap();
    assert_eq!(rules(), untouched);
}
