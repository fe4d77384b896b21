//! Outbound rules of nics, in a table that exists only while a nic has some.
//!
//! Neither a rule nor an answer of a name server opens what netd's other tables forbid, with one exception: a
//! rule may open the host to an internal network.

mod alias;
mod backstop;
mod limits;
mod read;
mod rules;
mod surroundings;

use std::cell::{Cell, RefMut};
use std::collections::BTreeMap;
use std::hash::RandomState;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use blixard_netd_api::{NicId, NicSpec};
use blixard_util::errors::chain;
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::outbound::{Admission, Outbound};

use self::backstop::Backstop;
pub use self::limits::Learned;
use self::limits::Limits;
use crate::error::ChangeError;
use crate::interface::Link;
use crate::mesh::refused;
use crate::table::Item;
use crate::{Node, ingress, nft};

const TABLE: &str = "blixard_outbound";
/// Time between two looks for addresses that have expired.
const EXPIRY_PAUSE: Duration = Duration::from_secs(30);

/// The nics that have rules.
#[derive(Debug, Default)]
pub struct Limited {
    nics: BTreeMap<NicId, Limits>,
    backstop: Backstop,
    /// Whether those of an earlier netd are among them.
    is_resumed: bool,
    /// Whether the table has the subnets of the host.
    has_lan: Cell<bool>,
    hasher: RandomState,
}

/// Nics that have changed, each with those of its addresses that have.
type Changed = Vec<(NicId, Vec<IpAddr>)>;

impl Node {
    /// Lets all nics of a VM reach the addresses of an allowed name.
    ///
    /// # Errors
    /// No rule of the VM allows the name, or the error of nft.
    pub fn admit(&self, admission: &Admission) -> Result<(), ChangeError> {
        let (mut limited, now) = (self.resume_outbound()?, seconds(SystemTime::now()));
        let nics = limited.nics.range_mut(NicId::new(admission.vm, 0)..=NicId::new(admission.vm, 9));
        let changed: Changed =
            nics.filter_map(|(id, limits)| Some((id.clone(), limits.admit(admission, now)?))).collect();
        if changed.is_empty() {
            return Err(ChangeError::Invalid(format!("no rule of the VM {} allows this name", admission.vm)));
        }
        self.write_outbound(&limited, changed)
    }

    /// The addresses that a nic has been admitted to.
    pub(crate) fn admitted(&self, id: &NicId) -> Result<BTreeMap<IpAddr, Learned>, ChangeError> {
        Ok(self.resume_outbound()?.nics.get(id).map(|limits| limits.learned.clone()).unwrap_or_default())
    }

    /// Takes over the addresses that nics were admitted to on another host.
    pub(crate) fn adopt_admitted(&self, all: Vec<(NicId, IpAddr, Learned)>) -> Result<(), ChangeError> {
        let (mut limited, now) = (self.resume_outbound()?, seconds(SystemTime::now()));
        let mut changed: BTreeMap<NicId, Vec<IpAddr>> = BTreeMap::new();
        for (id, address, learned) in all {
            if limited.nics.get_mut(&id).is_some_and(|limits| limits.adopt(address, &learned, now)) {
                changed.entry(id).or_default().push(address);
            }
        }
        if changed.is_empty() { Ok(()) } else { self.write_outbound(&limited, changed.into_iter().collect()) }
    }

    /// Ends the admissions whose time is over. Established connections continue.
    ///
    /// # Errors
    /// The error of nft.
    pub fn expire_admissions(&self, now: SystemTime) -> Result<(), ChangeError> {
        // On a host without rules, the first requests must not wait for nft.
        if !self.limited.borrow().is_resumed && self.links.limited()?.is_empty() {
            return Ok(());
        }
        let mut limited = self.resume_outbound()?;
        let all = limited.nics.iter_mut().map(|(id, limits)| (id.clone(), limits.expire(seconds(now))));
        let changed: Changed = all.filter(|(_, expired)| !expired.is_empty()).collect();
        if changed.is_empty() { Ok(()) } else { self.write_outbound(&limited, changed) }
    }

    /// Restores the IPsec policies of nics with rules, if another program has removed them.
    ///
    /// # Errors
    /// The kernel's refusal.
    pub fn repair_policies(&self) -> Result<(), ChangeError> {
        Ok(self.limited.borrow().backstop.repair().map_err(refused("restore the IPsec policies of nics"))?)
    }

    /// Gives a nic its rules.
    pub(crate) fn limit_nic(&self, spec: &NicSpec, link: &Link) -> Result<(), ChangeError> {
        if !spec.outbound.is_open() || self.resume_outbound()?.nics.contains_key(&spec.id) {
            if spec.outbound.is_open() {
                ingress::admit_all(link.index).map_err(refused("remove the tc filter of a nic"))?;
            }
            self.set_outbound(&spec.id, &spec.outbound)?;
            self.links.set_limited(link, !spec.outbound.is_open())?;
        }
        Ok(())
    }

    /// Has a nic with rules reach nothing while their table is missing. The rules work without that.
    pub(crate) fn ensure_backstop(&self, spec: &NicSpec, link: &Link) {
        let backstop = &mut self.limited.borrow_mut().backstop;
        if !spec.outbound.is_open()
            && let Err(error) = backstop.close(&spec.id, link.index, &spec.addresses)
        {
            tracing::warn!(
                nic = %spec.id,
                %error,
                "a flush of nftables would lift the outbound rules of this nic; install the kernel modules \
                 xfrm_user, sch_ingress and cls_bpf"
            );
        }
    }

    /// Replaces the rules of a nic in the table.
    pub(crate) fn set_outbound(&self, id: &NicId, rules: &Outbound) -> Result<(), ChangeError> {
        let mut limited = self.resume_outbound()?;
        if rules.is_open() && !limited.nics.contains_key(id) {
            return Ok(());
        }
        if rules.is_open() {
            limited.backstop.open(id).map_err(refused("remove the IPsec policies of a nic"))?;
        }
        let addresses = limited.nics.entry(id.clone()).or_default().set_rules(rules);
        self.write_outbound(&limited, vec![(id.clone(), addresses)])?;
        // After a failure the nic stays listed, so that the next request writes again.
        if rules.is_open() {
            limited.nics.remove(id);
        }
        Ok(())
    }

    /// Takes over the table of an earlier netd, once. A nic that has lost its rules reaches nothing until the
    /// agent ensures it.
    pub(crate) fn resume_outbound(&self) -> Result<RefMut<'_, Limited>, ChangeError> {
        let mut limited = self.limited.borrow_mut();
        if limited.is_resumed {
            return Ok(limited);
        }
        let listing = nft::list(&["table", "inet", TABLE])?;
        let mut found = listing.as_ref().map(read::nics).unwrap_or_default();
        let mut changed = Changed::new();
        let taps = self.links.limited()?;
        if let Err(error) = limited.backstop.resume(&taps) {
            tracing::warn!(%error, "cannot take over the IPsec policies of nics with outbound rules");
        }
        for id in taps.into_keys() {
            let rules = Outbound { project: Some(Vec::new()), own: None, isolated: true };
            let limits = found.remove(&id).unwrap_or(Limits { rules, learned: BTreeMap::new() });
            changed.push((id.clone(), limits.learned.keys().copied().collect()));
            limited.nics.insert(id, limits);
        }
        limited.is_resumed = true;
        if listing.is_some() || !changed.is_empty() {
            self.write_with(&limited, changed, listing.as_ref().map(read::surroundings))?;
        }
        Ok(limited)
    }

    fn write_outbound(&self, limited: &Limited, changed: Changed) -> Result<(), ChangeError> {
        self.write_with(limited, changed, None)
    }

    /// `earlier` are the surroundings that an earlier netd knew. They hold until the routing arrives.
    fn write_with(
        &self,
        limited: &Limited,
        changed: Changed,
        earlier: Option<Vec<Item>>,
    ) -> Result<(), ChangeError> {
        let is_needed = limited.nics.values().any(|limits| !limits.rules.is_open());
        // From then on, notifications keep it current.
        let lan = (is_needed && !limited.has_lan.get()).then(|| self.lan()).transpose()?;
        limited.has_lan.set(is_needed);
        Ok(self.filter.edit(TABLE, |table| {
            if let Some(lan) = lan {
                table.put("lan", [lan]);
            }
            if let Some(earlier) = earlier {
                table.put(surroundings::EARLIER, earlier);
            }
            table.define(if is_needed { rules::definition(self.marks) } else { String::new() });
            for (id, addresses) in changed {
                let Some(limits) = limited.nics.get(&id) else { continue };
                table.put(id.interface(), rules::of_nic(&id, &limits.rules, &limited.hasher));
                for address in addresses {
                    table.put(&format!("{id} {address}"), rules::of_address(&id, limits, address));
                }
            }
        })?)
    }
}

/// Starts a thread that takes over the table at once, and then lets addresses expire and repairs the IPsec
/// policies. Timeouts of nftables would begin again whenever the table is repaired.
pub fn keep(node: &Arc<Mutex<Node>>) {
    let node = Arc::clone(node);
    let started = std::thread::Builder::new().name("outbound".into()).spawn(move || {
        loop {
            let expired = ignore_poison(node.lock()).expire_admissions(SystemTime::now());
            let repaired = ignore_poison(node.lock()).repair_policies();
            if let Err(error) = expired.and(repaired) {
                tracing::warn!(error = chain(&error), "cannot update the outbound rules");
            }
            std::thread::sleep(EXPIRY_PAUSE);
        }
    });
    if let Err(error) = started {
        tracing::warn!(%error, "cannot start the thread that lets the addresses of names expire");
    }
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs())
}
