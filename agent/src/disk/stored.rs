//! Volumes on storages, through `blixard-rbd`. This driver passes all other volumes on to the local one.
//!
//! The host owns nothing on a storage. So it lists no such volume, never renames one, and knows an image only
//! while [`Storages`] has it.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use blixard_rbd_api::{Image, Pool, RbdClient, Snapshot};
use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;

use super::file::{failed, make_file_system};
use super::file_copy::FileCopy;
use super::{DiskDriver, DiskError, Saved, Space, new_file};
use crate::config::Config;
use crate::{copy, durable};

/// The volumes on storages that this host uses now.
#[derive(Debug)]
pub struct Storages {
    /// The service.
    pub rbd: RbdClient,
    /// The images, each with whether another host still has it.
    images: Mutex<BTreeMap<VmId, (Image, bool)>>,
    /// The copies that are being made, by [`Saved::snapshot`].
    copies: Mutex<BTreeMap<VmId, (Pool, Arc<Snapshot>)>>,
    /// The folder for new file systems.
    templates: PathBuf,
}

impl Storages {
    /// No volume is on a storage yet.
    pub fn new(config: &Config) -> Self {
        let (rbd, templates) = (RbdClient::new(&config.rbd), config.state.join("templates"));
        Self { rbd, images: Mutex::default(), copies: Mutex::default(), templates }
    }

    /// The image of a volume; `None` for a local one.
    pub fn image(&self, volume: VmId) -> Option<Image> {
        ignore_poison(self.images.lock()).get(&volume).map(|(image, _)| image.clone())
    }

    /// Has the driver use an image for its volume. With `standby` it never fences the host that has it.
    pub fn add(&self, image: &Image, standby: bool) {
        ignore_poison(self.images.lock()).insert(image.volume, (image.clone(), standby));
    }

    /// Maps and opens the image of a volume; `None` for a local one.
    pub fn open(&self, volume: VmId, read_only: bool) -> Option<Result<OwnedFd, DiskError>> {
        let (image, standby) = ignore_poison(self.images.lock()).get(&volume).cloned()?;
        let opened =
            if standby { self.rbd.join(&image, read_only) } else { self.rbd.open(&image, read_only) };
        Some(opened.map_err(DiskError::Stored))
    }

    /// Stops using the image of a volume, and leaves it as it is.
    pub fn release(&self, volume: VmId) {
        ignore_poison(self.images.lock()).remove(&volume);
    }

    /// Gives up a copy. The service removes it when its descriptors are closed.
    pub fn discard(&self, saved: &Saved) {
        ignore_poison(self.copies.lock()).remove(&saved.snapshot);
    }

    fn copy(&self, saved: &Saved) -> Option<(Pool, Arc<Snapshot>)> {
        ignore_poison(self.copies.lock()).get(&saved.snapshot).cloned()
    }

    fn import(&self, image: &Image, size_bytes: u64, from: &File) -> Result<(), DiskError> {
        self.rbd.import(image, size_bytes, from.as_fd()).map(drop).map_err(DiskError::Stored)
    }

    /// Creates an image with an empty file system, of which only the metadata is sent.
    fn create(&self, image: &Image, size_bytes: u64) -> Result<(), DiskError> {
        let path = self.templates.join(format!("{}.new", image.volume));
        let file = new_file(&path).and_then(|file| file.set_len(size_bytes).map(|()| file));
        let made = file.map_err(failed("create the template of"));
        let made = made.and_then(|file| make_file_system(&path, size_bytes).map(|()| file));
        durable::remove_file(&path).map_err(failed("remove the template of"))?;
        self.import(image, size_bytes, &made?)
    }
}

/// The driver.
#[derive(Debug)]
pub struct StoredDisks {
    /// The driver for all other volumes.
    pub local: Box<dyn DiskDriver>,
    /// The volumes on storages.
    pub storages: Arc<Storages>,
}

impl StoredDisks {
    /// Refuses an operation that exists only for local volumes and their copies.
    fn only_local(&self, volume: VmId, saved: Option<&Saved>) -> Result<&dyn DiskDriver, DiskError> {
        if self.storages.image(volume).is_some() || saved.is_some_and(|it| self.storages.copy(it).is_some()) {
            return Err(DiskError::OnlyLocal);
        }
        Ok(self.local.as_ref())
    }
}

impl DiskDriver for StoredDisks {
    fn create(&self, vm: VmId, size_bytes: u64) -> Result<(), DiskError> {
        match self.storages.image(vm) {
            Some(image) => self.storages.create(&image, size_bytes),
            None => self.local.create(vm, size_bytes),
        }
    }

    fn save_ahead(&self, vm: VmId, to: &Saved) -> Result<Option<FileCopy>, DiskError> {
        if self.storages.image(vm).is_some() { Ok(None) } else { self.local.save_ahead(vm, to) }
    }

    fn save(&self, vm: VmId, to: &Saved) -> Result<(), DiskError> {
        let Some(image) = self.storages.image(vm) else { return self.local.save(vm, to) };
        let snapshot = self.storages.rbd.snapshot(&image).map_err(DiskError::Stored)?;
        ignore_poison(self.storages.copies.lock()).insert(to.snapshot, (image.pool, Arc::new(snapshot)));
        Ok(())
    }

    fn create_saved(&self, saved: &Saved, size_bytes: u64) -> Result<(), DiskError> {
        self.local.create_saved(saved, size_bytes)
    }

    fn keep_saved(&self, saved: &Saved) -> Result<(), DiskError> {
        self.only_local(saved.snapshot, Some(saved))?.keep_saved(saved)
    }

    fn create_from(&self, vm: VmId, from: &Saved) -> Result<u64, DiskError> {
        self.only_local(vm, Some(from))?.create_from(vm, from)
    }

    fn adopt(&self, saved: &Saved, volume: VmId) -> Result<u64, DiskError> {
        match (self.storages.copy(saved), self.storages.image(volume)) {
            (None, None) => self.local.adopt(saved, volume),
            (Some((pool, snapshot)), Some(image)) if pool == image.pool => {
                snapshot.clone_to(&image).map_err(DiskError::Stored)
            }
            _ => {
                let from = File::from(self.open_saved(saved)?);
                let size_bytes = copy::length(&from).map_err(failed("get the size of"))?;
                self.import(volume, size_bytes, &from).map(|()| size_bytes)
            }
        }
    }

    fn open_saved(&self, saved: &Saved) -> Result<OwnedFd, DiskError> {
        match self.storages.copy(saved) {
            Some((_, snapshot)) => snapshot.open().map_err(DiskError::Stored),
            None => self.local.open_saved(saved),
        }
    }

    fn import(&self, volume: VmId, size_bytes: u64, from: &File) -> Result<(), DiskError> {
        match self.storages.image(volume) {
            Some(image) => self.storages.import(&image, size_bytes, from),
            None => self.local.import(volume, size_bytes, from),
        }
    }

    fn grow(&self, volume: VmId, size_bytes: u64) -> Result<(), DiskError> {
        match self.storages.image(volume) {
            Some(image) => self.storages.rbd.grow(&image, size_bytes).map(drop).map_err(DiskError::Stored),
            None => self.local.grow(volume, size_bytes),
        }
    }

    fn open(&self, vm: VmId) -> Result<OwnedFd, DiskError> {
        self.storages.open(vm, false).unwrap_or_else(|| self.local.open(vm))
    }

    fn open_to_read(&self, volume: VmId) -> Result<OwnedFd, DiskError> {
        self.storages.open(volume, true).unwrap_or_else(|| self.local.open_to_read(volume))
    }

    /// This never deletes an image. That is a step of its own.
    fn remove(&self, vm: VmId) -> Result<(), DiskError> {
        self.local.remove(vm)
    }

    fn rename(&self, from: VmId, to: VmId) -> Result<Option<u64>, DiskError> {
        self.local.rename(from, to)
    }

    fn list(&self) -> Result<BTreeMap<VmId, u64>, DiskError> {
        self.local.list()
    }

    fn take_spare(&self, vm: VmId, size_bytes: u64) -> Result<Option<super::SpareDisk>, DiskError> {
        if self.storages.image(vm).is_some() { Ok(None) } else { self.local.take_spare(vm, size_bytes) }
    }

    fn prepare(&self) -> bool {
        self.local.prepare()
    }

    fn drop_saved(&self, is_needed: &dyn Fn(VmId) -> bool) -> Result<(), DiskError> {
        self.local.drop_saved(is_needed)
    }

    fn drop_unfinished(&self) -> Result<(), DiskError> {
        self.local.drop_unfinished()
    }

    fn used_bytes(&self, vm: VmId) -> Option<u64> {
        self.local.used_bytes(vm)
    }

    fn has_free_copies(&self) -> bool {
        self.local.has_free_copies()
    }

    fn space(&self) -> Space {
        self.local.space()
    }

    fn problem(&self) -> Option<String> {
        self.local.problem()
    }
}
