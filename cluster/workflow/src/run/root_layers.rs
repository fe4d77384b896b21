//! Deletes the root layer of a replaced compose service when no trial can go back to it.

use blixard_api::VmId;
use blixard_api::endpoint;
use blixard_api::rollout::progress::{Trial, Trials};
use blixard_api::storage::disk_name;

use super::Runner;
use super::lists::Lists;
use crate::plan::disks::is_root_layer;
use crate::upgrade::has_copied_secrets;

/// Whether a trial can go back to the VM `old`, apart from that of the VM `except`.
pub(super) fn is_awaited(trials: &Trials, old: VmId, except: VmId) -> bool {
    trials
        .iter()
        .any(|(id, trial)| *id != except && trial.predecessor.as_ref().is_some_and(|it| it.id == old))
}

impl Runner<'_> {
    /// Cleans up after the trial of the VM `id`, which has ended without going back.
    pub(super) async fn discard_predecessor(
        &self,
        id: VmId,
        trial: &Trial,
        trials: &Trials,
        lists: &Lists<'_>,
    ) {
        if let (Some(old), Some(before)) = (&trial.predecessor, &trial.before)
            && is_root_layer(&before.spec)
            && !has_copied_secrets(&before.attachments)
            && !is_awaited(trials, old.id, id)
        {
            self.discard_disk(old.id, lists).await;
        }
    }

    /// Deletes the disk that a VM has given up last. A failure only leaves a disk that its user can remove,
    /// so it does not fail the rollout.
    pub(super) async fn discard_disk(&self, vm: VmId, lists: &Lists<'_>) {
        let Self { client, project, .. } = *self;
        let kept = lists.kept_disks().await;
        let own = kept.iter().filter(|disk| disk.vm == vm && disk.project == project && !disk.diverged);
        // A disk that is or was on a storage stays as a volume. A kept disk is then from before its move.
        let deleted = client.call(endpoint::DeleteVolume.at((project, &disk_name(vm))).unread()).await;
        if deleted.is_err_and(|error| matches!(error.status(), Some(403 | 404)))
            && let Some(disk) = own.max_by_key(|disk| disk.kept_at_ms)
        {
            client.delete_volume(project, &disk.id.to_string()).await.ok();
        }
    }
}
