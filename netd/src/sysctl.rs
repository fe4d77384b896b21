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
    #[error("cannot list the interfaces in {ROOT}/net/ipv6/conf")]
    List(#[source] io::Error),
}

/// Lets the host forward packets of IPv4.
///
/// # Errors
/// [`SysctlError::Write`], but not if it is already set.
pub fn forward_v4() -> Result<(), SysctlError> {
    set("net/ipv4/ip_forward", "1")
}

/// Lets the host forward packets of IPv6.
///
/// A forwarding host ignores router advertisements by default, and would lose its own address and route.
/// Interfaces that accepted them until now are therefore set to continue.
///
/// # Errors
/// As [`forward_v4`].
pub fn forward_v6() -> Result<(), SysctlError> {
    const ALL: &str = "net/ipv6/conf/all/forwarding";
    if is(ALL, "1") {
        return Ok(());
    }
    let interfaces = fs::read_dir(Path::new(ROOT).join("net/ipv6/conf")).map_err(SysctlError::List)?;
    for interface in interfaces {
        let interface = interface.map_err(SysctlError::List)?.file_name();
        let Some(interface) = interface.to_str() else { continue };
        let accept = format!("net/ipv6/conf/{interface}/accept_ra");
        // Later interfaces keep the kernel's default: advertisements from a bridge or container must not be
        // accepted.
        if !["all", "default"].contains(&interface)
            && is(&accept, "1")
            && is(&format!("net/ipv6/conf/{interface}/forwarding"), "0")
        {
            set(&accept, "2")?;
        }
    }
    set(ALL, "1")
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

fn set(switch: &str, value: &'static str) -> Result<(), SysctlError> {
    if is(switch, value) {
        return Ok(());
    }
    fs::write(path(switch), value).map_err(|source| SysctlError::Write {
        name: switch.replace('/', "."),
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
