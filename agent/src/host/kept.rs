//! The list of kept volumes: which there are, and which have to go first. `kept.rs` keeps and deletes them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use blixard_agent_api::{Epoch, KeptVolume, Problem, ProblemKind};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::named::NAMED_EPOCH;
use crate::error::refused;
use crate::record::projects_differ;

/// How long a volume that was replaced is kept, in milliseconds: seven days.
const KEPT_MS: u64 = 7 * 24 * 3600 * 1000;
/// How long a named volume is kept even if space is short, in milliseconds.
const RETURN_MS: u64 = 10 * 60 * 1000;
/// The beginning of 2025 in milliseconds of Unix time. If a volume was kept at an earlier time, the clock was
/// not set, and the volume's age is unknown.
const CLOCK_SET_MS: u64 = 1_735_689_600_000;
/// How long the clock must run without a jump before anything is deleted because of its age. A clock that is
/// wrong for a moment, as after a boot before the first reply of a time server, would make everything look
/// old.
const CLOCK_STEADY_MS: u64 = 3600 * 1000;
/// Larger changes of the clock count as a jump.
const CLOCK_STEP_MS: u64 = 60 * 1000;
/// Maximum number of kept volumes that expire.
const KEPT_MAX: usize = 10_000;
/// Maximum number of earlier disks that are kept of a VM that is restored repeatedly. More would take the
/// space of other VMs, whose kept volumes are deleted when space is short.
const RESTORED_MAX: usize = 3;
/// Maximum number of expiring disks of removed VMs with the same name. Each `compose down` adds one.
const REMOVED_MAX: usize = 3;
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
    /// Since when the clock has run without a jump: Unix time and CLOCK_BOOTTIME in milliseconds.
    steady_since: Mutex<Option<(u64, u64)>>,
}

impl Kept {
    /// Locks the list.
    pub fn volumes(&self) -> MutexGuard<'_, BTreeMap<VmId, (KeptVolume, State)>> {
        ignore_poison(self.volumes.lock())
    }

    /// The kept volumes for the report: the newest ones, oldest first. If there are too many, each project
    /// has an equal share for those that stay and for those that expire, so that none hides the others.
    pub fn list(&self) -> Vec<KeptVolume> {
        let volumes = self.volumes();
        let here = volumes.values().filter(|(_, state)| *state != State::Arriving);
        let mut here: Vec<&KeptVolume> = here.map(|(volume, _)| volume).collect();
        here.sort_by_key(|volume| Reverse((volume.since_ms, volume.id)));
        let mut counts: BTreeMap<(&str, bool), usize> = BTreeMap::new();
        let mut ranked = Vec::with_capacity(here.len());
        for volume in here {
            let rank = counts.entry((&volume.project, volume.stays)).or_default();
            *rank += 1;
            ranked.push((*rank, volume));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        let mut listed: Vec<KeptVolume> =
            ranked.into_iter().take(LISTED_MAX).map(|(_, volume)| volume.clone()).collect();
        listed.sort_by_key(|volume| (volume.since_ms, volume.id));
        listed
    }

    /// The number of kept volumes that do not expire.
    pub fn count_staying(&self) -> usize {
        self.volumes().values().filter(|(volume, _)| volume.stays).count()
    }

    /// Lists a volume that has no record. Nothing is written or renamed, because the records may come back,
    /// for example when the state folder is mounted again.
    pub fn add_stray(&self, id: VmId, size_bytes: u64, now_ms: u64) {
        let volume = KeptVolume {
            id,
            vm: id,
            name: String::new(),
            project: String::new(),
            // It may have been a named volume, so an operator can adopt it.
            epoch: NAMED_EPOCH,
            size_bytes,
            since_ms: now_ms,
            went_back: false,
            image: None,
            vm_removed: false,
            stays: true,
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
    fn of(&self, vm: VmId, project: &str) -> Vec<KeptVolume> {
        let volumes = self.volumes();
        let of_it = volumes.values().filter(|(volume, state)| {
            (volume.vm, *state) == (vm, State::Here) && !projects_differ(&volume.project, project)
        });
        of_it.map(|(volume, _)| volume.clone()).collect()
    }

    /// Whether a volume of this placement is kept here.
    pub fn has_volume_of(&self, vm: VmId, epoch: Epoch, project: &str) -> bool {
        self.newest_of(vm, epoch, project).is_some()
    }

    /// The newest kept volume of a VM, from whatever placement.
    pub fn last_of(&self, vm: VmId, project: &str) -> Option<VmId> {
        let of_it = self.of(vm, project).into_iter();
        of_it.max_by_key(|volume| (volume.epoch, volume.since_ms)).map(|volume| volume.id)
    }

    /// Whether this is a named volume that the next plan may list again. After another version of the agent
    /// was installed, the first plan can lack all named volumes.
    pub fn may_return(&self, id: VmId, now_ms: u64) -> bool {
        self.volumes().get(&id).is_some_and(|(volume, _)| {
            let age = now_ms.checked_sub(volume.since_ms);
            volume.epoch == NAMED_EPOCH && age.is_some_and(|age| age < RETURN_MS)
        })
    }

    /// The newest kept volume of a placement.
    pub fn newest_of(&self, vm: VmId, epoch: Epoch, project: &str) -> Option<VmId> {
        let of_it = self.of(vm, project).into_iter().filter(|volume| volume.epoch == epoch);
        of_it.max_by_key(|volume| volume.since_ms).map(|volume| volume.id)
    }

    /// Whether this kept volume was a shared one.
    pub fn is_shared(&self, id: VmId) -> bool {
        self.volumes().get(&id).is_some_and(|(volume, _)| volume.shared)
    }

    /// The disks that a VM has had before it was restored, apart from the newest ones: those of this
    /// placement, and of earlier ones that ended because it went back to a snapshot with memory.
    pub fn outdated(&self, vm: VmId, epoch: Epoch, project: &str) -> Vec<VmId> {
        let replaced = self.of(vm, project).into_iter().filter(|volume| !volume.stays);
        let of_it = replaced.filter(|volume| volume.epoch == epoch || volume.went_back);
        let mut found: Vec<(u64, VmId)> = of_it.map(|volume| (volume.since_ms, volume.id)).collect();
        found.sort_unstable();
        found.truncate(found.len().saturating_sub(RESTORED_MAX));
        found.into_iter().map(|(_, id)| id).collect()
    }

    /// The expiring disks of removed VMs with this name, apart from the newest ones.
    pub fn surplus(&self, name: &str, project: &str) -> Vec<VmId> {
        let volumes = self.volumes();
        let here = volumes.values().filter(|(_, state)| *state == State::Here).map(|(volume, _)| volume);
        let expiring = here.filter(|volume| !volume.may_have_data());
        let of_it = expiring.filter(|volume| volume.name == name && volume.project == project);
        let mut found: Vec<(u64, VmId)> = of_it.map(|volume| (volume.since_ms, volume.id)).collect();
        found.sort_unstable();
        found.into_iter().rev().skip(REMOVED_MAX).map(|(_, id)| id).collect()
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

    /// The time with which to compute ages: `unix_ms`, or 0 while the clock may be wrong.
    pub fn age_clock(&self, unix_ms: u64, boottime_ms: u64) -> u64 {
        let mut since = ignore_poison(self.steady_since.lock());
        let (unix, boottime) = *since.get_or_insert((unix_ms, boottime_ms));
        let passed = boottime_ms.saturating_sub(boottime);
        if unix.saturating_add(passed).abs_diff(unix_ms) > CLOCK_STEP_MS {
            *since = Some((unix_ms, boottime_ms));
            return 0;
        }
        if passed >= CLOCK_STEADY_MS { unix_ms } else { 0 }
    }

    /// The volume to delete next because of its age or the number of volumes, and the one to delete if space
    /// is short. Disks without data go first, and then the oldest of the project that has most to expire.
    pub fn oldest(&self, now_ms: u64) -> (Option<VmId>, Option<VmId>) {
        let volumes = self.volumes();
        let expiring = || volumes.values().filter(|(volume, _)| !volume.stays);
        let here = || expiring().filter(|(_, state)| *state == State::Here).map(|(volume, _)| volume);
        let oldest = here().min_by_key(|volume| (volume.since_ms, volume.id));
        let first_by = |weight: fn(&KeptVolume) -> u64| {
            let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
            for (volume, _) in expiring() {
                let total = totals.entry(&volume.project).or_default();
                *total = total.saturating_add(weight(volume));
            }
            let first = here().min_by_key(|volume| {
                let total = totals.get(volume.project.as_str()).copied();
                (volume.may_have_data(), Reverse(total), volume.since_ms, volume.id)
            });
            first.map(|volume| volume.id)
        };
        let expired = oldest.filter(|volume| is_expired(volume.since_ms, now_ms)).map(|volume| volume.id);
        let surplus = || if expiring().count() > KEPT_MAX { first_by(|_| 1) } else { None };
        (expired.or_else(surplus), first_by(|volume| volume.size_bytes))
    }
}

/// Whether something was kept for long enough to be deleted.
pub fn is_expired(since_ms: u64, now_ms: u64) -> bool {
    since_ms >= CLOCK_SET_MS && now_ms.saturating_sub(since_ms) >= KEPT_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = CLOCK_SET_MS + 100 * KEPT_MS;

    fn kept(since_ms: impl IntoIterator<Item = u64>) -> Kept {
        let kept = Kept::default();
        for (number, since_ms) in since_ms.into_iter().enumerate() {
            let id = VmId::from_u128(u128::try_from(number).unwrap() + 1);
            let (name, project, epoch) = ("web".to_owned(), "shop".to_owned(), Epoch(1));
            let volume = KeptVolume {
                id,
                vm: id,
                name,
                project,
                epoch,
                size_bytes: 1,
                since_ms,
                went_back: false,
                image: None,
                vm_removed: false,
                stays: false,
                shared: false,
            };
            kept.volumes().insert(id, (volume, State::Here));
        }
        kept
    }

    #[test]
    fn expiring_disks_of_removed_vms_are_limited_by_name_and_go_before_others() {
        let (kept, id) = (kept((1..=7).map(|number| NOW + number)), VmId::from_u128);
        for (volume, _) in kept.volumes().values_mut().skip(1) {
            (volume.vm_removed, volume.stays) = (true, volume.id == id(2));
        }
        assert_eq!(kept.surplus("web", "shop"), [id(4), id(3)]);
        assert!(kept.surplus("db", "shop").is_empty() && kept.surplus("web", "bank").is_empty());
        assert_eq!(kept.oldest(NOW + 7), (None, Some(id(3))));
        assert_eq!(kept.oldest(NOW + 1 + KEPT_MS).0, Some(id(1)));
    }

    #[test]
    fn the_project_that_has_most_loses_disks_first_and_hides_none_of_another() {
        let (kept, id) = (kept((0..=10_000).map(|number| NOW + number)), VmId::from_u128);
        kept.volumes().get_mut(&id(1)).unwrap().0.project = "bank".into();
        assert_eq!(kept.oldest(NOW), (Some(id(2)), Some(id(2))));
        assert_eq!(kept.list()[0].id, id(1));
        kept.volumes().get_mut(&id(1)).unwrap().0.size_bytes = 10_001;
        assert_eq!(kept.oldest(NOW), (Some(id(2)), Some(id(1))), "by number, and by size");
        kept.volumes().get_mut(&id(1)).unwrap().0.stays = true;
        kept.volumes().get_mut(&id(2)).unwrap().0.project = "bank".into();
        assert_eq!(kept.oldest(NOW).1, Some(id(3)), "a disk that stays does not count");
    }

    #[test]
    fn a_volume_is_old_after_seven_days_and_never_by_a_clock_that_was_not_set() {
        let [first, second] = [1, 2].map(VmId::from_u128);
        assert_eq!(kept([]).oldest(NOW), (None, None));
        assert_eq!(kept([NOW - KEPT_MS + 1, NOW]).oldest(NOW), (None, Some(first)));
        assert_eq!(kept([NOW, NOW - KEPT_MS]).oldest(NOW), (Some(second), Some(second)));
        assert_eq!(kept([1000, NOW]).oldest(NOW), (None, Some(first)), "1970");
        assert_eq!(kept([NOW + KEPT_MS]).oldest(NOW), (None, Some(first)), "a clock that was set back");
        let many = kept((0..=10_000).map(|number| NOW - number));
        assert_eq!(many.oldest(NOW).0, Some(VmId::from_u128(10_001)));
        let listed = many.list();
        assert_eq!((listed.len(), listed.last().unwrap().id), (LISTED_MAX, first), "the newest");
    }

    #[test]
    fn a_volume_that_stays_is_never_too_old_too_many_or_outdated_and_hides_no_others() {
        let kept = kept((0..=10_001).map(|number| NOW - KEPT_MS - number));
        let vm = VmId::from_u128(1);
        for (volume, _) in kept.volumes().values_mut() {
            (volume.vm, volume.stays) = (vm, true);
        }
        assert_eq!(kept.oldest(NOW), (None, None));
        assert!(kept.outdated(vm, Epoch(1), "shop").is_empty());
        let oldest = VmId::from_u128(10_002);
        kept.volumes().get_mut(&oldest).unwrap().0.stays = false;
        assert_eq!(kept.oldest(0), (None, Some(oldest)), "those that stay do not count");
        let listed = kept.list();
        assert_eq!((listed.len(), listed[0].id), (LISTED_MAX, oldest));
        for (volume, _) in kept.volumes().values_mut() {
            volume.stays = volume.id == oldest;
        }
        let listed = kept.list();
        assert_eq!((listed.len(), listed[0].id), (LISTED_MAX, oldest));
    }

    #[test]
    fn a_vm_that_is_restored_again_and_again_keeps_its_newest_disks() {
        let kept = kept([NOW, NOW - 1, NOW - 4, NOW - 3, NOW - 2, NOW - 5]);
        let vm = VmId::from_u128(1);
        for (number, (volume, _)) in kept.volumes().values_mut().enumerate() {
            // The last one is from an earlier placement.
            (volume.vm, volume.epoch) = (vm, Epoch(if number == 5 { 1 } else { 2 }));
        }
        assert_eq!(kept.outdated(vm, Epoch(2), "shop"), [3, 4].map(VmId::from_u128));
        assert!(kept.outdated(vm, Epoch(1), "shop").is_empty());
        assert!(kept.outdated(vm, Epoch(2), "other").is_empty());
        kept.volumes().get_mut(&VmId::from_u128(6)).unwrap().0.went_back = true;
        assert_eq!(kept.outdated(vm, Epoch(2), "shop"), [6, 3, 4].map(VmId::from_u128));
    }

    #[test]
    fn nothing_is_old_by_a_clock_that_was_set_within_the_last_hour() {
        let kept = kept([NOW - 1]);
        let (hour, ahead) = (CLOCK_STEADY_MS, 2 * KEPT_MS);
        assert_eq!(kept.age_clock(NOW, 5), 0, "the agent has just started");
        assert_eq!(kept.age_clock(NOW + hour, 5 + hour), NOW + hour);
        assert_eq!(kept.age_clock(NOW + hour + ahead, 6 + hour), 0);
        assert_eq!(kept.age_clock(NOW + hour + 60_000, 60_006 + hour), 0, "corrected");
        assert_eq!(kept.age_clock(NOW + 2 * hour + 60_000, 60_006 + 2 * hour), NOW + 2 * hour + 60_000);
    }

    #[test]
    fn a_named_volume_that_was_just_kept_is_not_deleted_for_lack_of_space() {
        let kept = kept([NOW]);
        let id = VmId::from_u128(1);
        assert!(!kept.may_return(id, NOW), "the disk of a VM");
        kept.volumes().get_mut(&id).unwrap().0.epoch = Epoch(0);
        assert!(kept.may_return(id, NOW) && kept.may_return(id, NOW + RETURN_MS - 1));
        assert!(!kept.may_return(id, NOW + RETURN_MS) && !kept.may_return(id, NOW - 1));
    }

    #[test]
    fn a_volume_that_is_being_attached_is_not_deleted() {
        let kept = kept([NOW - KEPT_MS]);
        let id = kept.reserve(VmId::from_u128(1)).unwrap().id;
        assert_eq!(kept.oldest(NOW), (None, None));
        assert_eq!(kept.reserve(id).unwrap_err().kind, ProblemKind::NotNow);
        kept.set(id, State::Here);
        assert!(kept.reserve(id).is_ok());
    }
}
