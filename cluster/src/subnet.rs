//! Chooses subnets for networks: those that the hosts do not use for something else.
//!
//! The node may not use netlink. These files of the kernel list the routing tables, and all addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use blixard_doctor::route_tables::{self, PREFIX_MIN};
use blixard_netd_api::Subnet;
use blixard_netd_api::spec::INTERFACE_PREFIX;

/// Routes of the main table, with their interfaces.
const ROUTES: &str = "/proc/net/route";
/// All routes as a tree; those to the host itself are its addresses, also those of interfaces that are down.
const TREE: &str = "/proc/net/fib_trie";
/// Gateways of the default network of a new cluster, in this order. None of them lies in a range from which
/// Docker (172.17.0.0/16 to 172.31.0.0/16 and 192.168.0.0/16), Podman (10.88.0.0/16 and above), libvirt or
/// k3s take addresses by default. The last one is shared address space (RFC 6598), for hosts whose VPN takes
/// all private addresses.
const GATEWAYS: [Ipv4Addr; 7] = [
    Ipv4Addr::new(10, 77, 0, 1),
    Ipv4Addr::new(10, 66, 0, 1),
    Ipv4Addr::new(10, 55, 0, 1),
    Ipv4Addr::new(10, 33, 0, 1),
    Ipv4Addr::new(10, 22, 0, 1),
    Ipv4Addr::new(172, 16, 0, 1),
    Ipv4Addr::new(100, 77, 0, 1),
];
/// Length of their prefixes.
const PREFIX: u8 = 16;
/// Blocks from which other networks get their subnets, in this order. They avoid the same ranges.
const BLOCKS: [(Ipv4Addr, u8); 4] = [
    (Ipv4Addr::new(10, 64, 0, 0), 12),
    (Ipv4Addr::new(10, 48, 0, 0), 12),
    (Ipv4Addr::new(172, 16, 0, 0), 16),
    (Ipv4Addr::new(100, 77, 0, 0), 16),
];

/// Addresses that the host uses or reaches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Taken {
    network: Ipv4Addr,
    prefix: u8,
    /// The interface, if it is known.
    interface: Option<String>,
}

impl Taken {
    fn overlaps(&self, subnet: Subnet) -> bool {
        let IpAddr::V4(gateway) = subnet.gateway else { return false };
        let mask = mask(self.prefix.min(subnet.prefix));
        self.network.to_bits() & mask == gateway.to_bits() & mask
    }
}

impl fmt::Display for Taken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.prefix)?;
        self.interface.as_ref().map_or(Ok(()), |interface| write!(f, " of the interface {interface}"))
    }
}

fn mask(prefix: u8) -> u32 {
    u32::MAX.checked_shl(32_u32.saturating_sub(prefix.into())).unwrap_or(0)
}

/// Returns what this host uses. What cannot be read counts as free.
pub fn taken() -> Vec<Taken> {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let mut taken = routes(&read(ROUTES));
    let tree = read(TREE);
    taken.extend(addresses(&tree));
    let others = route_tables::parse(&tree).into_iter();
    taken.extend(others.map(|route| Taken { network: route.network, prefix: route.prefix, interface: None }));
    taken
}

/// Reads lines of `interface destination gateway flags … mask …`, with addresses as hexadecimal numbers in
/// the byte order of the host.
fn routes(text: &str) -> Vec<Taken> {
    let route = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let address = |at: usize| {
            let number = u32::from_str_radix(words.get(at)?, 16).ok()?;
            Some(Ipv4Addr::from(number.to_ne_bytes()))
        };
        let prefix = u8::try_from(address(7)?.to_bits().leading_ones()).ok()?;
        let interface = words.first().map(|name| (*name).to_owned());
        (prefix >= PREFIX_MIN).then_some(Taken { network: address(1)?, prefix, interface })
    };
    route_tables::main_lines(text).filter_map(route).collect()
}

/// Reads the addresses of the host: a leaf `|-- ADDRESS` with a line `/32 host LOCAL` below it.
fn addresses(text: &str) -> Vec<Taken> {
    let (mut found, mut leaf) = (Vec::new(), None);
    for line in text.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            leaf = address.parse().ok();
        } else if line == "/32 host LOCAL"
            && let Some(network) = leaf
        {
            found.push(Taken { network, prefix: 32, interface: None });
        }
    }
    found
}

/// Returns the first of our subnets that is free, or the first one if none is.
pub fn choose(taken: &[Taken]) -> Subnet {
    let subnets = GATEWAYS.map(|gateway| Subnet { gateway: gateway.into(), prefix: PREFIX });
    let [first, ..] = subnets;
    subnets.into_iter().find(|subnet| overlap(*subnet, taken).is_none()).unwrap_or(first)
}

/// Returns what overlaps with a subnet.
pub fn overlap(subnet: Subnet, taken: &[Taken]) -> Option<&Taken> {
    taken.iter().find(|taken| taken.overlaps(subnet))
}

/// Returns the subnets that this host uses for something else than networks of VMs.
pub fn foreign() -> Vec<Subnet> {
    of_others(taken())
}

fn of_others(taken: Vec<Taken>) -> Vec<Subnet> {
    let is_ours =
        |taken: &Taken| taken.interface.as_ref().is_some_and(|name| name.starts_with(INTERFACE_PREFIX));
    let (ours, others): (Vec<Taken>, Vec<Taken>) = taken.into_iter().partition(is_ours);
    let subnet = |taken: &Taken| Subnet { gateway: taken.network.into(), prefix: taken.prefix };
    let others = others.iter().map(subnet);
    // The gateways of our networks are addresses of the host, too.
    others
        .filter(|other| !ours.iter().any(|ours| ours.prefix <= other.prefix && ours.overlaps(*other)))
        .collect()
}

/// Returns the first subnet with this length of prefix that has no address in common with those in `used`.
pub fn free(used: &[Subnet], prefix: u8) -> Option<Subnet> {
    let used: Vec<(u64, u64)> = used.iter().filter_map(|subnet| range(*subnet)).collect();
    let size = 1_u64.checked_shl(32_u32.checked_sub(prefix.into())?)?;
    let blocks = BLOCKS.into_iter().filter(|(_, length)| *length <= prefix);
    blocks.filter_map(|(first, length)| range(Subnet { gateway: first.into(), prefix: length })).find_map(
        |block| {
            let (mut first, end) = block;
            while first < end {
                let meets = |(begin, last): &&(u64, u64)| *begin < first + size && first <= *last;
                match used.iter().filter(meets).map(|(_, last)| *last).max() {
                    Some(last) => first = (last.max(first) / size + 1) * size,
                    None => {
                        let gateway = Ipv4Addr::from(u32::try_from(first + 1).ok()?);
                        return Some(Subnet { gateway: gateway.into(), prefix });
                    }
                }
            }
            None
        },
    )
}

/// The first and the last IPv4 address of a subnet, as numbers.
fn range(subnet: Subnet) -> Option<(u64, u64)> {
    let IpAddr::V4(gateway) = subnet.gateway else { return None };
    let first = u64::from(gateway.to_bits() & mask(subnet.prefix));
    Some((first, first | u64::from(!mask(subnet.prefix))))
}

/// Returns a random unique local prefix (RFC 4193 section 3.2.1: fd, 40 random bits, a subnet number).
pub fn random_v6() -> Subnet {
    let [a, b, c, d, e]: [u8; 5] = rand::random();
    let pair = |high: u8, low: u8| u16::from_be_bytes([high, low]);
    let gateway = Ipv6Addr::new(pair(0xfd, a), pair(b, c), pair(d, e), 0, 0, 0, 0, 1);
    Subnet { gateway: IpAddr::V6(gateway), prefix: 64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n";

    fn route(interface: &str, network: [u8; 4], mask: [u8; 4]) -> String {
        let hex = |bytes| format!("{:08X}", u32::from_ne_bytes(bytes));
        format!("{interface}\t{}\t00000000\t0001\t0\t0\t0\t{}\t0\t0\t0\n", hex(network), hex(mask))
    }

    #[test]
    fn the_first_subnet_without_a_route_or_an_address_is_chosen() {
        let table = |routes: &[String]| super::routes(&format!("{HEAD}{}", routes.concat()));
        let default = route("eth0", [0, 0, 0, 0], [0, 0, 0, 0]);
        let split = route("tun0", [0, 0, 0, 0], [128, 0, 0, 0]);
        let podman = route("podman0", [10, 88, 0, 0], [255, 255, 0, 0]);
        let chosen = |taken: &[Taken]| choose(taken).to_string();
        assert_eq!(chosen(&table(&[default.clone(), split, podman])), "10.77.0.1/16");

        let vpn = route("tun0", [10, 77, 3, 0], [255, 255, 255, 0]);
        let mut taken = table(&[default, vpn]);
        assert_eq!(chosen(&taken), "10.66.0.1/16");
        taken.extend(addresses(
            "Local:\n  |-- 10.66.9.9\n     /32 host LOCAL\n  |-- 10.55.0.0\n     /16 link UNICAST\n",
        ));
        assert_eq!(chosen(&taken), "10.55.0.1/16");

        let wide = table(&[route("eth0", [10, 0, 0, 0], [255, 0, 0, 0])]);
        assert_eq!(chosen(&wide), "172.16.0.1/16");
        let subnet = Subnet { gateway: "10.9.0.1".parse().unwrap(), prefix: 24 };
        assert_eq!(overlap(subnet, &wide).unwrap().to_string(), "10.0.0.0/8 of the interface eth0");
    }

    fn subnet(text: &str) -> Subnet {
        let (gateway, prefix) = text.split_once('/').unwrap();
        Subnet { gateway: gateway.parse().unwrap(), prefix: prefix.parse().unwrap() }
    }

    #[test]
    fn a_free_subnet_lies_between_the_used_ones_and_is_aligned() {
        let next = |used: &[&str], prefix| {
            let used: Vec<Subnet> = used.iter().map(|text| subnet(text)).collect();
            free(&used, prefix).map(|subnet| subnet.to_string())
        };
        assert_eq!(next(&[], 20).unwrap(), "10.64.0.1/20");
        assert_eq!(next(&["10.64.0.1/20", "10.64.16.0/24", "fd00::1/64"], 20).unwrap(), "10.64.32.1/20");
        assert_eq!(next(&["10.64.0.1/20", "10.64.16.0/24"], 24).unwrap(), "10.64.17.1/24");
        assert_eq!(next(&["10.64.5.5/32"], 16).unwrap(), "10.65.0.1/16");
        assert_eq!(next(&["10.64.0.0/12"], 12).unwrap(), "10.48.0.1/12");
        assert_eq!(next(&["10.0.0.0/8"], 20).unwrap(), "172.16.0.1/20");
        assert_eq!(next(&["10.0.0.0/8", "172.16.0.0/12"], 20).unwrap(), "100.77.0.1/20");
        assert_eq!(next(&["10.0.0.0/8"], 12), None);
        assert_eq!(next(&[], 8), None);
    }

    #[test]
    fn networks_of_vms_and_their_gateways_do_not_count_as_used_by_others() {
        let taken = |network: [u8; 4], prefix, interface: Option<&str>| Taken {
            network: network.into(),
            prefix,
            interface: interface.map(str::to_owned),
        };
        let others = of_others(vec![
            taken([10, 64, 0, 0], 20, Some("bx-shop-1")),
            taken([10, 64, 0, 1], 32, None),
            taken([192, 0, 2, 0], 24, Some("eth0")),
            taken([192, 0, 2, 7], 32, None),
        ]);
        assert_eq!(others, [subnet("192.0.2.0/24"), subnet("192.0.2.7/32")]);
    }

    #[test]
    fn the_files_of_this_kernel_are_understood() {
        assert!(taken().iter().any(|taken| taken.network == Ipv4Addr::LOCALHOST && taken.prefix == 32));
    }
}
