//! Creates, copies, enlarges and deletes images.
//!
//! A new image has a temporary name until it is complete. Temporary images and snapshots are named after
//! their volume and claim, so the next host of the volume can remove those that a dead host has left.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use blixard_rbd_api::{Image, Problem, ProblemKind};
use blixard_util::locks::ignore_poison;
use serde::Deserialize;

use crate::ceph::Ceph;
use crate::claims::claim_key;
use crate::devices::Devices;
use crate::fence::{self, Fence};
use crate::mapping::{self, Access};
use crate::{diff, trash};

/// The features of new images. With `exclusive-lock`, the kernel's client would either give the lock to any
/// other client, or prevent snapshots and growth.
const FEATURES: [&str; 2] = ["--image-feature", "layering,deep-flatten"];
/// A clone gets its own copy of the data if it has more ancestors. The kernel's client follows 16.
const ANCESTORS_MAX: usize = 8;
/// The same holds if its parent has more snapshots. The kernel's client maps images with up to 510.
const SNAPSHOTS_MAX: u64 = 250;
/// How the names of temporary snapshots begin, and what follows the volume in those of temporary images.
const TEMPORARY: &str = ".temporary-";

/// The temporary images and snapshots that this process is using.
static IN_USE: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// The name of a temporary image or snapshot, which [`tidy`] leaves alone until this is dropped.
#[derive(Debug)]
struct Temporary(String);

impl Temporary {
    fn new(volume: &Image) -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("{}{TEMPORARY}{}-{now_ms:x}-{count}", volume.name(), volume.claim);
        ignore_poison(IN_USE.lock()).insert(name.clone());
        Self(name)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        ignore_poison(IN_USE.lock()).remove(&self.0);
    }
}

#[derive(Debug, Default, Deserialize)]
struct Info {
    id: String,
    size: u64,
    snapshot_count: u64,
}

#[derive(Debug, Deserialize)]
struct Named {
    name: String,
}

fn info(ceph: Ceph<'_>, name: &str) -> Result<Info, Problem> {
    ceph.json("find the image", &["info", &ceph.spec(name)])
}

/// `None` instead of the error for a missing image.
fn if_there<T>(result: Result<T, Problem>) -> Result<Option<T>, Problem> {
    match result {
        Err(problem) if problem.kind == ProblemKind::Missing => Ok(None),
        other => other.map(Some),
    }
}

/// The size of an image in bytes.
pub fn size(devices: &Devices, volume: &Image) -> Result<u64, Problem> {
    info(devices.ceph(volume), &volume.name()).map(|info| info.size)
}

/// Has `fill` create a temporary image, and gives it the name of the volume. Returns its size.
fn create(
    devices: &Devices,
    volume: &Image,
    fill: impl FnOnce(&str) -> Result<u64, Problem>,
) -> Result<u64, Problem> {
    if let Some(size_bytes) = if_there(size(devices, volume))? {
        return Ok(size_bytes);
    }
    tidy_images(devices, volume, true)?;
    let (ceph, name, new) = (devices.ceph(volume), volume.name(), Temporary::new(volume));
    let created = fill(&new.0).and_then(|size_bytes| {
        fence::set(ceph, &new.0, &claim_key(&name, volume.claim))?;
        // This fails if the name is taken.
        ceph.rbd("complete the image", &["rename", &ceph.spec(&new.0), &ceph.spec(&name)])?;
        Ok(size_bytes)
    });
    if created.is_err() {
        drop(new);
        tidy(devices, volume);
    }
    created
}

/// Creates an image with the features of a volume.
pub fn create_empty(ceph: Ceph<'_>, name: &str, size_bytes: u64) -> Result<(), Problem> {
    let (spec, size) = (ceph.spec(name), format!("{size_bytes}B"));
    let create = ["create", &spec, "--size", &size];
    ceph.rbd("create the image", &[create.as_slice(), &FEATURES].concat()).map(drop)
}

/// Creates an image that begins with the content of a file or device. Returns its size.
pub fn import(devices: &Devices, volume: &Image, size_bytes: u64, from: &File) -> Result<u64, Problem> {
    let ceph = devices.ceph(volume);
    create(devices, volume, |new| {
        create_empty(ceph, new, size_bytes)?;
        // With a cache, an error of the last writes would come after the exit code is decided.
        let fill = ["import-diff", "--rbd-cache=false", "-", &ceph.spec(new)];
        ceph.long("fill the image", &fill, |input| diff::write(from, size_bytes, input))?;
        Ok(size_bytes)
    })
}

/// Makes an image larger. Returns its size.
pub fn grow(devices: &Devices, volume: &Image, size_bytes: u64) -> Result<u64, Problem> {
    let (ceph, before) = (devices.ceph(volume), size(devices, volume)?);
    if before < size_bytes {
        let (spec, size) = (ceph.spec(&volume.name()), format!("{size_bytes}B"));
        ceph.rbd("enlarge the image", &["resize", &spec, "--size", &size, "--no-progress"])?;
    }
    refresh(devices, volume).map(|()| before.max(size_bytes))
}

fn refresh(devices: &Devices, volume: &Image) -> Result<(), Problem> {
    let mapped = devices.find(|it| it.volume == *volume && !it.is_temporary());
    mapped.iter().filter(|it| it.is_open()).try_for_each(mapping::Mapping::refresh)
}

/// Deletes an image. Ceph keeps its data for as long as clones need it.
pub fn remove(devices: &Devices, volume: &Image) -> Result<(), Problem> {
    let (ceph, name) = (devices.ceph(volume), volume.name());
    // The agent that asked for a copy or an import may have been restarted.
    if ignore_poison(IN_USE.lock()).iter().any(|it| it.starts_with(&name)) {
        return Err(Problem::failed("it is still being created or copied"));
    }
    if !devices.close(volume)? {
        return Err(Problem::failed("it is still in use on this host"));
    }
    let found = if_there(fence::read(ceph, &name, &name))?;
    if found.is_some() {
        // A client that outlived the image would create its objects again.
        Fence { ceph, image: &name, claim: volume.claim }.take()?;
        tidy_snapshots(devices, volume)?;
    }
    let has_readers = tidy_images(devices, volume, false)?;
    // Also if it is missing, because this finishes a deletion that was interrupted.
    delete(ceph, &name)?;
    let found = found.unwrap_or_default();
    trash::drop_childless(ceph, &found.ancestors().into_iter().chain([name.as_str()]).collect())?;
    if has_readers {
        return Err(Problem::failed("a copy of it is still being read"));
    }
    tracing::info!(image = name, "deleted");
    Ok(())
}

/// Deletes an image without a look at its claims.
pub fn delete(ceph: Ceph<'_>, name: &str) -> Result<(), Problem> {
    let arguments = ["rm", &ceph.spec(name), "--rbd-move-parent-to-trash-on-remove=true"];
    if_there(ceph.long("delete the image", &arguments, |_| Ok(()))).map(drop)
}

/// A temporary snapshot. [`tidy`] removes it once this is dropped.
#[derive(Debug)]
pub struct Snapshot {
    /// The volume.
    pub of: Image,
    name: Temporary,
}

impl Snapshot {
    /// Takes a snapshot. No guest may write meanwhile.
    pub fn take(devices: &Devices, volume: &Image) -> Result<Self, Problem> {
        let snapshot = Self { of: volume.clone(), name: Temporary::new(volume) };
        let ceph = devices.ceph(volume);
        ceph.rbd("take a snapshot", &["snap", "create", "--no-progress", &snapshot.spec(ceph)])?;
        refresh(devices, volume).map(|()| snapshot)
    }

    fn spec(&self, ceph: Ceph<'_>) -> String {
        format!("{}@{}", ceph.spec(&self.of.name()), self.name.0)
    }

    /// With format 2, the snapshot and its image can be deleted while they have clones.
    fn clone_as(&self, ceph: Ceph<'_>, name: &str) -> Result<(), Problem> {
        let (from, to) = (self.spec(ceph), ceph.spec(name));
        let clone = ["clone", &from, &to, "--rbd-default-clone-format=2"];
        ceph.rbd("clone the image", &[clone.as_slice(), &FEATURES].concat()).map(drop)
    }

    /// Opens a clone. Ceph would let another host remove the snapshot itself, which then reads as other data.
    pub fn open(&self, devices: &Devices) -> Result<File, Problem> {
        let copy = Temporary::new(&self.of);
        self.clone_as(devices.ceph(&self.of), &copy.0)?;
        devices.open(&self.of, &copy.0, Access::Copy)
    }

    /// Creates the image of another volume. Returns its size.
    pub fn clone_to(&self, devices: &Devices, volume: &Image) -> Result<u64, Problem> {
        if volume.pool != self.of.pool {
            return Err(Problem::failed("a clone must be in the pool of its original"));
        }
        let ceph = devices.ceph(volume);
        create(devices, volume, |new| {
            self.clone_as(ceph, new)?;
            let found = fence::read(ceph, new, &volume.name())?;
            if found.ancestors().len() > ANCESTORS_MAX
                || info(ceph, &self.of.name())?.snapshot_count > SNAPSHOTS_MAX
            {
                ceph.long("flatten the image", &["flatten", &ceph.spec(new)], |_| Ok(()))?;
                fence::remove(ceph, new, &found.inherited);
            }
            info(ceph, new).map(|info| info.size)
        })
    }
}

/// Removes the temporary snapshots and images of a volume that are no longer needed.
pub fn tidy(devices: &Devices, volume: &Image) {
    if let Err(problem) =
        tidy_images(devices, volume, true).and_then(|_| if_there(tidy_snapshots(devices, volume)))
    {
        tracing::warn!(image = volume.name(), %problem, "temporary copies stay");
        if problem.kind == ProblemKind::Failed {
            devices.tidy_later(volume);
        }
    }
}

/// Whether this is a temporary image or snapshot of a volume that this host does not use and may remove.
fn is_left_over(volume: &Image, name: &str) -> bool {
    let rest = name.strip_prefix(&volume.name()).and_then(|rest| rest.strip_prefix(TEMPORARY));
    let claim = rest.and_then(|rest| rest.split('-').next()?.parse::<u64>().ok());
    claim.is_some_and(|claim| claim <= volume.claim) && !ignore_poison(IN_USE.lock()).contains(name)
}

fn tidy_snapshots(devices: &Devices, volume: &Image) -> Result<(), Problem> {
    let ceph = devices.ceph(volume);
    let spec = ceph.spec(&volume.name());
    let snapshots: Vec<Named> = ceph.json("list the snapshots", &["snap", "ls", &spec])?;
    snapshots.iter().filter(|it| is_left_over(volume, &it.name)).try_for_each(|it| {
        ceph.rbd("remove a snapshot", &["snap", "rm", "--no-progress", &format!("{spec}@{}", it.name)])
            .map(drop)
    })
}

#[derive(Debug, Default, Deserialize)]
struct Status {
    watchers: Vec<serde::de::IgnoredAny>,
}

/// Returns whether some stay because they are being read. `is_kept` says whether the volume itself stays.
fn tidy_images(devices: &Devices, volume: &Image, is_kept: bool) -> Result<bool, Problem> {
    let (ceph, mut has_readers) = (devices.ceph(volume), false);
    let names: Vec<String> = ceph.json("list the images", &["ls", &volume.pool.name])?;
    for name in names.iter().filter(|name| is_left_over(volume, name)) {
        // Ceph renames in several steps. After an interruption, both names lead to the volume's data.
        let id_of = |name: &str| if_there(info(ceph, name).map(|info| info.id));
        if is_kept && id_of(name)? == id_of(&volume.name())? {
            continue;
        }
        // The host that had the volume before may still read its copy.
        let status: Option<Status> = if_there(ceph.json("find a copy", &["status", &ceph.spec(name)]))?;
        let is_mapped_here = !devices.find(|it| it.name == *name).is_empty();
        if is_mapped_here || status.is_some_and(|it| !it.watchers.is_empty()) {
            has_readers = true;
            if !is_mapped_here {
                devices.tidy_later(volume);
            }
            continue;
        }
        // A reader that is only cut off must get errors instead of zeros.
        if_there(Fence { ceph, image: name, claim: volume.claim }.take())?;
        delete(ceph, name)?;
    }
    // An image is in the trash while it is being deleted, and stays there if that is interrupted.
    let trash: Vec<Named> = ceph.json("list the trash", &["trash", "ls", "--all", &volume.pool.name])?;
    trash.iter().filter(|it| is_left_over(volume, &it.name)).try_for_each(|it| delete(ceph, &it.name))?;
    Ok(has_readers)
}
