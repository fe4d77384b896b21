//! Isolated VMs and internal networks are kept away from hosts and the LAN.

use blixard_netd_api::routing::{Entry, PeerSpec};
use blixard_netd_api::{NetworkSpec, NicSpec, Protocol};
use blixard_vmm_api::VmId;
use blixard_vmm_api::outbound::{Admission, Outbound};

use crate::hosts::eventually;
use crate::site::{Site, port};
use crate::support::nic;

const HOST: [&str; 4] = ["192.0.2.1:22", "[2001:db8::1]:22", "10.88.0.1:22", "[fd88::1]:22"];
const LAN: [&str; 3] = ["192.0.2.100:22", "[2001:db8::100]:22", "192.0.2.2:22"];
const PRIVATE: [&str; 2] = ["192.168.7.7:22", "[fd07::7]:22"];
const INTERNET: [&str; 2] = ["203.0.113.7:22", "[2001:db8:7::7]:22"];

/// All these addresses answer. Those that are not in the LAN lie behind its router.
fn site() -> Option<Site> {
    let site = Site::new()?;
    site.outside.sh("for it in 192.168.7.7 fd07::7 203.0.113.7 2001:db8:7::7 203.0.113.8 198.51.100.2; do
                         ip address add $it dev lo
                     done");
    for computer in [&*site.hosts[0], &*site.hosts[1], &site.outside] {
        computer.serve(22, "ssh");
    }
    Some(site)
}

fn rules(text: &str) -> Option<Vec<blixard_vmm_api::outbound::Rule>> {
    (!text.is_empty()).then(|| text.split(' ').map(|rule| rule.parse().unwrap()).collect())
}

fn guest_with(project: &str, own: &str, isolated: bool) -> NicSpec {
    let outbound = Outbound { project: rules(project), own: rules(own), isolated };
    NicSpec { outbound, ..nic(11, "shop", &["10.88.0.11", "fd88::11"]) }
}

#[test]
fn an_isolated_vm_reaches_hosts_and_the_lan_only_with_a_rule_that_names_them() {
    let Some(site) = site() else { return };
    let host = &site.hosts[0];
    let guest = site.guest(host, 88, 11);
    let all = [&HOST[..], &LAN, &PRIVATE, &INTERNET].concat();
    let check = |spec: NicSpec, open: &[&str]| {
        host.netd.ensure_nic(&spec).unwrap();
        for to in &all {
            if open.contains(to) { drop(guest.call(to)) } else { assert!(guest.cannot_call(to), "{to}") }
        }
    };
    check(guest_with("", "", false), &all);
    check(guest_with("", "", true), &INTERNET);
    check(guest_with("0.0.0.0/0 ::/0", "128.0.0.0/1 2000::/3", true), &INTERNET);
    let named = "0.0.0.0/0 192.0.2.1:22 192.0.2.100:23 192.168.0.0/16 2001:db8::100";
    check(guest_with("", named, true), &[HOST[0], LAN[1], PRIVATE[0], INTERNET[0]]);
    check(guest_with(named, "0.0.0.0/0", true), &[HOST[0], PRIVATE[0], INTERNET[0]]);

    // A subnet that the host gets later, and a host of the cluster that is not in the LAN.
    host.netd.ensure_nic(&guest_with("", "", true)).unwrap();
    let (later, far) = ("198.51.100.2:22", "203.0.113.8:22");
    [later, far].iter().for_each(|to| drop(guest.call(to)));
    host.sh("ip address add 198.51.100.1/24 dev uplink");
    eventually("the new subnet is closed", || guest.cannot_call(later));
    let endpoint = "203.0.113.8".parse().unwrap();
    host.put([Entry::Peer(PeerSpec { index: 9, endpoint, key: None, is_edge: false })]);
    assert!(guest.cannot_call(far));
    host.start("");
    host.netd.ensure_network(&site.shop).unwrap();
    assert!(guest.cannot_call(far), "netd has no routing yet");
    check(guest_with("", "", true), &INTERNET);
}

#[test]
fn a_port_of_its_own_host_opens_no_other_host_to_an_isolated_vm() {
    let Some(site) = site() else { return };
    let host = &site.hosts[0];
    site.hosts[1].serve(5432, "database");
    let ports = vec![port(Protocol::Tcp, 5432)];
    let _server = host.guest("12", &site.blog, &NicSpec { ports, ..nic(12, "blog", &["10.89.0.12"]) });
    let guest = host.guest("11", &site.shop, &guest_with("", "", false));
    drop(guest.call("192.0.2.2:5432"));
    host.netd.ensure_nic(&guest_with("", "", true)).unwrap();
    guest.call("192.0.2.1:5432").exchange();
    assert!(guest.cannot_call("192.0.2.2:5432"));
}

#[test]
fn an_allowed_name_opens_only_the_internet_to_an_isolated_vm() {
    let Some(site) = site() else { return };
    let (host, vm) = (&site.hosts[0], VmId::from_u128(11));
    let spec = NicSpec { id: blixard_netd_api::NicId::new(vm, 0), ..guest_with("", "a.test", true) };
    let guest = host.guest("11", &site.shop, &spec);
    assert!(guest.cannot_call(INTERNET[0]));
    let addresses =
        ["192.0.2.100", "192.0.2.1", "192.168.7.7", "203.0.113.7"].map(|it| it.parse().unwrap()).into();
    host.netd.admit(Admission { vm, domain: "a.test".into(), addresses, seconds: 300 }).unwrap();
    guest.call(INTERNET[0]).exchange();
    for to in [HOST[0], LAN[0], PRIVATE[0]] {
        assert!(guest.cannot_call(to), "{to}");
    }
}

#[test]
fn an_internal_network_reaches_its_host_only_at_published_ports_or_with_a_rule() {
    let Some(site) = site() else { return };
    let host = &site.hosts[0];
    let ports = vec![port(Protocol::Tcp, 8080)];
    let _server = host.guest("12", &site.blog, &NicSpec { ports, ..nic(12, "blog", &["10.89.0.12"]) });
    let internal = NetworkSpec { nat: false, ..site.shop.clone() };
    let guest = host.guest("11", &internal, &guest_with("", "", false));
    for to in ["10.88.0.11:80", "[fd88::11]:80"] {
        host.call(to).exchange();
    }
    guest.call("10.88.0.1:8080").exchange();
    for to in [&HOST[..], &LAN[..1]].concat() {
        assert!(guest.cannot_call(to), "{to}");
    }
    host.netd.ensure_nic(&guest_with("", "0.0.0.0/0 192.0.2.1", false)).unwrap();
    guest.call(HOST[0]).exchange();
    assert!(guest.cannot_call(HOST[2]));
}
