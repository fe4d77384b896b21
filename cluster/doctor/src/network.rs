//! What keeps VMs from reaching other hosts or resolving names.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use blixard_api::NAMES_PORT;
use blixard_api::server::Finding;

use crate::route_tables::{self, PREFIX_MIN, TableRoute};
use crate::{BAD, OK, WARNING, finding, number, read};

/// The bridges of Blixard's networks have this at the beginning of their names.
pub const BRIDGE: &str = "bx-";
/// The interfaces of VMs have this at the beginning of their names.
const NIC: &str = "bxv";
/// Length of a line of `/proc/net/tcp` in bytes.
const SOCKET_LINE_BYTES: usize = 150;
/// Files with the host's name servers. Where the first one names only a server on the host itself, the others
/// have the servers that it forwards to. The node looks there too.
const NAME_SERVERS: [&str; 4] = [
    "etc/resolv.conf",
    "run/systemd/resolve/resolv.conf",
    "run/NetworkManager/no-stub-resolv.conf",
    "run/dnsmasq/resolv.conf",
];
/// Name servers of AWS, and of Google, Oracle and OpenStack. They have link-local addresses, but netd lets
/// guests reach them.
const CLOUD_SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(169, 254, 169, 253), Ipv4Addr::new(169, 254, 169, 254)];
/// Route flag: packets are refused.
const REJECT: u32 = 0x200;

/// Makes the checks.
pub fn examine(root: &Path) -> Vec<Finding> {
    let mut findings = vec![forwarding(root), ipv6(root), name_servers(root)];
    findings.extend(names(root));
    findings.extend(subnets(root));
    findings.extend(connections(root));
    findings
}

/// Whether this host has a network of Blixard.
fn has_network(root: &Path) -> bool {
    let interfaces = std::fs::read_dir(root.join("sys/class/net")).into_iter().flatten().flatten();
    interfaces
        .map(|entry| entry.file_name())
        .any(|name| name.as_encoded_bytes().starts_with(BRIDGE.as_bytes()))
}

fn forwarding(root: &Path) -> Finding {
    let check = "forwarding";
    if number(root, "proc/sys/net/ipv4/ip_forward").is_some_and(|value| value != 0) {
        return finding(check, OK, "on", None);
    }
    if !has_network(root) {
        return finding(check, OK, "off; it is switched on for the first network", None);
    }
    // Not a command alone, because `doctor --fix` would switch it on for each boot, before netd filters.
    // With 2, the host forwards only for VMs.
    let fix = "remove what switches it off from /etc/sysctl.conf and /etc/sysctl.d, then: \
               sysctl -w net.ipv4.ip_forward=2";
    finding(check, BAD, "off: VMs reach only this host", Some(fix))
}

fn ipv6(root: &Path) -> Finding {
    let check = "IPv6";
    match number(root, "proc/sys/net/ipv6/conf/all/disable_ipv6") {
        Some(0) => finding(check, OK, "on", None),
        _ => finding(check, OK, "off on this host: VMs reach others by IPv4 only", None),
    }
}

/// Whether guests reach a name server that the host reaches at this address.
pub fn guests_reach(address: IpAddr) -> bool {
    let is_on_link = match address {
        IpAddr::V4(address) => address.is_link_local() && !CLOUD_SERVERS.contains(&address),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !address.is_loopback() && !address.is_unspecified() && !is_on_link
}

fn name_servers(root: &Path) -> Finding {
    let check = "name servers";
    let servers = |file: &str| -> Vec<IpAddr> {
        let text = read(root, file).unwrap_or_default();
        let all = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver")?.trim().parse().ok());
        all.filter(|address| guests_reach(*address)).collect()
    };
    match NAME_SERVERS.into_iter().map(servers).find(|servers| !servers.is_empty()) {
        Some(servers) => {
            let servers: Vec<String> = servers.iter().map(ToString::to_string).collect();
            finding(check, OK, servers.join(" "), None)
        }
        None => finding(
            check,
            WARNING,
            "this host names none that VMs can reach; they need blixard-names, or the node's settings",
            Some(
                "put resolvers = [\"ADDRESS\"] at the beginning of /etc/blixard/node.toml, then: systemctl restart blixard-node",
            ),
        ),
    }
}

/// Whether the name server for VMs listens on this host.
pub fn has_name_server(root: &Path) -> bool {
    listens(root, NAMES_PORT)
}

/// Whether a TCP socket listens at this port.
///
/// The kernel lists such sockets first. For the others it walks its whole hash table of connections, which
/// takes milliseconds. It walks as far as it needs to fill the reader's buffer, so that holds only one line.
fn listens(root: &Path, port: u16) -> bool {
    let Ok(table) = File::open(root.join("proc/net/tcp")) else { return false };
    let port = format!(":{port:04X}");
    for line in BufReader::with_capacity(SOCKET_LINE_BYTES, table).lines().map_while(Result::ok) {
        // Columns: number, local address, remote address, state. 0A is a socket that listens.
        let mut words = line.split_whitespace();
        match (words.nth(1), words.nth(1)) {
            (Some(local), Some("0A")) if local.ends_with(&port) => return true,
            // The first line has the titles.
            (_, Some("0A" | "st")) => {}
            _ => break,
        }
    }
    false
}

/// Checks that VMs find each other by name.
fn names(root: &Path) -> Option<Finding> {
    let check = "names of VMs";
    if has_name_server(root) {
        return Some(finding(check, OK, "VMs of this host find others by name", None));
    }
    let found = "blixard-names does not run: VMs of this host find no others by name";
    has_network(root).then(|| finding(check, WARNING, found, Some("systemctl restart blixard-names")))
}

/// An IPv4 route to a part of the address space.
#[derive(Debug)]
struct Route {
    /// The interface, or the table if the kernel does not list the interface.
    interface: String,
    to: u32,
    mask: u32,
}

impl From<TableRoute> for Route {
    fn from(route: TableRoute) -> Self {
        let mask = !u32::MAX.checked_shr(route.prefix.into()).unwrap_or(0);
        Self { interface: format!("routing table {}", route.table), to: route.network.to_bits(), mask }
    }
}

impl std::fmt::Display for Route {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", Ipv4Addr::from_bits(self.to), self.mask.leading_ones())
    }
}

/// Reads a line of `/proc/net/route`: interface, destination, gateway, flags, and as the eighth word the
/// mask. Addresses are hexadecimal in the byte order of the processor.
fn route(line: &str) -> Option<Route> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let hexadecimal = |at: usize| u32::from_str_radix(words.get(at)?, 16).ok();
    let route = Route {
        interface: (*words.first()?).to_owned(),
        to: u32::from_be(hexadecimal(1)?),
        mask: u32::from_be(hexadecimal(7)?),
    };
    (route.mask.leading_ones() >= PREFIX_MIN.into() && hexadecimal(3)? & REJECT == 0).then_some(route)
}

/// Checks that no other interface leads to addresses of a network of VMs.
fn subnets(root: &Path) -> Option<Finding> {
    let check = "subnets";
    let text = read(root, "proc/net/route")?;
    let routes =
        route_tables::main_lines(&text).filter_map(route).filter(|route| !route.interface.starts_with(NIC));
    let (ours, mut others): (Vec<Route>, Vec<Route>) =
        routes.partition(|route| route.interface.starts_with(BRIDGE));
    let tables = route_tables::parse(&read(root, "proc/net/fib_trie").unwrap_or_default());
    // With policy routing, operators copy our routes into other tables.
    let is_copy = |route: &Route| ours.iter().any(|own| (own.to, own.mask) == (route.to, route.mask));
    others.extend(tables.into_iter().map(Route::from).filter(|route| !is_copy(route)));
    let overlap = |a: &Route, b: &Route| (a.to ^ b.to) & a.mask & b.mask == 0;
    let both = ours.iter().find_map(|own| Some((own, others.iter().find(|other| overlap(own, other))?)));
    let Some((own, other)) = both else {
        return Some(finding(check, OK, "no other interface uses addresses of VMs", None));
    };
    let found = format!(
        "{own} of {} and {other} of {} overlap: VMs or this host reach only one of them",
        own.interface, other.interface
    );
    let fix =
        format!("give {} other addresses, or create the cluster with another `network-v4`", other.interface);
    Some(finding(check, WARNING, found, Some(&fix)))
}

/// Checks that the kernel has room to track more connections. Otherwise it drops packets of new ones.
fn connections(root: &Path) -> Option<Finding> {
    let now = number(root, "proc/sys/net/netfilter/nf_conntrack_count")?;
    let most = number(root, "proc/sys/net/netfilter/nf_conntrack_max")?;
    let check = "connections";
    let found = format!("{now} of {most} are tracked");
    if now < most / 10 * 9 {
        return Some(finding(check, OK, found, None));
    }
    let fix = format!("sysctl -w net.netfilter.nf_conntrack_max={}", most.saturating_mul(4));
    Some(finding(check, WARNING, format!("{found}: new ones may fail"), Some(&fix)))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::testing::{host, of};

    const HEAD: &str = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n";
    const NETWORK: (&str, &str) = ("sys/class/net/bx-default/mtu", "1500");

    #[test]
    fn forwarding_is_checked_once_there_is_a_network() {
        let off = ("proc/sys/net/ipv4/ip_forward", "0\n");
        assert_eq!(of(&examine(host(&[off]).path()), "forwarding").state, OK);
        let findings = examine(host(&[off, NETWORK]).path());
        let found = of(&findings, "forwarding");
        assert_eq!(found.state, BAD);
        let fix = found.fix.as_deref().unwrap();
        assert!(
            fix.ends_with(": sysctl -w net.ipv4.ip_forward=2"),
            "--fix must not make it permanent: {fix}"
        );
        let on = ("proc/sys/net/ipv4/ip_forward", "2\n");
        assert_eq!(of(&examine(host(&[on, NETWORK]).path()), "forwarding").state, OK);
    }

    #[test]
    fn upstream_name_servers_are_found_and_a_host_without_any_gets_advice() {
        let stub = ("etc/resolv.conf", "search example.org\nnameserver 127.0.0.53\noptions edns0\n");
        let real = ("run/systemd/resolve/resolv.conf", "nameserver 192.0.2.1\nnameserver 2001:db8::1\n");
        let findings = examine(host(&[stub, real]).path());
        assert_eq!(of(&findings, "name servers").found, "192.0.2.1 2001:db8::1");
        let cache = ("etc/resolv.conf", "nameserver 169.254.20.10\n");
        assert_eq!(of(&examine(host(&[cache]).path()), "name servers").state, WARNING);
        let findings = examine(host(&[stub]).path());
        assert_eq!(of(&findings, "name servers").state, WARNING);
        assert!(of(&findings, "name servers").fix.as_deref().unwrap().contains("resolvers"));
    }

    #[test]
    fn on_a_host_with_networks_a_stopped_name_server_is_reported() {
        let head = "  sl  local_address rem_address   st tx_queue rx_queue\n";
        let socket =
            |address: &str, state: &str| format!("{head}   0: {address} 00000000:0000 {state} 0:0\n");
        let check = |table: &str| {
            let findings = examine(host(&[NETWORK, ("proc/net/tcp", table)]).path());
            of(&findings, "names of VMs").state.clone()
        };
        assert_eq!(check(&socket("00000000:4685", "0A")), OK);
        // A connection from this port, and another server.
        assert_eq!(check(&socket("0100007F:4685", "01")), WARNING);
        assert_eq!(check(&socket("00000000:0035", "0A")), WARNING);
        assert!(examine(host(&[]).path()).iter().all(|finding| finding.check != "names of VMs"));
    }

    #[test]
    fn the_table_of_sockets_is_read_only_up_to_the_first_connection() {
        let line = |port: u16, state: &str| format!("0: 00000000:{port:04X} 00000000:0000 {state} 0:0\n");
        let found_after = |state: &str| {
            let table = [line(22, "0A"), line(80, state), line(NAMES_PORT, "0A")].concat();
            has_name_server(host(&[("proc/net/tcp", &table)]).path())
        };
        assert!(found_after("0A"));
        assert!(!found_after("01"));
    }

    #[test]
    fn this_kernel_lists_sockets_that_listen_before_connections() {
        let older = TcpListener::bind("127.0.0.1:0").unwrap();
        let _connection = TcpStream::connect(older.local_addr().unwrap()).unwrap();
        let newer = TcpListener::bind("127.0.0.1:0").unwrap();
        for listener in [&older, &newer] {
            assert!(listens(Path::new("/"), listener.local_addr().unwrap().port()));
        }
    }

    #[test]
    fn another_interface_with_addresses_in_the_subnet_of_vms_is_reported() {
        let own = "bx-default\t0000580A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n";
        let uplink = "eth0\t00000000\t0202000A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                      eth0\t0002000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n";
        let vpn = "tun0\t0000000A\t00000000\t0001\t0\t0\t0\t000000FF\t0\t0\t0\n";
        let check = |routes: &[&str]| {
            let text = format!("{HEAD}{}", routes.concat());
            of(&examine(host(&[("proc/net/route", &text)]).path()), "subnets").clone()
        };
        assert_eq!(check(&[own, uplink]).state, OK);
        let vm = "bxv0123456789-0\t0D00580A\t00000000\t0005\t0\t0\t0\tFFFFFFFF\t0\t0\t0\n";
        assert_eq!(check(&[own, vm]).state, OK, "VMs have addresses of their network");
        assert_eq!(check(&[uplink, vpn]).state, OK, "without a network there is no conflict");
        let halves = "tun0\t00000000\t0100080A\t0003\t0\t0\t0\t00000080\t0\t0\t0\n\
                      tun0\t00000080\t0100080A\t0003\t0\t0\t0\t00000080\t0\t0\t0\n";
        assert_eq!(check(&[own, halves]).state, OK, "a default route in two halves");
        let found = check(&[uplink, own, vpn]);
        assert_eq!(found.state, WARNING);
        assert!(found.found.contains("10.88.0.0/16 of bx-default and 10.0.0.0/8 of tun0"), "{}", found.found);
    }

    #[test]
    fn the_routes_of_the_mesh_are_no_conflict() {
        let line = |(interface, metric)| {
            format!("{interface}\t0000580A\t00000000\t0001\t0\t0\t{metric}\t0000FFFF\t0\t0\t0\n")
        };
        let main = [("bx-default", 0), ("bxm", 2_000_006_278), ("*", 2_000_006_279)].map(line).concat();
        let tree = "Id 6278000:\n  |-- 10.88.0.7\n     /32 universe UNICAST\n";
        let root = host(&[("proc/net/route", &format!("{HEAD}{main}")), ("proc/net/fib_trie", tree)]);
        assert_eq!(of(&examine(root.path()), "subnets").state, OK);
    }

    #[test]
    fn a_route_of_another_table_into_the_subnet_of_vms_is_reported() {
        let main = format!("{HEAD}bx-default\t0000580A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n");
        let check = |route: &str| {
            let tree = format!(
                "Id 52:\n  +-- 0.0.0.0/4 2 0 2\n     |-- 0.0.0.0\n        /0 link UNICAST\n     |-- 10.88.0.0\n        \
                 {route}\nMain:\n  |-- 10.88.0.0\n     /16 link UNICAST\n"
            );
            let root = host(&[("proc/net/route", &main), ("proc/net/fib_trie", &tree)]);
            of(&examine(root.path()), "subnets").clone()
        };
        assert_eq!(check("/24 universe THROW").state, OK);
        assert_eq!(check("/16 link UNICAST").state, OK);
        assert!(check("/24 link UNICAST").found.contains("10.88.0.0/24 of routing table 52 overlap"));
    }

    #[test]
    fn a_nearly_full_table_of_connections_is_reported_before_packets_are_lost() {
        let count = |now: &str| {
            let files = [
                ("proc/sys/net/netfilter/nf_conntrack_count", now),
                ("proc/sys/net/netfilter/nf_conntrack_max", "1000\n"),
            ];
            of(&examine(host(&files).path()), "connections").state.clone()
        };
        assert_eq!((count("899\n"), count("900\n")), (OK.to_owned(), WARNING.to_owned()));
    }
}
