//! Tells this cluster's backups from those of other clusters in the same target.

use blixard_api::VolumeId;
use blixard_api::backup::UNKNOWN_CLUSTER;
use blixard_backup_api::Snapshot;

use super::manifest;
use crate::state::State;
use crate::state::backup::BackupRecord;

/// The value of [`BackupRecord::cluster`] that follows from the snapshot of a backup's manifest.
pub(super) fn cluster(state: &State, backup: &BackupRecord, snapshot: &Snapshot) -> Option<String> {
    match manifest::cluster_of(snapshot) {
        Some(id) => (state.id_in_targets() != Some(id)).then(|| id.to_owned()),
        None => (!has_own_disk(state, backup)).then(|| UNKNOWN_CLUSTER.to_owned()),
    }
}

/// A restore gives VMs and volumes new ids, so no other cluster has those of this one.
fn has_own_disk(state: &State, backup: &BackupRecord) -> bool {
    let mut ids = backup.parts.iter().flat_map(|part| part.disks.iter().map(|disk| disk.id).chain([part.id]));
    ids.any(|id| state.vm(id).is_some() || state.volume(VolumeId::from_untyped(id)).is_some())
}

/// Whether a record is a copy of its manifest. The cluster that makes a backup records its end only after it
/// has saved the manifest, so its own record has a later time.
pub(super) fn is_copied(record: &BackupRecord, in_manifest: &BackupRecord) -> bool {
    record.ended_at_ms == in_manifest.ended_at_ms
}
