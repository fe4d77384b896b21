//! Gives the guest's nics their addresses and routes.

use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use blixard_vmm_api::config::MacAddr;
use blixard_vmm_api::guest::NicAddresses;

use crate::console;
use crate::devices::{self, Announcements};
use crate::netlink::{Message, Netlink};

/// How long a nic may take to appear.
const NIC_LIMIT: Duration = Duration::from_secs(10);
/// The loopback interface is the first one of every network namespace.
const LOOPBACK: i32 = 1;
/// The routing tables for the nics of a guest that has several.
const TABLES: std::ops::Range<u8> = 240..250;

/// Why the network cannot be configured.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// There is no netlink socket.
    #[error("cannot open a netlink socket")]
    Netlink(#[source] io::Error),
    /// The nic has not appeared.
    #[error("no nic has the hardware address {0}")]
    NoNic(MacAddr),
    /// The kernel refuses a setting.
    #[error("{0}")]
    Refused(String, #[source] io::Error),
}

/// The guest's nics and their current settings.
#[derive(Debug, Default)]
pub struct Nics(Vec<(i32, NicAddresses)>);

impl Nics {
    /// Configures the loopback interface and, if `configures` is true, all nics. Otherwise a program of the
    /// guest does that.
    ///
    /// # Errors
    /// The first setting that is refused.
    pub fn set_up(
        nics: &[NicAddresses],
        configures: bool,
        announcements: &Announcements,
    ) -> Result<Self, NetworkError> {
        let mut settings = Settings::open()?;
        settings.ask(|| "cannot bring up the loopback interface".into(), &Message::up(LOOPBACK, None))?;
        let mut there = vec![];
        for nic in nics {
            let index = announcements
                .wait_for(NIC_LIMIT, || devices::nic(Path::new("/sys"), nic.mac))
                .ok_or(NetworkError::NoNic(nic.mac))?;
            if configures {
                settings.give(index, nic)?;
            }
            there.push((index, nic.clone()));
        }
        if configures {
            settings.route_by_source(&there);
        }
        Ok(Self(there))
    }

    /// Changes hardware addresses, addresses and routes to those of `nics`, in the order of the boot. Nics
    /// for which `nics` has no entry keep their settings. Each nic is down in between, so that nothing old is
    /// left, such as an IPv6 address that the kernel derived from the old hardware address.
    ///
    /// # Errors
    /// The first setting that is refused.
    pub fn reconfigure(&mut self, nics: &[NicAddresses]) -> Result<(), NetworkError> {
        let mut settings = Settings::open()?;
        for ((_, nic), table) in self.0.iter().zip(TABLES).filter(|_| nics.len() > 1) {
            for (address, _) in &nic.addresses {
                // A program in the guest may have removed the rule already.
                let _gone = settings.0.request(&Message::no_rule(*address, table));
            }
        }
        for ((index, old), new) in self.0.iter_mut().zip(nics) {
            let (index, mac) = (*index, new.mac);
            settings.ask(|| format!("cannot take down {}", old.mac), &Message::down(index))?;
            for (address, prefix) in old.addresses.iter().filter(|(address, _)| address.is_ipv4()) {
                // A program in the guest may have removed the address already.
                let _gone = settings.0.request(&Message::no_address(index, *address, *prefix));
            }
            settings.ask(
                || format!("cannot change the hardware address {} to {mac}", old.mac),
                &Message::hardware_address(index, mac),
            )?;
            settings.give(index, new)?;
            old.clone_from(new);
        }
        settings.route_by_source(&self.0);
        Ok(())
    }
}

/// Gives each of these interfaces the hardware address of the nic at its position.
///
/// # Errors
/// The first address that is refused.
pub fn set_hardware_addresses(interfaces: &[i32], nics: &[NicAddresses]) -> Result<(), NetworkError> {
    let mut settings = Settings::open()?;
    interfaces.iter().zip(nics).try_for_each(|(index, NicAddresses { mac, .. })| {
        settings.ask(
            || format!("cannot set the hardware address {mac}"),
            &Message::hardware_address(*index, *mac),
        )
    })
}

/// A netlink socket whose errors name the setting that was refused.
struct Settings(Netlink);

impl Settings {
    fn open() -> Result<Self, NetworkError> {
        Netlink::open().map(Self).map_err(NetworkError::Netlink)
    }

    fn ask(&mut self, what: impl Fn() -> String, message: &Message) -> Result<(), NetworkError> {
        self.0.request(message).map_err(|source| NetworkError::Refused(what(), source))
    }

    /// Sends each packet through the nic that has its source address, because the host drops all others.
    /// Otherwise a neighbour in the second network would get no reply from a published port. The host answers
    /// for all addresses, so these routes need no gateway. A kernel without policy routing refuses them.
    fn route_by_source(&mut self, nics: &[(i32, NicAddresses)]) {
        let mut messages = vec![];
        for ((index, nic), table) in nics.iter().zip(TABLES).filter(|_| nics.len() > 1) {
            messages.extend(nic.addresses.iter().map(|(address, _)| Message::rule(*address, table)));
            // The main table is right for the nic with the default route, except for the other subnets.
            let others = nics.iter().filter(|(other, _)| other != index);
            for &(address, prefix) in others.flat_map(|(_, other)| &other.addresses) {
                let prefix = if nic.gateways.is_empty() { 0 } else { prefix };
                messages.push(Message::link_route(*index, table, address, prefix));
            }
        }
        let refused: Vec<_> = messages.iter().filter_map(|message| self.0.request(message).err()).collect();
        if let Some(error) = refused.first() {
            console::line(&format!("cannot route packets by their source address: {error}"));
        }
    }

    /// Gives an interface its addresses and routes, and brings it up. A refused IPv6 address or route is only
    /// reported on the console, because IPv6 can be disabled.
    fn give(&mut self, index: i32, nic: &NicAddresses) -> Result<(), NetworkError> {
        let NicAddresses { mac, mtu, .. } = nic;
        for &(address, prefix) in &nic.addresses {
            let what = || format!("cannot give {mac} the address {address}/{prefix}");
            tolerate(address, self.ask(what, &Message::address(index, address, prefix)))?;
        }
        let what = || format!("cannot bring up {mac} with an MTU of {mtu}");
        self.ask(what, &Message::up(index, Some(*mtu)))?;
        for &gateway in &nic.gateways {
            let on_link = !nic.addresses.iter().any(|(address, prefix)| contains(*address, *prefix, gateway));
            let message = Message::default_route(index, gateway, on_link);
            let added = self.ask(|| format!("cannot add a default route via {gateway}"), &message);
            tolerate(gateway, added)?;
        }
        Ok(())
    }
}

fn tolerate(address: IpAddr, result: Result<(), NetworkError>) -> Result<(), NetworkError> {
    match result {
        Err(refused) if address.is_ipv6() => {
            console::line(&console::chain(&refused));
            Ok(())
        }
        result => result,
    }
}

/// True if `other` begins with the same `prefix` bits as `address`.
fn contains(address: IpAddr, prefix: u8, other: IpAddr) -> bool {
    let common = match (address, other) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return false,
    };
    common >= u32::from(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_that_refuses_ipv6_still_has_its_ipv4_address() {
        // The minimum MTU of IPv6 is 1280.
        let nic: NicAddresses = serde_json::from_str(
            r#"{"mac":"52:54:00:00:00:01","addresses":[["fd00::5",64],["10.9.8.7",24]],"gateways":["fd00::1"],"mtu":1000}"#,
        )
        .unwrap();
        let in_own_network = || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).ok()?;
            let mut settings = Settings::open().unwrap();
            for _ in 0..2 {
                settings.give(LOOPBACK, &nic).unwrap();
            }
            std::fs::read_to_string("/proc/thread-self/net/fib_trie").ok()
        };
        match std::thread::scope(|scope| scope.spawn(in_own_network).join().unwrap()) {
            Some(addresses) => assert!(addresses.contains("10.9.8.7"), "{addresses}"),
            None => blixard_needs::missing("root with namespaces"),
        }
    }

    #[test]
    fn a_gateway_is_on_the_link_by_prefix_only() {
        let inside = |a: &str, p, b: &str| contains(a.parse().unwrap(), p, b.parse().unwrap());
        assert!(inside("10.0.0.5", 24, "10.0.0.1"));
        assert!(!inside("10.0.0.5", 32, "10.0.0.1"));
        assert!(inside("10.0.0.5", 0, "192.0.2.1"));
        assert!(inside("fd00::5", 64, "fd00::1"));
        assert!(!inside("fd00::5", 64, "10.0.0.1"));
    }
}
