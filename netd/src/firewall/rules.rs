//! The rules of the packet filter. They are the same on all hosts; what differs is in sets.
//!
//! Protocols are numbers: `nft` finds their names in `/etc/protocols`, which small installations lack.
//!
//! Every nft since 1.0.6 must accept this text. It must also accept the output of `nft list ruleset`, which
//! operators save and load at the next boot. `tests/versions.sh` checks both. Therefore:
//!
//! - The target of neighbour discovery is `@th,64,128`, because 1.0.6 has no name for it. Since 1.0.9, nft
//!   refuses to mix that number with addresses.
//! - A rule with such a raw field names no protocol. Otherwise nft may list the field as an address.
//! - Sets have names of interfaces. nft cannot load the index of an interface that does not exist.

/// Rules for IP packets.
///
/// Nics are interfaces `bxv…`. The network of a packet is the group of its interface, so a new nic needs no
/// change here. `bx-…` are bridges with nics of VMs that started before nics were routed. `bxm` and `bxw`
/// are the tunnels. Their packets pass only if the table of the routing has approved them, so its loss opens
/// nothing.
pub const INET: &str = r#"
  set flows4 {
    type ipv4_addr
    size 65535
    flags dynamic
  }
  set flows6 {
    type ipv6_addr
    size 65535
    flags dynamic
  }
  set askers {
    type ipv4_addr
    size 65535
    flags dynamic,timeout
    timeout 1m
  }

  # At this priority, fragments are reassembled already, and the table of connections has no entry for a new
  # connection yet.
  chain senders {
    type filter hook prerouting priority raw; policy accept;
    iifname != "bx*" accept
    ip daddr 127.0.0.0/8 drop
    iifname "bxv*" goto from_nic
    iifname "bx-*" goto from_bridge
  }
  chain from_nic {
    # The addresses of a nic are those that the host routes to it.
    ip saddr 0.0.0.0/8 drop
    fib saddr . iif oif missing drop
    meta l4proto 6 ip daddr != NAMES_ADDRESS accept
    # What only a router, a DHCP server or the owner of an address may send (RFC 6105, RFC 7610).
    icmpv6 type { nd-router-advert, nd-neighbor-advert, nd-redirect } drop
    meta nfproto ipv4 udp sport 67 drop
    meta nfproto ipv6 udp sport 547 drop
    ip daddr NAMES_ADDRESS goto names
  }
  chain from_bridge {
    icmpv6 type nd-neighbor-advert ether daddr @routers fib daddr type != local drop
    ip daddr NAMES_ADDRESS goto names
  }
  # This has the last priority, because the answer has the address of the neighbour as its sender. Filters of
  # other programs may drop packets whose sender is behind another interface (firewalld, NixOS).
  chain neighbours {
    type filter hook prerouting priority 300; policy accept;
    meta l4proto != 58 accept
    iifname "bxv*" icmpv6 type nd-neighbor-solicit goto solicited
    iifname "bx-*" icmpv6 type nd-neighbor-solicit ip6 saddr != :: goto solicited_on_bridge
  }
  chain solicited_on_bridge {
    @th,64,128 != @near goto solicited
  }
  # A guest may send neighbour solicitations for the other guests of its network, which it reaches only
  # through the host. This chain turns a solicitation into the advertisement that answers it, with the
  # hardware address of the gateway. Both messages have the same form (RFC 4861 section 4).
  # The hardware address is in an option at the end. nft cannot write there and update the checksum. It can do
  # so in the second word of the message, which it calls `icmpv6 mtu`. So each word of the option is written
  # there, and then swapped with the one at the end, which does not change the checksum. The first word of the
  # target address holds one of them meanwhile, and is restored from the sender's address at the end. Recent
  # kernels refuse a word of the IPv6 header for that.
  chain solicited {
    ip6 hoplimit != 255 drop
    @th,64,16 & 0xffc0 == 0xfe80 drop
    meta pkttype set host
    # The answer goes from the target T to the sender S. Only writes to named fields update the checksum, so
    # each pair of raw writes only reorders addresses. The comments show source, destination and target.
    ip6 daddr set ip6 saddr      # S S T
    @nh,64,128 set @th,64,128
    @th,64,128 set @nh,192,128   # T S S
    ip6 daddr set ip6 saddr      # T T S
    @nh,192,128 set @th,64,128
    @th,64,128 set @nh,64,128    # T S T
    icmpv6 type set packet-too-big
    ip6 length 24 icmpv6 mtu set 0x60000000 icmpv6 type set nd-neighbor-advert accept
    @th,192,16 != 0x0101 drop
    icmpv6 mtu set meta iifgroup map @router_high
    @th,64,32 set @th,192,32
    @th,192,32 set @th,32,32
    @th,32,32 set @th,64,32
    icmpv6 mtu set meta iifgroup map @router_low
    @th,64,32 set @th,224,32
    @th,224,32 set @th,32,32
    @th,32,32 set @th,64,32
    icmpv6 mtu set 0x60000000
    icmpv6 type set nd-neighbor-advert
    @th,64,32 set @nh,64,32
    accept
  }
  # Queries bypass the table of connections. With it, the kernel drops one of two packets that begin a
  # connection at the same time.
  chain names {
    # All guests of a host share one name server. One that floods it must not delay the others.
    update @askers { ip saddr limit rate over 2000/second burst 2000 packets } drop
    # nft updates the checksum with the port, but 0 means that there is none, and must stay.
    udp dport 53 udp checksum 0 udp dport set NAMES_PORT udp checksum set 0 notrack accept
    udp dport 53 udp dport set NAMES_PORT notrack accept
    tcp dport 53 tcp dport set NAMES_PORT notrack accept
    # netd's rules in the filters of other programs accept everything that guests send to this address.
    drop
  }
  chain answers {
    type filter hook output priority raw; policy accept;
    oifname != "bx*" accept
    icmpv6 type nd-redirect drop
    meta nfproto != ipv4 accept
    oifname { "bxm", "bxw" } accept
    # A UDP socket that listens on all addresses may answer from another one.
    udp sport NAMES_PORT ip saddr set NAMES_ADDRESS udp sport set 53 notrack
    tcp sport NAMES_PORT tcp sport set 53 notrack
  }

  chain prerouting {
    type filter hook prerouting priority mangle; policy accept;
    iifname != "bx*" accept
    ct state established accept
    # The host of the sender has applied these rules.
    iifname { "bxm", "bxw" } accept
    # The whole host has one table of connections, which one guest must not fill. Only the first packet of a
    # connection is counted, because Linux 5.19 to 6.18 may count a connection without replies once for each
    # packet.
    ct state new ct status & confirmed == 0 add @flows4 { ip saddr ct count over 8192 } drop
    ct state new ct status & confirmed == 0 add @flows6 { ip6 saddr ct count over 8192 } drop
    ip daddr NAMES_ADDRESS accept
    ip daddr @gateways4 accept
    ip6 daddr @gateways6 accept
    # Other guests: see chain between.
    fib daddr oifname "bx*" accept
    # Azure, AWS and Google also have their name servers at these addresses.
    ip daddr { 168.63.129.16, 169.254.169.253, 169.254.169.254 } meta l4proto { 6, 17 } th dport 53 accept
    ip daddr @forbidden4 drop
    ip6 daddr @forbidden6 drop
  }
  chain input {
    type filter hook input priority filter; policy accept;
    udp dport @tunnels goto approved
    iifname "bxm" goto approved
    iifname "bx*" ip daddr @gateways4 meta iifgroup . ip daddr != @own4 drop
    iifname "bx*" ip6 daddr @gateways6 meta iifgroup . ip6 daddr != @own6 drop
    iifname "bxv*" meta iifgroup != @outbound goto from_internal
    iifname "bx-*" meta iifgroup != @outbound goto from_internal
  }
  chain from_internal {
    ip daddr NAMES_ADDRESS accept
    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
    ct direction reply accept
    meta priority OPENED accept
    reject with icmpx type admin-prohibited
  }

  chain forward {
    type filter hook forward priority filter; policy accept;
    iifname "bxm" goto approved
    oifname "bxm" goto approved
    iifname "bxw" drop
    oifname "bxw" drop
    iifname "bx*" goto from_guest
    oifname "bx*" goto to_guest
  }
  chain approved {
    meta priority APPROVED meta priority set none accept
    drop
  }
  chain from_guest {
    # Some paths take only smaller packets than the guest's, and many networks drop the ICMP errors for it.
    tcp flags syn tcp option maxseg size set rt mtu
    oifname "bx*" goto between
    # Other hosts would take these packets for this host's own. Not all of their addresses are known.
    udp dport @tunnels drop
    ct state established ct direction reply accept
    meta iifgroup @outbound accept
    drop
  }
  chain to_guest {
    tcp flags syn tcp option maxseg size set rt mtu
    ct state established,related accept
    ct status dnat accept
    drop
  }
  chain between {
    # Only advertisements from the chain solicited get this far.
    icmpv6 type nd-neighbor-advert ip6 hoplimit set 255 accept
    meta iifgroup . meta oifgroup @reaches goto reachable
    meta iifgroup . meta oifgroup . meta l4proto . th dport @open_ports goto reachable
    meta iifgroup . meta oifgroup . meta l4proto . th dport & 0xff00 @open_blocks goto reachable
    # The kernel does not check who sends an ICMP error. Its receiver must be allowed to reach that network.
    ct state related meta oifgroup . meta iifgroup @reaches accept
    ct state related meta oifgroup . meta iifgroup @callers accept
    ct state established ct direction reply accept
    ct state new,established ct status dnat accept
    drop
  }
  chain reachable {
    # On a bridge, the host would send a neighbour request for each address that a guest invents. Each would
    # take an entry in the table of neighbours, which all guests share.
    oifname "bx-*" ether daddr @routers ip daddr != @bridged4 reject with icmpx type host-unreachable
    oifname "bx-*" ether daddr @routers ip6 daddr != @bridged6 reject with icmpx type host-unreachable
    accept
  }

  chain published {
    dnat ip to ip daddr . meta l4proto . th dport map @ports4at
    dnat ip to meta l4proto . th dport map @ports4
    dnat ip6 to ip6 daddr . meta l4proto . th dport map @ports6at
    dnat ip6 to meta l4proto . th dport map @ports6
  }
  chain arriving {
    type nat hook prerouting priority dstnat; policy accept;
    iifname { "bxm", "bxw" } accept
    # A neighbour in the LAN can send such packets. Untranslated, the kernel drops them.
    ip daddr 127.0.0.0/8 accept
    fib daddr type local jump published
  }
  chain local {
    type nat hook output priority -100; policy accept;
    # The kernel sends no packets from ::1 over another interface.
    ip6 daddr ::1 accept
    fib daddr type local jump published
  }
  chain postrouting {
    type nat hook postrouting priority srcnat; policy accept;
    # These replies must return through the host. A guest that calls its own port would not answer its own
    # address, and neighbours on a bridge would answer each other directly.
    oifname . ip saddr @publishers4 masquerade
    oifname . ip6 saddr @publishers6 masquerade
    iifname "bx-*" oifname "bx-*" ct status dnat masquerade
    oifname "bx*" ip saddr 127.0.0.0/8 masquerade
    iifname "bx*" meta iifgroup @outbound oifname != "bx*" masquerade
  }
"#;

/// Rules for ARP packets that guests send to the host. Each sender gets an entry in the host's table of
/// neighbours, so a nic may only have a few of them.
pub const ARP: &str = r#"
  set speakers {
    type ifname . ipv4_addr
    size 262144
    flags dynamic,timeout
    timeout 10m
  }
  set strangers {
    type ifname
    size 65535
    flags dynamic,timeout
    timeout 10m
  }
  chain input {
    type filter hook input priority filter; policy accept;
    iifname != "bxv*" accept
    iifname . arp saddr ip @speakers accept
    update @strangers { iifname limit rate over 2/minute burst 10 packets } drop
    update @speakers { iifname . arp saddr ip }
  }
"#;

/// Rules for frames of nics on a bridge. Everything that is not explicitly allowed is dropped: other
/// protocols (VLAN tags, LLC and so STP), and messages that only a router, a DHCP server or the owner of the
/// address may send.
pub const BRIDGE: &str = r#"
  chain prerouting {
    type filter hook prerouting priority -300; policy accept;
    iifname "bxv*" jump from_nic
  }
  chain input {
    type filter hook input priority 0; policy accept;
    # Frames to these groups reach the host without passing prerouting.
    iifname "bxv*" ether daddr & ff:ff:ff:ff:ff:f0 == 01:80:c2:00:00:00 drop
  }
  chain from_nic {
    iifname . ether saddr != @macs drop
    ether type vmap { ip : goto from_nic_v4, arp : goto from_nic_arp, ip6 : goto from_nic_v6 }
    drop
  }
  chain from_nic_v4 {
    iifname . ip saddr != @v4 drop
    udp sport 67 drop
    accept
  }
  chain from_nic_arp {
    arp htype != 1 drop
    arp ptype != ip drop
    arp hlen != 6 drop
    arp plen != 4 drop
    iifname . arp saddr ether != @macs drop
    # Probes for a duplicate of its own address (RFC 5227).
    arp operation request arp saddr ip 0.0.0.0 iifname . arp daddr ip @v4 accept
    iifname . arp saddr ip != @v4 drop
    accept
  }
  chain from_nic_v6 {
    # A guest without an address sends these from the unspecified one (RFC 4862, RFC 3810).
    ip6 saddr :: icmpv6 type nd-neighbor-solicit jump accept_own_target
    ip6 saddr :: icmpv6 type { nd-router-solicit, mld-listener-report, mld2-listener-report } accept
    iifname . ip6 saddr != @v6 drop
    icmpv6 type { nd-router-advert, nd-redirect } drop
    icmpv6 type nd-neighbor-advert jump drop_other_target
    udp sport 547 drop
    # Fragments could hide a message from the rules above (RFC 7113, RFC 6980). Of ICMPv6, only echoes are
    # long enough to need fragments. AH and ESP pass, because only a receiver with the same key accepts them.
    frag nexthdr { 0, 43, 44, 60, 135, 139, 140 } drop
    frag nexthdr 58 frag frag-off 0 icmpv6 type != { echo-request, echo-reply } drop
    accept
  }
  chain accept_own_target {
    iifname . @th,64,128 @targets accept
  }
  chain drop_other_target {
    iifname . @th,64,128 != @targets drop
  }
"#;
