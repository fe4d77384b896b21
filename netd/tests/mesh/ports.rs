//! Ports that lead to a VM on another host.

use std::net::TcpListener;
use std::os::unix::fs::fchown;
use std::time::{Duration, Instant};

use blixard_netd_api::routing::{Entry, PeerSpec, RemotePort};
use blixard_netd_api::{NicSpec, PortSpec, Protocol};

use crate::hosts::eventually;
use crate::site::{Site, arrives, count, port, remote, socket};
use crate::support::nic;

#[test]
fn a_remote_port_answers_everybody_and_the_vm_sees_the_client() {
    let Some(site) = Site::new() else { return };
    let [a, b, c] = &site.hosts;
    let (server, near, far) = (site.guest(a, 88, 11), site.guest(a, 89, 12), site.guest(b, 89, 13));
    for host in [b, c] {
        host.put([Protocol::Tcp, Protocol::Udp].map(|protocol| remote(port(protocol, 8080))));
    }
    for (client, to, seen) in [
        (&site.outside, "192.0.2.2:8080", "192.0.2.100"),
        (&site.outside, "192.0.2.3:8080", "192.0.2.100"),
        (&site.outside, "[2001:db8::3]:8080", "2001:db8::100"),
        (c, "127.0.0.1:8080", "10.47.192.3"),
        (c, "[2001:db8::3]:8080", "fd47::3"),
        (&far, "10.89.0.1:8080", "10.89.0.13"),
        (&far, "[2001:db8::2]:8080", "fd89::13"),
        (&far, "192.0.2.3:8080", "192.0.2.2"),
        (a, "192.0.2.3:8080", "192.0.2.1"),
        (a, "[2001:db8::3]:8080", "2001:db8::1"),
        (&near, "192.0.2.3:8080", "192.0.2.1"),
        (&server, "192.0.2.2:8080", "192.0.2.1"),
        (&server, "[2001:db8::2]:8080", "2001:db8::1"),
    ] {
        println!("from {seen} to {to}");
        let mut call = client.call(to);
        assert_eq!(call.client, seen);
        call.exchange();
        eventually("fragments pass", || client.gets_echo(to, 3000));
    }

    let client = socket(&site.outside, 4000);
    for to in ["192.0.2.2", "192.0.2.3", "192.0.2.2"] {
        client.connect((to, 8080)).unwrap();
        eventually("one port of a client calls two hosts", || {
            arrives(&client, &format!("{to}:8080"), &client)
        });
    }
    b.remove([remote(port(Protocol::Udp, 8080)).key()]);
    assert!(!arrives(&client, "192.0.2.2:8080", &client), "a known sender loses a removed port");

    let leaked = count(&site.outside, "prerouting", "ip saddr 10.88.0.11");
    a.put([Entry::Peer(PeerSpec { is_edge: false, ..c.peer() })]);
    assert!(site.outside.cannot_call("192.0.2.3:8080"));
    assert_eq!(leaked(), 0);
}

#[test]
fn a_port_of_a_process_is_skipped_until_it_is_free() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let server = site.guest(a, 88, 11);
    let listener = b.enter(|| TcpListener::bind("0.0.0.0:8081").unwrap());
    fchown(&listener, Some(1000), None).unwrap();
    let range = remote(PortSpec { count: 2, ..port(Protocol::Tcp, 8080) });
    let problems = b.try_put([range.clone()]).problems;
    assert_eq!(problems[0].0, range.key());
    assert!(problems[0].1.contains("8081/tcp of the host is taken by a process of the user"), "{problems:?}");
    site.outside.call("192.0.2.2:8080");
    eventually("the process keeps its port", || !site.outside.cannot_call("192.0.2.2:8081"));
    drop(listener);
    server.serve(81, "second");
    eventually("the port is tried again", || b.status().problems.is_empty());
    assert_eq!(site.outside.call("192.0.2.2:8081").server, "second");

    let problems = b.try_put([remote(port(Protocol::Tcp, 8081))]).problems;
    assert!(problems[0].1.contains("8081/tcp already leads to 10.88.0.11"), "{problems:?}");

    b.serve(8080, "daemon");
    eventually("the daemon gets its port", || site.outside.call("192.0.2.2:8080").server == "daemon");
    assert!(b.status().problems[0].1.contains("8080/tcp of the host is taken"));
}

#[test]
fn a_daemon_keeps_its_port_while_it_restarts() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let _server = site.guest(a, 88, 11);
    let listen = || b.enter(|| TcpListener::bind("[::]:8080").unwrap());
    let (daemon, entry) = (listen(), remote(port(Protocol::Tcp, 8080)));
    assert_eq!(b.try_put([entry]).problems.len(), 1);
    drop(daemon);
    eventually("netd tries the port again", || {
        b.status().problems.first().is_none_or(|(_, problem)| problem.contains("may restart"))
    });
    assert!(site.outside.cannot_call("192.0.2.2:8080") && site.outside.cannot_call("[2001:db8::2]:8080"));
    let daemon = listen();
    daemon.set_nonblocking(true).unwrap();
    eventually("the port is open", || !site.outside.cannot_call("192.0.2.2:8080"));
    eventually("the daemon has the connection", || daemon.accept().is_ok());

    drop(daemon);
    let until = Instant::now() + Duration::from_secs(60);
    while !b.status().problems.is_empty() {
        assert!(Instant::now() < until, "a daemon that has ended keeps its port");
        std::thread::sleep(Duration::from_millis(500));
    }
    assert_eq!(site.outside.call("192.0.2.2:8080").server, "11");
}

#[test]
fn a_port_connects_the_lan_neither_to_the_loopback_address_nor_to_itself() {
    let Some(site) = Site::new() else { return };
    let [a, b, c] = &site.hosts;
    let server = site.guest(a, 88, 11);
    let private = PortSpec { address: "127.0.0.1".parse().ok(), nic: 81, ..port(Protocol::Udp, 8080) };
    b.put([remote(private.clone())]);
    a.netd.ensure_nic(&NicSpec { ports: vec![private], ..nic(11, "shop", &["10.88.0.11"]) }).unwrap();
    let (sender, receiver) = (socket(&site.outside, 0), socket(&server, 81));
    site.outside.sh("ip address flush dev lo; echo 1 >/proc/sys/net/ipv4/conf/uplink/route_localnet");
    for host in [a, b] {
        site.outside.sh(&format!("ip route replace 127.0.0.1 via {}", host.mesh.endpoint));
        assert!(!arrives(&sender, "127.0.0.1:8080", &receiver));
        eventually("the host reaches it", || arrives(&socket(host, 0), "127.0.0.1:8080", &receiver));
    }

    b.put([Entry::Port(RemotePort { port: port(Protocol::Udp, 8081), targets: vec![c.mesh.endpoint] })]);
    assert!(!arrives(&sender, "192.0.2.2:8081", &socket(c, 80)));
}
