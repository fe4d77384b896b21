//! Addresses and ports that lead to one of several VMs.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::Ipv4Addr;

use blixard_netd_api::routing::{Access, Entry, Key, RoutedNetwork, ServiceSpec};

use crate::hosts::{Computer, PATIENCE, eventually, hosts, routed};
use crate::site::{Site, arrives, count, service, socket};
use crate::support::{network, nic};

/// Connects until `count` different servers have answered.
fn reach_all(client: &Computer, to: &str, count: usize) {
    let mut servers = BTreeSet::new();
    let is_complete = (0..2000).any(|_| servers.insert(client.call(to).server) && servers.len() == count);
    assert!(is_complete, "{to}: {servers:?}");
}

#[test]
fn a_service_leads_to_all_of_its_vms_or_refuses_at_once() {
    let Some(site) = Site::new() else { return };
    let [a, b, c] = &site.hosts;
    let (backend, stranger) = (site.guest(a, 88, 11), site.guest(a, 89, 13));
    site.put(&Entry::Service(service(&[11, 12], &[])));
    let _later = site.guest(b, 88, 12);
    let paths = [
        (&backend, "10.88.0.200:80"),
        (&backend, "[fd88::200]:80"),
        (&backend, "192.0.2.1:9090"),
        (&backend, "192.0.2.3:9090"),
        (&stranger, "10.89.0.1:9090"),
        (&site.outside, "192.0.2.1:9090"),
        (&site.outside, "[2001:db8::3]:9090"),
        (a, "127.0.0.1:9090"),
        (b, "127.0.0.1:9090"),
        (a, "10.88.0.200:80"),
        (c, "[fd88::200]:80"),
    ];
    paths.iter().for_each(|(client, to)| reach_all(client, to, 2));
    assert_eq!(site.outside.call("192.0.2.3:9090").client, "192.0.2.100");

    site.put(&Entry::Service(service(&[], &[])));
    for (client, to) in paths {
        let error = client.try_call(to, PATIENCE).err().unwrap();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{to}");
    }
}

#[test]
fn the_address_of_a_service_is_only_for_those_who_may_reach_its_vms() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let (backend, near, far) = (site.guest(a, 88, 11), site.guest(a, 89, 12), site.guest(b, 89, 13));
    let entry = Entry::Service(service(&[11], &[]));
    site.put(&entry);
    site.outside.sh("ip route add 10.88.0.0/24 via 192.0.2.1; ip route add fd88::/64 via 2001:db8::1");
    let [receiver, near, far, outside] = [&backend, &near, &far, &site.outside].map(|at| socket(at, 81));
    for to in ["10.88.0.200:81", "[fd88::200]:81"] {
        assert!([&near, &far, &outside].iter().all(|sender| !arrives(sender, to, &receiver)), "{to}");
    }
    let allowed = vec![Access { from: "blog".into(), ports: vec![] }];
    site.put(&Entry::Network(RoutedNetwork { allowed, ..routed(&site.shop) }));
    for sender in [&near, &far] {
        eventually("it is allowed", || arrives(sender, "10.88.0.200:81", &receiver));
    }
    site.put(&Entry::Network(routed(&site.shop)));
    assert!(!arrives(&near, "10.88.0.200:81", &receiver));
    a.remove([entry.key()]);
    assert!(!arrives(&near, "10.88.0.200:81", &receiver));
}

#[test]
fn datagrams_stay_with_a_draining_vm_and_leave_one_that_is_gone() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let guests = [site.guest(a, 88, 11), site.guest(a, 88, 12), site.guest(b, 88, 13)];
    let [old, new, sender] = guests.each_ref().map(|guest| socket(guest, 81));
    let to = "10.88.0.200:81";
    assert!(!arrives(&sender, to, &old), "this sender begins before the service");
    b.put([Entry::Service(service(&[11], &[]))]);
    eventually("the service works", || arrives(&sender, to, &old));
    eventually("it replies", || arrives(&old, "10.88.0.13:81", &sender));
    let mut call = guests[2].call("10.88.0.200:80");

    b.put([Entry::Service(service(&[12], &[11]))]);
    assert_eq!(guests[2].call("10.88.0.200:80").server, "12");
    b.start("");
    b.send_all();
    eventually("datagrams stay", || arrives(&sender, to, &old));
    b.put([Entry::Service(service(&[12], &[]))]);
    eventually("datagrams move", || arrives(&sender, to, &new));
    call.exchange();

    // No VM has this address, so the client repeats its first packet.
    b.put([Entry::Service(service(&[99], &[]))]);
    let tried = count(b, "prerouting", "ip daddr 10.88.0.99 meta l4proto 6");
    b.sh("ip route add 10.88.0.99 via 10.47.192.3 dev bxm onlink");
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| guests[2].call("10.88.0.200:80"));
        eventually("the client has tried", || tried() > 0);
        b.put([Entry::Service(service(&[11], &[]))]);
        assert_eq!(waiting.join().unwrap().server, "11");
    });
}

#[test]
fn a_repair_of_the_filter_keeps_the_connections_between_guests_that_await_their_first_reply() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let (server, client) = (site.guest(a, 88, 11), site.guest(b, 89, 13));
    site.put(&Entry::Service(service(&[11], &[])));
    let allowed = vec![Access { from: "blog".into(), ports: vec![] }];
    site.put(&Entry::Network(RoutedNetwork { allowed, ..routed(&site.shop) }));
    let receiver = socket(&server, 81);
    // The server may only reply, so its datagram needs the entry that the client's one has created.
    for (port, to) in (81..85).zip(["10.88.0.200:81", "10.88.0.11:81"].into_iter().cycle()) {
        if port == 83 {
            b.start("");
            b.netd.ensure_network(&site.blog).unwrap();
            b.netd.ensure_nic(&nic(13, "blog", &["10.89.0.13", "fd89::13"])).unwrap();
        }
        let sender = socket(&client, port);
        eventually(to, || arrives(&sender, to, &receiver));
        b.sh("nft delete table arp blixard");
        eventually("the table is back", || b.sh("nft list tables").contains("arp blixard"));
        // netd answers after it has finished the repair.
        b.netd.list().unwrap();
        eventually(to, || arrives(&receiver, &format!("10.89.0.13:{port}"), &sender));
    }
}

#[test]
fn a_host_without_a_mesh_has_many_services_and_writes_only_differences() {
    let Some([host]) = hosts() else { return };
    let shop = network("shop", &["10.88.0.1/16"], true);
    let numbers: Vec<u8> = (11..=28).collect();
    let guest = |n: &u8| host.guest(&n.to_string(), &shop, &nic(*n, "shop", &[&format!("10.88.0.{n}")]));
    let guests: Vec<Computer> = numbers.iter().map(guest).collect();
    let small = |n: u32| {
        let address = Ipv4Addr::from_bits(0x0a58_0100 + n);
        Entry::Service(ServiceSpec { address, address6: None, published: vec![], ..service(&[11, 12], &[]) })
    };
    host.put((0..1000).map(small).chain([Entry::Network(routed(&shop))]));
    // A table that is written again gets another handle.
    let handles = || host.sh("nft --json list tables | tr '{' '\\n' | grep blixard_routing | tr -dc 0-9");
    host.sh("nft add table inet other");
    let before = handles();
    host.put([Entry::Service(service(&numbers, &[]))]);
    reach_all(&guests[0], "10.88.0.200:80", numbers.len());
    host.put([Entry::Service(service(&[11, 12, 13], &[]))]);
    host.remove([small(0).key()]);
    reach_all(&guests[0], "10.88.4.231:80", 2);
    assert_eq!(handles(), before);

    let keys: Vec<Key> = host.entries.borrow().keys().cloned().collect();
    host.remove(keys);
    assert!(!before.is_empty() && handles().is_empty());
}
