//! The periods of disks that have a standby. `crate::periods` keeps them up to date.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

use super::damaged::Damaged;
use super::files::{Stamp, make_witness};
use crate::disk::file::WITNESS;
use crate::durable;

/// Largest file in bytes.
const FILE_BYTES_MAX: usize = 1024;

/// The period of one disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    /// Its random number.
    pub number: u64,
    /// Who would know of a write.
    pub keeper: Keeper,
}

/// Who would know of a write to a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Keeper {
    /// There is none as long as the disk has this stamp. Its data is flushed.
    Nobody {
        /// Absent for a block device.
        stamp: Option<Stamp>,
        /// The disk is equal to the last confirmed cut.
        has_cut: bool,
    },
    /// The newest VMM of this VM, which was launched in the boot with this id.
    Vmm(VmId, String),
}

/// The periods of all disks. They are in memory too, so that other disks cost no system call.
#[derive(Debug)]
pub struct Periods {
    folder: PathBuf,
    witness: PathBuf,
    /// `None` stands for an invalid file.
    all: Mutex<BTreeMap<VmId, Option<Period>>>,
    /// The disks that have lost writes. That outlasts their periods.
    pub damaged: Damaged,
}

impl Periods {
    /// Reads the periods in a state folder. Like histories, they are valid only with its very witness.
    pub fn load(state: &Path) -> io::Result<Self> {
        let (folder, witness) = (state.join("periods"), state.join("volumes").join(WITNESS));
        let present = fs::metadata(&witness).ok().and_then(|data| Stamp::of(&data));
        let mut all = BTreeMap::new();
        let entries = match fs::read_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            entries => Some(entries?),
        };
        for entry in entries.into_iter().flatten() {
            let entry = entry?;
            let text =
                durable::read_bounded(&entry.path(), FILE_BYTES_MAX).ok().flatten().unwrap_or_default();
            let stored = serde_json::from_slice::<(Period, Stamp)>(&text).ok();
            let period = stored.filter(|(_, stamp)| Some(*stamp) == present).map(|(period, _)| period);
            all.extend(entry.file_name().to_str().and_then(|name| Some((name.parse().ok()?, period))));
        }
        Ok(Self { folder, witness, all: Mutex::new(all), damaged: Damaged::load(state.join("damaged"))? })
    }

    /// The period of a disk, if it has one.
    pub fn of(&self, disk: VmId) -> Option<Period> {
        ignore_poison(self.all.lock()).get(&disk)?.clone()
    }

    /// Durably replaces the period of a disk, unless `change` returns `None`. Returns whether it did.
    pub fn update(
        &self,
        disk: VmId,
        change: impl FnOnce(Option<&Period>) -> Option<Period>,
    ) -> io::Result<bool> {
        let mut all = ignore_poison(self.all.lock());
        let Some(period) = change(all.get(&disk).and_then(Option::as_ref)) else { return Ok(false) };
        all.insert(disk, None);
        durable::folder(&self.folder)?;
        make_witness(&self.witness)?;
        let text = serde_json::to_vec(&(&period, Stamp::of(&fs::metadata(&self.witness)?)))?;
        durable::replace(&self.folder.join(disk.to_string()), &text)?;
        all.insert(disk, Some(period));
        Ok(true)
    }

    /// Ends the period of a disk durably.
    pub fn forget(&self, disk: VmId) -> io::Result<()> {
        let mut all = ignore_poison(self.all.lock());
        if let Some(period) = all.get_mut(&disk) {
            *period = None;
            let path = self.folder.join(disk.to_string());
            durable::remove_file(&path).and_then(|()| durable::sync_folder_of(&path))?;
            all.remove(&disk);
        }
        Ok(())
    }
}
