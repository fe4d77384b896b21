//! The list of kept volumes. `kept.rs` keeps and deletes them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use blixard_agent_api::{Epoch, KeptVolume, Problem, ProblemKind, ProjectName, ProjectStr};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::named::NAMED_EPOCH;
use crate::error::refused;
use crate::record::projects_differ;

/// Maximum number of kept volumes in a report.
const LISTED_MAX: usize = 1000;
/// Maximum number of volumes that a problem names.
const NAMED_MAX: usize = 10;

/// The state of a kept volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// It is being kept, and may still have the identity of its VM.
    Arriving,
    /// It is here.
    Here,
    /// It is being deleted or attached to a VM.
    Leaving,
}

/// The kept volumes of this host.
#[derive(Debug, Default)]
pub struct Kept {
    /// Locked only briefly. Never lock the host's state while holding this lock.
    volumes: Mutex<BTreeMap<VmId, (KeptVolume, State)>>,
}

impl Kept {
    /// Locks the list.
    pub fn volumes(&self) -> MutexGuard<'_, BTreeMap<VmId, (KeptVolume, State)>> {
        ignore_poison(self.volumes.lock())
    }

    /// The kept volumes for the report: the newest ones, oldest first. If there are too many, each project
    /// has an equal share, so that none hides the others.
    pub fn list(&self) -> Vec<KeptVolume> {
        let volumes = self.volumes();
        let here = volumes.values().filter(|(_, state)| *state != State::Arriving);
        let mut here: Vec<&KeptVolume> = here.map(|(volume, _)| volume).collect();
        here.sort_by_key(|volume| Reverse((volume.since_ms, volume.id)));
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut ranked = Vec::with_capacity(here.len());
        for volume in here {
            let rank = counts.entry(&volume.project).or_default();
            *rank += 1;
            ranked.push((*rank, volume));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        let mut listed: Vec<KeptVolume> =
            ranked.into_iter().take(LISTED_MAX).map(|(_, volume)| volume.clone()).collect();
        listed.sort_by_key(|volume| (volume.since_ms, volume.id));
        listed
    }

    /// Lists a volume that has no record. Nothing is written or renamed, because the records may come back,
    /// for example when the state folder is mounted again.
    pub fn add_stray(&self, id: VmId, size_bytes: u64, now_ms: u64) {
        let volume = KeptVolume {
            id,
            vm: id,
            name: String::new(),
            project: ProjectName::default(),
            // It may have been a named volume, so an operator can adopt it.
            epoch: NAMED_EPOCH,
            size_bytes,
            since_ms: now_ms,
            went_back: false,
            image: None,
            vm_removed: false,
            shared: false,
        };
        self.volumes().insert(id, (volume, State::Here));
    }

    /// The problem to report while there are volumes without a record.
    pub fn problem(&self) -> Option<String> {
        let volumes = self.volumes();
        let strays = volumes.values().filter(|(volume, _)| volume.is_stray());
        let ids: Vec<String> = strays.take(NAMED_MAX).map(|(volume, _)| volume.id.to_string()).collect();
        (!ids.is_empty()).then(|| {
            format!("volumes that belong to no VM: {} (`blixard volume ls --kept` lists all)", ids.join(", "))
        })
    }

    /// Whether this is the identity of a kept volume.
    pub fn contains(&self, id: VmId) -> bool {
        self.volumes().contains_key(&id)
    }

    /// The kept volumes of a VM, without those that a VM of another project left under the same id.
    fn of(&self, vm: VmId, project: &ProjectStr) -> Vec<KeptVolume> {
        let volumes = self.volumes();
        let of_it = volumes.values().filter(|(volume, state)| {
            (volume.vm, *state) == (vm, State::Here) && !projects_differ(&volume.project, project)
        });
        of_it.map(|(volume, _)| volume.clone()).collect()
    }

    /// Whether a volume of this placement is kept here.
    pub fn has_volume_of(&self, vm: VmId, epoch: Epoch, project: &ProjectStr) -> bool {
        self.newest_of(vm, epoch, project).is_some()
    }

    /// The newest kept volume of a VM, from whatever placement.
    pub fn last_of(&self, vm: VmId, project: &ProjectStr) -> Option<VmId> {
        let of_it = self.of(vm, project).into_iter();
        of_it.max_by_key(|volume| (volume.epoch, volume.since_ms)).map(|volume| volume.id)
    }

    /// The newest kept volume of a placement.
    pub fn newest_of(&self, vm: VmId, epoch: Epoch, project: &ProjectStr) -> Option<VmId> {
        let of_it = self.of(vm, project).into_iter().filter(|volume| volume.epoch == epoch);
        of_it.max_by_key(|volume| volume.since_ms).map(|volume| volume.id)
    }

    /// Whether this kept volume was a shared one.
    pub fn is_shared(&self, id: VmId) -> bool {
        self.volumes().get(&id).is_some_and(|(volume, _)| volume.shared)
    }

    /// Reserves a kept volume for deleting or attaching it, so that no other thread does either.
    ///
    /// # Errors
    /// There is none, or another thread has reserved it.
    pub fn reserve(&self, id: VmId) -> Result<KeptVolume, Problem> {
        match self.volumes().get_mut(&id) {
            Some((volume, state @ State::Here)) => {
                *state = State::Leaving;
                Ok(volume.clone())
            }
            Some((_, State::Leaving)) => {
                Err(refused(ProblemKind::NotNow, format!("the volume {id} is being deleted or attached")))
            }
            _ => Err(refused(ProblemKind::NotFound, format!("this host has no kept volume {id}"))),
        }
    }

    /// Changes the state of a kept volume, if it is still here.
    pub fn set(&self, id: VmId, state: State) {
        if let Some((_, now)) = self.volumes().get_mut(&id) {
            *now = state;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Kept volumes with the numbers from 1 on as ids and times.
    fn kept(count: u32) -> Kept {
        let kept = Kept::default();
        (1..=count).for_each(|number| kept.add_stray(VmId::from_u128(number.into()), 1, number.into()));
        kept
    }

    #[test]
    fn a_report_has_the_newest_volumes_and_no_project_hides_those_of_another() {
        let (kept, id) = (kept(2000), VmId::from_u128);
        kept.volumes().get_mut(&id(1)).unwrap().0.project = "bank".into();
        let listed = kept.list();
        assert_eq!((listed.len(), listed[0].id, listed.last().unwrap().id), (LISTED_MAX, id(1), id(2000)));
    }

    #[test]
    fn a_volume_is_reserved_by_one_thread_at_a_time() {
        let kept = kept(1);
        let id = kept.reserve(VmId::from_u128(1)).unwrap().id;
        assert_eq!(kept.reserve(id).unwrap_err().kind, ProblemKind::NotNow);
        kept.set(id, State::Here);
        assert!(kept.reserve(id).is_ok());
    }
}
