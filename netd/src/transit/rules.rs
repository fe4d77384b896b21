//! The fixed sets and chains of the table of the routing. The notes on nft in `firewall/rules.rs` apply.
//!
//! A line with `$ip` or `$v` is written once for each address family.

use blixard_netd_api::linked;
use blixard_netd_api::routing::{MESH_INDEX_MAX, MESH_PREFIX};

use super::frontend::Kind;
use crate::firewall::APPROVED;
use crate::mesh::{ADMITTED, Marks, PASSED, Tunnels, ports};
use crate::table::Item;

/// The zones of connections that other hosts pass on are this number plus the index of that host.
pub const ZONES: u16 = 0x2000;

/// All sets, and the translation of addresses and ports, which works without tunnels.
const TRANSLATION: &str = r#"
  set peers$v { type ipv$v_addr; }
  map zones { typeof ether saddr : ct zone; }
  map marks { typeof ct zone : meta mark; }
  set reaches$v { type ipv$v_addr . ipv$v_addr; flags interval; }
  set callers$v { type ipv$v_addr . ipv$v_addr; flags interval; }
  # Recent kernels refuse the rule that nft 1.0.6 makes for a set with both protocols and ranges.
  set open_tcp$v { type ipv$v_addr . ipv$v_addr . inet_service; flags interval; }
  set open_udp$v { type ipv$v_addr . ipv$v_addr . inet_service; flags interval; }
  set private$v { type ipv$v_addr; }
  # Each address is paired with itself, because nft cannot compare two fields.
  set backends$v { type ipv$v_addr . ipv$v_addr; }
  set held$v { type ipv$v_addr; }
  map sources$v { type ipv$v_addr : ipv$v_addr; }

  # Returns if one guest may send this packet to the other. It corresponds to the chain `between`.
  chain permit {
    ct state established ct direction reply return
    $ip saddr . $ip daddr @reaches$v return
    $ip saddr . $ip daddr . tcp dport @open_tcp$v return
    $ip saddr . $ip daddr . udp dport @open_udp$v return
    ct state related $ip daddr . $ip saddr @callers$v return
    drop
  }
  # The main table takes every translated connection for one to a published port.
  chain services {
    ct direction reply return
    # A VM may have no route, or the address of a computer in this host's LAN.
    oifname != "bx*" $ip daddr . $ip daddr @backends$v drop
    ct original $ip daddr @private$v goto to_service
  }
  chain to_service {
    iifname != "bxv*" iifname != "bx-*" drop
    jump permit
  }

  chain refuse {
    meta l4proto 6 reject with tcp reset
    reject
  }
  chain published {
    $ip daddr vmap @pool$v
    $ip daddr . tcp dport vmap @tcp_at$v
    $ip daddr . udp dport vmap @udp_at$v
    meta nfproto ipv$v tcp dport vmap @tcp_any$v
    meta nfproto ipv$v udp dport vmap @udp_any$v
  }
  # These come before the ports of this host's nics, which must not answer at a pool address.
  chain arriving {
    type nat hook prerouting priority -101; policy accept;
    iifname { "bxm", "bxw" } accept
    ip daddr 127.0.0.0/8 accept
    iifname "bx*" $ip daddr vmap @service$v
    fib daddr type local goto published
    # The lifetime of this address has ended.
    $ip daddr @held$v drop
  }
  chain local {
    type nat hook output priority -101; policy accept;
    ip6 daddr ::1 accept
    $ip daddr vmap @service$v
    fib daddr type local goto published
  }
  chain leaving {
    type nat hook postrouting priority 99; policy accept;
    # A guest that calls itself would not answer through the host.
    $ip saddr . $ip daddr @backends$v masquerade
    iifname "bx*" oifname != "bx*" snat $ip to $ip saddr map @sources$v
  }
  chain to_held {
    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
    ct direction reply accept
    drop
  }
"#;

/// What a host without tunnels has instead of [`MESH`].
const ALONE: &str = r"
  chain forward {
    type filter hook forward priority -1; policy accept;
    ct status dnat jump services
  }
";

/// Packets from and to other hosts. Both hosts check a connection between guests.
///
/// A host that passes on a connection to a published port gives its packets the mark `$passed`. VXLAN's group
/// policy extension carries that mark. The host of the VM tracks such connections in a zone for each sender.
/// The zone says where replies go. It also keeps two connections apart that a client opens from one port
/// through two hosts.
///
/// A VM that has moved keeps the connections that use an address of its former host. That host marks their
/// entries as *kept*. If the VM was called, its new host tracks them in the zone of the former one. If it has
/// called, they are *diverted*: the mark of their entry names the former host.
///
/// Other programs act on marks and change them. Podman, for example, masquerades packets with the bit of
/// `$passed`. So a mark is set as late as possible, and removed as soon as it has had its effect.
///
/// Most packets go from guest to guest. Each chain and rule that they pass costs throughput, so their rules
/// come first.
const MESH: &str = r#"
  # The addresses of VMs that move to this host, and away from it.
  set incoming$v { type ipv$v_addr; }
  set outgoing$v { type ipv$v_addr; }

  chain senders {
    type filter hook prerouting priority raw; policy accept;
    iifname "bxm" goto unwrapped
    iifname "bxv*" ip saddr != $range4 accept
    udp dport $vxlan $from_peer notrack accept
    $ip saddr $range iifname != { "bxw", "lo" } drop
  }
  chain unwrapped {
    meta mark & 0xffff == $passed ct original zone set ether saddr map @zones
    meta mark set 0
    tcp flags syn goto clamp
  }
  chain clamp {
    meta nfproto ipv$v tcp option maxseg size set $mss
  }
  chain wrapped {
    type filter hook output priority raw; policy accept;
    udp dport $vxlan $to_peer $hops set 64 meta mark set 0 notrack accept
    udp dport $link_port ip daddr $linked ip ttl set 64 meta mark set 0 notrack accept
    oifname "bxm" icmp type redirect drop
  }
  chain tracked {
    type filter hook prerouting priority -151; policy accept;
    ct state established ct original zone 0 ct mark & $flag == 0 accept
    ct state untracked ip daddr != $range4 accept
    # With the mark, reverse-path filters of other programs find the client behind the tunnel.
    $is_passed iifname "bxm" meta mark set ct original zone map @marks
    $is_diverted iifname "bxm" meta mark set ct mark & $mask
    ct state established accept
    ct state new,invalid jump unknown
    $ip daddr $range iifname != { "bxm", "bxw", "lo" } goto only_replies
  }
  # A new entry could translate a connection differently, and its peer would reset it. So these packets are
  # dropped until this host knows that their VM has left, or has the second copy of its connections.
  chain unknown {
    iifname "bxm" ct original zone 0 fib saddr oifname "bxv*" drop
    iifname "bxm" ct original zone 0 ct status & confirmed == 0 $ip saddr @incoming$v jump uncopied
    tcp flags & (syn | ack) == syn return
    meta l4proto 6 $ip saddr @incoming$v drop
    meta l4proto 6 $ip daddr @incoming$v drop
  }
  chain uncopied {
    ct mark set ct mark & $unmask | $uncopied
  }
  chain only_replies {
    ct direction reply accept
    drop
  }
  # This comes after those filters.
  chain route {
    type filter hook prerouting priority 299; policy accept;
    $is_passed goto passed_on
    $is_diverted goto diverted
  }
  chain diverted {
    iifname "bxm" meta mark set 0 accept
    iifname "bx*" ct direction original meta mark set ct mark & $mask goto detour
  }
  chain passed_on {
    iifname "bxm" meta mark set 0 accept
    iifname "bx*" ct direction reply meta mark set ct original zone map @marks goto detour
  }
  # The client may be this host, or a guest behind its address. The kernel would deliver the reply here, so it
  # has another address while it is routed.
  chain detour {
    fib daddr type local $ip daddr set $detour
  }

  chain input {
    type filter hook input priority -1; policy accept;
    # With one hop, the sender's filter is missing.
    udp dport $vxlan $from_peer $hops != 1 $approve
    udp dport $vxlan drop
    udp dport $ports iifname "bx*" drop
    udp dport $ports $approve
    iifname != "bxm" accept
    ct direction reply $approve
    $ip saddr $range $approve
    $is_kept $approve
    drop
  }
  # Without this mark, the device drops the inner packet.
  chain admitting {
    type filter hook input priority 300; policy accept;
    udp dport $vxlan meta mark set $admitted
  }
  chain forward {
    type filter hook forward priority -1; policy accept;
    ct status dnat jump services
    iifname "bxm" oifname "bxv*" goto to_guest
    iifname "bxv*" oifname "bxm" ct original zone 0 $ip saddr . $ip daddr @reaches$v $approve
    iifname "bxw" drop
    oifname "bxw" drop
    oifname != "bx*" jump to_outside
    iifname "bxm" goto from_mesh
    oifname "bxm" goto to_mesh
    # The way back to the host that passed this connection on is gone.
    iifname "bx*" $is_passed drop
    iifname "bx*" $is_diverted drop
    # The VM may have called a service, or know its client by another port. Only the copy of its connections
    # has that translation.
    ct mark & $mask == $uncopied $ip daddr @incoming$v drop
  }
  chain to_outside {
    udp dport $ports iifname "bx*" drop
    udp dport $ports $ip daddr @peers$v drop
  }
  chain from_mesh {
    oifname "bxm" goto relayed
    tcp flags syn tcp option maxseg size set rt mtu
    # The VM's present host may have changed the client's port. Only the next copy of its connections says so.
    tcp flags syn ct direction reply ct status dnat ct mark & $mask == 0 $ip saddr @incoming$v jump uncopied
    oifname != "bx*" ct status dnat ct direction reply $approve
    oifname != "bx*" goto of_former_guest
    goto to_guest
  }
  # Other hosts may still have the old route of a VM. Its new host checks these packets.
  chain relayed {
    $is_kept $approve
    $is_passed drop
    $ip daddr @outgoing$v $approve
    drop
  }
  chain of_former_guest {
    $is_kept $approve
    # A reboot has removed the entry. The VM's host would divert its packets in vain for as long as it sends.
    ct original zone 0 ct status & confirmed == 0 $ip saddr . $ip saddr @reaches$v goto keep
    drop
  }
  chain keep {
    ct mark set ct mark & $unmask | $kept $approve
  }
  chain to_guest {
    $ip saddr . $ip daddr @reaches$v $approve
    $is_passed $approve
    $ip saddr $range $approve
    $is_diverted $approve
    $is_kept ct direction original $approve
    jump permit
    $approve
  }
  chain to_mesh {
    meta mark set meta mark & $unmask
    $is_diverted $ip daddr $detour $ip daddr set ct original $ip daddr
    $ip daddr $detour $ip daddr set ct original $ip saddr
    $is_diverted ct direction original $approve
    iifname != "bx*" $is_kept $approve
    ct state new,established ct status dnat ct direction original $approve
    iifname != "bx*" ct state related ct status dnat ct direction original $approve
    iifname != "bx*" drop
    ct direction reply $is_passed $approve
    ct direction reply $ip daddr $range $approve
    jump permit
    $approve
  }

  chain departing {
    type filter hook postrouting priority 300; policy accept;
    # The main table removes the approval. Without that table, nothing has checked the sender's address.
    meta priority $approved drop
    oifname "bxm" goto wrapping
  }
  chain wrapping {
    tcp flags syn jump clamp
    meta mark set 0
    $is_kept ct direction original meta mark set $passed accept
    ct status & dnat == 0 accept
    ct original $ip daddr @private$v accept
    ct direction original meta mark set $passed
  }
  # Replies to any other address of this host would not return through the tunnel.
  chain own {
    type nat hook postrouting priority 98; policy accept;
    iifname "bxm" oifname != "bx*" $is_kept masquerade
    # This host may relay a late answer from one of its ports to a VM that has left.
    iifname "bxm" accept
    oifname "bxm" meta nfproto ipv$v fib saddr type local snat $ip to $own
  }
"#;

/// The fixed sets and chains for a host with or without tunnels.
pub fn definition(tunnels: Option<&Tunnels>, marks: Marks) -> String {
    let mut text = Kind::ALL.map(Kind::maps).concat() + TRANSLATION;
    let mut words = vec![("$ip", ["ip", "ip6"].map(String::from)), ("$v", ["4", "6"].map(String::from))];
    if let Some(Tunnels { spec, mtu }) = tunnels {
        let (from_peer, to_peer) = match spec.encrypted {
            true => (r#"iifname "bxw""#, r#"oifname "bxw""#),
            false => (r#"iifname != "bx*" $ip saddr @peers$v"#, "$ip daddr @peers$v"),
        };
        let ports: Vec<String> = ports(spec).map(|port| port.to_string()).collect();
        text += &MESH
            .replace("$from_peer", from_peer)
            .replace("$to_peer", to_peer)
            .replace("$link_port", &linked::LOCAL_PORT.to_string())
            .replace("$linked", &linked::RANGE.to_string())
            .replace("$vxlan", &spec.vxlan_port.to_string())
            .replace("$ports", &format!("{{ {} }}", ports.join(", ")))
            .replace("$approved", APPROVED)
            .replace("$approve", &format!("meta priority set {APPROVED} accept"))
            .replace("$range4", &format!("{}/{MESH_PREFIX}", spec.range))
            .replace("$is_passed", &format!("ct original zone & {} == {ZONES}", !(ZONES - 1)))
            .replace("$is_diverted", "ct mark & $flag == $flag")
            .replace("$is_kept", "ct mark & $mask == $kept")
            .replace("$flag", &marks.flag().to_string())
            .replace("$uncopied", &marks.uncopied().to_string())
            .replace("$kept", &marks.kept().to_string())
            .replace("$mask", &marks.mask().to_string())
            .replace("$unmask", &(!marks.mask()).to_string())
            .replace("$admitted", &ADMITTED.to_string())
            .replace("$passed", &PASSED.to_string());
        let addresses = |index| [spec.address(index).to_string(), spec.address6(index).to_string()];
        words.extend([
            ("$range", [format!("{}/{MESH_PREFIX}", spec.range), format!("{}/64", spec.range6)]),
            ("$hops", ["ip ttl", "ip6 hoplimit"].map(String::from)),
            ("$own", addresses(spec.index)),
            ("$detour", addresses(MESH_INDEX_MAX + 1)),
            ("$mss", [40, 60].map(|headers| mtu.saturating_sub(headers).to_string())),
        ]);
    } else {
        text += ALONE;
    }
    let for_families = |line: &str| {
        let both = (line.to_owned(), line.to_owned());
        let (v4, v6) =
            words.iter().fold(both, |(v4, v6), (word, [a, b])| (v4.replace(word, a), v6.replace(word, b)));
        if v4 == v6 { v4 } else { v4 + &v6 }
    };
    text.split_inclusive('\n').map(for_families).collect()
}

/// The chain that keeps the host from answering at a pool address. Only a host that has one needs it.
pub fn for_held() -> Item {
    let rules = "type filter hook input priority -2; policy accept;
        ip daddr @held4 goto to_held
        ip6 daddr @held6 goto to_held";
    Item::Chain { name: "held".into(), rules: rules.into() }
}

/// The chains for the reverse path filters of other programs, on a host with IPv6 pool addresses. The group
/// of a device is its mark; see `lan/reverse.rs`.
pub fn for_reverse_paths(marks: Marks) -> Vec<Item> {
    let chain = |name: &str, priority: i32, rules: &str| Item::Chain {
        name: name.into(),
        rules: format!(
            "type filter hook prerouting priority {priority}; policy accept;
            iifname != \"pbx*\" accept
            meta nfproto != ipv6 accept
            {rules}"
        ),
    };
    // nft cannot assign a group to a mark, so each bit is copied on its own.
    let bits = (0..u32::BITS).map(|at| 1_u32 << at).filter(|bit| marks.mask() & bit != 0);
    let copy: Vec<String> =
        bits.map(|bit| format!("meta iifgroup & {bit} == {bit} meta mark set meta mark | {bit}")).collect();
    let clear = format!("meta mark set meta mark & {}", !marks.mask());
    vec![chain("lan_mark", -151, &copy.join("\n")), chain("lan_unmark", 298, &clear)]
}
