//! What the agent knows about volumes on storages. It has no record of them, and asks Ceph after each start.

use std::os::fd::OwnedFd;

use blixard_rbd_api::Image;

use crate::volume_steps::OnStorage;

/// The part of a named volume that concerns storages. It is empty for a local volume.
#[derive(Debug, Default)]
pub struct Stored {
    /// Its image according to the plan.
    pub planned: Option<Image>,
    /// The plan says that a user removed it.
    pub removed: bool,
    /// This agent has deleted that image.
    pub deleted: bool,
    /// The image that the agent has looked for, and that the size of the volume is about.
    pub found: Option<Image>,
    /// The plan has it in an incoming move, so another host still has the image.
    pub standby: bool,
    /// The same was true when the agent looked for the image.
    pub found_standby: bool,
    /// That image was missing, and the agent has to look again.
    pub outdated: bool,
    /// A VM waits for it to be mapped.
    pub wanted: bool,
    /// Keeps it mapped until that VM is launched.
    pub device: Option<OwnedFd>,
}

impl Stored {
    /// Whether the volume is or was on a storage.
    pub fn is_used(&self) -> bool {
        self.planned.is_some() || self.found.is_some()
    }

    /// Whether the agent has looked for the planned image, or the volume is local.
    pub fn is_current(&self) -> bool {
        self.planned == self.found
            && !self.outdated
            && (self.found.is_none() || self.standby == self.found_standby)
    }

    /// What the next step follows from.
    pub fn known(&self) -> OnStorage {
        OnStorage {
            planned: self.planned.is_some(),
            found: self.found.is_some().then(|| self.is_current()),
            to_delete: self.removed && !self.deleted,
            to_map: self.wanted && self.device.is_none(),
        }
    }

    /// No VM waits for it any more.
    pub fn unwant(&mut self) {
        (self.wanted, self.device) = (false, None);
    }
}
