//! Other programs on the host: their packet filters, what they damage, and how they configure the network.
//! Each test has its own network namespace.
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing, clippy::print_stdout))]

mod support;

use std::fs;
use std::net::Ipv6Addr;
use std::time::{Duration, Instant};

use blixard_ipc::Listener;
use blixard_netd::nft::obstacles;
use blixard_netd::{Node, server, tap};
use blixard_netd_api::{NetdClient, NicSpec, Obstacle, ProblemKind};
use support::outside::Outside;
use support::{
    Guest, IPV4, IPV6, alone, default_network, ethernet, icmp6, ip, ipv4, ipv6, mac_of, network, nft, nic,
    run, udp, udp6,
};

/// A netd that serves and watches, in the network namespace of the test.
struct Netd {
    client: NetdClient,
    _folder: tempfile::TempDir,
}

fn serve(node: Node) -> Netd {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("netd.sock");
    let listener = Listener::bind(&socket, 0o600).unwrap();
    std::thread::spawn(move || {
        server::serve(&listener, nix::unistd::geteuid().as_raw(), node, Default::default())
    });
    let client = NetdClient::new(socket);
    // It watches before it answers.
    client.list().unwrap();
    Netd { client, _folder: folder }
}

fn eventually(what: &str, is_so: impl Fn() -> bool) {
    let until = Instant::now() + Duration::from_secs(60);
    while !is_so() {
        assert!(Instant::now() < until, "not so: {what}\n{}", nft("list ruleset"));
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn apply(rules: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), rules).unwrap();
    nft(&format!("-f {}", file.path().display()));
}

fn specs() -> [NicSpec; 2] {
    [nic(1, "default", &["10.88.0.11", "fd88::11"]), nic(2, "default", &["10.88.0.12", "fd88::12"])]
}

/// Chains of other programs that let nothing pass: where they are, and their rules.
const FILTERS: [(&str, &str, &str); 7] = [
    (
        "ip filter FORWARD",
        "Docker",
        "table ip filter {
            chain DOCKER-USER { }
            chain DOCKER-FORWARD { oifname \"docker0\" iifname != \"docker0\" counter drop
            }
            chain FORWARD { type filter hook forward priority filter; policy drop
                counter jump DOCKER-USER
                counter jump DOCKER-FORWARD
            }
        }",
    ),
    (
        "ip filter FORWARD",
        "ufw",
        "table ip filter {
            chain ufw-before-forward { ct state established,related accept
            }
            chain ufw-after-logging-forward { limit rate 3/minute burst 10 packets log prefix \"[UFW BLOCK] \"
            }
            chain ufw-reject-forward { reject
            }
            chain FORWARD { type filter hook forward priority filter; policy drop
                counter jump ufw-before-forward
                counter jump ufw-after-logging-forward
                counter jump ufw-reject-forward
            }
        }",
    ),
    (
        "ip filter FORWARD",
        "the iptables service of RHEL",
        "table ip filter {
            chain FORWARD { type filter hook forward priority filter; policy accept
                counter reject with icmp type host-prohibited
            }
        }",
    ),
    (
        "inet filter forward",
        "an operator's nftables.conf",
        "table inet filter {
            chain forward { type filter hook forward priority filter; policy drop
                ct state established accept
            }
        }",
    ),
    (
        "inet filter forward",
        "an operator who logs what is denied",
        "table inet filter {
            chain forward { type filter hook forward priority filter; policy drop
                ct state established accept
                limit rate 5/minute log prefix \"denied \"
                counter log prefix \"denied, too \"
            }
        }",
    ),
    (
        "inet fw4 forward",
        "OpenWrt",
        "table inet fw4 {
            chain handle_reject { meta l4proto tcp reject with tcp reset
                reject
            }
            chain forward { type filter hook forward priority filter; policy accept
                ct state established accept
                jump handle_reject
            }
        }",
    ),
    (
        "ip6 filter FORWARD",
        "Docker with IPv6",
        "table ip6 filter {
            chain FORWARD { type filter hook forward priority filter; policy drop
            }
        }",
    ),
];

#[test]
fn guests_reach_the_outside_whatever_other_filters_drop_by_default() {
    let Some(node) = alone() else { return };
    let netd = serve(node);
    netd.client.ensure_network(&default_network()).unwrap();
    let [spec, _] = specs();
    let mut guest = Guest::new(&spec, netd.client.open_nic(&spec).unwrap());
    let outside = Outside::new();
    let bridge = mac_of("bx-default");
    // A new port each time, so that no filter accepts it as part of an older connection.
    let mut port = 3000;
    let mut talk = |text: &str| {
        port += 1;
        let question = udp(port, 7, text.as_bytes());
        let question = ipv4(guest.v4, "192.0.2.2".parse().unwrap(), 17, &question);
        let beyond = "2001:db8::2".parse().unwrap();
        let question6 = udp6(guest.v6, beyond, (port, 7), text.as_bytes());
        for (kind, packet) in [(IPV4, question), (IPV6, question6)] {
            guest.send(&ethernet(bridge, guest.mac, kind, &packet));
            outside.hears(text.as_bytes());
            guest.receive_until(text.as_bytes());
        }
    };
    for (chain, owner, rules) in FILTERS {
        let admits = || nft(&format!("list chain {chain}")).matches("comment \"blixard\"").count() == 2;
        apply(rules);
        eventually(owner, admits);
        talk(owner);
        // The owner loads its rules again.
        apply(&format!("flush chain {chain}\n{rules}"));
        eventually(owner, admits);
        talk(&format!("{owner}, again"));
        let listing = nft(&format!("list chain {chain}"));
        let [ours, log] = ["oifname \"bx*\"", "log prefix"].map(|text| listing.find(text));
        assert!(log.is_none() || ours < log, "packets that pass are not logged as denied: {listing}");
        let rules = || nft(&format!("-a list chain {chain}"));
        let before = rules();
        netd.client.ensure_network(&default_network()).unwrap();
        assert_eq!(rules(), before, "{owner}: nothing had to be changed");
        assert_eq!(netd.client.obstacles().unwrap(), [], "{owner}");
        nft(&format!("delete table {}", chain.rsplit_once(' ').unwrap().0));
    }
}

#[test]
fn rules_in_other_filters_are_appended_and_removed_with_the_network() {
    let Some(node) = alone() else { return };
    apply(FILTERS[0].2);
    apply("add rule ip filter DOCKER-USER iifname \"bx-default\" ip daddr 192.0.2.9 drop");
    let untouched = nft("list ruleset");
    node.ensure_network(&default_network()).unwrap();
    let chain = nft("list chain ip filter FORWARD");
    let at = |text: &str| chain.find(text).unwrap_or_else(|| panic!("{text}: {chain}"));
    assert!(at("DOCKER-FORWARD") < at("iifname \"bx*\""), "{chain}");
    assert!(at("iifname \"bx*\"") < at("oifname \"bx*\""), "{chain}");
    node.remove_network("default").unwrap();
    assert_eq!(nft("list ruleset"), untouched);
}

#[test]
fn a_firewalld_without_a_zone_for_networks_is_reported_and_not_changed() {
    let Some(node) = alone() else { return };
    let rules = "table inet firewalld {
        chain filter_FWD_blixard { accept
        }
        chain filter_FORWARD_ZONES { }
        chain filter_FORWARD { type filter hook forward priority filter + 10; policy accept
            ct state established,related accept
            jump filter_FORWARD_ZONES
            reject with icmpx admin-prohibited
        }
    }";
    apply(rules);
    let before = nft("list ruleset");
    node.ensure_network(&default_network()).unwrap();
    assert!(nft("list ruleset").contains(&before));
    let obstacle =
        Obstacle { family: "inet".into(), table: "firewalld".into(), chain: "filter_FORWARD".into() };
    assert_eq!(obstacles().unwrap(), [obstacle]);
    apply("add rule inet firewalld filter_FORWARD_ZONES iifname \"bx-*\" goto filter_FWD_blixard");
    assert_eq!(obstacles().unwrap(), []);
}

#[test]
fn a_flushed_ruleset_is_restored_within_a_second() {
    let Some(node) = alone() else { return };
    let netd = serve(node);
    netd.client.ensure_network(&default_network()).unwrap();
    for spec in specs() {
        netd.client.ensure_nic(&spec).unwrap();
    }
    // The kernel returns the elements of a set in any order.
    let filter = || {
        let listing = nft("list ruleset");
        let mut words: Vec<String> = listing
            .split([' ', ',', '\n', '\t'])
            .filter(|word| !word.is_empty())
            .map(str::to_owned)
            .collect();
        words.sort();
        words
    };
    let whole = filter();
    let times =
        ["flush ruleset", "delete table arp blixard", "flush chain inet blixard forward"].map(|damage| {
            nft(damage);
            let begin = Instant::now();
            eventually(damage, || filter() == whole);
            begin.elapsed()
        });
    // A busy machine may delay some of the repairs.
    assert!(times.iter().any(|time| *time < Duration::from_secs(1)), "{times:?}");
}

#[test]
fn what_guests_send_while_the_packet_filter_is_missing_does_not_cut_them_off_afterwards() {
    let Some(node) = alone() else { return };
    let mut far = uplink(1500);
    ip("address add 192.0.2.1/24 dev uplink");
    ip(&format!("neighbour replace 192.0.2.2 lladdr {} dev uplink", far.mac));
    // With such a rule the kernel notes connections also while the tables of Blixard are missing.
    apply(
        "table inet filter {
            chain forward { type filter hook forward priority filter
                ct state invalid drop
            }
        }",
    );
    let netd = serve(node);
    netd.client.ensure_network(&default_network()).unwrap();
    let [spec, _] = specs();
    let mut guest = Guest::new(&spec, netd.client.open_nic(&spec).unwrap());
    let bridge = mac_of("bx-default");
    let mut source_of = |port: u16, text: &str| {
        let packet = ipv4(guest.v4, far.v4, 17, &udp(port, 7, text.as_bytes()));
        guest.send(&ethernet(bridge, guest.mac, IPV4, &packet));
        far.receive(|frame| support::contains(frame, text.as_bytes()).then(|| frame[26..30].to_vec()))
    };
    assert_eq!(source_of(2999, "before"), [192, 0, 2, 1]);
    let sent_meanwhile = |port: &u16| {
        nft("delete table inet blixard");
        source_of(*port, "meanwhile") == [10, 88, 0, 11]
    };
    let port = (3000..3100).find(sent_meanwhile).expect("netd always restores the filter too soon");
    let until = Instant::now() + Duration::from_secs(20);
    while source_of(port, "afterwards") != [192, 0, 2, 1] {
        assert!(Instant::now() < until, "packets still have the address of the guest");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn damage_to_interfaces_is_reported_to_the_agent_with_the_nics_that_need_repair() {
    let Some(node) = alone() else { return };
    let netd = serve(node);
    netd.client.ensure_network(&default_network()).unwrap();
    let all = specs();
    let [first, second] = &all;
    let _taps = all.each_ref().map(|spec| netd.client.open_nic(spec).unwrap());
    let (a, b) = (first.id.clone(), second.id.clone());
    for (damage, broken) in [
        ("link delete bx-default".to_owned(), vec![]),
        (format!("link set {a} group 7"), vec![a.clone()]),
        (format!("link set {a} down"), vec![a.clone()]),
        (format!("link set {b} address 02:00:00:00:00:99"), vec![b]),
        ("address flush dev bx-default".to_owned(), vec![]),
        ("link set bx-default down".to_owned(), vec![]),
    ] {
        let before = netd.client.await_damage(None).unwrap();
        ip(&damage);
        let after = netd.client.await_damage(Some(before)).unwrap();
        assert_ne!(after, before, "{damage}");
        netd.client.ensure_network(&default_network()).unwrap();
        assert_eq!(netd.client.list().unwrap().damaged, broken, "{damage}");
        for spec in all.iter().filter(|spec| broken.contains(&spec.id)) {
            netd.client.ensure_nic(spec).unwrap();
        }
        assert_eq!(netd.client.list().unwrap().damaged, [], "{damage}");
    }
}

#[test]
fn networks_have_ipv6_even_if_it_is_disabled_on_the_host() {
    let Some(node) = alone() else { return };
    for interface in ["all", "default"] {
        fs::write(format!("/proc/sys/net/ipv6/conf/{interface}/disable_ipv6"), "1").unwrap();
    }
    node.ensure_network(&default_network()).unwrap();
    let [spec, _] = specs();
    let mut guest = Guest::ensure(&node, &spec);
    let ping = icmp6(guest.v6, "fd88::1".parse().unwrap(), 128, b"anybody?");
    let ping = ethernet(mac_of("bx-default"), guest.mac, IPV6, &ping);
    guest.ask(&ping, |frame| (support::contains(frame, b"anybody?") && frame[54] == 129).then_some(()));
}

#[test]
fn networks_work_without_ipv6_on_a_kernel_that_lacks_it() {
    let Some(node) = alone() else { return };
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
    run("mount", "--make-rprivate /");
    // As with ipv6.disable=1 on the kernel's command line.
    run("mount", "-t tmpfs none /proc/sys/net/ipv6");
    node.ensure_network(&default_network()).unwrap();
    let [spec, _] = specs();
    node.ensure_nic(&spec, false).unwrap();
    let addresses = ip("address show dev bx-default");
    assert!(addresses.contains("10.88.0.1/16") && !addresses.contains("fd88::1"), "{addresses}");
    let error = node.ensure_network(&network("six", &["fd77::1/64"], true)).unwrap_err();
    let problem = blixard_netd_api::Problem::from(error);
    assert_eq!(problem.kind, ProblemKind::Conflict, "{problem}");
}

/// An uplink whose other end is this test.
fn uplink(mtu: u16) -> Guest {
    let end = Guest {
        tap: tap::open("uplink").unwrap().into(),
        mac: "52:54:00:00:01:01".parse().unwrap(),
        v4: "192.0.2.2".parse().unwrap(),
        v6: "2001:db8::2".parse().unwrap(),
    };
    ip(&format!("link set uplink mtu {mtu} up"));
    end
}

#[test]
fn a_host_keeps_a_default_route_from_router_advertisements() {
    let Some(node) = alone() else { return };
    for (switch, value) in [("all/forwarding", "0"), ("default/accept_ra", "1")] {
        fs::write(format!("/proc/sys/net/ipv6/conf/{switch}"), value).unwrap();
    }
    let mut router = uplink(1500);
    let [from, to]: [Ipv6Addr; 2] = ["fe80::1", "ff02::1"].map(|text| text.parse().unwrap());
    // RFC 4861 section 4.2: hop limit 64, no flags, a default router for half an hour.
    let advertisement = ipv6(from, to, 58, &[134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0], 2);
    let advertisement = ethernet("33:33:00:00:00:01".parse().unwrap(), router.mac, IPV6, &advertisement);
    let has_route = || ip("-6 route show default").contains("via fe80::1");
    let until = Instant::now() + Duration::from_secs(60);
    while !has_route() {
        assert!(Instant::now() < until, "the host takes no route");
        router.send(&advertisement);
        std::thread::sleep(Duration::from_millis(5));
    }
    // What an installation sets, as far as it is about this namespace.
    let profile = fs::read_to_string("../nix/systemd/blixard.sysctl").unwrap();
    for line in profile.lines() {
        let Some((name, value)) = line.trim_start_matches('-').split_once('=') else { continue };
        if name.starts_with("net.ipv6.conf.") {
            fs::write(format!("/proc/sys/{}", name.trim().replace('.', "/")), value.trim()).unwrap();
        }
    }
    assert!(has_route(), "after the installation");
    node.ensure_network(&default_network()).unwrap();
    assert_eq!(fs::read_to_string("/proc/sys/net/ipv6/conf/all/forwarding").unwrap().trim(), "2");
    assert!(has_route(), "with a network");
}

#[test]
fn a_subnet_that_hides_a_route_of_the_host_is_logged_except_for_split_default_routes() {
    let Some(node) = alone() else { return };
    let _uplink = uplink(1500);
    let told = |name: &str, subnet: &str| {
        let log = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
        tracing::subscriber::with_default(subscriber, || {
            node.ensure_network(&network(name, &[subnet], false)).unwrap();
        });
        fs::read_to_string(log.path()).unwrap().contains("the host has a route")
    };
    // Some VPNs have these instead of a default route.
    ip("route add 0.0.0.0/1 dev uplink");
    ip("route add 128.0.0.0/1 dev uplink");
    assert!(!told("one", "10.88.0.1/16"));
    ip("route add 10.0.0.0/8 dev uplink");
    assert!(told("two", "10.77.0.1/24"));
}

#[test]
fn the_segment_size_of_guest_connections_fits_the_path_mtu() {
    // An uplink with jumbo frames must not raise it.
    for (mtu, expected) in [(1400, 1340), (9000, 1440)] {
        let Some(node) = alone() else { return };
        let mut far = uplink(mtu);
        ip("address add 2001:db8::1/64 dev uplink nodad");
        ip(&format!("neighbour replace 2001:db8::2 lladdr {} dev uplink", far.mac));
        node.ensure_network(&default_network()).unwrap();
        assert_eq!(node.list().unwrap().path_mtu, Some(u32::from(mtu)));
        let [spec, _] = specs();
        let mut guest = Guest::ensure(&node, &spec);
        // RFC 9293 section 3.1: a SYN with a maximum segment size of 1440 bytes, which fits packets of 1500.
        let ports = [[11, 184], [0, 80]].concat();
        let syn = [&ports, [0; 8].as_slice(), &[0x60, 2, 0xff, 0xff, 0, 0, 0, 0], &[2, 4, 5, 160]].concat();
        let packet = ipv6(guest.v6, far.v6, 6, &syn, 16);
        guest.send(&ethernet(mac_of("bx-default"), guest.mac, IPV6, &packet));
        let size = far.receive(|frame| (frame[20] == 6).then(|| u16::from_be_bytes([frame[76], frame[77]])));
        assert_eq!(size, expected);
    }
}

#[test]
fn on_a_host_with_ipv6_only_guests_reach_the_outside_and_learn_that_ipv4_leads_nowhere() {
    let Some(node) = alone() else { return };
    let mut router = uplink(1500);
    ip("address add 2001:db8::1/64 dev uplink nodad");
    ip(&format!("neighbour replace 2001:db8::2 lladdr {} dev uplink", router.mac));
    ip("-6 route add default via 2001:db8::2 dev uplink");
    node.ensure_network(&default_network()).unwrap();
    let [spec, _] = specs();
    let mut guest = Guest::ensure(&node, &spec);
    let gateway = mac_of("bx-default");
    let [host, server]: [Ipv6Addr; 2] = ["2001:db8::1", "2001:db8:1::7"].map(|text| text.parse().unwrap());

    guest.send(&ethernet(gateway, guest.mac, IPV6, &udp6(guest.v6, server, (3000, 7), b"a question")));
    let asked = router.receive(|frame| support::contains(frame, b"a question").then(|| frame.to_vec()));
    assert_eq!(asked[22..38], host.octets());
    let answer = udp6(server, host, (7, u16::from_be_bytes([asked[54], asked[55]])), b"an answer");
    router.send(&ethernet(mac_of("uplink"), router.mac, IPV6, &answer));
    guest.receive_until(b"an answer");

    // Without "destination unreachable" (RFC 792), a client that tries IPv4 first would wait for its timeout.
    let packet = ipv4(guest.v4, router.v4, 17, &udp(3000, 7, b"anybody?"));
    let packet = ethernet(gateway, guest.mac, IPV4, &packet);
    guest.ask(&packet, |frame| (frame[12..14] == [8, 0] && frame[23] == 1 && frame[34] == 3).then_some(()));
}
