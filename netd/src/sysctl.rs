//! Switches under `/proc/sys/net`. CAP_NET_ADMIN in the network namespace suffices to write them.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Folder of all switches.
const ROOT: &str = "/proc/sys";

/// A switch that cannot be set.
#[derive(Debug, thiserror::Error)]
pub enum SysctlError {
    /// It cannot be written.
    #[error("cannot set {name}; run as root: sysctl -w {name}={value}")]
    Write {
        /// Name with dots.
        name: String,
        /// The wanted value.
        value: &'static str,
        /// The system's answer.
        #[source]
        source: io::Error,
    },
    /// The interfaces cannot be listed.
    #[error("cannot list the interfaces in {ROOT}/net")]
    List(#[source] io::Error),
}

/// The value with which netd switches forwarding on. The kernel takes any number but 0 for "on". Operators,
/// Docker and libvirt write 1, so their wish shows even if it comes later.
const FOR_GUESTS: &str = "2";

/// A version of IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

/// For whom the host forwards packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forwarding {
    Off,
    /// netd has switched it on, and nobody else since.
    ForGuests,
    ForAll,
}

impl Family {
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// Its name for nft and in sysctls.
    pub fn name(self) -> &'static str {
        if self == Self::V4 { "ipv4" } else { "ipv6" }
    }

    fn switch(self) -> &'static str {
        if self == Self::V4 { "net/ipv4/ip_forward" } else { "net/ipv6/conf/all/forwarding" }
    }

    pub fn forwarding(self) -> Forwarding {
        match read(self.switch()).as_deref().map(str::trim) {
            Ok("0") | Err(_) => Forwarding::Off,
            Ok(FOR_GUESTS) => Forwarding::ForGuests,
            Ok(_) => Forwarding::ForAll,
        }
    }

    pub fn forward_for_guests(self) -> Result<(), SysctlError> {
        set(self.switch(), FOR_GUESTS)
    }

    /// Switches forwarding off, unless others want it.
    pub fn stop_forwarding(self) -> Result<(), SysctlError> {
        if self.forwarding() != Forwarding::ForGuests {
            return Ok(());
        }
        // The kernel switches this on, although the operator may have switched it off.
        const REDIRECTS: &str = "net/ipv4/conf/all/accept_redirects";
        let ignores_redirects = is(REDIRECTS, "0");
        set(self.switch(), "0")?;
        if ignores_redirects { set(REDIRECTS, "0") } else { Ok(()) }
    }

    /// The interfaces that have switches, without `all` and `default`.
    fn interfaces(self) -> Result<Vec<String>, SysctlError> {
        let entries = fs::read_dir(path(&format!("net/{}/conf", self.name()))).map_err(SysctlError::List)?;
        let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
        Ok(names.filter(|name| name != "all" && name != "default").collect())
    }
}

/// Lets the host forward packets of IPv4.
///
/// # Errors
/// [`SysctlError::Write`], but not if it is already set.
pub fn forward_v4() -> Result<(), SysctlError> {
    if Family::V4.forwarding() != Forwarding::Off {
        return Ok(());
    }
    // A host that forwards from some of its interfaces is a router already.
    let forwards = |name: &String| is(&format!("net/ipv4/conf/{name}/forwarding"), "1");
    let is_router = Family::V4.interfaces()?.iter().any(forwards);
    set(Family::V4.switch(), if is_router { "1" } else { FOR_GUESTS })
}

/// Lets the host forward packets of IPv6.
///
/// A forwarding host ignores router advertisements by default, and would lose its own address and route.
/// Interfaces that accepted them until now are therefore set to continue.
///
/// # Errors
/// As [`forward_v4`].
pub fn forward_v6() -> Result<(), SysctlError> {
    if Family::V6.forwarding() != Forwarding::Off {
        return Ok(());
    }
    // Later interfaces keep the kernel's default: advertisements from a bridge or container must not be
    // accepted.
    for interface in Family::V6.interfaces()? {
        let accept = format!("net/ipv6/conf/{interface}/accept_ra");
        if is(&accept, "1") && is(&format!("net/ipv6/conf/{interface}/forwarding"), "0") {
            set(&accept, "2")?;
        }
    }
    Family::V6.forward_for_guests()
}

/// Whether the kernel has IPv6. It has not if it was started with `ipv6.disable=1`.
pub fn has_ipv6() -> bool {
    path("net/ipv6/conf/all").exists()
}

/// Lets an interface have IPv6 addresses, also where the host has none by default.
///
/// # Errors
/// As [`forward_v4`].
pub fn enable_ipv6(interface: &str) -> Result<(), SysctlError> {
    set(&format!("net/ipv6/conf/{interface}/disable_ipv6"), "0")
}

/// Has the host use its IPv6 routes over an interface also when the kernel takes its link for down. The
/// kernel does so for a dormant TAP that is opened again.
///
/// # Errors
/// As [`forward_v4`].
pub fn route_without_link(interface: &str) -> Result<(), SysctlError> {
    set(&format!("net/ipv6/conf/{interface}/ignore_routes_with_linkdown"), "0")
}

/// Has the host answer ARP questions on an interface for all addresses to which it has a route over another
/// one, and at once.
///
/// # Errors
/// As [`forward_v4`].
pub fn answer_for_others(interface: &str) -> Result<(), SysctlError> {
    set(&format!("net/ipv4/conf/{interface}/proxy_arp"), "1")?;
    set(&format!("net/ipv4/neigh/{interface}/proxy_delay"), "0")
}

/// Whether the host answers ARP questions on an interface only for addresses of this interface. That is
/// common on hosts of load balancers. The kernel uses the larger of two switches.
pub fn answers_for_own_addresses_only(interface: &str) -> bool {
    let only = |of: &str| {
        read(&format!("net/ipv4/conf/{of}/arp_ignore")).is_ok_and(|value| ["1", "2"].contains(&value.trim()))
    };
    only("all") || only(interface)
}

/// Prepares the device of a pool address. It announces that address, and answers for no other. Replies leave
/// over the uplink, which a strict reverse path filter would not allow.
///
/// # Errors
/// As [`forward_v4`].
pub fn hold_pool_address(device: &str, is_ipv6: bool) -> Result<(), SysctlError> {
    for (switch, value) in [("arp_notify", "1"), ("arp_ignore", "1"), ("proxy_arp", "0"), ("rp_filter", "2")]
    {
        set(&format!("net/ipv4/conf/{device}/{switch}"), value)?;
    }
    if has_ipv6() {
        let is_off = if is_ipv6 { "0" } else { "1" };
        for (switch, value) in [("accept_ra", "0"), ("ndisc_notify", "1"), ("disable_ipv6", is_off)] {
            set(&format!("net/ipv6/conf/{device}/{switch}"), value)?;
        }
    }
    if is_ipv6 { forward_v6() } else { forward_v4() }
}

/// Lets packets from and to 127.0.0.0/8 pass an interface. The packet filter drops those that a guest sends.
///
/// # Errors
/// As [`forward_v4`].
pub fn route_loopback(interface: &str) -> Result<(), SysctlError> {
    set(&format!("net/ipv4/conf/{interface}/route_localnet"), "1")
}

/// Has the host accept IPv4 packets on an interface whatever its route to their sender is, even from itself.
///
/// # Errors
/// As [`forward_v4`].
pub fn accept_any_sender(interface: &str) -> Result<(), SysctlError> {
    // The kernel uses the larger of two switches. 2 overrides a strict host, but requires some route.
    let mode = if is("net/ipv4/conf/all/rp_filter", "0") { "0" } else { "2" };
    set(&format!("net/ipv4/conf/{interface}/rp_filter"), mode)?;
    set(&format!("net/ipv4/conf/{interface}/accept_local"), "1")
}

/// Has a strict reverse path filter of IPv4 look for the sender of a packet with the packet's mark.
///
/// # Errors
/// As [`forward_v4`].
pub fn check_senders_by_mark(interface: &str) -> Result<(), SysctlError> {
    let has = |mode| ["all", interface].iter().any(|of| is(&format!("net/ipv4/conf/{of}/rp_filter"), mode));
    if has("1") && !has("2") {
        set(&format!("net/ipv4/conf/{interface}/src_valid_mark"), "1")
    } else {
        Ok(())
    }
}

fn set(switch: &str, value: &'static str) -> Result<(), SysctlError> {
    if is(switch, value) {
        return Ok(());
    }
    fs::write(path(switch), value).map_err(|source| SysctlError::Write {
        // The program sysctl takes a slash for the dot in the name of a VLAN, such as bond0.7.
        name: switch.split('/').map(|part| part.replace('.', "/")).collect::<Vec<_>>().join("."),
        value,
        source,
    })
}

fn is(switch: &str, value: &str) -> bool {
    read(switch).is_ok_and(|found| found.trim() == value)
}

fn read(switch: &str) -> io::Result<String> {
    fs::read_to_string(path(switch))
}

fn path(switch: &str) -> PathBuf {
    Path::new(ROOT).join(switch)
}
