//! Which frames pass the filter, tested with hand-made frames. Each test has its own network namespace.
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, clippy::print_stdout))]

#[path = "filter/outbound.rs"]
mod outbound;
mod support;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use blixard_netd::Node;
use blixard_netd::firewall::{Firewall, HostPort, NetworkRules, NicRules, Ports};
use blixard_netd::nft::Filter;
use blixard_netd_api::routing::PortRange;
use blixard_netd_api::{NAMES_ADDRESS, NAMES_PORT, NicId, Protocol};
use blixard_vmm_api::config::MacAddr;
use proptest::prelude::*;
use support::nft;
use support::outside::Outside;
use support::{
    ARP, BROADCAST, EVIL, Guest, IPV4, IPV6, alone, arp, contains, default_network, echo, ethernet, gateway,
    icmp6, ip, ipv4, mac_of, network, nic, udp, udp6, unreachable,
};

fn v4(text: &str) -> Ipv4Addr {
    text.parse().unwrap()
}

fn v6(text: &str) -> Ipv6Addr {
    text.parse().unwrap()
}

/// A network with two guests.
fn neighbours(node: &Node) -> (Guest, Guest) {
    node.ensure_network(&default_network()).unwrap();
    let a = nic(1, "default", &["10.88.0.11", "fd88::11"]);
    let b = nic(2, "default", &["10.88.0.12", "fd88::12"]);
    (Guest::ensure(node, &a), Guest::ensure(node, &b))
}

#[test]
fn a_guest_reaches_the_outside_through_nat_but_not_the_reverse() {
    let Some(node) = alone() else { return };
    let (mut a, _b) = neighbours(&node);
    let outside = Outside::new();
    let bridge = mac_of("bx-default");

    let forbidden = ipv4(a.v4, v4("198.51.100.7"), 17, &udp(3000, 7, b"may I?"));
    a.send(&ethernet(bridge, a.mac, IPV4, &forbidden));
    let question = ipv4(a.v4, v4("192.0.2.2"), 17, &udp(3000, 7, b"who am I?"));
    a.send(&ethernet(bridge, a.mac, IPV4, &question));
    assert_eq!(outside.hears(b"who am I?"), IpAddr::from(v4("192.0.2.1")));
    let before = a.receive_until(b"who am I?");
    assert!(!before.iter().any(|frame| contains(frame, EVIL)), "the outside called the guest");

    let question = udp6(a.v6, v6("2001:db8::2"), (3000, 7), b"and who now?");
    a.send(&ethernet(bridge, a.mac, IPV6, &question));
    assert_eq!(outside.hears(b"and who now?"), IpAddr::from(v6("2001:db8::1")));
    a.receive_until(b"and who now?");
}

/// Which of these frames of a guest lead to a packet with [`EVIL`] at another one?
fn arrive(from: &mut Guest, to: &mut Guest, frames: &[(&str, Vec<u8>)]) -> Vec<String> {
    let mut arrived = vec![];
    for (what, frame) in frames {
        from.send(frame);
        let fence = ipv4(from.v4, to.v4, 17, &udp(1, 2, b"an honest packet"));
        from.send(&ethernet(gateway("default"), from.mac, IPV4, &fence));
        let seen = to.receive_until(b"an honest packet");
        arrived.extend(seen.iter().any(|frame| contains(frame, EVIL)).then(|| (*what).to_owned()));
    }
    arrived
}

#[test]
fn a_guest_cannot_send_from_the_address_of_another() {
    let Some(node) = alone() else { return };
    let (mut a, mut b) = neighbours(&node);
    let router = gateway("default");
    let from4 = |from: &str| ethernet(router, a.mac, IPV4, &ipv4(v4(from), b.v4, 17, &udp(1, 2, EVIL)));
    let from6 = |from: &str| ethernet(router, a.mac, IPV6, &udp6(v6(from), b.v6, (1, 2), EVIL));
    let message = |kind| ethernet(router, a.mac, IPV6, &icmp6(a.v6, b.v6, kind, EVIL));
    let evil = [
        ("unused IPv4 address", from4("10.88.0.99")),
        ("IPv4 address of the gateway", from4("10.88.0.1")),
        ("IPv4 address of the receiver", from4("10.88.0.12")),
        ("no IPv4 address", from4("0.0.0.0")),
        ("IPv4 address of the outside", from4("192.0.2.1")),
        ("IPv4 address of the loopback interface", from4("127.0.0.1")),
        ("unused IPv6 address", from6("fd88::99")),
        ("IPv6 address of the gateway", from6("fd88::1")),
        ("no IPv6 address", from6("::")),
        ("link-local address of another nic", from6("fe80::5054:ff:fe00:2")),
        ("DHCP server", ethernet(router, a.mac, IPV4, &ipv4(a.v4, b.v4, 17, &udp(67, 68, EVIL)))),
        ("DHCPv6 server", ethernet(router, a.mac, IPV6, &udp6(a.v6, b.v6, (547, 546), EVIL))),
        ("router advertisement", message(134)),
        ("neighbour advertisement", message(136)),
        ("redirect", message(137)),
    ];
    let honest = [("IPv6", from6("fd88::11")), ("IPv4", from4("10.88.0.11"))];
    assert_eq!(arrive(&mut a, &mut b, &evil), [""; 0]);
    assert_eq!(arrive(&mut a, &mut b, &honest), ["IPv6", "IPv4"]);
}

#[test]
fn broadcasts_of_a_guest_do_not_reach_others() {
    let Some(node) = alone() else { return };
    let (mut a, mut b) = neighbours(&node);
    let direct = ipv4(a.v4, b.v4, 17, &udp(1, 2, EVIL));
    let frames = [
        (
            "to all",
            ethernet(BROADCAST, a.mac, IPV4, &ipv4(a.v4, v4("255.255.255.255"), 17, &udp(1, 2, EVIL))),
        ),
        ("to all of the subnet", {
            ethernet(BROADCAST, a.mac, IPV4, &ipv4(a.v4, v4("10.88.255.255"), 17, &udp(1, 2, EVIL)))
        }),
        ("to a group", {
            let group = "01:00:5e:00:00:fb".parse().unwrap();
            ethernet(group, a.mac, IPV4, &ipv4(a.v4, v4("224.0.0.251"), 17, &udp(5353, 5353, EVIL)))
        }),
        ("to all in IPv6", {
            let all = "33:33:00:00:00:01".parse().unwrap();
            ethernet(all, a.mac, IPV6, &udp6(a.v6, v6("ff02::1"), (1, 2), EVIL))
        }),
        ("past the host", ethernet(b.mac, a.mac, IPV4, &direct)),
        ("of an unknown protocol", ethernet(BROADCAST, a.mac, 0x88b5, EVIL)),
    ];
    assert_eq!(arrive(&mut a, &mut b, &frames), [""; 0]);
}

#[test]
fn the_gateway_answers_neighbour_requests_of_guests_for_each_other() {
    let Some(node) = alone() else { return };
    let (mut a, b) = neighbours(&node);
    let router = gateway("default");
    let question = arp(1, (a.mac, a.v4), (MacAddr([0; 6]), b.v4));
    a.send(&ethernet(BROADCAST, a.mac, ARP, &question));
    let answer = a.receive(|f| (f[12..14] == [8, 6] && f[21] == 2).then(|| f[22..32].to_vec()));
    assert_eq!(answer, [router.0.as_slice(), &b.v4.octets()].concat());
    let group = "33:33:ff:00:00:12".parse().unwrap();
    for (to, from, target) in [
        (v6("ff02::1:ff00:12"), a.v6, b.v6),
        (v6("ff02::1:ff00:12"), a.link_local(), b.v6),
        (b.v6, a.link_local(), b.v6),
        (v6("ff02::1:ff00:1"), a.v6, v6("fd88::1")),
        (v6("fd88::1"), a.v6, v6("fd88::1")),
    ] {
        let mac = if to.is_multicast() { group } else { router };
        let question = icmp6(from, to, 135, &support::solicited(target, a.mac));
        a.send(&ethernet(mac, a.mac, IPV6, &question));
        let answer = a.receive(|frame| Some((support::advertised(frame)?, frame[22..54].to_vec())));
        let addresses = [target.octets(), from.octets()].concat();
        assert_eq!(answer, ((target, router), addresses), "{from} asks {to}");
    }
    // A guest that only confirms an address need not send its hardware address.
    a.send(&ethernet(router, a.mac, IPV6, &icmp6(a.v6, b.v6, 135, &b.v6.octets())));
    let answer = a.receive(|frame| (frame.get(54) == Some(&136)).then(|| frame[14..].to_vec()));
    assert_eq!(answer, icmp6(b.v6, a.v6, 136, &b.v6.octets()));
}

#[test]
fn a_guest_cannot_fill_the_hosts_table_of_neighbours() {
    let Some(node) = alone() else { return };
    let (mut a, _b) = neighbours(&node);
    let router = gateway("default");
    for n in 0..2000_u16 {
        let [high, low] = n.to_be_bytes();
        let there = Ipv4Addr::new(10, 88, 100 + high, low);
        a.send(&ethernet(router, a.mac, IPV4, &ipv4(a.v4, there, 17, &udp(1, 2, b"who is there?"))));
        a.send(&ethernet(BROADCAST, a.mac, ARP, &arp(1, (a.mac, there), (MacAddr([0; 6]), v4("10.88.0.1")))));
        let there = Ipv6Addr::new(0xfd88, 0, 0, 0, 0, 0, 1, n);
        a.send(&ethernet(router, a.mac, IPV6, &udp6(a.v6, there, (1, 2), b"who is there?")));
    }
    let ping = ipv4(a.v4, v4("10.88.0.1"), 1, &echo(b"and you?"));
    a.send(&ethernet(router, a.mac, IPV4, &ping));
    a.receive_until(b"and you?");
    let known = ip("neighbour show nud all").lines().count();
    assert!(known < 100, "the host knows {known} neighbours");
}

#[test]
fn a_new_nic_does_not_inherit_the_arp_limit_of_a_removed_one() {
    let Some(node) = alone() else { return };
    let specs = [nic(1, "default", &["10.88.0.11"]), nic(2, "default", &["10.88.0.12"])];
    // There is no table yet.
    node.remove_nic(&specs[0].id).unwrap();
    node.ensure_network(&default_network()).unwrap();
    // With the entries of other nics, the kernel's list takes several datagrams.
    let others: Vec<String> = (0..2000).map(|n| format!("bxvother{n} . 10.88.0.2")).collect();
    nft(&format!("add element arp blixard speakers {{ {} }}", others.join(", ")));
    let ask = |guest: &mut Guest, from| {
        let question = arp(1, (guest.mac, from), (MacAddr([0; 6]), v4("10.88.0.1")));
        guest.send(&ethernet(BROADCAST, guest.mac, ARP, &question));
    };
    let entries = || {
        let table = nft("list table arp blixard");
        [specs[0].id.interface(), specs[1].id.interface(), "bxvother"].map(|name| table.matches(name).count())
    };
    let _guests = specs.each_ref().map(|spec| {
        let mut guest = Guest::ensure(&node, spec);
        (1..50).for_each(|n| ask(&mut guest, Ipv4Addr::new(10, 88, 100, n)));
        guest
    });
    let [first, second, _] = entries();
    assert!(first > 10 && second > 10, "{first}, {second}");
    for _ in 0..2 {
        node.remove_nic(&specs[0].id).unwrap();
        assert_eq!(entries(), [0, second, 2000]);
    }
    let mut next = Guest::ensure(&node, &specs[0]);
    ask(&mut next, v4("10.88.0.11"));
    next.receive(|frame| (frame[12..14] == [8, 6] && frame[21] == 2).then_some(()));

    // netd writes its tables again after a change by another program, but not after its own deletions.
    node.ensure_network(&default_network()).unwrap();
    ask(&mut next, v4("10.88.0.11"));
    assert_eq!(entries(), [2, 0, 0]);
    let handle = || nft("--handle list table arp blixard").lines().next().unwrap().to_owned();
    let before = handle();
    ip(&format!("link delete {}", specs[0].id));
    specs.iter().for_each(|spec| node.remove_nic(&spec.id).unwrap());
    node.ensure_network(&default_network()).unwrap();
    assert_eq!((entries(), handle()), ([0, 0, 0], before));
}

#[test]
fn a_guest_cannot_fill_the_hosts_table_of_connections() {
    let Some(node) = alone() else { return };
    let (mut a, mut b) = neighbours(&node);
    let outside = Outside::new();
    let bridge = mac_of("bx-default");
    for port in 10_000..30_000 {
        // To a port on which nothing listens, because replies would only take time.
        let packet = ipv4(a.v4, v4("192.0.2.2"), 17, &udp(port, 9, b"one more"));
        a.send(&ethernet(bridge, a.mac, IPV4, &packet));
    }
    let question = ipv4(b.v4, v4("192.0.2.2"), 17, &udp(3000, 7, b"may I, too?"));
    b.send(&ethernet(bridge, b.mac, IPV4, &question));
    outside.hears(b"may I, too?");
    b.receive_until(b"may I, too?");
    let count = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count").unwrap();
    let count: u32 = count.trim().parse().unwrap();
    assert!((1000..9000).contains(&count), "{count} connections");
}

#[test]
fn guests_of_a_network_without_nat_cannot_reach_the_outside() {
    let Some(node) = alone() else { return };
    let (mut a, _b) = neighbours(&node);
    let mut closed = default_network();
    closed.nat = false;
    node.ensure_network(&closed).unwrap();
    let outside = Outside::new();
    let bridge = mac_of("bx-default");
    let question =
        |text| ethernet(bridge, a.mac, IPV4, &ipv4(a.v4, v4("192.0.2.2"), 17, &udp(3000, 7, text)));
    let (first, second) = (question(b"let me out"), question(b"what now?!"));
    a.send(&first);
    node.ensure_network(&default_network()).unwrap();
    a.send(&second);
    assert_eq!(
        outside.hears(b"what now?!"),
        IpAddr::from(v4("192.0.2.1")),
        "the first would have been heard first"
    );
}

#[test]
fn networks_are_isolated_from_each_other() {
    let Some(node) = alone() else { return };
    let (mut a, _b) = neighbours(&node);
    node.ensure_network(&network("other", &["10.77.0.1/24", "fd77::1/64"], true)).unwrap();
    let mut stranger = Guest::ensure(&node, &nic(3, "other", &["10.77.0.3"]));
    let bridge = mac_of("bx-default");
    for to in ["10.77.0.3", "10.77.0.1", "198.51.100.7"] {
        let ping = ethernet(bridge, a.mac, IPV4, &ipv4(a.v4, v4(to), 1, &echo(EVIL)));
        a.send(&ping);
    }
    let ping = ethernet(bridge, a.mac, IPV4, &ipv4(a.v4, v4("10.88.0.1"), 1, &echo(b"home?")));
    a.send(&ping);
    let ping6 = |to: &str, text: &[u8]| ethernet(bridge, a.mac, IPV6, &icmp6(a.v6, v6(to), 128, text));
    let (there, here) = (ping6("fd77::1", EVIL), ping6("fd88::1", b"home, too?"));
    a.send(&there);
    a.send(&here);
    let home = a.receive_until(b"home, too?");
    let answered = |frame: &Vec<u8>| contains(frame, EVIL) && (frame[34] == 0 || frame[54] == 129);
    assert!(!home.iter().any(answered), "the gateway of another network answered");
    let ping = ethernet(
        mac_of("bx-other"),
        stranger.mac,
        IPV4,
        &ipv4(stranger.v4, v4("10.77.0.1"), 1, &echo(b"fence")),
    );
    stranger.send(&ping);
    let heard = stranger.receive_until(b"fence");
    assert!(
        !heard.iter().any(|frame| contains(frame, EVIL)),
        "a packet crossed from one network into another"
    );
}

#[test]
fn allowed_networks_can_connect_to_a_network_but_not_the_reverse() {
    let Some(node) = alone() else { return };
    let (mut a, _b) = neighbours(&node);
    let mut shop = network("shop", &["10.77.0.1/24", "fd77::1/64"], true);
    shop.allowed = vec!["default".into()];
    node.ensure_network(&shop).unwrap();
    let mut c = Guest::ensure(&node, &nic(3, "shop", &["10.77.0.3", "fd77::3"]));
    let routers = [gateway("default"), gateway("shop")];
    let talk = |from: &mut Guest, to: &Guest, router: MacAddr, ports: (u16, u16), text: &[u8]| {
        from.send(&ethernet(router, from.mac, IPV4, &ipv4(from.v4, to.v4, 17, &udp(ports.0, ports.1, text))));
        from.send(&ethernet(router, from.mac, IPV6, &udp6(from.v6, to.v6, ports, text)));
    };
    talk(&mut c, &a, routers[1], (7, 1000), EVIL);
    talk(&mut a, &c, routers[0], (2000, 7), b"a question");
    c.receive_until(b"a question");
    c.receive_until(b"a question");
    talk(&mut c, &a, routers[1], (7, 2000), b"an answer");
    let heard = [a.receive_until(b"an answer"), a.receive_until(b"an answer")].concat();
    assert!(!heard.iter().any(|frame| contains(frame, EVIL)), "a network began to talk without permission");
    // Without the permission, what has begun ends, too.
    shop.allowed.clear();
    node.ensure_network(&shop).unwrap();
    talk(&mut a, &c, routers[0], (2000, 7), EVIL);
    let ping = ipv4(c.v4, v4("10.77.0.1"), 1, &echo(b"fence"));
    c.send(&ethernet(routers[1], c.mac, IPV4, &ping));
    assert!(!c.receive_until(b"fence").iter().any(|frame| contains(frame, EVIL)));
}

#[test]
fn guests_reach_the_name_server_at_its_own_address_without_losing_queries() {
    let Some(node) = alone() else { return };
    let (mut a, _b) = neighbours(&node);
    let server = UdpSocket::bind(("0.0.0.0", NAMES_PORT)).unwrap();
    server.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let router = gateway("default");
    let ask = |port, text: &[u8]| {
        ethernet(router, a.mac, IPV4, &ipv4(a.v4, NAMES_ADDRESS, 17, &udp(5000, port, text)))
    };
    let frames = [ask(18053, EVIL), ask(53, b"A?"), ask(53, b"AAAA?")];
    frames.iter().for_each(|frame| a.send(frame));
    let mut buffer = [0; 100];
    for text in [b"A?".as_slice(), b"AAAA?"] {
        let (length, from) = server.recv_from(&mut buffer).unwrap();
        assert_eq!((&buffer[..length], from), (text, SocketAddr::new(a.v4.into(), 5000)));
        server.send_to(text, from).unwrap();
        let answer = a.receive(|frame| contains(frame, text).then(|| frame.to_vec()));
        assert_eq!((&answer[26..30], &answer[34..36]), (&NAMES_ADDRESS.octets()[..], &[0, 53][..]));
    }
}

#[test]
fn a_guest_that_floods_the_name_server_does_not_block_others() {
    let Some(node) = alone() else { return };
    let (mut flooder, mut other) = neighbours(&node);
    let server = UdpSocket::bind(("0.0.0.0", NAMES_PORT)).unwrap();
    server.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let router = gateway("default");
    let ask = |guest: &Guest, text: &[u8]| {
        ethernet(router, guest.mac, IPV4, &ipv4(guest.v4, NAMES_ADDRESS, 17, &udp(5000, 53, text)))
    };
    let (flood, question) = (ask(&flooder, b"flood"), ask(&other, b"question"));
    let (begun, mut passed, mut buffer) = (Instant::now(), 0, [0; 100]);
    server.set_nonblocking(true).unwrap();
    for _ in 0..20_000 {
        flooder.send(&flood);
        passed += u64::from(server.recv_from(&mut buffer).is_ok());
    }
    let most = 2000 + 2000 * (begun.elapsed().as_secs() + 1);
    assert!((1..=most).contains(&passed), "{passed} of 20000 packets, at most {most}");
    other.send(&question);
    server.set_nonblocking(false).unwrap();
    while buffer.get(..8) != Some(b"question") {
        server.recv_from(&mut buffer).unwrap();
    }
}

/// Conntrack assigns an ICMP error to the connection that it quotes, no matter who sends it.
#[test]
fn a_guest_cannot_inject_packets_into_connections_of_another_network() {
    let Some(node) = alone() else { return };
    let (mut a, _b) = neighbours(&node);
    node.ensure_network(&network("other", &["10.77.0.1/24"], true)).unwrap();
    let mut victim = Guest::ensure(&node, &nic(3, "other", &["10.77.0.3"]));
    let outside = Outside::new();
    let gateway = mac_of("bx-other");
    let talk = |text| {
        ethernet(gateway, victim.mac, IPV4, &ipv4(victim.v4, v4("192.0.2.2"), 17, &udp(3000, 7, text)))
    };
    let (first, second) = (talk(b"first"), talk(b"second"));
    victim.send(&first);
    outside.hears(b"first");
    victim.receive_until(b"first");
    // The packet as it is on the uplink, with the host's address and the port, which masquerading did not
    // change.
    let quoted = ipv4(v4("192.0.2.1"), v4("192.0.2.2"), 17, &udp(3000, 7, EVIL));
    let unreachable = ipv4(a.v4, v4("192.0.2.1"), 1, &unreachable(&quoted));
    a.send(&ethernet(mac_of("bx-default"), a.mac, IPV4, &unreachable));
    victim.send(&second);
    let heard = victim.receive_until(b"second");
    assert!(!heard.iter().any(|frame| contains(frame, EVIL)), "an error from another network was delivered");
}

fn any_address() -> impl Strategy<Value = IpAddr> {
    any::<u16>().prop_map(|host| match host % 2 {
        0 => IpAddr::from(Ipv4Addr::from_bits(0x0a58_0000 | u32::from(host))),
        _ => IpAddr::from(Ipv6Addr::from_bits((0xfd88_u128 << 112) | u128::from(host))),
    })
}

/// Ports that lead to addresses of one nic.
fn any_ports() -> impl Strategy<Value = Ports> {
    let port = (any::<bool>(), 1..u16::MAX, any::<bool>(), 1..u16::MAX);
    (any::<u16>(), proptest::collection::vec(port, 1..9)).prop_map(|(nic, ports)| {
        let [a, b] = nic.to_be_bytes();
        let ports = ports.into_iter().map(|(tcp, port, everywhere, to)| {
            let protocol = if tcp { Protocol::Tcp } else { Protocol::Udp };
            let (nic, own, all) = match port % 2 {
                0 => (IpAddr::from([10, 77, a, b]), [192, 0, 2, 1].into(), [0; 4].into()),
                _ => (
                    [0xfd77, 0, 0, 0, 0, 0, 0, nic].into(),
                    [8, 0, 0, 0, 0, 0, 0, 1].into(),
                    [0_u16; 8].into(),
                ),
            };
            let address = if everywhere { all } else { own };
            (HostPort { protocol, port, address }, SocketAddr::new(nic, to))
        });
        ports.collect()
    })
}

fn any_firewall() -> impl Strategy<Value = Firewall> {
    let nic = (any::<[u8; 5]>(), proptest::collection::btree_set(any_address(), 0..8))
        .prop_map(|([a, b, c, d, e], addresses)| NicRules { mac: MacAddr([2, a, b, c, d, e]), addresses });
    let id = || "bxv[0-9a-z]{10}-[0-9]".prop_map(|text| text.parse::<NicId>().unwrap());
    let network = (any::<bool>(), any::<u8>(), any::<bool>()).prop_map(|(outbound, net, open)| {
        let gateways = [IpAddr::from([10, net, 0, 1]), IpAddr::from([0xfd00, net.into(), 0, 0, 0, 0, 0, 1])];
        let allowed = if open { ["first".to_owned()].into() } else { [].into() };
        let ranges = vec![
            PortRange { protocol: Protocol::Tcp, first: net.into(), last: 700 },
            PortRange { protocol: Protocol::Udp, first: 65_000, last: u16::MAX },
        ];
        let allowed_ports = if open { [].into() } else { [("first".to_owned(), ranges)].into() };
        NetworkRules { group: 0, outbound, gateways: gateways.into(), allowed, allowed_ports }
    });
    let networks = proptest::collection::btree_map("bx-[a-z][0-9a-z-]{0,11}", network, 0..5);
    let published = proptest::collection::btree_map(id(), any_ports(), 0..9);
    (networks, published, proptest::collection::btree_map(id(), nic, 0..20)).prop_map(
        |(all, nics, bridged)| {
            // Groups, ports and addresses of nics occur once, and only networks that exist are read back.
            let mut networks: BTreeMap<String, NetworkRules> =
                [("bx-first".to_owned(), NetworkRules::default())].into();
            networks.extend(all);
            for (number, network) in (1..).zip(networks.values_mut()) {
                network.group = number;
            }
            networks.get_mut("bx-first").unwrap().allowed.clear();
            let (mut ports, mut addresses) = (BTreeSet::new(), BTreeSet::new());
            let alone = |(_, nic): &(NicId, Ports)| {
                nic.values()
                    .map(SocketAddr::ip)
                    .collect::<BTreeSet<_>>()
                    .into_iter()
                    .all(|a| addresses.insert(a))
                    && nic.keys().all(|port| ports.insert(*port))
            };
            let tunnels = (7000..).take(networks.len() - 1).collect();
            Firewall { networks, published: nics.into_iter().filter(alone).collect(), bridged, tunnels }
        },
    )
}

#[test]
fn any_ruleset_is_read_back_as_it_was_written() {
    if !support::namespace() {
        return;
    }
    // The first filter remembers what it wrote and writes differences. The second one remembers nothing.
    let filter = Filter::connect().unwrap();
    proptest!(ProptestConfig { cases: 10, failure_persistence: None, ..ProptestConfig::default() }, |(first in any_firewall(), wanted in any_firewall())| {
        filter.apply(&first).unwrap();
        filter.apply(&wanted).unwrap();
        prop_assert_eq!(filter.known(), Some(wanted.clone()));
        prop_assert_eq!(filter.read().unwrap(), wanted.clone());
        let by_difference = nft("list ruleset");
        Filter::connect().unwrap().apply(&wanted).unwrap();
        prop_assert_eq!(sorted(&nft("list ruleset")), sorted(&by_difference));
        prop_assert_eq!(filter.known(), None, "another program wrote");
    });
    filter.apply(&Firewall::default()).unwrap();
    assert_eq!(nft("list ruleset"), "");
}

/// The sorted words of a listing, because the kernel returns the elements of a set in any order.
fn sorted(listing: &str) -> Vec<String> {
    let mut words: Vec<String> =
        listing.split([' ', ',', '\n', '\t']).map(str::to_owned).filter(|w| !w.is_empty()).collect();
    words.sort();
    words
}
