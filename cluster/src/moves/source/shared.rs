//! Copies the files of a shared volume.

use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_agent_api::moves::{MoveRequest, Part};
use futures::future::{Either, select};
use tokio::io::AsyncWrite;

use super::Source;
use super::copying::TARGET_MAX;
use super::parts::{differs, name};
use crate::moves::Failure;
use crate::moves::archive::{Archive, send_piece};
use crate::moves::link::Purpose;

/// The target must read its copy at least this fast.
const VERIFIED_BYTES_PER_SECOND: u64 = 5 << 20;

impl Source {
    /// Returns when the target has stored and verified all files.
    pub(super) async fn copy_shared(&self, index: u32, part: Part) -> Result<(), Failure> {
        let link = self.watched(self.target.open(Purpose::Archive { part: index })).await?;
        let (mut from_target, mut to_target) = tokio::io::split(link);
        let ours = Box::pin(self.send_archive(index, part, &mut to_target));
        let theirs = Box::pin(self.target.answer::<String>(&mut from_target));
        let limit = TARGET_MAX + Duration::from_secs(part.used_bytes / VERIFIED_BYTES_PER_SECOND);
        let are_equal = match select(ours, theirs).await {
            Either::Left((ours, theirs)) => ours? == self.within(limit, theirs).await?,
            // A helper that fails answers before the archive has ended.
            Either::Right((theirs, ours)) => theirs? == ours.await?,
        };
        if are_equal { Ok(()) } else { Err(differs(self, part)) }
    }

    /// Returns the digest of the archive.
    async fn send_archive(
        &self,
        index: u32,
        part: Part,
        link: &mut (impl AsyncWrite + Unpin),
    ) -> Result<String, Failure> {
        let (what, broken) = (format!("read {}", name(self, part)), |error| self.target.broken(&error));
        let mut archive = Archive::new(self.agent.socket(&what, MoveRequest::Read { part: index }).await?);
        // Reading has no time limit, because the helper sends nothing while it skips zeros.
        while let Some(piece) = archive.next().await.map_err(|error| self.agent.cannot(&what, error))? {
            self.watched(async { send_piece(link, piece).await.map_err(broken) }).await?;
            self.meter.disk.fetch_add(piece.len() as u64, Ordering::Relaxed);
        }
        self.watched(async { send_piece(link, &[]).await.map_err(broken) }).await?;
        Ok(archive.digest())
    }
}
