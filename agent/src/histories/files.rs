//! The files with the histories of tracked volumes. One thread at a time works with each.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::history::History;
use crate::disk::file::WITNESS;
use crate::durable;

/// Largest file in bytes. It allows for the largest volume, if all its segments changed at different times.
const FILE_BYTES_MAX: usize = 128 << 20;

/// Differs after each change of a regular file, and for each copy of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp {
    inode: u64,
    /// The file's `ctime` in seconds and nanoseconds, which no program can set.
    pub changed_at: (i64, i64),
}

impl Stamp {
    /// `None` for a block device, whose node says nothing about its data.
    pub fn of(data: &Metadata) -> Option<Self> {
        data.is_file().then(|| Self { inode: data.ino(), changed_at: (data.ctime(), data.ctime_nsec()) })
    }
}

/// Who knows the changes that are not in the history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Writer {
    /// There are none as long as the volume has this stamp. Its data is flushed.
    Nobody(Option<Stamp>),
    /// A VMM, or its exit record.
    Vmm {
        /// Its VM.
        vm: VmId,
        /// Identifies the process among those of the VM.
        run: String,
        /// The id of the volume in the VMM.
        disk: String,
        /// The token of the last request whose reply is in the history.
        token: u64,
    },
}

/// The histories of all tracked volumes.
#[derive(Debug)]
pub struct Histories {
    folder: PathBuf,
    witness: PathBuf,
    /// The volumes that threads hold, each with whether it was forgotten meanwhile.
    held: Mutex<BTreeMap<VmId, Arc<Mutex<bool>>>>,
    released: Condvar,
}

impl Histories {
    /// The histories in a state folder.
    pub fn new(state: &Path) -> Self {
        let (folder, witness) = (state.join("changes"), state.join("volumes").join(WITNESS));
        Self { folder, witness, held: Mutex::default(), released: Condvar::new() }
    }

    fn path(&self, volume: VmId) -> PathBuf {
        self.folder.join(volume.to_string())
    }

    /// Whether a volume may have a history.
    pub fn has(&self, volume: VmId) -> bool {
        self.path(volume).try_exists().unwrap_or(true)
    }

    /// Gets exclusive use of a volume's history. `None` if another thread keeps it for longer than `wait`.
    pub fn hold(&self, volume: VmId, wait: Duration) -> Option<Held<'_>> {
        let held = ignore_poison(self.held.lock());
        let waited = self.released.wait_timeout_while(held, wait, |held| held.contains_key(&volume));
        let mut held = ignore_poison(waited).0;
        if held.contains_key(&volume) {
            return None;
        }
        let forgotten = Arc::clone(held.entry(volume).or_default());
        Some(Held { histories: self, volume, forgotten })
    }

    /// Ends the period of a volume durably. A thread that holds its history cannot store it afterwards.
    pub fn forget(&self, volume: VmId) -> io::Result<()> {
        let path = self.path(volume);
        let held = ignore_poison(self.held.lock());
        if let Some(forgotten) = held.get(&volume) {
            *ignore_poison(forgotten.lock()) = true;
        }
        let removed = fs::remove_file(&path);
        drop(held);
        match removed {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Ok(())
            }
            removed => removed.and_then(|()| durable::sync_folder_of(&path)),
        }
    }

    /// Removes unfinished files, and those of volumes that are gone.
    pub fn clean(&self, exists: impl Fn(VmId) -> bool) {
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let volume = entry.file_name().to_str().and_then(|name| name.parse().ok());
            if !volume.is_some_and(&exists)
                && let Err(error) = durable::remove_file(&entry.path())
            {
                tracing::warn!(%error, path = %entry.path().display(), "cannot remove the history of a volume");
            }
        }
    }

    /// The checksum of a file. It also covers the volume's id and the stamp of the witness, so the file is
    /// invalid for another volume, and in a copy of the state folder.
    fn checksum(&self, volume: VmId, text: &[u8]) -> io::Result<[u8; 32]> {
        let place = serde_json::to_vec(&(volume, Stamp::of(&fs::metadata(&self.witness)?)))?;
        Ok(Sha256::new().chain_update(place).chain_update(text).finalize().into())
    }
}

/// Creates the witness if there is none.
pub(super) fn make_witness(witness: &Path) -> io::Result<()> {
    match File::create_new(witness) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|_| durable::sync_folder_of(witness)),
    }
}

/// Exclusive use of the history of one volume.
#[derive(Debug)]
pub struct Held<'a> {
    histories: &'a Histories,
    volume: VmId,
    forgotten: Arc<Mutex<bool>>,
}

impl Held<'_> {
    /// `None` if the file is missing or invalid.
    pub fn load(&self) -> Option<(Writer, History)> {
        let bytes = durable::read_bounded(&self.histories.path(self.volume), FILE_BYTES_MAX).ok()??;
        let (text, checksum) = bytes.split_last_chunk()?;
        let is_valid = self.histories.checksum(self.volume, text).ok()? == *checksum;
        is_valid.then(|| serde_json::from_slice(text).ok())?
    }

    /// Replaces the file durably.
    pub fn store(&self, writer: &Writer, history: &History) -> io::Result<()> {
        let Histories { folder, witness, .. } = self.histories;
        let forgotten = ignore_poison(self.forgotten.lock());
        if *forgotten {
            return Err(io::Error::other("the volume was changed meanwhile"));
        }
        durable::folder(folder)?;
        make_witness(witness)?;
        let mut bytes = serde_json::to_vec(&(writer, history))?;
        bytes.extend(self.histories.checksum(self.volume, &bytes)?);
        durable::replace(&self.histories.path(self.volume), &bytes)
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        ignore_poison(self.histories.held.lock()).remove(&self.volume);
        self.histories.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_thread_holds_a_history_and_cannot_store_it_after_it_was_forgotten() {
        let state = tempfile::tempdir().unwrap();
        fs::create_dir(state.path().join("volumes")).unwrap();
        let (histories, volume) = (Histories::new(state.path()), VmId::from_u128(1));
        let (writer, history) = (Writer::Nobody(None), History::new(1, 1));
        let held = histories.hold(volume, Duration::ZERO).unwrap();
        assert!(histories.hold(volume, Duration::ZERO).is_none());
        held.store(&writer, &history).unwrap();
        assert_eq!(held.load(), Some((writer.clone(), history.clone())));
        histories.forget(volume).unwrap();
        assert!(held.store(&writer, &history).is_err() && !histories.has(volume));
        drop(held);
        histories.hold(volume, Duration::ZERO).unwrap().store(&writer, &history).unwrap();
    }
}
