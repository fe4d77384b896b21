//! A leader with the last release deletes the stored disk of a removed VM after a week. This program
//! keeps such disks, but records the same times and applies the same deletions as that release.

use blixard_api::VolumeId;

use crate::State;

/// After how many milliseconds that leader deletes a disk.
pub(crate) const EXPIRY_MS: u64 = 7 * 24 * 3_600_000;

/// Applies [`StorageCommand::Expire`](crate::storage::StorageCommand::Expire).
pub(crate) fn expire_volume(state: &mut State, id: VolumeId) {
    let has_expired = state.volume(id).is_some_and(|volume| {
        (1..=state.now_ms).contains(&volume.expires_at_ms)
            && !state.awaits_operator()
            && state.check_volume_unneeded(volume).is_ok()
            && state.unfinished_copies(id.untyped()).next().is_none()
    });
    if has_expired {
        state.delete_volume(id, false, None).ok();
    }
}
