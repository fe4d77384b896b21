//! Wraps the storage for volumes, so that each operation that gives an id other data ends its period first.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use blixard_vmm_api::VmId;

use super::files::{Histories, Stamp, Writer};
use super::periods::{Keeper, Period, Periods};
use crate::disk::file_copy::FileCopy;
use crate::disk::{DiskDriver, DiskError, Saved, Space, SpareDisk};

/// A driver whose volumes may be tracked.
#[derive(Debug)]
pub struct TrackedDisks {
    /// The storage.
    pub inner: Box<dyn DiskDriver>,
    /// The histories.
    pub histories: Arc<Histories>,
    /// The periods for standbys.
    pub periods: Arc<Periods>,
}

impl TrackedDisks {
    fn forget(&self, volume: VmId) -> Result<(), DiskError> {
        let failed = |source| DiskError::Io { operation: "end the change tracking of", source };
        self.histories.forget(volume).and_then(|()| self.periods.forget(volume)).map_err(failed)
    }

    /// Who writes to the volume if its history is complete.
    fn at_rest(&self, volume: VmId) -> Option<Writer> {
        let data = File::from(self.inner.open_to_read(volume).ok()?).metadata().ok()?;
        Some(Writer::Nobody(Stamp::of(&data)))
    }
}

macro_rules! unchanged {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $answer:ty;)*) => {
        $(fn $name(&self, $($argument: $kind),*) -> $answer { self.inner.$name($($argument),*) })*
    };
}

impl DiskDriver for TrackedDisks {
    fn create(&self, vm: VmId, size_bytes: u64) -> Result<(), DiskError> {
        self.forget(vm)?;
        self.inner.create(vm, size_bytes)
    }

    fn take_spare(&self, vm: VmId, size_bytes: u64) -> Result<Option<SpareDisk>, DiskError> {
        self.forget(vm)?;
        self.inner.take_spare(vm, size_bytes)
    }

    fn create_from(&self, vm: VmId, from: &Saved) -> Result<u64, DiskError> {
        self.forget(vm)?;
        self.inner.create_from(vm, from)
    }

    fn adopt(&self, saved: &Saved, volume: VmId) -> Result<u64, DiskError> {
        self.forget(volume)?;
        self.inner.adopt(saved, volume)
    }

    fn import(&self, volume: VmId, size_bytes: u64, from: &File) -> Result<(), DiskError> {
        self.forget(volume)?;
        self.inner.import(volume, size_bytes, from)
    }

    fn remove(&self, vm: VmId) -> Result<(), DiskError> {
        self.forget(vm)?;
        self.inner.remove(vm)?;
        let failed = |source| DiskError::Io { operation: "forget the damage of", source };
        self.periods.damaged.forget(vm).map_err(failed)
    }

    fn rename(&self, from: VmId, to: VmId) -> Result<Option<u64>, DiskError> {
        self.forget(from)?;
        self.forget(to)?;
        self.inner.rename(from, to)
    }

    /// Growth changes the stamp of a file. If the new one is not stored, the period ends.
    fn grow(&self, volume: VmId, size_bytes: u64) -> Result<(), DiskError> {
        let held = self.histories.hold(volume, Duration::ZERO);
        let stored = held.as_ref().and_then(|held| held.load());
        let complete = stored.filter(|(writer, _)| self.at_rest(volume).as_ref() == Some(writer));
        let before = self.periods.of(volume).and_then(|_| self.at_rest(volume));
        self.inner.grow(volume, size_bytes)?;
        // The copy of a standby grows by zeros too.
        let grown = |period: Option<&Period>| match (period?, self.at_rest(volume)?) {
            (&Period { number, keeper: Keeper::Nobody { stamp: old, has_cut } }, Writer::Nobody(stamp))
                if before == Some(Writer::Nobody(old)) =>
            {
                Some(Period { number, keeper: Keeper::Nobody { stamp, has_cut } })
            }
            _ => None,
        };
        if let Err(error) = self.periods.update(volume, grown) {
            tracing::warn!(%volume, %error, "cannot store the period of a volume that has grown");
        }
        if let (Some(held), Some((_, history))) = (held, complete)
            && let Some(Err(error)) = self.at_rest(volume).map(|writer| held.store(&writer, &history))
        {
            tracing::warn!(%volume, %error, "cannot store the history of a volume that has grown");
        }
        Ok(())
    }

    fn drop_unfinished(&self) -> Result<(), DiskError> {
        self.inner.drop_unfinished()?;
        let volumes = self.inner.list()?;
        self.histories.clean(|volume| volumes.contains_key(&volume));
        Ok(())
    }

    unchanged! {
        prepare() -> bool;
        save_ahead(vm: VmId, to: &Saved) -> Result<Option<FileCopy>, DiskError>;
        save(vm: VmId, to: &Saved) -> Result<(), DiskError>;
        create_saved(saved: &Saved, size_bytes: u64) -> Result<(), DiskError>;
        keep_saved(saved: &Saved) -> Result<(), DiskError>;
        drop_saved(is_needed: &dyn Fn(VmId) -> bool) -> Result<(), DiskError>;
        open_saved(saved: &Saved) -> Result<OwnedFd, DiskError>;
        open(vm: VmId) -> Result<OwnedFd, DiskError>;
        open_to_read(volume: VmId) -> Result<OwnedFd, DiskError>;
        list() -> Result<BTreeMap<VmId, u64>, DiskError>;
        used_bytes(vm: VmId) -> Option<u64>;
        has_free_copies() -> bool;
        space() -> Space;
        problem() -> Option<String>;
    }
}
