//! What must not pass between hosts.

use std::io::{ErrorKind, Read, Write};
use std::net::UdpSocket;

use blixard_netd::mesh::mac;
use blixard_netd_api::routing::{Access, Entry, Key, PortRange, RoutedNetwork};
use blixard_netd_api::{NetworkSpec, NicSpec, Protocol};
use blixard_vmm_api::outbound::Outbound;

use crate::hosts::{PATIENCE, SILENCE, VXLAN_PORT, eventually, routed};
use crate::site::{Site, arrives, count, port, remote, service, socket};
use crate::support::{IPV4, IPV6, ethernet, ipv4, network, nic, udp, udp6};

fn allow(site: &Site, ports: &[PortRange]) -> RoutedNetwork {
    RoutedNetwork { allowed: vec![Access { from: "blog".into(), ports: ports.into() }], ..routed(&site.shop) }
}

#[test]
fn another_network_is_reached_only_while_both_hosts_allow_it() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let (server, neighbour, stranger) = (site.guest(a, 88, 11), site.guest(b, 90, 12), site.guest(b, 89, 13));
    let (sender, receiver) = (socket(&stranger, 81), socket(&server, 81));
    for (to, back) in [("10.88.0.11", "10.89.0.13:81"), ("[fd88::11]", "[fd89::13]:81")] {
        neighbour.call(&format!("{to}:80")).exchange();
        site.put(&Entry::Network(allow(&site, &[])));
        assert!(!arrives(&receiver, back, &sender), "the permission has one direction");
        stranger.call(&format!("{to}:80")).exchange();
        for host in [a, b] {
            eventually("it is allowed", || arrives(&sender, &format!("{to}:81"), &receiver));
            host.put([Entry::Network(routed(&site.shop))]);
            assert!(!arrives(&sender, &format!("{to}:81"), &receiver), "host {}", host.index);
            host.put([Entry::Network(allow(&site, &[]))]);
        }
    }
    a.remove([Key::Network("blog".into())]);
    assert!(!arrives(&sender, "10.88.0.11:81", &receiver), "an unknown network is no outside client");

    site.outside.sh("ip route add 10.88.0.0/24 via 192.0.2.3");
    assert!(!arrives(&socket(&site.outside, 0), "10.88.0.11:81", &receiver));

    let problems = a.try_put([Entry::Network(routed(&network("wide", &["10.88.1.1/16"], true)))]).problems;
    assert!(problems[0].1.contains("10.88.0.0/16 overlaps"), "{problems:?}");
    assert_eq!(neighbour.call("10.88.0.11:80").client, "10.90.0.12");
}

#[test]
fn a_connection_ends_with_its_permission() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let (_server, clients) = (site.guest(a, 88, 11), [site.guest(a, 89, 12), site.guest(b, 89, 13)]);
    let shop = allow(&site, &[PortRange { protocol: Protocol::Tcp, first: 80, last: 80 }]);
    a.netd.ensure_network(&NetworkSpec { allowed_ports: shop.allowed.clone(), ..site.shop.clone() }).unwrap();
    site.put(&Entry::Network(shop));
    let mut calls = clients.each_ref().map(|client| client.call("10.88.0.11:80"));
    calls.iter_mut().for_each(|call| call.exchange());
    a.netd.ensure_network(&site.shop).unwrap();
    site.put(&Entry::Network(routed(&site.shop)));
    for call in &mut calls {
        call.stream.set_read_timeout(Some(SILENCE)).unwrap();
        call.stream.write_all(b"?").unwrap();
        call.stream.read_exact(&mut [0]).unwrap_err();
    }
}

#[test]
fn segments_fit_the_tunnel_and_outer_packets_are_not_tracked() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let (server, client) = (site.guest(a, 88, 11), site.guest(b, 88, 12));
    let tracked = count(a, "input", &format!("udp dport {VXLAN_PORT} ct state != untracked"));
    let sent = count(a, "output", &format!("udp dport {VXLAN_PORT} ct state != untracked"));
    for (to, mss) in [("10.88.0.11:80", 1410), ("[fd88::11]:80", 1390)] {
        server.sh("nft flush ruleset");
        let clamped = count(&server, "input", &format!("tcp option maxseg size {mss}"));
        client.call(to).exchange();
        b.call(to).exchange();
        assert!(clamped() >= 2, "{to}");
    }
    assert_eq!((tracked(), sent()), (0, 0));
}

#[test]
fn a_permission_for_some_ports_holds_on_one_host_and_across_hosts() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let (server, clients) = (site.guest(a, 88, 11), [site.guest(a, 89, 12), site.guest(b, 89, 13)]);
    let tcp = |first, last| PortRange { protocol: Protocol::Tcp, first, last };
    let udp = PortRange { protocol: Protocol::Udp, first: 53, last: 53 };
    let shop = allow(&site, &[tcp(80, 80), tcp(1000, 1500), tcp(1400, 2000), udp]);
    a.netd.ensure_network(&NetworkSpec { allowed_ports: shop.allowed.clone(), ..site.shop.clone() }).unwrap();
    site.put(&Entry::Network(shop));
    [999, 1000, 1300, 2000, 2001].into_iter().for_each(|port| server.serve(port, "more"));
    for client in &clients {
        for to in ["10.88.0.11", "[fd88::11]"] {
            [80, 1000, 1300, 2000].iter().for_each(|port| client.call(&format!("{to}:{port}")).exchange());
            assert!([999, 2001].iter().all(|port| client.cannot_call(&format!("{to}:{port}"))));
            assert!(!client.gets_echo(&format!("{to}:80"), 1));
            let closed = socket(client, 0);
            closed.set_read_timeout(Some(PATIENCE)).unwrap();
            closed.connect(format!("{to}:53")).unwrap();
            closed.send(b"?").unwrap();
            assert_eq!(closed.recv(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        }
    }
    assert!(server.cannot_call("10.89.0.12:80") && server.cannot_call("10.89.0.13:80"));
}

#[test]
fn only_other_hosts_can_send_to_the_tunnels() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let guest = site.guest(a, 88, 11);
    b.sh("ip address add 192.0.2.22/24 dev uplink");
    let seen = [a, b].map(|host| count(host, "input", "udp length 9"));
    site.outside.sh("ip route add 10.47.192.0/18 via 192.0.2.2");
    let send = |computer| {
        let ports = ["10.88.0.1", "192.0.2.1", "192.0.2.2", "192.0.2.22", "[2001:db8::2]", "10.47.192.2"];
        let addresses = ["10.47.192.1:7", "10.47.192.2:7", "[fd47::1]:7", "[fd47::2]:7"].map(String::from);
        for to in ports.map(|host| format!("{host}:{VXLAN_PORT}")).iter().chain(&addresses) {
            // The outside has no route to some of them.
            let _ = socket(computer, 0).send_to(b"?", to);
        }
        std::thread::sleep(SILENCE);
    };
    send(&guest);
    // The guest's replies to a client with the tunnel's port do not leave either.
    b.put([remote(port(Protocol::Udp, 8080))]);
    let [client, usual] = [VXLAN_PORT, 0].map(|port| socket(&site.outside, port));
    eventually("the port works", || arrives(&usual, "192.0.2.2:8080", &usual));
    assert!(!arrives(&client, "192.0.2.2:8080", &client));
    send(&site.outside);
    assert_eq!((seen[0](), seen[1]()), (0, 0));

    a.kill();
    a.sh("nft delete table inet blixard_routing");
    send(&guest);
    assert_eq!(seen[1](), 0);
    socket(a, 0).send_to(b"?", ("192.0.2.22", VXLAN_PORT)).unwrap();
    eventually("a host's packet is counted", || seen[1]() == 1);
}

#[test]
fn a_lost_table_opens_nothing_and_is_written_again() {
    let Some(site) = Site::new() else { return };
    let [a, b, c] = &site.hosts;
    let (server, client) = (site.guest(a, 88, 11), site.guest(b, 88, 12));
    let ports = [PortRange { protocol: Protocol::Tcp, first: 80, last: 90 }];
    site.put(&Entry::Network(allow(&site, &ports)));
    site.put(&Entry::Service(service(&[11], &[])));
    let paths = [(&client, "10.88.0.200:80"), (&site.outside, "192.0.2.3:9090"), (b, "[2001:db8::3]:9090")];
    let works = || {
        for (from, to) in paths {
            eventually(to, || !from.cannot_call(to));
        }
    };

    let mut calls = paths.map(|(from, to)| from.call(to));
    site.hosts.iter().for_each(|host| host.start(""));
    [a, b].iter().for_each(|host| host.netd.ensure_network(&site.shop).unwrap());
    works();
    for host in &site.hosts {
        host.send_all();
        calls.iter_mut().for_each(|call| call.exchange());
    }

    for host in [a, b, c] {
        host.sh("nft flush ruleset");
        eventually("both tables are back", || host.sh("nft list tables").contains("blixard_routing"));
    }
    works();

    let saved = tempfile::NamedTempFile::new().unwrap();
    let saved = saved.path().display();
    let (near, far) = (socket(&server, 81), socket(&client, 81));
    for host in [c, b, a] {
        host.kill();
        host.sh(&format!("(echo flush ruleset; nft list ruleset) >{saved}; nft -f {saved}"));
    }
    for table in ["blixard", "blixard_routing"] {
        works();
        a.sh(&format!("nft delete table inet {table}"));
        assert!(!arrives(&near, "10.88.0.12:81", &far) && !arrives(&far, "10.88.0.11:81", &near), "{table}");
        a.sh(&format!("nft -f {saved}"));
    }
    // After a reboot the host has none of the interfaces.
    site.outside.sh(&format!("nft -f {saved}"));
}

/// A VXLAN packet from host 3 to host 1, with a datagram to port 81. `mark` is its group policy.
fn wrapped(to: &str, mark: u16) -> Vec<u8> {
    let (kind, packet) = match to.parse() {
        Ok(to) => (IPV4, ipv4([10, 88, 0, 12].into(), to, 17, &udp(81, 81, b"?"))),
        Err(_) => (IPV6, udp6("fd88::12".parse().unwrap(), to.parse().unwrap(), (81, 81), b"?")),
    };
    let ([high, low], flags) = (mark.to_be_bytes(), if mark == 0 { 0x08 } else { 0x88 });
    [vec![flags, 0, high, low, 0, 0, 1, 0], ethernet(mac(1), mac(3), kind, &packet)].concat()
}

#[test]
fn the_tunnels_are_closed_while_the_filter_is_flushed() {
    let Some(site) = Site::new() else { return };
    let [a, b, c] = &site.hosts;
    let (server, client, stranger) = (site.guest(a, 88, 11), site.guest(b, 88, 12), site.guest(b, 89, 13));
    let (receiver, own) = (socket(&server, 81), socket(a, 81));
    let mut call = client.call("10.88.0.11:80");
    let tunnel = ("192.0.2.1", VXLAN_PORT);
    let gets = |receiver: &UdpSocket| receiver.recv(&mut [0]).is_ok();
    for (to, mark) in [("10.88.0.11", 0), ("10.88.0.11", 0x2000), ("fd88::11", 0), ("fd88::11", 0x2000)] {
        socket(c, 0).send_to(&wrapped(to, mark), tunnel).unwrap();
        eventually("a peer may send this", || gets(&receiver));
    }

    // Without the filter, the guest would not find its gateway.
    let far = socket(&site.outside, 81);
    eventually("it knows its gateway", || arrives(&socket(&stranger, 0), "[2001:db8::100]:81", &far));
    let mut arrived = Vec::new();
    b.kill();
    b.sh("nft flush ruleset");
    stranger.sh("ip address add fd88::99 dev eth0 nodad");
    let disguised = stranger.enter(|| UdpSocket::bind("[fd88::99]:0").unwrap());
    arrived.extend(arrives(&disguised, "[fd88::11]:81", &receiver).then(|| "a false sender".to_owned()));

    a.kill();
    a.sh("nft flush ruleset");
    let sender = socket(&stranger, 0);
    arrived.extend(arrives(&sender, "10.88.0.11:81", &receiver).then(|| "another network".to_owned()));
    for mark in [0, 0x2000, 0xffff] {
        for (to, receiver) in [("10.88.0.11", &receiver), ("fd88::11", &receiver), ("127.0.0.1", &own)] {
            socket(&site.outside, 0).send_to(&wrapped(to, mark), tunnel).unwrap();
            arrived.extend(gets(receiver).then(|| format!("{to} with the mark {mark}")));
        }
    }
    assert!(arrived.is_empty(), "{arrived:?}");

    for host in [a, b] {
        host.start("");
        host.netd.ensure_network(&site.shop).unwrap();
        host.send_all();
    }
    call.exchange();
}

#[test]
fn an_isolated_vm_reaches_no_vm_or_service_of_any_host_but_published_ports() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let guests = [site.guest(a, 88, 11), site.guest(b, 88, 12), site.guest(a, 88, 13)];
    let [near, far, sender] = guests.each_ref().map(|guest| socket(guest, 81));
    let spec = nic(13, "shop", &["10.88.0.13", "fd88::13"]);
    for (number, receiver) in [(11, &near), (12, &far)] {
        site.put(&Entry::Service(service(&[number], &[])));
        let targets = [number, 200].map(|last| [format!("10.88.0.{last}:81"), format!("[fd88::{last}]:81")]);
        a.netd.ensure_nic(&spec).unwrap();
        for to in targets.as_flattened() {
            eventually("it arrives without isolation", || arrives(&sender, to, receiver));
        }
        let outbound = Outbound { isolated: true, ..Outbound::default() };
        a.netd.ensure_nic(&NicSpec { outbound, ..spec.clone() }).unwrap();
        for to in targets.as_flattened() {
            assert!(!arrives(&sender, to, receiver), "{to}");
        }
        for host in ["192.0.2.1:9090", "192.0.2.2:9090"] {
            guests[2].call(host).exchange();
        }
    }
    guests[2].call("[2001:db8::1]:9090").exchange();
    // As on a host whose LAN overlaps the subnet of the service.
    a.sh("ip route add 10.88.0.200 via 192.0.2.100; ip route add fd88::200 via 2001:db8::100");
    for to in ["10.88.0.200:81", "[fd88::200]:81"] {
        assert!(!arrives(&socket(&guests[2], 82), to, &far), "{to}");
    }
    guests[1].call("10.88.0.13:80").exchange();
    guests[1].call("[fd88::13]:80").exchange();
}

#[test]
fn a_vm_with_outbound_rules_keeps_its_connections_to_other_hosts_with_any_mask() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let (server, client) = (site.guest(a, 88, 11), site.guest(b, 88, 12));
    b.put([remote(port(Protocol::Tcp, 8080))]);
    let mut call = client.call("10.88.0.11:80");
    let outbound = Outbound { own: Some(vec![]), ..Outbound::default() };
    a.netd.ensure_nic(&NicSpec { outbound, ..nic(11, "shop", &["10.88.0.11", "fd88::11"]) }).unwrap();
    for options in ["", "--mark-mask 0x3fff0000"] {
        a.start(options);
        a.send_all();
        call.exchange();
        server.call("[fd88::12]:80").exchange();
        for to in ["192.0.2.2:8080", "[2001:db8::2]:8080"] {
            site.outside.call(to).exchange();
        }
    }
}
