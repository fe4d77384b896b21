//! Holds pool addresses in the LAN. The packet filter leads them to their VMs and services.
//!
//! Each address has a macvlan device, so that the kernel announces it. Its lifetime ends before the lease of
//! the host, so the kernel removes it even if netd hangs.

mod device;
mod lifetime;
mod reverse;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use blixard_netd_api::routing::{AddressLease, HeldAddresses, Key};
use blixard_util::errors::chain;

use crate::error::ChangeError;
use crate::interface::{Address, Link, LinkError};
use crate::link::Links;
use crate::mesh::Marks;
use crate::{check, sysctl};

/// Least time between two renewals. Updates about other entries may be far more frequent.
const RENEW_PAUSE: Duration = Duration::from_millis(250);
/// How long another computer that has an address may take to say so.
const ANSWER_TIME: Duration = Duration::from_millis(100);
/// Pause before an address with a problem is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// For this time each renewal repeats the announcement of a new address, which may have been lost.
const ANNOUNCE_TIME: Duration = Duration::from_secs(3);

/// Most devices that are added or removed between two renewals. Each may take tens of milliseconds.
const BATCH_MAX: usize = 16;

const NO_LINK: &str = "the interface of this host in that LAN is down; check its link";

/// The pool addresses of this host.
#[derive(Default)]
pub struct Lan {
    marks: Marks,
    /// Its own connection, so that a renewal does not wait for requests about nics.
    links: Option<Links>,
    /// When the kernel was last brought up to date, and with which addresses. Absent after a failure.
    last: Option<(Instant, BTreeSet<IpAddr>)>,
    /// What the kernel has.
    held: HeldAddresses,
    /// A device outlasts the lifetime of its address, so that connections continue with the next lease.
    devices: BTreeMap<IpAddr, Link>,
    /// When each address was last added, or why that has failed.
    attempts: BTreeMap<IpAddr, (Instant, Option<String>)>,
}

impl Lan {
    pub fn new(marks: Marks) -> Self {
        Self { marks, ..Self::default() }
    }

    /// Renews the `wanted` addresses that the kernel has, and removes all others. Returns those that can be
    /// added once the packet filter translates them.
    pub fn prepare(&mut self, wanted: BTreeSet<IpAddr>, lease: AddressLease) -> Vec<IpAddr> {
        let same = self.last.as_ref().filter(|(_, known)| *known == wanted).map(|(at, _)| *at);
        if same.is_some_and(|at| wanted.is_empty() || at.elapsed() < RENEW_PAUSE) {
            return Vec::new();
        }
        self.attempts.retain(|address, _| wanted.contains(address));
        self.last = Some((Instant::now(), wanted.clone()));
        let free = self.with_links(|lan, links| {
            if same.is_none() {
                lan.remove_others(links, &wanted, lease)?;
            }
            let own = links.addresses()?;
            lan.renew_present(links, &own, &wanted, lease)?;
            let is_due = |address: &IpAddr| {
                let failed = lan.attempts.get(address).filter(|(_, problem)| problem.is_some());
                failed.is_none_or(|(at, _)| at.elapsed() >= RETRY_PAUSE) && lifetime::now(lease).is_some()
            };
            let missing =
                wanted.difference(&lan.held.present).copied().filter(is_due).take(BATCH_MAX).collect();
            let free = lan.find_free(links, &own, missing)?;
            // The addresses must be renewed even if this fails, because most hosts do not need it.
            if (same.is_none() || !free.is_empty())
                && let Err(error) = reverse::ensure(links, &mut lan.devices, lan.marks)
            {
                tracing::warn!(error = chain(&error), "a firewall may drop packets to IPv6 pool addresses");
            }
            Ok(free)
        });
        free.unwrap_or_default()
    }

    /// Whether the packet filter must translate an address. It must not touch that of another computer.
    pub fn is_ours(&self, address: IpAddr) -> bool {
        self.devices.contains_key(&address)
    }

    /// Adds addresses that [`Self::prepare`] has returned. Returns what the kernel has, if that is known.
    pub fn take(&mut self, free: &[IpAddr], lease: AddressLease) -> Option<HeldAddresses> {
        for address in free {
            self.attempts.remove(address);
            self.with_links(|lan, links| lan.renew(links, *address, lease));
        }
        let expire = self.held.expire && matches!(lease, AddressLease::Until(_));
        self.last.as_ref().map(|_| HeldAddresses { expire, present: self.held.present.clone() })
    }

    /// The addresses that do not work, and why.
    pub fn problems(&self) -> impl Iterator<Item = (Key, String)> {
        self.attempts
            .iter()
            .filter_map(|(address, (_, problem))| Some((Key::Address(*address), problem.clone()?)))
    }

    /// A failure of `work` is a problem of all addresses, and the connection is not used again.
    fn with_links<T>(&mut self, work: impl FnOnce(&mut Self, &Links) -> Result<T, LinkError>) -> Option<T> {
        let links = self.links.take().map_or_else(Links::connect, Ok);
        match links.and_then(|links| Ok((work(self, &links)?, links))) {
            Ok((result, links)) => {
                self.links = Some(links);
                Some(result)
            }
            Err(error) => {
                self.last.take()?.1.into_iter().for_each(|address| self.fail(address, chain(&error)));
                None
            }
        }
    }

    fn fail(&mut self, address: IpAddr, problem: String) {
        if self.attempts.get(&address).and_then(|(_, known)| known.as_ref()) != Some(&problem) {
            tracing::warn!(%address, problem, "cannot hold a pool address");
        }
        self.attempts.insert(address, (Instant::now(), Some(problem)));
    }

    fn remove_others(
        &mut self,
        links: &Links,
        wanted: &BTreeSet<IpAddr>,
        lease: AddressLease,
    ) -> Result<(), LinkError> {
        let names: BTreeSet<String> = wanted.iter().copied().map(device::name).collect();
        let mut others = links.list()?;
        others.retain(|link| device::is_name(&link.name) && !names.contains(&link.name));
        for batch in others.chunks(BATCH_MAX) {
            self.renew_present(links, &links.addresses()?, wanted, lease)?;
            batch.iter().try_for_each(|old| links.remove(old.index, &old.name))?;
        }
        self.devices.retain(|address, _| wanted.contains(address));
        Ok(())
    }

    fn renew_present(
        &mut self,
        links: &Links,
        own: &[Address],
        wanted: &BTreeSet<IpAddr>,
        lease: AddressLease,
    ) -> Result<(), LinkError> {
        let own: BTreeSet<(u32, IpAddr)> = own.iter().map(|it| (it.index, it.subnet.gateway)).collect();
        self.held =
            HeldAddresses { present: BTreeSet::new(), expire: matches!(lease, AddressLease::Until(_)) };
        for &address in wanted {
            let found = links.find(&device::name(address))?;
            self.devices.remove(&address);
            let Some(device) = found else { continue };
            if !device.is_up {
                links.remove(device.index, &device.name)?;
                continue;
            }
            let is_present = own.contains(&(device.index, address));
            self.devices.insert(address, device);
            if is_present {
                self.held.present.insert(address);
                self.renew(links, address, lease)?;
            }
        }
        Ok(())
    }

    fn renew(&mut self, links: &Links, address: IpAddr, lease: AddressLease) -> Result<(), LinkError> {
        let (Some(device), Some(seconds)) = (self.devices.get(&address), lifetime::now(lease)) else {
            self.held.expire = false;
            return Ok(());
        };
        match links.lease_address(device, address, seconds) {
            // The other addresses must still be renewed.
            Err(error @ LinkError::Refused { .. }) => {
                self.held.expire = false;
                self.fail(address, chain(&error));
                return Ok(());
            }
            result => result?,
        }
        self.held.present.insert(address);
        if !links.has_carrier(device.index)? {
            self.fail(address, NO_LINK.to_owned());
            return Ok(());
        }
        let (since, problem) = self.attempts.entry(address).or_insert((Instant::now(), None));
        *problem = None;
        if since.elapsed() < ANNOUNCE_TIME { links.announce(device) } else { Ok(()) }
    }

    /// Returns the addresses for which no other computer answers. Only they have a device afterwards.
    fn find_free(
        &mut self,
        links: &Links,
        own: &[Address],
        missing: Vec<IpAddr>,
    ) -> Result<Vec<IpAddr>, LinkError> {
        let asked: Vec<_> = missing.into_iter().map(|address| (address, ask(links, own, address))).collect();
        let (mut answers, mut free) = (BTreeMap::new(), Vec::new());
        if asked.iter().any(|(_, uplink)| uplink.is_ok()) {
            std::thread::sleep(ANSWER_TIME);
            answers = links.answers()?;
        }
        for (address, uplink) in asked {
            self.devices.remove(&address).map_or(Ok(()), |old| links.remove(old.index, &old.name))?;
            let device = uplink.and_then(|uplink| match answers.get(&(uplink, address)) {
                Some(mac) => Err(ChangeError::Conflict(format!(
                    "the computer {mac} in the LAN has {address}; take it from there, or out of the pool"
                ))),
                None => create(links, uplink, address),
            });
            match device {
                Ok(device) => {
                    self.devices.insert(address, device);
                    free.push(address);
                }
                Err(error) => self.fail(address, chain(&error)),
            }
        }
        Ok(free)
    }
}

/// Asks the LAN of an address whether it is taken. Returns the interface of this host in that LAN.
fn ask(links: &Links, own: &[Address], address: IpAddr) -> Result<u32, ChangeError> {
    let lan = own.iter().filter(|it| it.subnet.contains(address)).max_by_key(|it| it.subnet.prefix);
    let problem = match lan {
        None => format!(
            "this host is not in the LAN of {address}; give it an address in that subnet, or use another host"
        ),
        Some(lan)
            if check::edge(lan.subnet, address) || own.iter().any(|it| it.subnet.gateway == address) =>
        {
            format!("{address} belongs to this host or to the subnet itself; take it out of the pool")
        }
        Some(lan) if !links.has_carrier(lan.index)? => NO_LINK.to_owned(),
        Some(lan) => return Ok(links.ask_for(lan.index, address).map(|()| lan.index)?),
    };
    Err(ChangeError::Conflict(problem))
}

fn create(links: &Links, uplink: u32, address: IpAddr) -> Result<Link, ChangeError> {
    let device = links.add_macvlan(&device::name(address), uplink)?;
    sysctl::hold_pool_address(&device.name, address.is_ipv6())?;
    links.up(device.index, &device.name)?;
    Ok(device)
}
