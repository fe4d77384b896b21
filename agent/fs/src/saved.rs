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

/// The library creates a file without `O_APPEND` and `O_DIRECT`, but opens it again with them. Writes would
/// then go to its end, or fail unless they are aligned.
fn clear_flags() -> io::Result<()> {
    const UNWANTED: i32 = libc::O_APPEND | libc::O_DIRECT;
    let numbers = std::fs::read_dir(".")?.flatten().filter_map(|it| it.file_name().to_str()?.parse().ok());
    for number in numbers.filter(|number: &i32| *number > libc::STDERR_FILENO) {
        // SAFETY: the call takes only numbers, and fails for a descriptor that was closed meanwhile.
        let flags = unsafe { libc::fcntl(number, libc::F_GETFL) };
        if flags >= 0 && flags & UNWANTED != 0 {
            // SAFETY: the call takes only numbers. Only handles have these flags, and no request runs now.
            nix::errno::Errno::result(unsafe { libc::fcntl(number, libc::F_SETFL, flags & !UNWANTED) })?;
        }
    }
    Ok(())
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
        clear_flags()?;
        self.peers().load(&self.files, more.peers)?;
        Ok(Some(more.options))
    }
}
