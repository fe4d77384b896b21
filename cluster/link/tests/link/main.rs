//! Links behind real NAT gateways, in network namespaces.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "the helpers of tests may panic too")]

mod world;

use std::net::{TcpStream, UdpSocket};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use blixard_link_api::{DIRECT_PORT, LOCAL_PORT, Path, RELAY_PORT, Request, address_of};

use self::world::{Gateway, RELAYS, World, public, until};

fn can_run() -> bool {
    blixard_needs::root() && blixard_needs::program("ip") && blixard_needs::program("nft")
}

#[track_caller]
fn until_reaches(world: &World, from: u64, to: u64) {
    until(&format!("{from} reaches {to}"), || world.hosts[&from].reaches(to).then_some(()));
}

#[track_caller]
fn until_path(world: &World, from: u64, to: u64, path: Path) {
    // There is a path only while there is a connection, and only a call opens one.
    let host = &world.hosts[&from];
    let is_so = || host.reaches(to) && host.ask(&Request::Report).paths.get(&to) == Some(&path);
    until(&format!("the path from {from} to {to} is {path:?}"), || is_so().then_some(()));
}

#[track_caller]
fn until_problem(world: &World, node: u64, words: &str) {
    let problems = || world.hosts[&node].ask(&Request::Report).problems;
    until(&format!("{node} reports {words:?}"), || problems().into_iter().find(|it| it.contains(words)));
}

/// Counts the packets of a host for other addresses than those of members and their gateways.
const COUNT_OTHERS: &str = "nft 'table inet watch { chain out { type filter hook output priority 0;
    meta l4proto { tcp, udp } jump { th dport != 53 ip daddr { 127.0.0.0/8, 198.51.100.1-198.51.100.4,
    192.168.1.2 } accept; counter; }; }; }'";

fn two_hosts_behind(kind: Gateway, to_public: Path, between: Path) {
    if !can_run() {
        return;
    }
    let mut world = World::new(&[kind; 2]);
    world.hosts.values().for_each(|host| drop(host.network.sh(COUNT_OTHERS)));
    world.start(1..=4);
    world.hosts[&4].echo_packets();
    for (from, path) in [(1, to_public), (3, between)] {
        until_path(&world, from, 4, path);
        let (host, data) = (&world.hosts[&from], Vec::from_iter((0..1 << 18).flat_map(u32::to_le_bytes)));
        let reply = host.call_at((address_of(4), LOCAL_PORT).into(), &data).unwrap();
        assert!(reply[2..] == data, "{} bytes have come back", reply.len());
        for packet in [&data[..60], &data[..1630]] {
            assert_eq!(until("a packet comes back", || host.ping(4, packet, 64)), packet);
        }
    }
    assert_eq!(world.hosts[&3].ping(4, b"no filter has checked this", 1), None);
    assert!(!world.hosts[&3].reaches(1), "a node with an address takes no connections through its link");
    for host in world.hosts.values() {
        let counted = host.network.sh("nft list table inet watch");
        assert!(counted.contains("counter packets 0 "), "{counted}");
    }
}

#[test]
fn hosts_behind_ordinary_gateways_connect_directly() {
    two_hosts_behind(Gateway::Ordinary, Path::Direct, Path::Direct);
}

#[test]
fn hosts_behind_random_ports_need_the_relay_only_between_each_other() {
    two_hosts_behind(Gateway::RandomPorts, Path::Direct, Path::Relayed);
}

#[test]
fn hosts_without_udp_connect_through_a_relay() {
    two_hosts_behind(Gateway::BlocksUdp, Path::Relayed, Path::Relayed);
}

#[test]
fn the_other_relay_takes_over_and_the_loss_of_both_is_reported() {
    if !can_run() {
        return;
    }
    let mut world = World::new(&[Gateway::BlocksUdp; 2]);
    world.start([1, 3, 4]);
    until_reaches(&world, 3, 4);
    world.kill(1);
    until_problem(&world, 4, &format!("TCP port {RELAY_PORT} of {}, {}", public(1), public(2)));
    world.start([2]);
    until_reaches(&world, 3, 4);
    until("the problem ends", || world.hosts[&4].ask(&Request::Report).problems.is_empty().then_some(()));
}

#[test]
fn a_stranger_and_a_removed_host_get_no_relay_and_no_connection() {
    if !can_run() {
        return;
    }
    let mut world = World::new(&[Gateway::Ordinary; 3]);
    // The stranger knows the whole cluster, but the cluster does not know it.
    world.start([5]);
    world.directory.members.remove(&5);
    world.start(1..=4);
    until_reaches(&world, 4, 3);
    world.directory.members.remove(&4);
    for node in [1, 2, 3] {
        world.hosts[&node].follow(&world.directory);
    }
    world.hosts[&1].echo_packets();
    until("a member gets an answer", || world.hosts[&3].ping(1, b"member", 64));
    for outsider in [4, 5] {
        until_problem(&world, outsider, "no relay admits this host");
        assert!(!world.hosts[&outsider].reaches(3));
        assert!((0..3).all(|_| world.hosts[&outsider].ping(1, b"outsider", 64).is_none()));
    }
}

#[test]
fn a_relay_with_another_key_is_not_used() {
    if !can_run() {
        return;
    }
    let mut world = World::new(&[Gateway::Ordinary; 2]);
    world.start(RELAYS);
    let other = world.directory.members[&4].key;
    RELAYS.iter().for_each(|node| world.directory.members.get_mut(node).unwrap().key = other);
    world.start([3]);
    until_problem(&world, 3, "no relay admits this host");
}

#[test]
fn a_host_is_reached_again_after_a_restart_a_new_address_and_a_port_in_use() {
    if !can_run() {
        return;
    }
    let mut world = World::new(&[Gateway::Ordinary]);
    world.start(1..=3);
    until_reaches(&world, 1, 3);
    world.kill(3);
    let taken = world.hosts[&3].network.enter(|| UdpSocket::bind(("0.0.0.0", DIRECT_PORT)).unwrap());
    world.start([3]);
    until_problem(&world, 3, &format!("cannot use UDP port {DIRECT_PORT}"));
    drop(taken);
    until_reaches(&world, 1, 3);

    let host = &world.hosts[&3];
    host.network
        .sh("ip addr flush eth0; ip addr add 192.168.1.9/24 dev eth0; ip route add default via 192.168.1.1");
    until_path(&world, 1, 3, Path::Direct);

    host.gateway.as_ref().unwrap().sh("nft insert rule ip gateway forward meta l4proto udp drop");
    until_path(&world, 1, 3, Path::Relayed);
}

#[test]
fn silent_callers_are_limited_and_closed_while_members_still_connect() {
    if !can_run() {
        return;
    }
    let mut world = World::new(&[Gateway::BlocksUdp; 3]);
    world.start([1]);
    let call = |_| TcpStream::connect((public(1), RELAY_PORT)).unwrap();
    let callers: Vec<_> = world.hosts[&5].network.enter(|| (0..300).map(call).collect());
    let open = || {
        let is_open =
            |caller: &&TcpStream| caller.set_nonblocking(true).is_ok() && caller.peek(&mut [0]).is_err();
        callers.iter().filter(is_open).count()
    };
    assert!(until("most are refused", || Some(open()).filter(|open| *open <= 32)) > 0);
    world.start([3, 4]);
    until_reaches(&world, 3, 4);
    until("the rest are closed", || (open() == 0).then_some(()));
}

#[test]
fn a_flood_of_packets_does_not_stop_the_streams_of_nodes() {
    if !can_run() || !blixard_needs::program("tc") {
        return;
    }
    let mut world = World::new(&[Gateway::Ordinary]);
    world.start(1..=3);
    until_path(&world, 1, 3, Path::Direct);
    let (host, data) = (&world.hosts[&1], vec![7; 200_000]);
    host.network.sh("tc qdisc add dev eth0 root tbf rate 2mbit burst 16kb latency 50ms");
    let guest = host.network.enter(|| UdpSocket::bind("127.0.0.1:0").unwrap());
    let (done, flood) = std::sync::mpsc::channel::<()>();
    std::thread::spawn(move || {
        while flood.recv_timeout(Duration::from_millis(1)) == Err(RecvTimeoutError::Timeout) {
            guest.send_to(&[0; 1380], (address_of(3), LOCAL_PORT)).unwrap();
        }
    });
    assert_eq!(host.call_at((address_of(3), LOCAL_PORT).into(), &data).unwrap().len(), data.len() + 2);
    drop(done);
}
