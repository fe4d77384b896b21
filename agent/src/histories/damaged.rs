//! The disks with a standby that have lost writes, until the log of the cluster knows it.
//!
//! Each has an empty file. Unlike a period, it needs no proof: a wrong one only costs a user's word.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Mutex;
use std::{fs, io};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use crate::durable;

/// The damaged disks of this host.
#[derive(Debug)]
pub struct Damaged {
    folder: PathBuf,
    disks: Mutex<BTreeSet<VmId>>,
}

impl Damaged {
    /// Reads a folder, which need not exist.
    pub fn load(folder: PathBuf) -> io::Result<Self> {
        let entries = match fs::read_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => vec![],
            entries => entries?.collect::<io::Result<_>>()?,
        };
        let disks = entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
        Ok(Self { folder, disks: Mutex::new(disks) })
    }

    /// Whether this disk has lost writes.
    pub fn contains(&self, disk: VmId) -> bool {
        ignore_poison(self.disks.lock()).contains(&disk)
    }

    /// Adds a disk. After an error it is known until the agent ends.
    pub fn add(&self, disk: VmId) -> io::Result<()> {
        let (mut disks, path) = (ignore_poison(self.disks.lock()), self.folder.join(disk.to_string()));
        if !disks.insert(disk) && path.exists() {
            return Ok(());
        }
        durable::folder(&self.folder).and_then(|()| durable::sync_folder_of(&self.folder))?;
        durable::replace(&path, &[])
    }

    /// Removes a disk durably.
    pub fn forget(&self, disk: VmId) -> io::Result<()> {
        let mut disks = ignore_poison(self.disks.lock());
        if disks.contains(&disk) {
            let path = self.folder.join(disk.to_string());
            if path.exists() {
                durable::remove_file(&path).and_then(|()| durable::sync_folder_of(&path))?;
            }
            disks.remove(&disk);
        }
        Ok(())
    }
}
