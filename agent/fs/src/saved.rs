//! The state with which another daemon continues for a suspended guest. The library saves nodes and handles
//! by their paths, and has room for more, in which virtiofsd 1.15 stores the negotiated options.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use serde::{Deserialize, Serialize};
use virtiofsd::filesystem::SerializableFileSystem;

use crate::owners::Remembered;
use crate::view::View;

/// The options for a state of virtiofsd 1.11 to 1.14, which has none: only `FUSE_CREATE_SUPP_GROUP`, in the
/// library's encoding. Without it, users could create nothing in a folder of a supplementary group.
const OLD_OPTIONS: [u8; 6] = [0, 0x80, 0x80, 0x80, 0x80, 0x40];

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct More {
    options: Vec<u8>,
    owners: Remembered,
    peers: serde_json::Value,
}

impl SerializableFileSystem for &View {
    fn prepare_serialization(&self, cancel: Arc<AtomicBool>) {
        self.files.host.prepare_serialization(cancel);
    }

    fn serialize(&self, to: File, options: Option<&[u8]>) -> io::Result<()> {
        let owners = self.files.owners().map(|owners| owners.remembered.clone()).unwrap_or_default();
        let more = More { options: options.unwrap_or_default().into(), owners, peers: self.peers().save()? };
        self.files.host.serialize(to, Some(&serde_json::to_vec(&more)?))
    }

    fn deserialize_and_apply(&self, from: File) -> io::Result<Option<Vec<u8>>> {
        let more = match self.files.host.deserialize_and_apply(from)? {
            Some(ours) if ours.starts_with(b"{") => serde_json::from_slice(&ours)?,
            options => More { options: options.unwrap_or_else(|| OLD_OPTIONS.into()), ..More::default() },
        };
        if let Some(mut owners) = self.files.owners() {
            owners.remembered = more.owners;
        }
        self.peers().load(&self.files, more.peers)?;
        Ok(Some(more.options))
    }
}
