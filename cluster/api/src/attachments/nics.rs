//! The nics that a VM has.

use super::Attachments;
use crate::nic::{DEFAULT_NETWORK, NO_NETWORK, Nic};
use crate::vm::VmSpec;

impl Attachments {
    /// All nics of a VM with these attachments.
    pub fn nics(&self, spec: &VmSpec) -> Vec<Nic> {
        let network = spec.network.as_deref().unwrap_or(DEFAULT_NETWORK);
        if network == NO_NETWORK {
            return Vec::new();
        }
        let first =
            Nic { address: self.address, mac: self.mac, aliases: self.aliases.clone(), ..Nic::of(network) };
        std::iter::once(first).chain(self.more_nics.iter().cloned()).collect()
    }

    /// Replaces all nics.
    pub fn set_nics(&mut self, spec: &mut VmSpec, nics: Vec<Nic>) {
        let mut nics = nics.into_iter();
        let Nic { network, address, mac, aliases } = nics.next().unwrap_or_else(|| Nic::of(NO_NETWORK));
        if spec.network.as_deref().unwrap_or(DEFAULT_NETWORK) != network {
            spec.network = Some(network);
        }
        (self.address, self.mac, self.aliases) = (address, mac, aliases);
        self.more_nics = nics.collect();
    }

    /// Removes the aliases and the fixed addresses of all nics, for a VM that runs beside the original.
    pub fn forget_identity(&mut self) {
        (self.address, self.mac, self.aliases) = (None, None, Vec::new());
        self.more_nics.iter_mut().for_each(|nic| *nic = Nic::of(&nic.network));
    }
}
