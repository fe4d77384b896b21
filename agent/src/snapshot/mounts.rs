//! The copies of named volumes in a snapshot. Each is in the folder `mount-N` of the snapshot, so they become
//! complete together with the memory, and are removed with it.

use blixard_agent_api::plan::MOUNTS_MAX;
use blixard_vmm_api::VmId;

use crate::disk::Saved;

/// The copy of the volume that the VM had as its mount with this index. `own` is the copy of its own disk.
pub(super) fn of_mount(own: &Saved, index: usize) -> Saved {
    Saved { snapshot: copy_id(own.snapshot, index), folder: own.folder.join(format!("mount-{index}")) }
}

/// The copies of named volumes that a snapshot has.
pub(super) fn all(own: &Saved) -> Vec<Saved> {
    (0..MOUNTS_MAX).map(|index| of_mount(own, index)).filter(|saved| saved.folder.exists()).collect()
}

/// The snapshots to which a copy with this identity may belong.
pub(super) fn possible_snapshots(copy: VmId) -> impl Iterator<Item = VmId> {
    std::iter::once(copy).chain((0..MOUNTS_MAX).map(move |index| copy_id(copy, index)))
}

/// A thin pool knows copies by identity and not by folder. This changes bits that are zero in the identities
/// of all snapshots, and is its own inverse.
fn copy_id(snapshot: VmId, index: usize) -> VmId {
    VmId::from_u128(snapshot.to_u128() ^ ((index as u128 + 1) << 64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_copy_has_an_identity_of_its_own_that_leads_to_its_snapshot_only() {
        let [snapshot, next] = [7, 8].map(|revision| VmId::from_parts(1_795_000_000_000, revision));
        let own = Saved { snapshot, folder: "/snapshot".into() };
        let mut copies: std::collections::BTreeSet<VmId> =
            (0..MOUNTS_MAX).map(|index| of_mount(&own, index).snapshot).collect();
        copies.insert(snapshot);
        assert_eq!(copies.len(), MOUNTS_MAX + 1);
        for copy in copies {
            let found: Vec<VmId> = possible_snapshots(copy).collect();
            assert!(found.contains(&snapshot) && !found.contains(&next));
        }
    }
}
