//! Pool addresses and further subnets, with real packets.

use std::time::Duration;

use blixard_netd_api::routing::{
    AddressLease, Entry, Key, PoolAddress, RoutingStatus, RoutingUpdate, ServiceSpec,
};
use blixard_netd_api::{NetworkSpec, NicId, NicSpec, Subnet};
use blixard_vmm_api::VmId;
use blixard_vmm_api::config::MacAddr;
use nix::time::{ClockId, clock_gettime};

use crate::hosts::{Computer, Host, connect, eventually, hosts, routed};

const ADDRESSES: [&str; 2] = ["192.0.2.50", "2001:db8::50"];
const PORTS: [&str; 2] = ["192.0.2.50:80", "[2001:db8::50]:80"];

fn network(further: &[&str]) -> NetworkSpec {
    let subnet = |gateway: &&str| Subnet {
        gateway: gateway.parse().unwrap(),
        prefix: if gateway.contains(':') { 64 } else { 24 },
    };
    let subnets: Vec<Subnet> = ["10.88.0.1", "fd88::1"].iter().chain(further).map(subnet).collect();
    serde_json::from_value(serde_json::json!({"name": "a", "subnets": subnets, "nat": true, "mtu": 1500}))
        .unwrap()
}

fn nic(subnet: &str, number: u8) -> NicSpec {
    let (id, mac) = (NicId::new(VmId::from_parts(1, number.into()), 0), MacAddr([2, 0, 0, 0, 0, number]));
    let addresses = [format!("{subnet}.{number}"), format!("fd88::{number}")];
    serde_json::from_value(serde_json::json!({"id": id, "network": "a", "mac": mac, "addresses": addresses}))
        .unwrap()
}

fn boottime_ms() -> u64 {
    Duration::from(clock_gettime(ClockId::CLOCK_BOOTTIME).unwrap()).as_millis().try_into().unwrap()
}

/// Leads an address of each family to the host number `to`.
fn hold(host: &Host, addresses: [&str; 2], to: u8, lease: AddressLease) -> RoutingStatus {
    let entry = |(address, target): (&str, _)| {
        Entry::Address(PoolAddress { address: address.parse().unwrap(), target })
    };
    let put = addresses.into_iter().zip(nic("10.88.0", to).addresses).map(entry);
    let put = put.chain([Entry::Network(routed(&network(&[])))]).collect();
    host.update(RoutingUpdate { put, lease, ..RoutingUpdate::default() })
}

fn count(host: &Host) -> usize {
    let own = host.sh("ip -br address");
    ADDRESSES.iter().filter(|address| own.contains(**address)).count()
}

#[test]
fn an_address_leads_to_its_vm_alone_survives_netd_and_is_announced_by_the_next_host() {
    let Some([one, two]) = hosts() else { return };
    let client = Computer::on_lan(100);
    client.serve(80, "client");
    one.serve(22, "host");
    let vm = one.guest("vm", &network(&[]), &nic("10.88.0", 2));
    let before = one.sh("ip -br link | wc -l");
    assert_eq!(hold(&one, ADDRESSES, 2, AddressLease::Endless).problems, []);
    let mut calls = PORTS.map(|port| client.call(port));
    assert_eq!(calls.each_ref().map(|call| call.client.as_str()), ["192.0.2.100", "2001:db8::100"]);
    let outside = ["192.0.2.100:80", "[2001:db8::100]:80"];
    assert_eq!(outside.map(|port| vm.call(port).client), ADDRESSES);
    assert_eq!(outside.map(|port| one.call(port).client), ["192.0.2.1", "2001:db8::1"]);
    for (caller, port) in
        [&client, &vm, &*one].into_iter().flat_map(|caller| PORTS.map(|port| (caller, port)))
    {
        assert_eq!(caller.call(port).server, "vm");
        assert!(caller.cannot_call(&port.replace(":80", ":22")), "{port}");
    }
    one.start("");
    one.send_all();
    calls.iter_mut().for_each(|call| call.exchange());

    one.remove(ADDRESSES.map(|address| Key::Address(address.parse().unwrap())));
    assert_eq!(one.sh("ip -br link | wc -l"), before);
    assert_eq!(vm.call(outside[0]).client, "192.0.2.1");

    // The second host takes the addresses for a service whose VM is on the first.
    connect(&[&one, &two], &[&network(&[])]);
    let (address, address6) = ("10.88.0.9".parse().unwrap(), "fd88::9".parse().ok());
    let backends = nic("10.88.0", 2).addresses;
    two.put(one.routes(&nic("10.88.0", 2)));
    two.put([Entry::Service(ServiceSpec {
        address,
        address6,
        published: vec![],
        backends,
        draining: vec![],
    })]);
    assert_eq!(hold(&two, ADDRESSES, 9, AddressLease::Endless).problems, []);
    let devices = two.sh("ip -br link | grep pbx");
    for address in ADDRESSES {
        let known = || client.sh(&format!("ip neigh show {address} | cut -d' ' -f5"));
        eventually("the client knows the new host without asking", || {
            known().len() > 17 && devices.contains(known().trim())
        });
    }
    assert_eq!(PORTS.map(|port| client.call(port).client), ["192.0.2.100", "2001:db8::100"]);
}

#[test]
fn the_kernel_removes_an_address_before_its_lease_ends_and_connections_wait_for_the_next() {
    let Some([host]) = hosts() else { return };
    let (client, _vm) = (Computer::on_lan(100), host.guest("vm", &network(&[]), &nic("10.88.0", 2)));
    assert!(!hold(&host, ADDRESSES, 2, AddressLease::Endless).addresses.unwrap().expire);
    let mut calls = PORTS.map(|port| client.call(port));
    let mut end_ms = 0;
    eventually("the addresses have a lifetime", || {
        end_ms = boottime_ms() + 3_000;
        hold(&host, ADDRESSES, 2, AddressLease::Until(end_ms)).addresses.unwrap().expire
    });
    host.kill();
    std::thread::sleep(Duration::from_millis(end_ms.saturating_sub(boottime_ms())));
    assert!(count(&host) == 0 && PORTS.iter().all(|port| client.cannot_call(port)));
    host.start("");
    host.send_all();
    std::thread::sleep(Duration::from_millis(300));
    hold(&host, ADDRESSES, 2, AddressLease::Until(end_ms));
    assert_eq!(count(&host), 0, "a delayed update must not bring them back");
    eventually("a new lease does", || {
        hold(&host, ADDRESSES, 2, AddressLease::Until(boottime_ms() + 60_000));
        count(&host) == 2
    });
    calls.iter_mut().for_each(|call| call.exchange());
}

#[test]
fn a_host_refuses_the_addresses_of_other_computers_and_other_lans() {
    let Some([host]) = hosts() else { return };
    let other = Computer::on_lan(50);
    other.serve(80, "other");
    host.serve(80, "host");
    let vm = host.guest("vm", &network(&[]), &nic("10.88.0", 2));
    for (addresses, cause) in [
        (ADDRESSES, "in the LAN has"),
        (["203.0.113.1", "2001:db8:1::1"], "not in the LAN"),
        (["192.0.2.255", "2001:db8::1"], "belongs to this host"),
    ] {
        let RoutingStatus { problems, .. } = hold(&host, addresses, 2, AddressLease::Endless);
        assert!(problems.len() == 2 && problems.iter().all(|(_, text)| text.contains(cause)), "{problems:?}");
        assert!(!host.sh("ip link").contains("pbx"));
        // Nothing is translated for such an address.
        assert_eq!(PORTS.map(|port| vm.call(port).client), ["192.0.2.1", "2001:db8::1"]);
        assert_eq!(other.call("[2001:db8::1]:80").server, "host");
        host.remove(problems.into_iter().map(|(key, _)| key));
    }
}

#[test]
fn ipv6_addresses_work_beside_the_strict_reverse_path_filter_of_firewalld() {
    let Some([host]) = hosts() else { return };
    let (router, vm) = (Computer::on_lan(100), host.guest("vm", &network(&[]), &nic("10.88.0", 2)));
    router.sh("ip address add 2001:db8:9::9 dev lo nodad");
    router.serve(80, "router");
    host.sh("nft 'table inet firewalld { chain filter_PREROUTING {
                 type filter hook prerouting priority filter + 10; policy accept;
                 icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept
                 meta nfproto ipv6 fib saddr . mark . iif oif missing drop; }; }'");
    let before = host.sh("ip -6 rule");
    let addresses = ["2001:db8::50", "2001:db8::51"];
    let entries = addresses.map(|address| {
        Entry::Address(PoolAddress { address: address.parse().unwrap(), target: "fd88::2".parse().unwrap() })
    });
    for options in ["", "--mark-mask 0x3fff0000"] {
        host.start(options);
        let update =
            RoutingUpdate { put: entries.to_vec(), lease: AddressLease::Endless, ..Default::default() };
        assert_eq!(host.netd.route(update).unwrap().problems, []);
        for address in addresses {
            router.call(&format!("[{address}]:80")).exchange();
        }
        assert_eq!(vm.call("[2001:db8:9::9]:80").client, addresses[0]);
    }
    let saved = tempfile::NamedTempFile::new().unwrap();
    host.sh(&format!("(echo flush ruleset; nft list ruleset) >{0}; nft -c -f {0}", saved.path().display()));
    host.netd.route(RoutingUpdate::default()).unwrap();
    assert_eq!(host.sh("ip -6 rule"), before);
}

#[test]
fn guests_in_the_subnets_of_one_network_reach_each_other_and_the_outside() {
    let Some([one, two]) = hosts() else { return };
    let outside = Computer::on_lan(100);
    outside.serve(80, "outside");
    let old = one.guest("old", &network(&[]), &nic("10.88.0", 2));
    let mut call = old.call("192.0.2.100:80");
    let grown = network(&["10.99.0.1"]);
    let (near, far) =
        (one.guest("near", &grown, &nic("10.99.0", 3)), two.guest("far", &grown, &nic("10.99.0", 4)));
    connect(&[&one, &two], &[&grown]);
    one.put(two.routes(&nic("10.99.0", 4)));
    two.put(one.routes(&nic("10.88.0", 2)));
    // A subnet that this host uses otherwise is left out.
    one.netd.ensure_network(&network(&["10.99.0.1", "192.0.2.7"])).unwrap();
    call.exchange();
    assert_eq!([old.call("10.99.0.3:80").server, old.call("10.99.0.4:80").server], ["near", "far"]);
    assert_eq!([&near, &far].map(|guest| guest.call("10.88.0.2:80").client), ["10.99.0.3", "10.99.0.4"]);
    assert_eq!(near.call("192.0.2.100:80").client, "192.0.2.1");
    assert!(!one.sh("ip address").contains("192.0.2.7"));
}

#[test]
fn many_addresses_come_in_batches_and_go_at_once() {
    let Some([host]) = hosts() else { return };
    let target = "10.88.0.2".parse().unwrap();
    let all =
        (101..141).map(|last| Entry::Address(PoolAddress { address: [192, 0, 2, last].into(), target }));
    let held = || {
        let update =
            RoutingUpdate { put: all.clone().collect(), lease: AddressLease::Endless, ..Default::default() };
        host.update(update).addresses.unwrap().present.len()
    };
    assert_eq!(held(), 16);
    eventually("it has all", || held() == 40);
    host.remove(all.map(|entry| entry.key()));
    assert!(!host.sh("ip link").contains("pbx"));
}
