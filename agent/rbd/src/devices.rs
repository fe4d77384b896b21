//! The mapped images of this host. A file in the run folder records each, so they outlive this process.

mod sweep;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use blixard_rbd_api::{Image, Problem};
use blixard_util::locks::ignore_poison;

use crate::ceph::Ceph;
use crate::claims::client_key;
use crate::fence::{self, Fence};
use crate::mapping::{self, Access, Mapping};
use crate::strays::Strays;

/// How long the kernel may take to close the files of a VMM that has ended, and how often that is checked.
const CLOSE_TIME: Duration = Duration::from_millis(300);
const CLOSE_PAUSE: Duration = Duration::from_millis(10);

#[derive(Debug)]
struct Entry {
    mapping: Mapping,
    /// When it was last known to be open.
    used_at: Instant,
    /// A thread unmaps it.
    leaving: bool,
}

#[derive(Debug, Default)]
struct Table {
    entries: Vec<Entry>,
    /// Images that a thread maps or unmaps.
    busy: BTreeSet<String>,
    /// Volumes with temporary images that were being watched, and when.
    untidy: Vec<(Instant, Image)>,
}

/// The mapped images.
#[derive(Debug)]
pub struct Devices {
    folder: PathBuf,
    strays: Strays,
    timeout: Duration,
    table: Mutex<Table>,
    changed: Condvar,
}

/// The right to map and unmap one image, until this is dropped.
struct Turn<'a>(&'a Devices, String);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.table().busy.remove(&self.1);
        self.0.changed.notify_all();
    }
}

impl Devices {
    /// Finds the images that earlier processes have mapped. `timeout` is [`Ceph::timeout`].
    ///
    /// # Errors
    /// The folder cannot be created or read.
    pub fn load(folder: &Path, timeout: Duration) -> io::Result<Self> {
        let (strays, folder) = (Strays::open(&folder.join("mapping"))?, folder.join("mapped"));
        fs::create_dir_all(&folder)?;
        let mut entries = vec![];
        for file in fs::read_dir(&folder)? {
            let path = file?.path();
            // A file is complete before its device is opened for anybody.
            match serde_json::from_slice(&fs::read(&path)?) {
                Ok(mapping) => entries.push(Entry { mapping, used_at: Instant::now(), leaving: false }),
                Err(_) => fs::remove_file(&path)?,
            }
        }
        let table = Mutex::new(Table { entries, ..Table::default() });
        Ok(Self { folder, strays, timeout, table, changed: Condvar::new() })
    }

    /// The commands for the pool of a volume.
    pub(crate) fn ceph<'a>(&self, volume: &'a Image) -> Ceph<'a> {
        Ceph { pool: &volume.pool, timeout: self.timeout }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        ignore_poison(self.table.lock())
    }

    fn turn(&self, name: &str) -> Turn<'_> {
        let mut table =
            ignore_poison(self.changed.wait_while(self.table(), |table| table.busy.contains(name)));
        table.busy.insert(name.into());
        Turn(self, name.into())
    }

    fn record(&self, mapping: &Mapping) -> PathBuf {
        self.folder.join(mapping.address.replace('/', "-"))
    }

    /// The mappings for which `is_wanted` holds.
    pub(crate) fn find(&self, is_wanted: impl Fn(&Mapping) -> bool) -> Vec<Mapping> {
        self.table().entries.iter().map(|entry| &entry.mapping).filter(|it| is_wanted(it)).cloned().collect()
    }

    /// Opens an image that is mapped with this very claim. An older mapping may be blocklisted.
    fn reopen(&self, volume: &Image, name: &str, access: Access) -> Option<File> {
        self.reopen_if(|it| it.volume == *volume && it.name == name && !it.standby, access)
    }

    fn reopen_if(&self, is_wanted: impl Fn(&Mapping) -> bool, access: Access) -> Option<File> {
        let mut table = self.table();
        // A mapping that has joined serves one VM. A later one needs a client from after the fence.
        let fits = |it: &Mapping| is_wanted(it) && (it.joined.is_none() || it.is_open());
        table.entries.iter_mut().filter(|entry| !entry.leaving && fits(&entry.mapping)).find_map(|entry| {
            let file = entry.mapping.open(access).ok()?;
            entry.used_at = Instant::now();
            Some(file)
        })
    }

    /// Opens the image `name`, which belongs to a volume. Unless it is mapped, earlier clients are locked
    /// out.
    pub(crate) fn open(&self, volume: &Image, name: &str, access: Access) -> Result<File, Problem> {
        if let Some(file) = self.reopen(volume, name, access) {
            return Ok(file);
        }
        let _turn = self.turn(name);
        if let Some(file) = self.reopen(volume, name, access) {
            return Ok(file);
        }
        // An old mapping that is unmapped in good order needs no entry in the blocklist.
        if self.unmap_closed(volume, name).is_err() {
            tracing::debug!(image = name, "an earlier mapping stays");
        }
        // A second mapping would have this one blocklisted, and with it a guest that may use it.
        if self
            .find(|it| (it.volume == *volume || it.standby) && it.name == name)
            .iter()
            .any(Mapping::is_open)
        {
            return Err(Problem::failed("cannot open the device of the image again"));
        }
        let ceph = self.ceph(volume);
        let fence = Fence { ceph, image: name, claim: volume.claim };
        let outdated = fence.take()?;
        let file = self.map(volume, fence, false, access)?;
        self.remove_keys(volume, name, outdated);
        Ok(file)
    }

    /// Opens the image of a volume that another host still has. The client is recorded under the claim of
    /// that host, so it excludes no other client, and the next host that opens the image blocklists it.
    pub(crate) fn join(&self, volume: &Image, access: Access) -> Result<File, Problem> {
        let name = volume.name();
        let _turn = self.turn(&name);
        if let Some(file) = self.reopen_if(|it| is_standby_of(it, volume), access) {
            return Ok(file);
        }
        self.unmap_closed(volume, &name)?;
        let own = Fence { ceph: self.ceph(volume), image: &name, claim: volume.claim };
        self.map(volume, Fence { claim: own.present()?, ..own }, true, access)
    }

    /// Makes this host the holder of an image that it has joined and that is still open.
    pub(crate) fn take_over(&self, volume: &Image) -> Result<(), Problem> {
        let joined = || self.find(|it| is_standby_of(it, volume)).into_iter().find(Mapping::is_open);
        // The turn may hang while Ceph is away, and most images were never joined.
        if joined().is_none() {
            return Ok(());
        }
        let name = volume.name();
        let _turn = self.turn(&name);
        let Some(standby) = joined() else { return Ok(()) };
        let fence = Fence { ceph: self.ceph(volume), image: &name, claim: volume.claim };
        let outdated = fence.take_over(&standby.address)?;
        let holder = Mapping { volume: volume.clone(), standby: false, ..standby.clone() };
        // A guest uses the device, so its record must not be lost. `load` reads all files in the folder.
        let beside = self.folder.with_file_name(format!("{name}.new"));
        let written = serde_json::to_vec(&holder).map_err(Into::into).and_then(|it| fs::write(&beside, it));
        written
            .and_then(|()| fs::rename(&beside, self.record(&holder)))
            .map_err(|error| Problem::failed(format!("cannot record the mapping of the image: {error}")))?;
        if let Some(entry) = self.table().entries.iter_mut().find(|entry| entry.mapping == standby) {
            entry.mapping = holder;
        }
        tracing::info!(image = name, "taken over");
        self.remove_keys(volume, &name, outdated);
        Ok(())
    }

    /// Maps an image, records its client under the claim of `fence`, and opens it. The caller has the turn.
    fn map(&self, volume: &Image, fence: Fence<'_>, standby: bool, access: Access) -> Result<File, Problem> {
        let (name, joined) = (fence.image, standby.then_some(fence.claim));
        self.strays.expect(volume, name)?;
        let mapping = Mapping { joined, standby, ..Mapping::new(fence.ceph, volume, name, "")? };
        let opened = fence.admit(&mapping.address).and_then(|()| self.hand_out(&mapping, access));
        let file = opened.inspect_err(|_| drop(self.unmap(&mapping)))?;
        self.strays.forget(name);
        tracing::info!(image = name, device = %mapping.device.display(), "mapped");
        Ok(file)
    }

    /// Maps an image that no other host knows, lets `work` write to it, and unmaps it.
    pub(crate) fn try_out(&self, image: &Image, work: fn(&File) -> io::Result<()>) -> Result<(), Problem> {
        let (ceph, name) = (self.ceph(image), image.name());
        let _turn = self.turn(&name);
        self.strays.expect(image, &name)?;
        // By default the kernel would wait for an OSD without limit.
        let limit = format!(",osd_request_timeout={}", self.timeout.as_secs());
        let mapping = Mapping::new(ceph, image, &name, &limit)?;
        let worked = mapping.open(Access::Write).and_then(|device| work(&device));
        let unmapped = mapping::unmap(ceph, &mapping.device).map(|()| self.strays.forget(&name));
        let failed = |error| Problem::failed(format!("cannot write to a mapped image: {error}"));
        worked.map_err(failed).and(unmapped)
    }

    fn remove_keys(&self, volume: &Image, name: &str, keys: Vec<String>) {
        if !keys.is_empty() {
            let (pool, timeout, name) = (volume.pool.clone(), self.timeout, name.to_owned());
            in_background(move || fence::remove(Ceph { pool: &pool, timeout }, &name, &keys));
        }
    }

    fn hand_out(&self, mapping: &Mapping, access: Access) -> Result<File, Problem> {
        let opened = mapping.open(access).and_then(|file| {
            fs::write(self.record(mapping), serde_json::to_vec(mapping)?)?;
            Ok(file)
        });
        let device = mapping.device.display();
        let file = opened.map_err(|error| Problem::failed(format!("cannot open {device}: {error}")))?;
        self.table().entries.push(Entry {
            mapping: mapping.clone(),
            used_at: Instant::now(),
            leaving: false,
        });
        Ok(file)
    }

    /// Unmaps the image of a volume as soon as it is closed. Returns false if it stays open.
    pub(crate) fn close(&self, volume: &Image) -> Result<bool, Problem> {
        let (name, deadline) = (volume.name(), Instant::now() + CLOSE_TIME);
        while self.find(|it| it.name == name).iter().any(Mapping::is_open) && Instant::now() < deadline {
            thread::sleep(CLOSE_PAUSE);
        }
        let _turn = self.turn(&name);
        self.unmap_closed(volume, &name)?;
        Ok(self.find(|it| it.name == name).is_empty())
    }

    /// Unmaps those devices of an image that are not open. The caller has the turn.
    fn unmap_closed(&self, volume: &Image, name: &str) -> Result<(), Problem> {
        self.strays.unmap(self.ceph(volume), name, &self.find(|it| it.name == name))?;
        for mapping in self.find(|it| it.name == name) {
            {
                // The lock keeps other threads from opening the device after this check.
                let mut table = self.table();
                let entry = table.entries.iter_mut().find(|entry| entry.mapping == mapping);
                let Some(entry) = entry.filter(|_| !mapping.is_open()) else { continue };
                entry.leaving = true;
            }
            self.unmap(&mapping)?;
            fs::remove_file(self.record(&mapping)).ok();
            self.table().entries.retain(|entry| entry.mapping != mapping);
            tracing::info!(image = name, "unmapped");
        }
        Ok(())
    }

    fn unmap(&self, mapping: &Mapping) -> Result<(), Problem> {
        let ceph = self.ceph(&mapping.volume);
        if !mapping.exists() {
            // Somebody else has removed the client, which may have had writes under way. Its key stays.
            return Ok(());
        }
        mapping::unmap(ceph, &mapping.device)?;
        let claim = mapping.joined.unwrap_or(mapping.volume.claim);
        fence::remove(ceph, &mapping.name, &[client_key(&mapping.name, claim, &mapping.address)]);
        Ok(())
    }

    /// Has a later sweep remove the temporary images of a volume.
    pub(crate) fn tidy_later(&self, volume: &Image) {
        let mut table = self.table();
        if table.untidy.iter().all(|(_, other)| other != volume) {
            table.untidy.push((Instant::now(), volume.clone()));
        }
    }
}

/// Whether a mapping has joined the image of this volume, with any claim.
fn is_standby_of(mapping: &Mapping, volume: &Image) -> bool {
    mapping.standby && mapping.volume.pool == volume.pool && mapping.name == volume.name()
}

/// Runs work that is done later if no thread can be started now.
fn in_background(work: impl FnOnce() + Send + 'static) {
    if let Err(error) = thread::Builder::new().name("tidy".into()).spawn(work) {
        tracing::warn!(%error, "cannot start a thread");
    }
}
