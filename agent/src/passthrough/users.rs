//! Which VM had each device last. A reset does not erase a device, so a VM should get the same one again.
//!
//! Each device has a file with the id of that VM. Only the launch that has the device's group writes it.

use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_vmm_api::VmId;

use super::offer::Offer;
use crate::durable;

/// The folder with these files.
#[derive(Debug)]
pub struct Users(PathBuf);

impl Users {
    /// Those in the agent's state folder.
    pub fn new(state: &Path) -> Self {
        Self(state.join("devices"))
    }

    fn last(&self, offer: &Offer) -> Option<VmId> {
        fs::read_to_string(self.0.join(offer.addresses.first()?)).ok()?.parse().ok()
    }

    /// The order in which `vm` tries the offers: those that it had last, then those to which no VM will
    /// return, then those of the other VMs that are still on this host.
    pub fn order<'a>(&self, vm: VmId, offers: &'a [Offer], is_here: impl Fn(VmId) -> bool) -> Vec<&'a Offer> {
        let mut ordered: Vec<&Offer> = offers.iter().collect();
        ordered.sort_by_cached_key(|offer| match self.last(offer) {
            Some(user) if user == vm => 0_u8,
            Some(user) if is_here(user) => 2,
            _ => 1,
        });
        ordered
    }

    /// Records that `vm` gets a device.
    ///
    /// # Errors
    /// An I/O error.
    pub fn record(&self, vm: VmId, offer: &Offer) -> io::Result<()> {
        match offer.addresses.first() {
            Some(address) if self.last(offer) != Some(vm) => {
                durable::folder(&self.0)?;
                durable::replace(&self.0.join(address), vm.to_string().as_bytes())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_tries_its_own_device_first_and_that_of_a_stopped_vm_last() {
        let state = tempfile::tempdir().unwrap();
        let offers = [0, 1, 2, 3].map(|bus| Offer::parse(&format!("disk=0{bus}:00.0")).unwrap());
        let [stopped, removed, own] = [1, 2, 3].map(VmId::from_u128);
        for (vm, index) in [(own, 0), (stopped, 0), (removed, 1), (own, 3)] {
            Users::new(state.path()).record(vm, &offers[index]).unwrap();
        }
        let order = Users::new(state.path()).order(own, &offers, |vm| vm != removed);
        assert_eq!(order, [&offers[3], &offers[1], &offers[2], &offers[0]]);
    }
}
