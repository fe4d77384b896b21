//! What real hosts have: marks of other programs, several uplinks, offloads, bonds and VLANs.

use std::io::{Read, Write};
use std::process::Command;

use blixard_netd_api::routing::{AddressLease, Entry, PoolAddress, RemotePort, RoutingUpdate};
use blixard_netd_api::{NicSpec, Protocol};

use crate::hosts::{Computer, Host, connect, eventually, hosts};
use crate::site::{Site, port, remote};
use crate::support::{default_network, ip, nic, run};

fn has_kind(kind: &str) -> bool {
    let trial = format!("ip link add trial {kind} && ip link delete trial");
    Command::new("sh").args(["-c", &trial]).output().unwrap().status.success()
}

fn guest() -> NicSpec {
    nic(11, "default", &["10.88.0.11", "fd88::11"])
}

/// Leads an address of each family to [`guest`].
fn hold(host: &Host, addresses: [&str; 2]) {
    let entry = |(address, target): (&str, _)| {
        Entry::Address(PoolAddress { address: address.parse().unwrap(), target })
    };
    let put = addresses.into_iter().zip(guest().addresses).map(entry).collect();
    let status = host.update(RoutingUpdate { put, lease: AddressLease::Endless, ..Default::default() });
    assert_eq!(status.problems, []);
}

#[test]
fn other_programs_neither_act_on_the_marks_of_the_tunnels_nor_change_them() {
    let Some(site) = Site::new() else { return };
    let [a, b, _] = &site.hosts;
    let _server = site.guest(a, 88, 11);
    b.put([remote(port(Protocol::Tcp, 8080))]);
    for other in [
        // Podman, and CNI's plugin for ports.
        "type nat hook postrouting priority 100; meta mark & 0x2000 == 0x2000 masquerade",
        // Programs that use the upper bits reset them.
        "type filter hook input priority 0; meta mark set meta mark & 0xffff",
        "type filter hook postrouting priority 101; meta mark set meta mark | 0x40",
        "type filter hook forward priority 0; meta mark != 0 drop",
        "type filter hook output priority -150; meta mark != 0 drop",
    ] {
        for host in [a, b] {
            host.sh("nft 'add table inet other; delete table inet other'");
            host.sh(&format!("nft 'table inet other {{ chain it {{ {other}; }}; }}'"));
        }
        for (to, seen) in [("192.0.2.2:8080", "192.0.2.100"), ("[2001:db8::2]:8080", "2001:db8::100")] {
            println!("{other}");
            let mut call = site.outside.call(to);
            assert_eq!(call.client, seen);
            call.exchange();
        }
    }
}

#[test]
fn vms_answer_over_the_uplink_that_a_rule_chooses_for_the_called_address() {
    let Some([host, other]) = hosts() else { return };
    // The default route leads to a router that knows nothing of the second uplink.
    let (first, second) = (Computer::on_lan(100), Computer::on_lan(101));
    first.serve(80, "first");
    second.serve(80, "second");
    first.sh("ip address add 198.18.0.9 dev lo; ip address add 2001:db8:9::9 dev lo nodad");
    host.sh(&format!(
        "ip link add public mtu 1400 up type veth peer name public mtu 1400 netns {}
         ip address add 203.0.113.1/24 dev public; ip address add 2001:db8:1::1/64 dev public nodad
         ip route add default via 203.0.113.9 table 7; ip route add default via 2001:db8:1::9 table 7
         ip rule add from 203.0.113.1 lookup 8 priority 99
         ip rule add from 203.0.113.1/24 lookup 7 priority 1000
         ip -6 rule add from 2001:db8:1::/64 lookup 7 priority 900
         ip rule add to 198.51.100.0/24 lookup main priority 624
         ip rule add from 192.0.2.1 dport 25 lookup 7 priority 101",
        second.path()
    ));
    second.sh("ip link del uplink; echo 0 >/proc/sys/net/ipv6/conf/public/accept_dad; ip link set public up
               ip address add 203.0.113.9/24 dev public; ip address add 2001:db8:1::9/64 dev public nodad
               ip address add 198.18.0.9 dev lo; ip address add 2001:db8:9::9 dev lo nodad
               ip route replace 203.0.113.0/24 dev public src 198.18.0.9
               ip route add 2001:db8:1::/65 dev public src 2001:db8:9::9");
    other.sh("ip route add default via 192.0.2.100 table 7
              ip rule add from 203.0.113.0/24 lookup 7 priority 900");
    let (network, rules) = (default_network(), || host.sh("ip rule; ip -6 rule"));
    let vm = host.guest("near", &network, &NicSpec { ports: vec![port(Protocol::Tcp, 8080)], ..guest() });
    let far = nic(12, "default", &["10.88.0.12", "fd88::12"]);
    let neighbour = other.guest("far", &network, &far);
    connect(&[&host, &other], &[&network]);
    other.put(host.routes(&guest()));
    host.put(other.routes(&far));
    let targets = far.addresses.clone();
    host.put([Entry::Port(RemotePort { port: port(Protocol::Tcp, 8081), targets })]);
    let outside = ["198.18.0.9:80", "[2001:db8:9::9]:80"];
    let mut older = outside.map(|to| vm.call(to));
    hold(&host, ["203.0.113.50", "2001:db8:1::50"]);
    let has_table = || host.sh("nft list ruleset | grep -c '::50 : 0x' || :").trim() == "1";
    eventually("netd follows the rules", has_table);

    let assert_answers = |address: &str, client: &str| {
        for (n, port, server) in [("1", 8080, "near"), ("1", 8081, "far"), ("50", 80, "near")] {
            let to = format!("{}:{port}", address.replace('N', n));
            let mut call = second.call(&to);
            assert_eq!([&call.server, &call.client], [server, client]);
            call.exchange();
            vm.call(&to).exchange();
        }
    };
    assert_answers("203.0.113.N", "198.18.0.9");
    assert_answers("[2001:db8:1::N]", "2001:db8:9::9");
    for mut call in outside.map(|to| vm.call(to)) {
        assert!(call.server == "second" && call.client.ends_with("50"), "{} {}", call.server, call.client);
        call.exchange();
    }
    older.iter_mut().for_each(|call| call.exchange());
    first.call("192.0.2.1:8080").exchange();
    neighbour.call("10.88.0.11:80").exchange();
    host.sh("(echo flush ruleset; nft list ruleset) | nft -c -f -");

    // The rules also select a client in the subnet.
    host.sh("nft 'table inet firewalld { chain reverse { type filter hook prerouting priority 10
                 icmpv6 type nd-neighbor-solicit accept
                 meta nfproto ipv6 fib saddr . mark . iif oif missing drop; }; }'");
    second.sh("ip route replace 203.0.113.0/24 dev public; ip route del 2001:db8:1::/65");
    assert_answers("203.0.113.N", "203.0.113.9");
    assert_answers("[2001:db8:1::N]", "2001:db8:1::9");
    ["203.0.113.9:80", "[2001:db8:1::9]:80"].into_iter().for_each(|to| vm.call(to).exchange());

    assert_eq!(rules().matches("fwmark 0x19").count(), 7, "{}", rules());
    host.start("--mark-mask 0x3fff0000");
    host.send_all();
    eventually("the copies have the new mask", || rules().matches("0000/0x3fff0000 lookup 7").count() == 3);
    eventually("the table has it too", || !second.cannot_call("203.0.113.1:8081"));
    host.sh("ip rule del priority 99; ip rule del priority 1000 from 203.0.113.1/24
             ip -6 rule del priority 900 from 2001:db8:1::/64");
    eventually("the copies go with their originals", || {
        !rules().contains("fwmark 0x19")
            && rules().matches("624:").count() == 1
            && !host.sh("nft list tables").contains("ways")
    });
    assert!(rules().contains("to 198.51.100.0/24 lookup main"), "the operator's rule stays");
}

/// Sends 1 MiB to an echo server in large writes, and compares what returns.
#[track_caller]
fn stream(from: &Computer, to: &str) {
    let sent: Vec<u8> = (0..1 << 18).flat_map(u32::to_le_bytes).collect();
    let (call, mut received) = (from.call(to), vec![0; sent.len()]);
    std::thread::scope(|scope| {
        scope.spawn(|| (&call.stream).write_all(&sent).unwrap());
        (&call.stream).read_exact(&mut received).unwrap();
    });
    assert!(sent == received, "{to}");
}

#[test]
fn large_frames_without_checksums_pass_the_tunnels_whatever_the_network_card_does() {
    let Some([mut a, mut b]) = hosts() else { return };
    if !blixard_needs::program("ethtool") {
        return;
    }
    let (network, outside) = (default_network(), Computer::on_lan(100));
    let far = nic(12, "default", &["10.88.0.12", "fd88::12"]);
    let (server, client) = (a.guest("a", &network, &guest()), b.guest("b", &network, &far));
    // The switch computes what a card was left to compute, so that each receiver verifies it.
    for n in [1, 2, 100] {
        run("ethtool", &format!("-K lan{n} tx off"));
    }
    outside.sh("ethtool -K uplink rx off");
    for encrypted in [false, true] {
        if encrypted && !has_kind("type wireguard") {
            blixard_needs::missing_optional("a kernel with WireGuard");
            break;
        }
        (a.mesh.encrypted, b.mesh.encrypted) = (encrypted, encrypted);
        connect(&[&a, &b], &[&network]);
        a.put(b.routes(&far));
        b.put(a.routes(&guest()).into_iter().chain([remote(port(Protocol::Tcp, 8080))]));
        for card in ["tx on tso on gro on", "tx off gro off"] {
            for host in [&a, &b] {
                host.sh(&format!("ethtool -K uplink rx off {card}"));
            }
            for to in ["10.88.0.11:80", "[fd88::11]:80"] {
                stream(&client, to);
                eventually("fragments pass", || client.gets_echo(to, 3000));
            }
            // The replies to the VM's own host have another destination while they are routed.
            for to in ["192.0.2.2:8080", "[2001:db8::2]:8080"] {
                [&outside, &*a, &server].into_iter().for_each(|from| stream(from, to));
            }
        }
    }
    for computer in [&server, &client, &outside, &*a, &*b] {
        assert_eq!(computer.sh("nstat -as | grep CsumErrors || :"), "");
    }
    let size = client.sh("ip -s -j link show eth0");
    let size: serde_json::Value = serde_json::from_str(&size).unwrap();
    let count = |name| size[0]["stats64"]["tx"][name].as_u64().unwrap();
    assert!(count("bytes") / count("packets") > 1514, "the guest has sent no large frames: {size}");
}

#[test]
fn an_uplink_works_whatever_else_the_kernel_says_about_it() {
    let Some([a, b]) = hosts() else { return };
    // No library for netlink decodes all that drivers and operators add.
    a.sh(r#"ip link set uplink mtu 1400 alias "$(printf 'B\374ro')""#);
    let (network, _vm) = (default_network(), a.guest("vm", &default_network(), &guest()));
    connect(&[&a, &b], &[&network]);
    b.put(a.routes(&guest()));
    hold(&a, ["192.0.2.50", "2001:db8::50"]);
    assert!(a.sh("nft list chain inet blixard_routing clamp").contains("set 1310"));
    b.call("10.88.0.11:80").exchange();
    b.call("[2001:db8::50]:80");
}

#[test]
fn tunnels_and_pool_addresses_on_a_vlan_of_a_bond_outlast_the_loss_of_a_cable() {
    let Some([a, b]) = hosts() else { return };
    if !has_kind("type bond") || !has_kind("link lan type vlan id 7") {
        return blixard_needs::missing_optional("a kernel with bonds and VLANs");
    }
    let (network, client) = (default_network(), Computer::on_lan(100));
    let tag = |lower: &str, n: u16| {
        format!(
            "ip link add link {lower} name {lower}.7 mtu 1400 type vlan id 7
             echo 0 >/proc/sys/net/ipv6/conf/{lower}.7/accept_dad; ip link set {lower}.7 up
             ip address add 192.0.2.{n}/24 dev {lower}.7; ip address add 2001:db8::{n}/64 dev {lower}.7 nodad"
        )
    };
    for (computer, n) in [(&*b, 2), (&client, 100)] {
        computer.sh(&format!("ip address flush dev uplink; {}", tag("uplink", n)));
    }
    ip(&format!("link add spare1 master lan up type veth peer name spare netns {}", a.path()));
    let _vm = a.guest("vm", &network, &guest());
    a.sh("ip address flush dev uplink");
    for mode in ["active-backup", "active-backup fail_over_mac active", "balance-alb"] {
        println!("{mode}");
        ip("link set lan1 up");
        a.sh(&format!(
            "ip link delete bond0 || :; ip link add bond0 type bond miimon 50 mode {mode}
             for it in uplink spare; do ip link set $it down; ip link set $it master bond0; done
             ip link set bond0 up; {}",
            tag("bond0", 1)
        ));
        eventually("the bond has a link", || a.sh("ip link show bond0.7").contains("LOWER_UP"));
        connect(&[&a, &b], &[&network]);
        b.put(a.routes(&guest()));
        eventually("the addresses are on the new bond", || {
            hold(&a, ["192.0.2.50", "2001:db8::50"]);
            a.sh("ip -br address | grep -c 'pbx.*50/' || :").trim() == "2"
        });
        b.sh("ip neigh flush dev uplink.7");
        let mut calls =
            [client.call("192.0.2.50:80"), client.call("[2001:db8::50]:80"), b.call("10.88.0.11:80")];
        calls.iter_mut().for_each(|call| call.exchange());
        let active = a.sh("ip -d link show bond0");
        let (lost, left) =
            if active.contains("active_slave uplink") { ("lan1", "spare1") } else { ("spare1", "lan1") };
        ip(&format!("link set {lost} down"));
        for device in a.sh("ip -br link | awk '/^pbx/ { print $3 }'").lines() {
            eventually("the switch learns the other cable from an announcement", || {
                run("bridge", &format!("fdb show brport {left}")).contains(device)
            });
        }
        calls.iter_mut().for_each(|call| call.exchange());
        ip(&format!("link set {lost} up"));
    }
}
