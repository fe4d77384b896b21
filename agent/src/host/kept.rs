//! The list of kept disks. `kept.rs` keeps and deletes them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use blixard_agent_api::{Epoch, KeptDisk, Problem, ProblemKind, ProjectName, ProjectStr};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::named::NAMED_EPOCH;
use crate::error::refused;
use crate::record::projects_differ;

/// Maximum number of kept disks in a report.
const LISTED_MAX: usize = 1000;
/// Maximum number of disks that a problem names.
const NAMED_MAX: usize = 10;

/// The state of a kept disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// It is being kept, and may still have the identity of its VM.
    Arriving,
    /// It is here.
    Here,
    /// It is being deleted or attached to a VM.
    Leaving,
}

/// The kept disks of this host.
#[derive(Debug, Default)]
pub struct Kept {
    /// Locked only briefly. Never lock the host's state while holding this lock.
    disks: Mutex<BTreeMap<VmId, (KeptDisk, State)>>,
}

impl Kept {
    /// Locks the list.
    pub fn disks(&self) -> MutexGuard<'_, BTreeMap<VmId, (KeptDisk, State)>> {
        ignore_poison(self.disks.lock())
    }

    /// The kept disks for the report: the newest ones, oldest first. If there are too many, each project
    /// has an equal share, so that none hides the others.
    pub fn list(&self) -> Vec<KeptDisk> {
        let disks = self.disks();
        let here = disks.values().filter(|(_, state)| *state != State::Arriving);
        let mut here: Vec<&KeptDisk> = here.map(|(disk, _)| disk).collect();
        here.sort_by_key(|disk| Reverse((disk.since_ms, disk.id)));
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        let mut ranked = Vec::with_capacity(here.len());
        for disk in here {
            let rank = counts.entry(&disk.project).or_default();
            *rank += 1;
            ranked.push((*rank, disk));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        let mut listed: Vec<KeptDisk> =
            ranked.into_iter().take(LISTED_MAX).map(|(_, disk)| disk.clone()).collect();
        listed.sort_by_key(|disk| (disk.since_ms, disk.id));
        listed
    }

    /// Lists a disk that has no record. Nothing is written or renamed, because the records may come back,
    /// for example when the state folder is mounted again.
    pub fn add_stray(&self, id: VmId, size_bytes: u64, now_ms: u64) {
        let disk = KeptDisk {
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
            diverged: false,
            shared: false,
        };
        self.disks().insert(id, (disk, State::Here));
    }

    /// The problem to report while there are disks without a record.
    pub fn problem(&self) -> Option<String> {
        let disks = self.disks();
        let strays = disks.values().filter(|(disk, _)| disk.is_stray());
        let ids: Vec<String> = strays.take(NAMED_MAX).map(|(disk, _)| disk.id.to_string()).collect();
        (!ids.is_empty()).then(|| {
            format!("volumes that belong to no VM: {} (`blixard volume ls --kept` lists all)", ids.join(", "))
        })
    }

    /// Whether this is the identity of a kept disk.
    pub fn contains(&self, id: VmId) -> bool {
        self.disks().contains_key(&id)
    }

    /// The kept disks of a VM, without diverged ones, and those that a VM of another project left under
    /// the same id.
    fn of(&self, vm: VmId, project: &ProjectStr) -> Vec<KeptDisk> {
        let disks = self.disks();
        let of_it = disks.values().filter(|(disk, state)| {
            (disk.vm, *state) == (vm, State::Here)
                && !disk.diverged
                && !projects_differ(&disk.project, project)
        });
        of_it.map(|(disk, _)| disk.clone()).collect()
    }

    /// Whether a disk of this placement is kept here.
    pub fn has_volume_of(&self, vm: VmId, epoch: Epoch, project: &ProjectStr) -> bool {
        self.newest_of(vm, epoch, project).is_some()
    }

    /// The newest kept disk of a VM, from whatever placement.
    pub fn last_of(&self, vm: VmId, project: &ProjectStr) -> Option<VmId> {
        let of_it = self.of(vm, project).into_iter();
        of_it.max_by_key(|disk| (disk.epoch, disk.since_ms)).map(|disk| disk.id)
    }

    /// The newest kept disk of a placement.
    pub fn newest_of(&self, vm: VmId, epoch: Epoch, project: &ProjectStr) -> Option<VmId> {
        let of_it = self.of(vm, project).into_iter().filter(|disk| disk.epoch == epoch);
        of_it.max_by_key(|disk| disk.since_ms).map(|disk| disk.id)
    }

    /// Whether this kept disk was a shared one.
    pub fn is_shared(&self, id: VmId) -> bool {
        self.disks().get(&id).is_some_and(|(disk, _)| disk.shared)
    }

    /// Reserves a kept disk for deleting or attaching it, so that no other thread does either.
    ///
    /// # Errors
    /// There is none, or another thread has reserved it.
    pub fn reserve(&self, id: VmId) -> Result<KeptDisk, Problem> {
        match self.disks().get_mut(&id) {
            Some((disk, state @ State::Here)) => {
                *state = State::Leaving;
                Ok(disk.clone())
            }
            Some((_, State::Leaving)) => {
                Err(refused(ProblemKind::NotNow, format!("the volume {id} is being deleted or attached")))
            }
            _ => Err(refused(ProblemKind::NotFound, format!("this host has no kept volume {id}"))),
        }
    }

    /// Changes the state of a kept disk, if it is still here.
    pub fn set(&self, id: VmId, state: State) {
        if let Some((_, now)) = self.disks().get_mut(&id) {
            *now = state;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Kept disks with the numbers from 1 on as ids and times.
    fn kept(count: u32) -> Kept {
        let kept = Kept::default();
        (1..=count).for_each(|number| kept.add_stray(VmId::from_u128(number.into()), 1, number.into()));
        kept
    }

    #[test]
    fn a_report_has_the_newest_volumes_and_no_project_hides_those_of_another() {
        let (kept, id) = (kept(2000), VmId::from_u128);
        kept.disks().get_mut(&id(1)).unwrap().0.project = "bank".into();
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
