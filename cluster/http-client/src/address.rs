//! Which addresses a server may have if a user or a redirect has named it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Addresses at which clouds serve credentials of the host, besides the link-local ones.
const METADATA: [IpAddr; 4] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 200)),
    IpAddr::V4(Ipv4Addr::new(168, 63, 129, 16)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)),
    IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254)),
];

/// Whether connections to `ip` are possible. Loopback addresses need `local`.
pub(crate) fn is_allowed(ip: IpAddr, local: bool) -> bool {
    let ip = embedded(ip);
    if is_loopback(ip) {
        return local;
    }
    let special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_multicast() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.is_multicast(),
    };
    !special && !METADATA.contains(&ip)
}

/// Whether `ip` is in a range that the internet does not route (RFC 6890), other than those for examples.
pub(crate) fn is_private(ip: IpAddr) -> bool {
    match embedded(ip) {
        IpAddr::V4(ip) => {
            ip.is_private()
                || matches!(
                    ip.octets(),
                    [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18 | 19, ..] | [240..=255, ..]
                )
        }
        // Teredo and 6to4 lead to any IPv4 address.
        IpAddr::V6(ip) => {
            matches!(ip.segments(), [0..=0x1fff | 0x2002 | 0x4000..=0xffff, ..] | [0x2001, 0, ..])
        }
    }
}

/// Whether connections to `ip` reach this host itself. Linux connects to it for the unspecified address too.
pub(crate) fn is_loopback(ip: IpAddr) -> bool {
    match embedded(ip) {
        IpAddr::V4(ip) => ip.is_loopback() || ip.octets().first() == Some(&0),
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unspecified(),
    }
}

/// The IPv4 address inside an IPv6 address that is mapped (RFC 4291) or translated by NAT64 (RFC 6052).
fn embedded(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) if v6.to_bits() >> 32 == 0x0064_ff9b_u128 << 64 => {
            let [.., a, b, c, d] = v6.octets();
            Ipv4Addr::new(a, b, c, d).into()
        }
        ip => ip,
    }
}

#[cfg(test)]
mod tests {
    use super::is_allowed;

    #[test]
    fn only_local_callers_reach_loopback_addresses_and_none_reach_metadata_services() {
        for (ip, local, remote) in [
            ("192.0.2.1", true, true),
            ("10.0.0.1", true, true),
            ("2001:db8::1", true, true),
            ("127.0.0.1", true, false),
            ("127.9.9.9", true, false),
            ("0.0.0.0", true, false),
            ("::1", true, false),
            ("::", true, false),
            ("::ffff:127.0.0.1", true, false),
            ("64:ff9b::7f00:1", true, false),
            ("169.254.169.254", false, false),
            ("::ffff:169.254.169.254", false, false),
            ("64:ff9b::a9fe:a9fe", false, false),
            ("fe80::1", false, false),
            ("fd00:ec2::254", false, false),
            ("100.100.100.200", false, false),
            ("255.255.255.255", false, false),
        ] {
            let ip = ip.parse().unwrap();
            assert_eq!((is_allowed(ip, true), is_allowed(ip, false)), (local, remote), "{ip}");
        }
    }
}
