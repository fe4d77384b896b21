//! The operations on volumes, made of those on the pool and its index.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::MutexGuard;

use blixard_vmm_api::VmId;

use super::{ThinVolumes, whole};
use crate::copy;
use crate::volume::file::failed;
use crate::volume::index::{Entry, Index, Use};
use crate::volume::pool_status::Filled;
use crate::volume::{Saved, Space, VolumeDriver, VolumeError};

impl VolumeDriver for ThinVolumes {
    fn create(&self, vm: VmId, size_bytes: u64) -> Result<(), VolumeError> {
        let mut index = self.index();
        if self.files.has(vm) || whole(&index, vm).is_some() {
            return Ok(());
        }
        let template = self.template(&mut index, size_bytes)?;
        self.snap(&mut index, template, Use::Volume(vm), size_bytes)
    }

    fn save_ahead(&self, vm: VmId, to: &Saved) -> Result<Option<u64>, VolumeError> {
        if self.files.has(vm) {
            return self.files.save_ahead(vm, to);
        }
        self.flush(vm).map(|_| None)
    }

    fn begin_parts(&self, vm: VmId, to: &Saved) -> Result<bool, VolumeError> {
        if self.files.has(vm) {
            return self.files.begin_parts(vm, to);
        }
        self.flush(vm).map(|_| false)
    }

    fn save_part(&self, vm: VmId, to: &Saved, bytes: Range<u64>) -> Result<(), VolumeError> {
        self.files.save_part(vm, to, bytes)
    }

    fn save(&self, vm: VmId, to: &Saved) -> Result<(), VolumeError> {
        if self.files.has(vm) {
            return self.files.save(vm, to);
        }
        let (number, entry) = self.flush(vm)?;
        let (name, mut index) = (self.name(number), self.index());
        // The kernel requires this: otherwise the copy would not be from one moment.
        let saved = self
            .mapper
            .suspend(&name)
            .map_err(self.wrong("suspend a volume"))
            .and_then(|()| self.snap(&mut index, number, Use::Saved(to.snapshot), entry.size_bytes));
        let resumed = self.mapper.resume(&name).map_err(self.wrong("resume a volume"));
        saved.and(resumed.map(drop))
    }

    fn create_saved(&self, saved: &Saved, size_bytes: u64) -> Result<(), VolumeError> {
        let make = |number| {
            self.send_message(&format!("create_thin {number}")).map_err(self.wrong("create a volume"))
        };
        self.add(&mut self.index(), Use::Saved(saved.snapshot), size_bytes, make).map(drop)
    }

    fn keep_saved(&self, saved: &Saved) -> Result<(), VolumeError> {
        // A change is on disk when the pool has confirmed it.
        let found = self.index().find(Use::Saved(saved.snapshot));
        if found.is_some() { Ok(()) } else { self.files.keep_saved(saved) }
    }

    fn drop_saved(&self, is_needed: &dyn Fn(VmId) -> bool) -> Result<(), VolumeError> {
        let mut index = self.index();
        // The node may still read an exported copy.
        let is_read =
            |number| self.mapper.device(&self.name(number)).is_ok_and(|d| d.is_some_and(|d| d.in_use));
        let saved = |(number, entry): (u32, Entry)| match entry.of {
            Use::Saved(snapshot) if !is_needed(snapshot) && !is_read(number) => Some(number),
            _ => None,
        };
        let old: Vec<u32> = index.entries().filter_map(saved).collect();
        old.into_iter().try_for_each(|number| self.discard(&mut index, number))
    }

    fn create_from(&self, vm: VmId, from: &Saved) -> Result<u64, VolumeError> {
        let mut index = self.index();
        let found = index.find(Use::Saved(from.snapshot)).filter(|(_, entry)| entry.whole);
        let Some((number, Entry { size_bytes, .. })) = found else {
            // Unlock first, because copying a file may take long.
            drop(index);
            return self.files.create_from(vm, from);
        };
        self.snap(&mut index, number, Use::Volume(vm), size_bytes)?;
        // The VM's old file would be taken for its volume.
        self.files.remove(vm)?;
        Ok(size_bytes)
    }

    fn adopt(&self, saved: &Saved, volume: VmId) -> Result<u64, VolumeError> {
        let mut index = self.index();
        let found = index.find(Use::Saved(saved.snapshot)).filter(|(_, entry)| entry.whole);
        let Some((number, Entry { size_bytes, .. })) = found else {
            drop(index);
            return self.files.adopt(saved, volume);
        };
        index.set_use(number, Use::Volume(volume)).map_err(|e| self.of_disk(e))?;
        Ok(size_bytes)
    }

    fn open_saved(&self, saved: &Saved) -> Result<OwnedFd, VolumeError> {
        let index = self.index();
        let found = index.find(Use::Saved(saved.snapshot)).filter(|(_, entry)| entry.whole);
        let Some((number, entry)) = found else { return self.files.open_saved(saved) };
        let path = self.device(number, entry.size_bytes)?.path();
        File::open(path).map(Into::into).map_err(failed("open the copy of"))
    }

    fn import(&self, volume: VmId, size_bytes: u64, from: &File) -> Result<(), VolumeError> {
        let mut path = PathBuf::new();
        let number = self.begin(&mut self.index(), Use::Volume(volume), size_bytes, |number| {
            self.send_message(&format!("create_thin {number}")).map_err(self.wrong("create a volume"))?;
            path = self.device(number, size_bytes)?.path();
            Ok(())
        })?;
        // Not under the lock, because this may take long.
        let filled = OpenOptions::new().write(true).open(path).and_then(|to| {
            copy::to_device(from, &to, size_bytes)?;
            to.sync_all()
        });
        self.finish(&mut self.index(), number, filled.map_err(failed("fill")))
    }

    fn grow(&self, volume: VmId, size_bytes: u64) -> Result<(), VolumeError> {
        if self.files.has(volume) {
            return self.files.grow(volume, size_bytes);
        }
        let mut index = self.index();
        let (number, entry) =
            whole(&index, volume).ok_or_else(|| failed("find")(io::ErrorKind::NotFound.into()))?;
        if entry.size_bytes < size_bytes {
            index.set_size(number, size_bytes).map_err(|e| self.of_disk(e))?;
        }
        // The size in the index counts, so a device that is smaller gets it now or when it is next opened.
        self.device(number, entry.size_bytes.max(size_bytes)).map(drop)
    }

    fn open(&self, vm: VmId) -> Result<OwnedFd, VolumeError> {
        if self.files.has(vm) {
            return self.files.open(vm);
        }
        let (_, _, path) = self.volume(vm)?;
        // The page cache would accept writes to a full pool, and drop them later.
        let file = OpenOptions::new().read(true).write(true).custom_flags(nix::libc::O_DIRECT).open(path);
        file.map(Into::into).map_err(failed("open"))
    }

    fn open_to_read(&self, volume: VmId) -> Result<OwnedFd, VolumeError> {
        if self.files.has(volume) {
            return self.files.open_to_read(volume);
        }
        let (_, _, path) = self.volume(volume)?;
        File::open(path).map(Into::into).map_err(failed("open"))
    }

    fn drop_unfinished(&self) -> Result<(), VolumeError> {
        // Opening the pool has removed what was unfinished there.
        self.files.drop_unfinished()
    }

    fn remove(&self, vm: VmId) -> Result<(), VolumeError> {
        self.files.remove(vm)?;
        let mut index = self.index();
        match index.find(Use::Volume(vm)) {
            Some((number, _)) => self.discard(&mut index, number),
            None => Ok(()),
        }
    }

    fn rename(&self, from: VmId, to: VmId) -> Result<Option<u64>, VolumeError> {
        let file = self.files.rename(from, to)?;
        let mut index = self.index();
        let new = whole(&index, to).map(|(_, entry)| entry.size_bytes);
        let renamed = match index.find(Use::Volume(from)) {
            Some((number, entry)) if entry.whole => {
                if new.is_some() {
                    return Err(failed("rename")(io::ErrorKind::AlreadyExists.into()));
                }
                index.set_use(number, Use::Volume(to)).map_err(|e| self.of_disk(e))?;
                Some(entry.size_bytes)
            }
            Some((number, _)) => {
                self.discard(&mut index, number)?;
                new
            }
            None => new,
        };
        Ok(file.or(renamed))
    }

    fn list(&self) -> Result<BTreeMap<VmId, u64>, VolumeError> {
        let mut found = self.files.list()?;
        found.extend(self.index().entries().filter_map(|(_, entry)| match entry.of {
            Use::Volume(vm) if entry.whole => Some((vm, entry.size_bytes)),
            _ => None,
        }));
        Ok(found)
    }

    fn used_bytes(&self, vm: VmId) -> Option<u64> {
        // Another thread may hold the index while it waits for the disk.
        let find = |index: MutexGuard<'_, Index>| whole(&index, vm).or_else(|| index.find(Use::Saved(vm)));
        let found = self.index.try_lock().ok().and_then(find);
        let Some((number, _)) = found else { return self.files.used_bytes(vm) };
        // The status of a thin volume begins with the number of its mapped sectors.
        let status = self.mapper.status(&self.name(number)).ok()?;
        status.split(' ').next()?.parse::<u64>().ok().map(|sectors| sectors.saturating_mul(512))
    }

    fn has_free_copies(&self) -> bool {
        true
    }

    fn space(&self) -> Space {
        self.filled().map_or(Space::default(), Filled::space)
    }

    fn problem(&self) -> Option<String> {
        let disk = self.disk.display();
        let damaged = self.index().damaged();
        let Some(filled) = self.filled() else {
            return Some(format!(
                "the thin pool on {disk} has failed: see `dmesg` for the reason, and for a check the steps in docs/how-to/use-a-thin-pool.md"
            ));
        };
        let unknown = || format!("the index on {disk} is damaged: the VMs of {damaged} volumes are unknown");
        filled.problem(&disk).or_else(|| (damaged > 0).then(unknown))
    }
}
