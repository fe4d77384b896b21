//! Named volumes: disks that belong to no VM and outlive those that mount them.
//!
//! ```text
//! volumes/ID     the volume, beside those of VMs
//! named/ID.json  its record: it was complete, so from now on it is lost if it is missing
//! ```
//!
//! * [`work`]: carries out the steps that [`volume_steps`](crate::volume_steps) derives, each volume in a
//!   thread of its own while it has steps
//! * [`copying`]: copies volumes as they are at one moment, also while a VM writes to them
//! * [`capture`]: copies volumes for backups; `segments`: the copy of one, with only what has changed
//! * [`attach`]: opens volumes for VMs, and keeps others from writing to them
//! * [`incoming`]: creates and deletes the disks that a move fills
//! * [`stored`]: the steps for volumes on storages
//! * [`shared`]: mounts shared volumes; `record`: writes the records

use blixard_agent_api::VmPlan;
use blixard_vmm_api::VmId;

use crate::host::named::NAMED_EPOCH;
use crate::host::{Core, Host};
use crate::volume_steps::{Known, Next, Step, next};

pub mod attach;
pub mod capture;
pub mod copying;
pub mod incoming;
mod record;
mod segments;
pub mod shared;
pub mod stored;
pub mod work;

impl Core {
    /// What to do next for a named volume.
    fn next_for_volume(&self, host: &Host, id: VmId) -> Next {
        let Some(volume) = self.named.volumes.get(&id) else { return Next::Nothing };
        if self.waits_for_vm(id) {
            return Next::Nothing;
        }
        if self.waits_for_copy(id) && volume.plan.is_some() {
            return Next::Wait;
        }
        let known = volume.known();
        // Searching the kept disks takes time, so this is done only if the result matters.
        let missing = known.plan.filter(|_| known.size_bytes.is_none());
        let kept = missing.is_some_and(|plan| host.kept.has_volume_of(id, NAMED_EPOCH, &plan.project));
        match next(Known { kept, removed: self.removed.contains(&id), role: self.moves.role(id), ..known }) {
            // The saved memory of a VM fits the disk only as it is.
            Next::Step(Step::Grow | Step::Remove | Step::Keep) if self.holder_of(id).is_some() => Next::Wait,
            next => next,
        }
    }

    /// Has the VMs checked that have one of these volumes.
    fn check_users_of(&mut self, volumes: &[VmId]) {
        let has = |plan: &VmPlan| plan.mounts.iter().any(|mount| volumes.contains(&mount.volume.untyped()));
        let users: Vec<VmId> = self.planned.values().filter(|plan| has(plan)).map(|plan| plan.vm).collect();
        self.dirty.extend(users.into_iter().chain(volumes.iter().copied()));
    }
}
