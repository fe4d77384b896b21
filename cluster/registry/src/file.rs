//! A blob on its way to the disk.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use hyper::body::Bytes;
use ring::digest::{Context, SHA256};
use tokio::sync::mpsc::Receiver;

use crate::error::{Kind, MAKE_ROOM, RegistryError};

/// Bytes that are read at once.
const READ_BYTES: usize = 256 << 10;

/// The disk that a download may fill.
#[derive(Debug, Clone)]
pub(crate) struct Disk {
    pub folder: PathBuf,
    /// Bytes that stay free.
    pub free_bytes: u64,
}

impl Disk {
    /// Checks that `bytes` more fit.
    pub fn check(&self, bytes: u64) -> Result<(), RegistryError> {
        let available = available_bytes(&self.folder)
            .map_err(|error| RegistryError::disk("get the free space for", &error))?;
        let left = available.saturating_sub(self.free_bytes);
        if bytes <= left {
            return Ok(());
        }
        let message = format!(
            "the node's disk has {} MiB left for images, and {} MiB more are needed",
            left >> 20,
            bytes.div_ceil(1 << 20)
        );
        Err(RegistryError::new(Kind::NoSpace, message).suggest(MAKE_ROOM))
    }
}

/// The free bytes of the file system of `folder`.
pub(crate) fn available_bytes(folder: &Path) -> io::Result<u64> {
    let usage = nix::sys::statvfs::statvfs(folder)?;
    Ok(usage.blocks_available().saturating_mul(usage.fragment_size()))
}

/// The part of a blob that is there, and its hash.
pub(crate) struct BlobFile {
    file: File,
    hasher: Context,
    pub length: u64,
}

impl BlobFile {
    /// Opens or creates the file, and reads what an earlier download left in it.
    pub fn open(path: &Path) -> io::Result<Self> {
        // An operator may have deleted the cache.
        if let Some(folder) = path.parent().filter(|folder| !folder.exists()) {
            std::fs::create_dir(folder).ok();
        }
        let mut file = OpenOptions::new().read(true).append(true).create(true).open(path)?;
        // A download that was cancelled just now may still be writing.
        file.lock()?;
        let (mut hasher, mut length) = (Context::new(&SHA256), 0);
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let count = file.read(&mut buffer)?;
            let Some(read @ [_, ..]) = buffer.get(..count) else { break };
            hasher.update(read);
            length += u64::try_from(count).unwrap_or(0);
        }
        Ok(Self { file, hasher, length })
    }

    /// Writes all pieces until the sender is gone.
    pub fn append(mut self, mut pieces: Receiver<Vec<Bytes>>, disk: &Disk) -> Result<Self, RegistryError> {
        while let Some(piece) = pieces.blocking_recv() {
            let bytes = piece.iter().map(Bytes::len).sum::<usize>();
            let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
            disk.check(bytes)?;
            for part in piece {
                self.file.write_all(&part).map_err(|error| RegistryError::disk("write", &error))?;
                self.hasher.update(&part);
            }
            self.length += bytes;
        }
        Ok(self)
    }

    /// The digest of what is there.
    pub fn digest(self) -> String {
        digest(self.hasher)
    }
}

/// `sha256:…` of `bytes`.
pub(crate) fn digest_of(bytes: &[u8]) -> String {
    let mut hasher = Context::new(&SHA256);
    hasher.update(bytes);
    digest(hasher)
}

fn digest(hasher: Context) -> String {
    format!("sha256:{}", blixard_util::hex::of(hasher.finish().as_ref()))
}
