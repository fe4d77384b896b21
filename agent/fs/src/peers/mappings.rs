//! Keeps two VMs from writing to one file through shared mappings, because each would have its own pages.
//!
//! The daemon does not see `mmap(2)`, but such a mapping needs a handle for reading and writing. The first VM
//! with one claims the file. Handles of later VMs bypass the page cache, and mapping them as shared fails.
//! The claim is a lock on the file's folder, at the number of its inode, where it disturbs no program.

use std::collections::{HashMap, HashSet};
use std::ffi::CStr;
use std::fs::File;
use std::io;

use super::host_lock;
use super::ranges::END;
use crate::files::Files;

/// Each claim has a descriptor.
const CLAIMS_MAX: usize = 4096;

/// Whether SQLite or LMDB use a file of this name as shared memory. Programs of the host know nothing of
/// claims, so these files are locked as a whole.
pub fn is_memory(name: &CStr) -> bool {
    [&b"-shm"[..], b"lock.mdb", b".mdb-lock"].iter().any(|ending| name.to_bytes().ends_with(ending))
}

struct Claim {
    folder: u64,
    _lock: File,
    handles: HashSet<u64>,
}

/// By the nodes of the files.
#[derive(Default)]
pub struct Claims(HashMap<u64, Claim>);

impl Claims {
    /// Returns false if another VM has the claim.
    pub fn take(&mut self, files: &Files, folder: u64, node: u64, handle: u64) -> io::Result<bool> {
        if let Some(claim) = self.0.get_mut(&node) {
            claim.handles.insert(handle);
        } else if self.0.len() < CLAIMS_MAX {
            let (lock, byte) = (files.open(folder, libc::O_RDONLY)?, files.attributes(node)?.ino % END);
            // A folder takes only shared locks. Of two VMs that come at once, at least one sees the other.
            host_lock::set(&lock, libc::F_RDLCK, byte, byte)?;
            if host_lock::conflict(&lock, libc::F_WRLCK, byte, byte)?.is_some_and(|it| it.last != END) {
                return Ok(false);
            }
            self.0.insert(node, Claim { folder, _lock: lock, handles: [handle].into() });
        }
        Ok(true)
    }

    pub fn released(&mut self, node: u64, handle: u64) {
        if self
            .0
            .get_mut(&node)
            .is_some_and(|claim| claim.handles.remove(&handle) && claim.handles.is_empty())
        {
            self.0.remove(&node);
        }
    }

    /// The arguments with which [`Self::take`] gives them to another daemon.
    pub fn held(&self) -> Vec<(u64, u64, u64)> {
        let claims = self.0.iter();
        claims.flat_map(|(node, it)| it.handles.iter().map(|handle| (it.folder, *node, *handle))).collect()
    }
}
