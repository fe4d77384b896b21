//! The file to which a disk is downloaded. It disappears with its last descriptor.

use std::fs::File;
use std::time::Duration;

use nix::sys::statvfs::fstatvfs;

use crate::images::FREE_BYTES_MIN;
use crate::operations::{Api, Failure};

/// Time between two looks at the free space.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) struct Spool {
    pub writer: File,
    /// Set if the file is the agent's, which can make it a volume without a copy.
    reader: Option<File>,
}

impl Spool {
    /// Asks the agent for a file if the disk is local, and otherwise creates one in the node's folder.
    pub(super) async fn open(api: &Api, is_local: bool) -> Result<Self, Failure> {
        if is_local && let Ok([writer, reader]) = api.ask_agent(|agent| agent.open_import()).await {
            return Ok(Self { writer, reader: Some(reader) });
        }
        let cannot = |error| Failure::internal(format!("cannot create a file in the node's folder: {error}"));
        Ok(Self { writer: tempfile::tempfile_in(&api.folder).map_err(cannot)?, reader: None })
    }

    /// The file for the agent. It takes only one that nobody can write any more.
    pub(super) fn close(self) -> File {
        self.reader.unwrap_or(self.writer)
    }

    fn is_full(&self) -> bool {
        let space = fstatvfs(&self.writer);
        space.is_ok_and(|it| it.blocks_available().saturating_mul(it.fragment_size()) <= FREE_BYTES_MIN)
    }

    /// The cluster's log or the disks of guests are on the same file system, so some of it must stay free.
    pub(super) async fn until_full(&self, api: &Api) -> Failure {
        loop {
            if self.is_full() {
                // This evicts cached layers.
                api.importer.check_space(0).await.ok();
                if self.is_full() {
                    break;
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
        let (node, mib) = (&api.node_name, FREE_BYTES_MIN >> 20);
        let place =
            if self.reader.is_some() { "the agent's folder".into() } else { api.folder.to_string_lossy() };
        Failure::no_capacity(format!(
            "node {node} has no room for the download and {mib} MiB that must stay free"
        ))
        .suggest(format!("make room in {place}"))
    }
}
