//! Derives the next step for a named volume from its desired, recorded and observed state. Pure, like
//! [`steps`](crate::steps).

use blixard_agent_api::{NamedVolumePlan, SavedPlan};
use blixard_vmm_api::VmId;

/// What is known about a named volume.
#[derive(Debug, Clone, Copy, Default)]
pub struct Known<'a> {
    /// Its part of the plan, if the plan lists it.
    pub plan: Option<&'a NamedVolumePlan>,
    /// A record says that it was complete.
    pub recorded: bool,
    /// Its size in bytes, if it is there.
    pub size_bytes: Option<u64>,
    /// It is among the kept disks.
    pub kept: bool,
    /// A user removed it.
    pub removed: bool,
    /// What is known about its image.
    pub storage: OnStorage,
    /// Its role in a move.
    pub role: Role,
}

/// The role of a volume or a VM in a move between hosts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// It does not move.
    #[default]
    Resident,
    /// It is being copied to another host.
    Outgoing,
    /// It is planned to come from another host.
    Incoming,
    /// It was created for an incoming move, whose mark still exists.
    Marked,
    /// It was handed over to another host, which may still lose it.
    Departed,
}

/// What is known about the image of a volume on a storage. The default is that of a local volume.
#[derive(Debug, Clone, Copy, Default)]
pub struct OnStorage {
    /// The plan has an image for it.
    pub planned: bool,
    /// Set if the agent has looked for an image: whether that is the planned one, with the same claim.
    pub found: Option<bool>,
    /// A user removed it, and the image is not deleted yet.
    pub to_delete: bool,
    /// A VM waits for the image to be mapped.
    pub to_map: bool,
}

/// What to do next for a named volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Nothing: it is as desired.
    Nothing,
    /// Nothing: it existed and is missing. An empty one would hide the loss.
    Lost,
    /// Wait until a move has ended, or the VM whose saved memory depends on it has continued.
    Wait,
    /// Wait until the node sends the content.
    Import,
    /// Carry out this step.
    Step(Step),
}

/// One step for one named volume. Each may be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Create it with an empty file system.
    Create,
    /// Create it as a copy of this volume, or of the disk of this VM.
    Copy(VmId),
    /// Create it from this copy in a snapshot.
    Restore(SavedPlan),
    /// Return the kept disk.
    Return,
    /// Record that it is complete.
    Record,
    /// Make it as large as planned.
    Grow,
    /// Delete it.
    Remove,
    /// Turn it into a kept disk.
    Keep,
    /// Remove the record of a volume that is no longer there.
    Forget,
    /// Look for its image on a storage.
    Look,
    /// Lock other hosts out of its image, and map it.
    Map,
    /// Stop using its image, which stays as it is.
    Release,
    /// Delete its image.
    Delete,
}

/// The next step for a named volume.
pub fn next(known: Known<'_>) -> Next {
    let is_local = !known.storage.planned && known.storage.found.is_none();
    let is_here = known.recorded || known.size_bytes.is_some();
    match (known.role, resident(known)) {
        (Role::Marked, _) => Next::Wait,
        // This is left from an earlier stay on this host. It is not what the move brings.
        (Role::Incoming, _) if is_local && is_here => usual(Known { plan: None, removed: false, ..known }),
        (Role::Incoming, _) if is_local => Next::Wait,
        (Role::Incoming, Next::Import | Next::Step(Step::Create | Step::Copy(_) | Step::Restore(_)))
        | (Role::Incoming | Role::Outgoing, Next::Step(Step::Grow))
        | (Role::Departed, Next::Step(Step::Keep)) => Next::Wait,
        (_, next) => next,
    }
}

/// The next step for a volume that does not move.
fn resident(known: Known<'_>) -> Next {
    let (storage, is_here) = (known.storage, known.recorded || known.size_bytes.is_some());
    match (storage.found, known.plan) {
        (None, _) if !storage.planned => usual(known),
        // A local volume has this id. It is not the one that the plan means.
        (None, _) if is_here => usual(Known { plan: None, removed: false, ..known }),
        (None, Some(_)) => Next::Step(Step::Look),
        (None, None) if storage.to_delete => Next::Step(Step::Delete),
        (None, None) => Next::Nothing,
        (Some(false), _) | (Some(true), None) => Next::Step(Step::Release),
        (Some(true), Some(_)) if storage.to_map && known.size_bytes.is_some() && known.recorded => {
            Next::Step(Step::Map)
        }
        (Some(true), Some(_)) => usual(Known { kept: false, ..known }),
    }
}

/// The next step for a local volume, or for a planned one whose image was looked for.
fn usual(known: Known<'_>) -> Next {
    let Some(plan) = known.plan else {
        return match (known.size_bytes, known.recorded) {
            (Some(_), _) if !known.removed => Next::Step(Step::Keep),
            (Some(_), _) => Next::Step(Step::Remove),
            (None, true) => Next::Step(Step::Forget),
            (None, false) => Next::Nothing,
        };
    };
    match known.size_bytes {
        Some(_) if !known.recorded => Next::Step(Step::Record),
        Some(size_bytes) if size_bytes < plan.size_bytes => Next::Step(Step::Grow),
        Some(_) => Next::Nothing,
        None if known.kept => Next::Step(Step::Return),
        None if known.recorded || plan.exists => Next::Lost,
        None if plan.import => Next::Import,
        None => {
            Next::Step(plan.saved.map(Step::Restore).or(plan.copy_of.map(Step::Copy)).unwrap_or(Step::Create))
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::ProjectName;
    use blixard_vmm_api::VolumeId;
    use proptest::prelude::*;

    use super::*;

    /// What is on disk, and what the cluster has heard of it.
    #[derive(Debug, Clone, Default)]
    struct Host {
        /// Size of the volume, and whether a guest has written to it.
        volume: Option<(u64, bool)>,
        kept: Option<(u64, bool)>,
        recorded: bool,
        removed: bool,
        reported: bool,
    }

    impl Host {
        fn next(&self, plan: Option<&NamedVolumePlan>) -> Next {
            next(Known {
                plan,
                recorded: self.recorded,
                size_bytes: self.volume.map(|(size_bytes, _)| size_bytes),
                kept: self.kept.is_some(),
                removed: self.removed,
                ..Known::default()
            })
        }

        /// Carries out a step, or only its first part.
        fn take(&mut self, plan: Option<&NamedVolumePlan>, step: Step, whole: bool) {
            let wanted = plan.map_or(0, |plan| plan.size_bytes);
            match step {
                Step::Create | Step::Copy(_) | Step::Restore(_) => {
                    assert!(self.volume.is_none() && !self.reported, "in the place of a lost one");
                    self.volume = whole.then_some((wanted, false));
                }
                Step::Return => self.volume = self.kept.take(),
                Step::Record => self.recorded = true,
                Step::Grow => self.volume = self.volume.map(|(_, written)| (wanted, written)),
                Step::Remove => {
                    assert!(self.removed, "no user removed it");
                    self.volume = None;
                    self.recorded &= !whole;
                }
                Step::Keep => {
                    self.kept = self.volume.take();
                    self.recorded &= !whole;
                }
                Step::Forget => self.recorded = false,
                Step::Look | Step::Map | Step::Release | Step::Delete => {
                    panic!("{step:?} for a local volume")
                }
            }
        }

        fn finish(&mut self, plan: Option<&NamedVolumePlan>) -> Next {
            for _ in 0..10 {
                match self.next(plan) {
                    Next::Step(step) => self.take(plan, step, true),
                    end => return end,
                }
            }
            panic!("no end: {self:?}");
        }
    }

    fn plan(size_bytes: u64, exists: bool) -> NamedVolumePlan {
        let (id, name, project) = (VolumeId::from_u128(1), String::new(), ProjectName::default());
        NamedVolumePlan {
            id,
            name,
            project,
            size_bytes,
            copy_of: None,
            import: false,
            exists,
            saved: None,
            shared: false,
        }
    }

    proptest! {
        /// Numbers are sizes in plans; 0 is a plan without the volume.
        #[test]
        fn data_stays_until_a_user_removes_the_volume_whatever_is_interrupted(
            history in proptest::collection::vec((0..4_u64, 0..5_usize, any::<bool>()), 0..20), removed: bool,
        ) {
            let (mut host, mut written) = (Host::default(), false);
            for (size, steps, whole) in history {
                let plan = (size > 0).then(|| plan(size, host.reported));
                for number in 0..steps {
                    let Next::Step(step) = host.next(plan.as_ref()) else { break };
                    host.take(plan.as_ref(), step, whole || number + 1 < steps);
                }
                // A guest writes to what is reported to exist.
                if let Some(volume) = host.volume.as_mut().filter(|_| host.recorded && plan.is_some()) {
                    (volume.1, host.reported, written) = (true, true, true);
                }
            }
            host.removed = removed;
            prop_assert_eq!(host.finish(None), Next::Nothing);
            prop_assert!(host.volume.is_none() && !host.recorded);
            let back = plan(9, host.reported);
            if !removed {
                prop_assert_eq!(host.finish(Some(&back)), Next::Nothing);
                prop_assert_eq!(host.volume, Some((9, written)));
                // A lost volume is never replaced.
                host.volume = None;
                prop_assert_eq!(host.finish(Some(&back)), Next::Lost);
            }
        }
    }

    #[test]
    fn an_image_is_never_kept_and_is_deleted_only_after_a_user_has_removed_it() {
        let listed = plan(2, true);
        for bits in 0..1_u32 << 9 {
            let bit = |number: u32| bits & (1 << number) != 0;
            let found = [None, Some(false), Some(true), Some(true)][usize::try_from(bits & 3).unwrap()];
            let storage = OnStorage { planned: true, found, to_delete: bit(2), to_map: bit(3) };
            let (plan, size_bytes) = (bit(4).then_some(&listed), bit(5).then_some(1));
            let known = Known {
                plan,
                size_bytes,
                recorded: bit(6),
                kept: bit(7),
                removed: bit(8),
                storage,
                role: Role::Resident,
            };
            match next(known) {
                Next::Step(Step::Keep | Step::Forget) => {
                    assert_eq!(found, None, "only a local one: {known:?}")
                }
                Next::Step(Step::Delete) => assert!(storage.to_delete && plan.is_none(), "{known:?}"),
                Next::Step(Step::Map | Step::Grow) => {
                    assert!(found == Some(true) && plan.is_some(), "{known:?}")
                }
                Next::Step(Step::Remove | Step::Return | Step::Create) => panic!("{known:?}"),
                _ => {}
            }
        }
    }

    #[test]
    fn a_volume_that_moves_is_neither_created_nor_enlarged_and_one_that_has_left_is_not_kept() {
        let listed = plan(2, false);
        let joined = OnStorage { planned: true, found: Some(true), ..OnStorage::default() };
        let absent = Known { plan: Some(&listed), ..Known::default() };
        let small = Known { recorded: true, size_bytes: Some(1), ..absent };
        let unlisted = Known { plan: None, ..small };
        for (role, known, expected) in [
            (Role::Incoming, absent, Next::Wait),
            (Role::Incoming, Known { kept: true, ..absent }, Next::Wait),
            (Role::Incoming, small, Next::Step(Step::Keep)),
            (Role::Incoming, Known { storage: joined, ..absent }, Next::Wait),
            (Role::Incoming, Known { storage: joined, ..small }, Next::Wait),
            (Role::Marked, unlisted, Next::Wait),
            (Role::Outgoing, small, Next::Wait),
            (Role::Departed, unlisted, Next::Wait),
            (Role::Departed, Known { removed: true, ..unlisted }, Next::Step(Step::Remove)),
        ] {
            assert_eq!(next(Known { role, ..known }), expected, "{role:?}: {known:?}");
        }
    }

    #[test]
    fn a_volume_to_import_waits_for_its_content_and_a_copy_is_made_once() {
        let to_import = NamedVolumePlan { import: true, ..plan(1, false) };
        assert_eq!(Host::default().next(Some(&to_import)), Next::Import);
        let of = VmId::from_u128(2);
        let copy = NamedVolumePlan { copy_of: Some(of), ..plan(1, false) };
        assert_eq!(Host::default().next(Some(&copy)), Next::Step(Step::Copy(of)));
        let there = Host { volume: Some((1, true)), recorded: true, ..Host::default() };
        assert_eq!(there.next(Some(&copy)), Next::Nothing);
    }
}
