//! Outbound rules. A guest sends datagrams, and gets either their echo or a refusal.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, SystemTime};

use blixard_netd::Node;
use blixard_netd_api::{NAMES_ADDRESS, NAMES_PORT, NicId, NicSpec, PortSpec, Protocol};
use blixard_vmm_api::VmId;
use blixard_vmm_api::outbound::{Admission, Outbound};

use crate::support::outside::Outside;
use crate::support::{
    self, EVIL, Guest, IPV4, IPV6, alone, contains, default_network, ethernet, gateway, ipv4, network, nft,
    nic, udp, udp6,
};

const FOUR: &str = "192.0.2.2:7";
const SIX: &str = "[2001:db8::2]:7";

fn host() -> Option<(Node, Outside)> {
    let node = alone()?;
    node.ensure_network(&default_network()).unwrap();
    Some((node, Outside::new()))
}

/// The first nic of a VM. All have the same addresses.
fn limited(vm: u128, project: &str, own: &str) -> NicSpec {
    let rules =
        |text: &str| (text != "all").then(|| text.split_whitespace().map(|it| it.parse().unwrap()).collect());
    let outbound = Outbound { project: rules(project), own: rules(own), isolated: false };
    NicSpec {
        id: NicId::new(VmId::from_u128(vm), 0),
        outbound,
        ..nic(1, "default", &["10.88.0.11", "fd88::11"])
    }
}

fn answer(domain: &str, addresses: &str) -> Admission {
    let addresses = addresses.split_whitespace().map(|it| it.parse().unwrap()).collect();
    Admission { vm: VmId::from_u128(1), domain: domain.into(), addresses, seconds: 300 }
}

fn frame(guest: &Guest, port: u16, to: &str, text: &[u8]) -> Vec<u8> {
    let to: SocketAddr = to.parse().unwrap();
    let (kind, packet) = match to.ip() {
        IpAddr::V4(address) => (IPV4, ipv4(guest.v4, address, 17, &udp(port, to.port(), text))),
        IpAddr::V6(address) => (IPV6, udp6(guest.v6, address, (port, to.port()), text)),
    };
    ethernet(gateway("default"), guest.mac, kind, &packet)
}

fn unique() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(10_000);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Whether the reply to a datagram from this port is something else than "administratively prohibited".
fn continues(guest: &mut Guest, port: u16, to: &str) -> bool {
    for family in ["ipv4/icmp_ratelimit", "ipv6/icmp/ratelimit"] {
        std::fs::write(format!("/proc/sys/net/{family}"), "0").unwrap();
    }
    let text = format!("probe {}", unique()).into_bytes();
    let reply = guest.ask(&frame(guest, port, to, &text), |it| contains(it, &text).then(|| it.to_vec()));
    if reply[12] == 8 { (reply[23], reply[35]) != (1, 13) } else { (reply[20], reply[55]) != (58, 1) }
}

fn reaches(guest: &mut Guest, to: &str) -> bool {
    continues(guest, unique(), to)
}

#[test]
fn a_packet_must_pass_the_rules_of_project_and_vm_also_after_they_change() {
    let Some((node, _outside)) = host() else { return };
    let mut guest = Guest::ensure(&node, &limited(1, "all", ""));
    assert!(!reaches(&mut guest, FOUR));
    for (project, own, expected) in [
        ("all", "0.0.0.0/0", [true, false, true]),
        ("::/0", "all", [false, true, false]),
        ("192.0.2.0/24 192.0.2.2 ::/0", "192.0.2.2:1-9/udp [2001:db8::/32]:7/udp", [true, true, false]),
        ("192.0.2.2:7 192.0.2.2:8/udp 192.0.2.1", "0.0.0.0/0 ::/0", [false, false, true]),
        ("", "0.0.0.0/0", [false; 3]),
        ("all", "all", [true; 3]),
    ] {
        node.ensure_nic(&limited(1, project, own), false).unwrap();
        let found = [FOUR, SIX, "192.0.2.1:7"].map(|to| continues(&mut guest, 2000, to));
        assert_eq!(found, expected, "{project} and {own}");
    }
    Node::open().unwrap().ensure_network(&default_network()).unwrap();
    assert!(!nft("list tables").contains("outbound"));
}

#[test]
fn a_vm_that_may_reach_nothing_keeps_its_neighbours_names_and_clients() {
    let Some((node, _outside)) = host() else { return };
    let port = |host| vec![PortSpec { protocol: Protocol::Udp, address: None, host, nic: 80, count: 1 }];
    let mut guest = Guest::ensure(&node, &NicSpec { ports: port(8081), ..limited(1, "", "") });
    let mut other =
        Guest::ensure(&node, &NicSpec { ports: port(8082), ..nic(2, "default", &["10.88.0.12"]) });
    for to in ["10.88.0.1:7", "[fd88::1]:7", "192.0.2.1:8082", "10.88.0.1:8082", "192.0.2.2:53"] {
        assert!(!reaches(&mut guest, to), "{to}");
    }
    assert!(reaches(&mut other, FOUR));
    guest.send(&frame(&guest, 1, "10.88.0.12:80", b"neighbour"));
    other.receive_until(b"neighbour");
    other.send(&frame(&other, 5, "192.0.2.1:8081", b"request"));
    guest.receive_until(b"request");

    let socket = |port: u16| {
        let socket = UdpSocket::bind(("0.0.0.0", port)).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        socket
    };
    let (client, names) = (socket(4000), socket(NAMES_PORT));
    client.send_to(b"client", "192.0.2.1:8081").unwrap();
    guest.receive_until(b"client");
    guest.send(&frame(&guest, 80, "192.0.2.1:4000", b"reply"));
    guest.send(&frame(&guest, 80, &format!("{NAMES_ADDRESS}:53"), b"query"));
    assert_eq!([client, names].map(|socket| socket.recv(&mut [0; 9]).unwrap()), [5, 5]);
    let router = "fd88::1".parse().unwrap();
    let solicitation = support::icmp6(guest.v6, router, 135, &support::solicited(router, guest.mac));
    guest.ask(&ethernet(gateway("default"), guest.mac, IPV6, &solicitation), support::advertised);
}

#[test]
fn an_isolated_vm_only_answers_other_vms_also_after_a_restart_and_a_flush() {
    let Some((node, _outside)) = host() else { return };
    let open = limited(1, "all", "all");
    let spec = NicSpec { outbound: Outbound { isolated: true, ..Outbound::default() }, ..open.clone() };
    let ports = vec![PortSpec { protocol: Protocol::Udp, address: None, host: 8082, nic: 80, count: 1 }];
    let mut guest = Guest::ensure(&node, &spec);
    let mut other =
        Guest::ensure(&node, &NicSpec { ports, ..nic(2, "default", &["10.88.0.12", "fd88::12"]) });
    let mut check = |node: &Node| {
        node.ensure_network(&default_network()).unwrap();
        for (to, back) in [("10.88.0.12", "10.88.0.11:80"), ("[fd88::12]", "[fd88::11]:80")] {
            assert!(!reaches(&mut guest, &format!("{to}:80")), "{to}");
            let port = unique();
            other.send(&frame(&other, port, back, b"request"));
            guest.receive_until(b"request");
            guest.send(&frame(&guest, 80, &format!("{to}:{port}"), b"reply"));
            other.receive_until(b"reply");
        }
        assert!(!reaches(&mut guest, FOUR) && !reaches(&mut guest, SIX));
        guest.send(&frame(&guest, unique(), "192.0.2.1:8082", b"published"));
        other.receive_until(b"published");
        let router = "fd88::1".parse().unwrap();
        let solicitation = support::icmp6(guest.v6, router, 135, &support::solicited(other.v6, guest.mac));
        guest.ask(&ethernet(gateway("default"), guest.mac, IPV6, &solicitation), support::advertised);
    };
    check(&node);
    let node = Node::open().unwrap();
    check(&node);
    nft("flush ruleset");
    check(&node);

    nft("flush ruleset");
    let node = Node::open().unwrap();
    node.ensure_network(&default_network()).unwrap();
    assert!(!reaches(&mut guest, "10.88.0.12:80"), "netd does not know the rules yet");
    node.ensure_nic(&open, false).unwrap();
    guest.send(&frame(&guest, 1, "10.88.0.12:80", b"neighbour"));
    other.receive_until(b"neighbour");
}

#[test]
fn an_answer_opens_its_addresses_for_one_vm_and_connections_outlive_it() {
    let Some((node, outside)) = host() else { return };
    let spec = limited(1, "*.test", "a.test:7/udp b.test c.example");
    let mut guest = Guest::ensure(&node, &spec);
    let second = NicSpec {
        id: spec.id.sibling(1),
        outbound: spec.outbound.clone(),
        ..nic(2, "default", &["10.88.0.12"])
    };
    let mut second = Guest::ensure(&node, &second);
    node.ensure_network(&network("other", &["10.77.0.1/24"], true)).unwrap();
    let mut stranger = Guest::ensure(&node, &nic(3, "other", &["10.77.0.3"]));
    for domain in ["c.test", "c.example"] {
        node.admit(&answer(domain, "192.0.2.2")).unwrap_err();
    }
    assert!(!reaches(&mut guest, FOUR) && !reaches(&mut second, FOUR));
    node.admit(&answer("a.test", "192.0.2.2 2001:db8::2 192.0.2.1 198.51.100.7 10.77.0.3")).unwrap();
    for (to, text) in [("198.51.100.7:7", EVIL), ("10.77.0.3:7", EVIL), (FOUR, b"allowed")] {
        guest.send(&frame(&guest, 1, to, text));
    }
    outside.hears(b"allowed");
    UdpSocket::bind("0.0.0.0:0").unwrap().send_to(b"fence", "10.77.0.3:7").unwrap();
    assert!(!contains(&stranger.receive_until(b"fence").concat(), EVIL));
    let found = [FOUR, SIX, "192.0.2.2:8", "192.0.2.1:7"].map(|to| continues(&mut guest, 2000, to));
    assert_eq!(found, [true, true, false, false]);

    node.expire_admissions(SystemTime::now()).unwrap();
    assert!(reaches(&mut second, FOUR));
    node.expire_admissions(SystemTime::now() + Duration::from_secs(400)).unwrap();
    node.ensure_nic(&limited(1, "all", "*.test"), false).unwrap();
    for to in [FOUR, SIX] {
        assert!(continues(&mut guest, 2000, to) && !reaches(&mut guest, to), "{to}");
    }
    node.ensure_nic(&limited(1, "all", "b.test"), false).unwrap();
    assert!(!continues(&mut guest, 2000, FOUR));

    node.admit(&answer("b.test", "192.0.2.2")).unwrap();
    assert!(continues(&mut guest, 2000, FOUR));
    node.remove_nic(&spec.id).unwrap();
    assert!(!nft("list tables").contains("outbound"));
    assert!(!continues(&mut Guest::ensure(&node, &limited(2, "all", "b.test")), 2000, FOUR));
}

#[test]
fn the_oldest_addresses_make_room_for_new_ones() {
    let Some((node, _outside)) = host() else { return };
    let mut guest = Guest::ensure(&node, &limited(1, "all", "a.test"));
    node.admit(&answer("a.test", "192.0.2.2")).unwrap();
    for block in 0..8 {
        assert!(reaches(&mut guest, FOUR));
        let addresses = (0..512).map(|n| Ipv4Addr::from_bits(0xc612_0000 + block * 512 + n).into()).collect();
        node.admit(&Admission { addresses, seconds: 900, ..answer("a.test", "") }).unwrap();
    }
    assert!(!reaches(&mut guest, FOUR));
    node.admit(&answer("a.test", "192.0.2.2")).unwrap();
    assert!(reaches(&mut guest, FOUR));
}

#[test]
fn rules_survive_a_restart_and_a_flush_and_close_the_nic_after_both() {
    let Some((node, _outside)) = host() else { return };
    let spec = limited(1, "0.0.0.0/0 ::/0", "*.a.test:7/udp [2001:db8::2]:7/udp");
    let mut guest = Guest::ensure(&node, &spec);
    node.admit(&answer("*.a.test", "192.0.2.2")).unwrap();
    let mut reached = |node: &Node| {
        node.ensure_network(&default_network()).unwrap();
        [FOUR, SIX, "192.0.2.2:8"].map(|to| reaches(&mut guest, to))
    };
    let saved = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&saved, format!("flush ruleset\n{}", nft("list ruleset"))).unwrap();
    nft(&format!("-f {}", saved.path().display()));
    let node = Node::open().unwrap();
    assert_eq!(reached(&node), [true, true, false]);
    node.ensure_nic(&spec, false).unwrap();
    nft("flush ruleset");
    assert_eq!(reached(&node), [true, true, false]);
    nft("flush ruleset");
    let node = Node::open().unwrap();
    assert_eq!(reached(&node), [false; 3]);
    node.ensure_nic(&spec, false).unwrap();
    assert_eq!(reached(&node), [false, true, false]);
}

#[test]
fn a_nic_with_rules_sends_nothing_while_the_filter_is_flushed() {
    let Some((node, outside)) = host() else { return };
    let spec = limited(1, "all", "192.0.2.2 2001:db8::2");
    let mut guest = Guest::ensure(&node, &spec);
    let mut other = Guest::ensure(&node, &nic(2, "default", &["10.88.0.12", "fd88::12"]));
    let own = UdpSocket::bind("[::]:4000").unwrap();
    own.set_nonblocking(true).unwrap();
    support::ip("xfrm policy flush");
    node.repair_policies().unwrap();
    nft("flush ruleset");
    for (v4, v6) in [("10.88.0.99", "fd88::99"), ("10.88.0.11", "fd88::11")] {
        (guest.v4, guest.v6) = (v4.parse().unwrap(), v6.parse().unwrap());
        for to in [FOUR, SIX, "10.88.0.1:4000", "[fd88::1]:4000"] {
            guest.send(&frame(&guest, 1, to, EVIL));
        }
    }
    node.ensure_network(&default_network()).unwrap();
    for to in [FOUR, SIX] {
        guest.send(&frame(&guest, 2, to, b"allowed"));
        outside.hears(b"allowed");
    }
    own.recv(&mut [0]).unwrap_err();

    // A neighbour without rules still finds it.
    let router = "fd88::1".parse().unwrap();
    let solicitation = support::icmp6(other.v6, router, 135, &support::solicited(guest.v6, other.mac));
    let solicitation = ethernet(gateway("default"), other.mac, IPV6, &solicitation);
    assert_eq!(other.ask(&solicitation, support::advertised).0, guest.v6);

    let node = Node::open().unwrap();
    node.ensure_nic(&limited(1, "all", "all"), false).unwrap();
    assert!(reaches(&mut guest, FOUR) && reaches(&mut guest, SIX));
    node.ensure_nic(&spec, false).unwrap();
    node.remove_nic(&spec.id).unwrap();
    assert_eq!(support::ip("xfrm policy"), "");
    // The TAP may also vanish while netd is stopped.
    node.ensure_nic(&spec, false).unwrap();
    support::ip(&format!("link del {}", spec.id));
    assert!(reaches(&mut Guest::ensure(&Node::open().unwrap(), &limited(3, "all", "all")), FOUR));
}

#[test]
fn routing_rules_of_the_operator_apply_to_a_nic_with_rules() {
    let Some((node, _outside)) = host() else { return };
    let mut guest = Guest::ensure(&node, &limited(1, "all", "192.0.2.2"));
    nft("add table inet own");
    nft("add chain inet own marks { type filter hook prerouting priority -150 ; }");
    nft("add rule inet own marks iifname bxv* meta mark set 0x10000");
    assert!(reaches(&mut guest, FOUR));
    support::ip("rule add priority 700 fwmark 0x10000 to 192.0.2.2 prohibit");
    assert!(!reaches(&mut guest, FOUR));
}
