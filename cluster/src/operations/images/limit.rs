//! The setting `limits.images-mib`, which counts all images and kernels, and early checks of quotas.
//!
//! Each node checks before it proposes, so imports that end at the same time can exceed the setting together.

use std::collections::BTreeSet;

use blixard_api::ProjectStr;
use blixard_api::image::COMMON;
use http::StatusCode;

use super::content::Content;
use crate::images::room::Room;
use crate::operations::{Api, Failure};
use crate::state::Command;

const MIB: u64 = 1 << 20;
/// Largest configuration of the image of a project. All nodes have it in memory.
const CONFIG_BYTES_MAX: usize = 256 << 10;

impl Api {
    /// What the quota of its owner leaves for an image. Refuses it before its content is read, if the owner
    /// cannot have another one.
    pub(super) async fn room_for_image(&self, owner: &ProjectStr, name: &str) -> Result<Room, Failure> {
        if owner == COMMON {
            return Ok(Room { bytes: None });
        }
        self.catch_up().await?;
        Ok(Room { bytes: self.consensus.replica().state().room_for_image(owner, name)? })
    }

    /// The limit in bytes, if there is one. Then this also catches up, because another node may just have
    /// added or removed content.
    async fn image_limit(&self) -> Result<Option<u64>, Failure> {
        let mib = self.controls.tuning.get().limits.images_mib;
        if mib == 0 {
            return Ok(None);
        }
        self.catch_up().await?;
        Ok(Some(u64::from(mib).saturating_mul(MIB)))
    }

    /// Refuses a new name before its content is read, if the limit is reached. A known name passes, because
    /// its replacement may free space.
    pub(in crate::operations) async fn check_below_image_limit<C: Content>(
        &self,
        owner: &ProjectStr,
        name: &str,
    ) -> Result<(), Failure> {
        let Some(limit) = self.image_limit().await? else { return Ok(()) };
        let state = self.consensus.replica().state();
        let used = state.content_bytes();
        if used >= limit && C::find(&state, owner, name).is_none() {
            return Err(refusal(limit, used, "there is no room for more"));
        }
        Ok(())
    }

    /// Refuses a command that adds content beyond the limit, and removes that content. `held` keeps sweeps
    /// from removing the content, and is returned if the command may be proposed.
    pub(in crate::operations) async fn check_image_limit<H: Send>(
        &self,
        put: &Command,
        held: H,
    ) -> Result<H, Failure> {
        if let Command::PutImage(image) = put
            && image.project != COMMON
            && serde_json::to_vec(&image.config).is_ok_and(|json| json.len() > CONFIG_BYTES_MAX)
        {
            self.discard(put, held).await;
            let text = format!("the configuration of the image has more than {CONFIG_BYTES_MAX} bytes");
            return Err(Failure::unprocessable(text).suggest("move large labels and variables into files"));
        }
        let Some(limit) = self.image_limit().await? else { return Ok(held) };
        let (used, after) = {
            let state = self.consensus.replica().state();
            (state.content_bytes(), state.content_bytes_after(put))
        };
        if after <= limit.max(used) {
            return Ok(held);
        }
        self.discard(put, held).await;
        Err(refusal(limit, used, &format!("would use {} MiB with this one", after.div_ceil(MIB))))
    }

    /// Returns the result of proposing `put`. Removes its content first if it was refused, because no limit
    /// counts content without a record.
    pub(in crate::operations) async fn discard_if_refused<T: Send, H: Send>(
        &self,
        result: Result<T, Failure>,
        put: &Command,
        held: H,
    ) -> Result<T, Failure> {
        let refusals =
            [StatusCode::CONFLICT, StatusCode::PRECONDITION_FAILED, StatusCode::INSUFFICIENT_STORAGE];
        if result.as_ref().is_err_and(|failure| refusals.contains(&failure.status)) {
            self.discard(put, held).await;
        }
        result
    }

    /// Removes the content of a command that was refused, as far as nothing else needs it.
    async fn discard<H: Send>(&self, put: &Command, held: H) {
        // Otherwise a sweep keeps content without a record for a day.
        let blobs = self.importer.blobs();
        match put {
            Command::PutImage(image) => blobs.note_named(image.blobs().map(|blob| blob.digest)),
            Command::PutKernel(kernel) => blobs.note_named(kernel.blobs().map(|blob| blob.digest)),
            _ => {}
        }
        drop(held);
        let consensus = self.consensus.clone();
        let needed = move || consensus.replica().state().needed_on(consensus.node());
        self.importer.sweep(needed, BTreeSet::new()).await;
    }
}

fn refusal(limit: u64, used: u64, reason: &str) -> Failure {
    let (limit, used) = (limit / MIB, used.div_ceil(MIB));
    Failure::no_capacity(format!(
        "images and kernels may use {limit} MiB (limits.images-mib); they use {used} MiB, and {reason}"
    ))
    .suggest("remove the images that nothing needs: blixard image prune --all")
}
