//! The operations on disks, made of those on the pool and its index.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::MutexGuard;

use blixard_vmm_api::VmId;

use super::{ThinDisks, whole};
use crate::copy;
use crate::disk::file::failed;
use crate::disk::file_copy::FileCopy;
use crate::disk::index::{Entry, Index, Use};
use crate::disk::pool_status::Filled;
use crate::disk::{DiskDriver, DiskError, Saved, Space};

impl DiskDriver for ThinDisks {
    fn create(&self, vm: VmId, size_bytes: u64) -> Result<(), DiskError> {
        let mut index = self.index();
        if self.files.has(vm) || whole(&index, vm).is_some() {
            return Ok(());
        }
        let template = self.template(&mut index, size_bytes)?;
        self.snap(&mut index, template, Use::Disk(vm), size_bytes)
    }

    fn save_ahead(&self, vm: VmId, to: &Saved) -> Result<Option<FileCopy>, DiskError> {
        if self.files.has(vm) {
            return self.files.save_ahead(vm, to);
        }
        self.flush(vm).map(|_| None)
    }

    fn save(&self, vm: VmId, to: &Saved) -> Result<(), DiskError> {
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

    fn create_saved(&self, saved: &Saved, size_bytes: u64) -> Result<(), DiskError> {
        let make = |number| {
            self.send_message(&format!("create_thin {number}")).map_err(self.wrong("create a volume"))
        };
        self.add(&mut self.index(), Use::Saved(saved.snapshot), size_bytes, make).map(drop)
    }

    fn keep_saved(&self, saved: &Saved) -> Result<(), DiskError> {
        // A change is on disk when the pool has confirmed it.
        let found = self.index().find(Use::Saved(saved.snapshot));
        if found.is_some() { Ok(()) } else { self.files.keep_saved(saved) }
    }

    fn drop_saved(&self, is_needed: &dyn Fn(VmId) -> bool) -> Result<(), DiskError> {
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

    fn create_from(&self, vm: VmId, from: &Saved) -> Result<u64, DiskError> {
        let mut index = self.index();
        let found = index.find(Use::Saved(from.snapshot)).filter(|(_, entry)| entry.whole);
        let Some((number, Entry { size_bytes, .. })) = found else {
            // Unlock first, because copying a file may take long.
            drop(index);
            return self.files.create_from(vm, from);
        };
        self.snap(&mut index, number, Use::Disk(vm), size_bytes)?;
        // The VM's old file would be taken for its disk.
        self.files.remove(vm)?;
        Ok(size_bytes)
    }

    fn adopt(&self, saved: &Saved, disk: VmId) -> Result<u64, DiskError> {
        let mut index = self.index();
        let found = index.find(Use::Saved(saved.snapshot)).filter(|(_, entry)| entry.whole);
        let Some((number, Entry { size_bytes, .. })) = found else {
            drop(index);
            return self.files.adopt(saved, disk);
        };
        index.set_use(number, Use::Disk(disk)).map_err(|e| self.of_drive(e))?;
        Ok(size_bytes)
    }

    fn open_saved(&self, saved: &Saved) -> Result<OwnedFd, DiskError> {
        let index = self.index();
        let found = index.find(Use::Saved(saved.snapshot)).filter(|(_, entry)| entry.whole);
        let Some((number, entry)) = found else { return self.files.open_saved(saved) };
        let path = self.device(number, entry.size_bytes)?.path();
        File::open(path).map(Into::into).map_err(failed("open the copy of"))
    }

    fn import(&self, disk: VmId, size_bytes: u64, from: &File) -> Result<(), DiskError> {
        let mut path = PathBuf::new();
        let number = self.begin(&mut self.index(), Use::Disk(disk), size_bytes, |number| {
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

    fn grow(&self, disk: VmId, size_bytes: u64) -> Result<(), DiskError> {
        if self.files.has(disk) {
            return self.files.grow(disk, size_bytes);
        }
        let mut index = self.index();
        let (number, entry) =
            whole(&index, disk).ok_or_else(|| failed("find")(io::ErrorKind::NotFound.into()))?;
        if entry.size_bytes < size_bytes {
            index.set_size(number, size_bytes).map_err(|e| self.of_drive(e))?;
        }
        // The size in the index counts, so a device that is smaller gets it now or when it is next opened.
        self.device(number, entry.size_bytes.max(size_bytes)).map(drop)
    }

    fn open(&self, vm: VmId) -> Result<OwnedFd, DiskError> {
        if self.files.has(vm) {
            return self.files.open(vm);
        }
        let (_, _, path) = self.disk(vm)?;
        // The page cache would accept writes to a full pool, and drop them later.
        let file = OpenOptions::new().read(true).write(true).custom_flags(nix::libc::O_DIRECT).open(path);
        file.map(Into::into).map_err(failed("open"))
    }

    fn open_to_read(&self, disk: VmId) -> Result<OwnedFd, DiskError> {
        if self.files.has(disk) {
            return self.files.open_to_read(disk);
        }
        let (_, _, path) = self.disk(disk)?;
        File::open(path).map(Into::into).map_err(failed("open"))
    }

    fn drop_unfinished(&self) -> Result<(), DiskError> {
        // Opening the pool has removed what was unfinished there.
        self.files.drop_unfinished()
    }

    fn remove(&self, vm: VmId) -> Result<(), DiskError> {
        self.files.remove(vm)?;
        let mut index = self.index();
        match index.find(Use::Disk(vm)) {
            Some((number, _)) => self.discard(&mut index, number),
            None => Ok(()),
        }
    }

    fn rename(&self, from: VmId, to: VmId) -> Result<Option<u64>, DiskError> {
        let file = self.files.rename(from, to)?;
        let mut index = self.index();
        let new = whole(&index, to).map(|(_, entry)| entry.size_bytes);
        let renamed = match index.find(Use::Disk(from)) {
            Some((number, entry)) if entry.whole => {
                if new.is_some() {
                    return Err(failed("rename")(io::ErrorKind::AlreadyExists.into()));
                }
                index.set_use(number, Use::Disk(to)).map_err(|e| self.of_drive(e))?;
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

    fn list(&self) -> Result<BTreeMap<VmId, u64>, DiskError> {
        let mut found = self.files.list()?;
        found.extend(self.index().entries().filter_map(|(_, entry)| match entry.of {
            Use::Disk(vm) if entry.whole => Some((vm, entry.size_bytes)),
            _ => None,
        }));
        Ok(found)
    }

    fn used_bytes(&self, vm: VmId) -> Option<u64> {
        // Another thread may hold the index while it waits for the drive.
        let find = |index: MutexGuard<'_, Index>| whole(&index, vm).or_else(|| index.find(Use::Saved(vm)));
        let found = self.index.try_lock().ok().and_then(find);
        let Some((number, _)) = found else { return self.files.used_bytes(vm) };
        // The status of a thin disk begins with the number of its mapped sectors.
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
        let drive = self.drive.display();
        let damaged = self.index().damaged();
        let Some(filled) = self.filled() else {
            return Some(format!(
                "the thin pool on {drive} has failed: see `dmesg` for the reason, and for a check the steps in docs/how-to/use-a-thin-pool.md"
            ));
        };
        let unknown = || format!("the index on {drive} is damaged: the VMs of {damaged} volumes are unknown");
        filled.problem(&drive).or_else(|| (damaged > 0).then(unknown))
    }
}
