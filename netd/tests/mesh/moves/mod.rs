//! VMs that move between hosts, and VMs that sleep.

mod links;
mod stage;

use std::fs::File;
use std::io::Read;
use std::net::{TcpListener, UdpSocket};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use blixard_netd_api::{Connection, NetdError, NicSpec, ProblemKind};
use blixard_vmm_api::outbound::Outbound;
use nix::poll::{PollFd, PollFlags, poll};

use self::links::Link;
use self::stage::Step::{self, *};
use self::stage::{Exit, Stage};
use crate::hosts::{Host, SILENCE, eventually, hosts};
use crate::site::socket;
use crate::support::{default_network, nic};

/// Longest wait for a connection. On a busy machine the steps are slow, and TCP backs off meanwhile.
const RECOVERY: Duration = Duration::from_secs(60);

const USUAL: [Step; 7] =
    [TargetRouting, SourceRouting, OtherRouting, Resume, Activation, Removal, SecondCopy];
const TARGET_FIRST: [Step; 7] =
    [Resume, TargetRouting, Activation, Removal, SourceRouting, OtherRouting, SecondCopy];
const SOURCE_FIRST: [Step; 7] =
    [SourceRouting, Removal, SecondCopy, OtherRouting, Activation, Resume, TargetRouting];

/// Removes the connections that do not work, and returns their names with the reasons.
fn lost(links: &mut Vec<Link>, round: usize, patience: Duration) -> Vec<String> {
    let mut lost = Vec::new();
    links.retain_mut(|link| {
        // After a loss the test has failed, and need not wait as long for each further one.
        let until = Instant::now() + if lost.is_empty() { patience } else { patience / 20 };
        link.check(round, until).map_err(|error| lost.push(format!("{}: {error}", link.name))).is_ok()
    });
    lost
}

#[track_caller]
fn assert_work(links: &mut Vec<Link>, round: usize) {
    let lost = lost(links, round, RECOVERY);
    assert!(lost.is_empty(), "round {round}: {lost:#?}");
}

/// Moves the VM, and adds connections that begin between the two copies. With `is_busy`, both ends of each
/// connection send before each step.
fn migrate(stage: &mut Stage, links: &mut Vec<Link>, to: usize, steps: [Step; 7], is_busy: bool) {
    stage.prepare(to);
    let mut late = stage.connect();
    stage.hand_over(to, steps, || {
        // Until the second copy, the target takes a datagram of an unknown flow for the first one.
        let all = links.iter_mut().chain(late.iter_mut().filter(|link| link.is_tcp()));
        all.filter(|_| is_busy).for_each(Link::poke);
    });
    links.append(&mut late);
}

#[test]
fn connections_of_all_kinds_outlast_moves_and_the_return_of_the_vm() {
    let Some(mut stage) = Stage::new(Exit::Limited) else { return };
    let mut links = stage.connect();
    for (round, (to, steps)) in [(1, TARGET_FIRST), (2, USUAL), (0, SOURCE_FIRST)].into_iter().enumerate() {
        let from = stage.at;
        migrate(&mut stage, &mut links, to, steps, round != 1);
        assert_work(&mut links, round);
        assert!(stage.has_own_port(to) && !stage.has_own_port(from));
    }
}

#[test]
fn connections_from_the_same_port_outlast_moves() {
    let Some(mut stage) = Stage::new(Exit::Limited) else { return };
    // The third host's guest seems to have called through the second host, as if it had moved from there. So
    // the VM's host changes the port of that guest's next connection.
    let earlier =
        ["tcp 3", "udp 0"].map(|it| Connection(format!("{it} 99 2 10.89.0.14:40000 10.88.0.11:90")));
    stage.host().netd.import_connections(&stage.nic.addresses, earlier.into()).unwrap();
    stage.callers_port = Some(40_000);
    let mut links = stage.connect();
    for (round, (to, steps)) in [(1, TARGET_FIRST), (2, SOURCE_FIRST), (0, USUAL)].into_iter().enumerate() {
        migrate(&mut stage, &mut links, to, steps, round != 1);
        assert_work(&mut links, round);
    }
}

/// Opens all kinds of connections from the same ports, and moves the VM to the second host.
fn moved_with_colliding_ports() -> Option<(Stage, Vec<Link>)> {
    let mut stage = Stage::new(Exit::Limited)?;
    stage.callers_port = Some(40_000);
    let links = stage.connect();
    stage.prepare(1);
    stage.hand_over(1, USUAL, || {});
    Some((stage, links))
}

#[test]
fn a_packet_that_the_target_sends_to_the_source_does_not_count_as_a_connection() {
    let Some((stage, mut links)) = moved_with_colliding_ports() else { return };
    let ([source, target, _], addresses) = (&stage.site.hosts, &stage.nic.addresses);
    // The source has changed the ports of these callers. It does so again for a packet with the new port.
    let stray = |Connection(text): Connection| {
        let [protocol, _, _, "2", _, vm, _, caller] = text.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        let address = caller.rsplit_once(':')?.0;
        Some(Connection(format!("{protocol} 3 99 2 {caller} {vm} {vm} {address}:999")))
    };
    let strays: Vec<_> =
        source.netd.export_connections(addresses).unwrap().into_iter().filter_map(stray).collect();
    assert!(strays.len() >= 4, "{strays:?}");
    target.netd.import_connections(addresses, strays).unwrap();
    assert_work(&mut links, 0);
}

#[test]
fn ports_of_closed_connections_can_be_used_again_between_the_copies() {
    let Some(mut stage) = Stage::new(Exit::Limited) else { return };
    let count = |host: &Host, pattern: &str| {
        host.sh(&format!("grep -c '{pattern}' /proc/thread-self/net/nf_conntrack || :"))
    };
    stage.callers_port = Some(40_000);
    drop(stage.outbound());
    eventually("they are closed", || count(stage.host(), "TIME_WAIT.*sport=40000 ").trim() == "2");
    stage.prepare(1);
    assert_eq!(count(&stage.site.hosts[1], "tcp.*sport=40000 ").trim(), "0");

    // One has passed another host. The other has a translation, so its entry waits for the arrival.
    let closing = [
        "tcp 6 99 3 [fd88::11]:40001 [2001:db8::100]:90",
        "tcp 6 99 0 10.88.0.11:40001 10.89.0.250:90 192.0.2.100:90 10.88.0.11:40001",
    ];
    let closing = closing.map(|text| Connection(text.into())).into();
    stage.site.hosts[1].netd.import_connections(&stage.nic.addresses, closing).unwrap();
    let mut links = stage.outbound();
    stage.hand_over(1, SOURCE_FIRST, || {});
    assert_work(&mut links, 0);
}

#[test]
fn closed_connections_and_late_packets_displace_nothing_when_the_vm_returns() {
    let Some((mut stage, mut links)) = moved_with_colliding_ports() else { return };
    // One of these reaches a guest through the second host's port.
    links.extend(stage.connect().into_iter().filter(Link::is_tcp));
    stage.prepare(2);
    // That host relays answers from its port, which the first host still sends to it.
    stage.hand_over(2, SOURCE_FIRST, || links.iter_mut().filter(|it| !it.is_tcp()).for_each(Link::poke));
    // One of these reaches that guest directly, from the same port.
    drop(stage.connect());
    assert_work(&mut links, 0);
    stage.prepare(1);
    stage.hand_over(1, USUAL, || {});
    assert_work(&mut links, 1);
}

#[test]
fn a_connection_through_the_target_survives_if_the_source_has_changed_its_port_after_the_first_copy() {
    for steps in [USUAL, TARGET_FIRST, SOURCE_FIRST] {
        // Each stage needs a thread, because it gives that a namespace.
        let play = move || {
            let Some(mut stage) = Stage::new(Exit::Limited) else { return };
            stage.prepare(1);
            // The source keeps the entries of these closed connections, so the next ones get another port.
            drop(stage.inbound(40_000, 0));
            let all = [40_000, 40_001].into_iter().flat_map(|port| stage.inbound(port, 1));
            let mut links: Vec<Link> = all.filter(Link::is_tcp).collect();
            stage.hand_over(1, steps, || links.iter_mut().for_each(Link::poke));
            // A packet that waits for the end of the minute after the activation comes too late.
            assert_eq!(lost(&mut links, 0, RECOVERY / 2), [""; 0], "{steps:?}");
        };
        std::thread::spawn(play).join().unwrap();
    }
}

#[test]
fn the_connections_of_a_pool_address_move_with_it() {
    let Some(mut stage) = Stage::new(Exit::Pool) else { return };
    let mut links = stage.connect();
    for (round, (to, steps)) in [(1, USUAL), (2, TARGET_FIRST)].into_iter().enumerate() {
        migrate(&mut stage, &mut links, to, steps, round == 1);
        assert_work(&mut links, round);
    }
    // Late packets for the address reach its first host, before the VM returns there.
    stage.site.outside.sh("ip route add 192.0.2.50 via 192.0.2.1");
    links.iter_mut().filter(|link| !link.is_tcp()).for_each(Link::poke);
    stage.site.outside.sh("ip route del 192.0.2.50");
    assert_work(&mut links, 2);
    stage.prepare(0);
    stage.hand_over(0, USUAL, || {});
    assert_work(&mut links, 3);
}

#[test]
fn a_move_that_is_refused_or_cancelled_changes_nothing() {
    let Some(mut stage) = Stage::new(Exit::Limited) else { return };
    let mut links = stage.connect();
    let kind = |result| match result {
        Err(NetdError::Refused(problem)) => problem.kind,
        other => panic!("{other:?}"),
    };
    let (target, addresses) = (&stage.site.hosts[1], stage.nic.addresses.clone());
    let listener = target.enter(|| TcpListener::bind("0.0.0.0:8091").unwrap());
    let standby = NicSpec { standby: true, ..stage.nic.clone() };
    assert_eq!(kind(target.netd.ensure_nic(&standby)), ProblemKind::PortTaken);
    assert_eq!(kind(target.netd.import_connections(&addresses, vec![])), ProblemKind::Busy);
    drop(listener);

    stage.prepare(1);
    assert!(!stage.has_own_port(1));
    assert_work(&mut links, 0);
    let target = &stage.site.hosts[1];
    let table = || target.sh("cat /proc/thread-self/net/nf_conntrack");
    for wrong in [
        "tcp 3 99 1 10.89.0.13:4444 192.0.2.100:90",
        "tcp 3 99 0 10.89.0.13:4444 10.88.0.11:90 10.89.0.12:90 10.89.0.13:4444",
        "admitted bxv0000000013-0 192.0.2.100 fresh 0 a.test",
        "tcp",
    ] {
        let list = ["tcp 3 99 1 10.88.0.11:4444 192.0.2.100:90", wrong].map(|text| Connection(text.into()));
        assert_eq!(kind(target.netd.import_connections(&addresses, list.into())), ProblemKind::Invalid);
    }
    assert!(!table().contains("port=4444 ") && table().contains("mark=8193"));
    stage.cancel(1);
    let table = stage.site.hosts[1].sh("cat /proc/thread-self/net/nf_conntrack");
    assert!(!table.contains("zone-orig=8195 src=10.88.0.11") && !table.contains("mark=8193"), "{table}");
    assert_work(&mut links, 1);
}

#[test]
fn the_former_host_keeps_its_connections_and_the_rules_of_the_vm_still_apply() {
    let Some(mut stage) = Stage::new(Exit::Limited) else { return };
    let mut links = stage.outbound();
    let many: Vec<UdpSocket> = (0..20).map(|_| socket(&stage.vm, 0)).collect();
    for (sender, first) in many.iter().zip((10_000..).step_by(100)) {
        (first..first + 100).for_each(|port| _ = sender.send_to(b"?", ("::ffff:192.0.2.100", port)).unwrap());
        // The TAP has room for 1000 frames.
        assert_work(&mut links, first.into());
    }
    stage.prepare(1);
    stage.hand_over(1, USUAL, || {});
    let [source, target, _] = &stage.site.hosts;
    let entries =
        || source.sh("grep -c 'src=10.88.0.11 dst=192.0.2.100' /proc/thread-self/net/nf_conntrack || :");
    assert!(entries().trim().parse::<u32>().unwrap() >= 2000, "{}", entries());
    assert_eq!(target.netd.export_connections(&stage.nic.addresses).unwrap().len(), 2006);

    for host in [source, target] {
        host.start("");
        host.send_all();
    }
    target.netd.ensure_nic(&stage.nic).unwrap();
    assert_work(&mut links, 0);

    // This deletes the masqueraded entries of IPv4, as a reboot does.
    source.sh("ip address del 192.0.2.1/24 dev uplink; ip address add 192.0.2.1/24 dev uplink");
    eventually("the entries are gone", || entries().trim() == "0");
    assert_work(&mut links, 2);

    let outbound = Outbound { own: Some(vec![]), ..Outbound::default() };
    target.netd.ensure_nic(&NicSpec { outbound, ..stage.nic.clone() }).unwrap();
    assert_eq!(lost(&mut links, 4, SILENCE).len(), 4);
}

#[test]
#[ignore = "takes several minutes"]
fn no_connection_is_lost_in_100_moves() {
    for exit in [Exit::Limited, Exit::Pool] {
        // Each stage needs a thread, because it gives that a namespace.
        std::thread::spawn(move || move_100_times(exit)).join().unwrap();
    }
}

fn move_100_times(exit: Exit) {
    let Some(mut stage) = Stage::new(exit) else { return };
    let mut links = stage.connect();
    let (count, mut checks, mut failures, mut seed) = (links.len(), 0, Vec::new(), 54_usize);
    let mut random = |below: usize| {
        seed = (seed * 48_271) % 0x7fff_ffff;
        seed % below
    };
    let mut unused = Vec::new();
    for round in 0..100 {
        let (to, mut steps) = ((stage.at + 1 + random(2)) % 3, USUAL);
        (1..steps.len()).for_each(|at| steps.swap(at, random(at + 1)));
        migrate(&mut stage, &mut links, to, steps, random(4) != 0);
        checks += links.len();
        let lost = lost(&mut links, round, RECOVERY);
        if !lost.is_empty() {
            println!("move {round} to host {} with {steps:?}: {lost:#?}", to + 1);
        }
        failures.extend(lost);
        // The first connections stay to the end, the others for three moves.
        if links.len() > 3 * count {
            // A new socket with the port of such a flow would continue it, and reach the former host.
            let is_to_gateway =
                |link: &Link| [" 10.88.0.1:", "[fd88::1]:"].iter().any(|it| link.name.contains(it));
            unused.extend(links.drain(count..2 * count).filter(|link| !link.is_tcp() && is_to_gateway(link)));
        }
    }
    println!("{exit:?}: {count} kinds of connections, {checks} checks, {} lost", failures.len());
    assert!(failures.is_empty());
}

#[test]
fn only_a_packet_for_a_sleeping_vm_makes_its_tap_readable() {
    let Some([host]) = hosts() else { return };
    let spec = nic(11, "default", &["10.88.0.11", "fd88::11"]);
    host.netd.ensure_network(&default_network()).unwrap();
    let is_readable = |tap: &File, milliseconds: u16| {
        poll(&mut [PollFd::new(tap.as_fd(), PollFlags::POLLIN)], milliseconds).unwrap() == 1
    };
    // The second time, a restarted agent opens it.
    for to in ["[::ffff:10.88.0.11]:7", "[fd88::11]:7"] {
        let mut tap = File::from(host.netd.open_nic(&spec).unwrap());
        host.netd.ensure_network(&default_network()).unwrap();
        host.netd.ensure_nic(&spec).unwrap();
        // The kernel would send reports of multicast listeners within a second.
        assert!(!is_readable(&tap, 1200));
        socket(&host, 0).send_to(b"wake up", to).unwrap();
        assert!(is_readable(&tap, 10_000));
        host.start("");
        host.netd.ensure_nic(&spec).unwrap();
        let mut frame = [0; 200];
        let length = tap.read(&mut frame).unwrap();
        assert!(frame[..length].ends_with(b"wake up"));
    }
}
