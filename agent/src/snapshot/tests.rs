//! Tests of snapshots whose files are unknown or cannot be changed.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsRawFd;
use std::path::Path;

use blixard_agent_api::HostPlan;

use super::*;
use crate::disk::file::FileDisks;
use crate::disk::file_copy::FileCopy;
use crate::disk::{DiskDriver, DiskError};
use crate::host::tests::host;
use crate::observe::observe_host;
use crate::vm::{RunningVmm, VmmState};
use crate::vm_disks::Disk;
use crate::vmm_watch::VmmProcess;

fn id(number: u128) -> VmId {
    VmId::from_parts(1_795_000_000_000, number)
}

fn fork() -> ForkPlan {
    ForkPlan { of: id(1), start: blixard_agent_api::Start(1), snapshot: id(2) }
}

/// Writes a file and creates its folder.
fn put(folder: &Path, name: &str, text: &str) {
    fs::create_dir_all(folder).unwrap();
    fs::write(folder.join(name), text).unwrap();
}

fn names(folder: &Path) -> BTreeSet<String> {
    fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

/// The content of each kept disk.
fn kept(host: &Host) -> Vec<String> {
    let read = |id| io::read_to_string(File::from(host.disks.open_to_read(id).unwrap())).unwrap();
    host.kept.list().iter().map(|volume| read(volume.id)).collect()
}

/// Stores copies outside of the state folder and by identity, as a thin pool does. A real pool needs the
/// device mapper.
#[derive(Debug)]
struct Pool {
    files: Box<dyn DiskDriver>,
    copies: PathBuf,
}

impl Pool {
    fn place(&self, saved: &Saved) -> Saved {
        Saved { snapshot: saved.snapshot, folder: self.copies.join(saved.snapshot.to_string()) }
    }
}

macro_rules! as_with_files {
    ($($name:ident($($argument:ident: $kind:ty),*) -> $answer:ty;)*) => {
        $(fn $name(&self, $($argument: $kind),*) -> $answer { self.files.$name($($argument),*) })*
    };
}

impl DiskDriver for Pool {
    fn drop_saved(&self, is_needed: &dyn Fn(VmId) -> bool) -> Result<(), DiskError> {
        for name in names(&self.copies).iter().filter(|name| !is_needed(name.parse().unwrap())) {
            fs::remove_dir_all(self.copies.join(name)).unwrap();
        }
        Ok(())
    }

    fn adopt(&self, saved: &Saved, volume: VmId) -> Result<u64, DiskError> {
        let size_bytes = self.files.adopt(&self.place(saved), volume)?;
        fs::remove_dir(self.place(saved).folder).unwrap();
        Ok(size_bytes)
    }

    fn open_saved(&self, saved: &Saved) -> Result<OwnedFd, DiskError> {
        self.files.open_saved(&self.place(saved))
    }

    as_with_files! {
        create(vm: VmId, size_bytes: u64) -> Result<(), DiskError>;
        save_ahead(vm: VmId, to: &Saved) -> Result<Option<FileCopy>, DiskError>;
        save(vm: VmId, to: &Saved) -> Result<(), DiskError>;
        create_saved(saved: &Saved, size_bytes: u64) -> Result<(), DiskError>;
        keep_saved(saved: &Saved) -> Result<(), DiskError>;
        create_from(vm: VmId, from: &Saved) -> Result<u64, DiskError>;
        import(volume: VmId, size_bytes: u64, from: &File) -> Result<(), DiskError>;
        grow(volume: VmId, size_bytes: u64) -> Result<(), DiskError>;
        open(vm: VmId) -> Result<OwnedFd, DiskError>;
        open_to_read(volume: VmId) -> Result<OwnedFd, DiskError>;
        drop_unfinished() -> Result<(), DiskError>;
        remove(vm: VmId) -> Result<(), DiskError>;
        rename(from: VmId, to: VmId) -> Result<Option<u64>, DiskError>;
        list() -> Result<BTreeMap<VmId, u64>, DiskError>;
        used_bytes(vm: VmId) -> Option<u64>;
        has_free_copies() -> bool;
        space() -> crate::disk::Space;
        problem() -> Option<String>;
    }
}

#[test]
fn a_copy_in_a_pool_is_deleted_only_if_the_state_folder_shows_that_it_is_not_needed() {
    let folder = tempfile::tempdir().unwrap();
    let (mut host, copies) = (host(folder.path()), folder.path().join("pool"));
    let files = Box::new(FileDisks::open(&host.config.state).unwrap());
    host.disks = Box::new(Pool { files, copies: copies.clone() });
    let [unknown, known, dropped] = [1, 2, 3].map(|number| id(number).to_string());
    for (name, text) in [(&unknown, "unknown"), (&known, "known"), (&dropped, "dropped")] {
        put(&copies.join(name), "volume", text);
    }
    put(&boot_folder(&host).join(&known), MEMORY, "");
    fs::create_dir(boot_folder(&host).join(format!("{dropped}.dropped"))).unwrap();

    // No volume can be kept yet, because the folder for descriptions is missing.
    load(&host).unwrap();
    assert_eq!(names(&copies), BTreeSet::from([unknown, known.clone()]));
    assert_eq!(names(&boot_folder(&host)), BTreeSet::from([known]));

    fs::create_dir(host.config.state.join("kept")).unwrap();
    host.core().set_plan(HostPlan::default());
    clean(&host);
    assert_eq!(kept(&host), ["unknown"]);
    assert!(names(&copies).is_empty() && names(&boot_folder(&host)).is_empty());
}

#[test]
fn a_snapshot_that_is_given_up_stays_until_its_disk_can_be_kept() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    let snapshot = flushed_folder(&host).join(id(2).to_string());
    put(&snapshot, &id(1).to_string(), "1");
    put(&snapshot, "volume", "data");
    load(&host).unwrap();
    host.core().set_plan(HostPlan::default());
    // The folder for descriptions is missing.
    clean(&host);
    assert!(kept(&host).is_empty() && snapshot.join("volume").exists());

    fs::create_dir(host.config.state.join("kept")).unwrap();
    clean(&host);
    assert_eq!(kept(&host), ["data"]);
    assert!(!snapshot.exists());
}

#[test]
fn files_and_folders_that_are_no_snapshots_are_removed_at_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    let earlier = host.config.state.join("snapshots/earlier-boot");
    for place in [&earlier, &boot_folder(&host)] {
        put(place, "file", "");
        put(&place.join("folder"), "file", "");
    }
    assert!(load(&host).unwrap().is_empty());
    assert!(!earlier.exists() && names(&boot_folder(&host)).is_empty());
}

#[test]
fn a_snapshot_survives_a_reboot_only_after_all_its_files_were_flushed() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    assert!(!flush(&host, &fork()).unwrap(), "there is none yet");
    let snapshot = boot_folder(&host).join(id(2).to_string());
    put(&snapshot, "volume", "");
    put(&snapshot, MEMORY, "");
    load(&host).unwrap();
    let error = sentence(&flush(&host, &fork()).unwrap_err());
    assert!(error.starts_with("cannot flush the snapshot to disk: "), "{error}");
    assert!(names(&flushed_folder(&host)).is_empty());

    put(&snapshot, STATE, "");
    assert!(flush(&host, &fork()).unwrap());
    assert_eq!(names(&flushed_folder(&host)), BTreeSet::from([id(2).to_string()]));
}

#[test]
fn the_state_of_a_snapshot_shows_which_disks_its_vm_had() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    assert_eq!(has_disk(&host, &fork(), "volume").unwrap_err().kind(), io::ErrorKind::NotFound);
    put(&boot_folder(&host).join(id(2).to_string()), STATE, "\0blk.volume\0modules\0");
    assert_eq!(["volume", "modules"].map(|disk| has_disk(&host, &fork(), disk).unwrap()), [true, false]);
}

#[test]
fn no_snapshot_is_taken_of_a_vm_that_has_yet_to_start_or_if_another_worker_takes_it() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    let parent: VmPlan = serde_json::from_str(include_str!("../../tests/plan.json")).unwrap();
    let fork = ForkPlan { of: parent.vm, start: parent.start, ..fork() };
    host.core().set_plan(HostPlan { vms: vec![parent], ..HostPlan::default() });
    observe_host(&host, BTreeMap::new()).unwrap();
    let error = take(&host, &fork, false).unwrap_err();
    assert!(matches!(error, SnapshotError::NotReady(_)), "{error}");

    assert!(reserve(&mut host.core(), &[fork.snapshot], Some(fork.of)));
    take(&host, &fork, false).unwrap();
    assert!(names(&boot_folder(&host)).is_empty());
}

#[test]
fn no_copy_begins_until_the_vmm_of_an_interrupted_one_is_resumed_or_gone() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    for (interrupted, runs, may_begin) in [(true, true, false), (false, true, true), (true, false, true)] {
        let process = VmmProcess { pid: 0, pidfd: File::open("/dev/null").unwrap().into(), stderr: None };
        let vmm = VmmState::Running(RunningVmm::new(Arc::new(process), None));
        host.change(id(1), |entry| {
            (entry.interrupted, entry.vmm) = (interrupted, if runs { vmm } else { VmmState::Absent });
        });
        assert_eq!(reserve(&mut host.core(), &[id(2)], Some(id(1))), may_begin);
        release_reserved(&host, &[id(2)], Some(id(1)));
    }
}

#[test]
fn a_copy_whose_vmm_has_lost_track_gets_the_writes_that_nobody_has_reported() {
    let folder = tempfile::tempdir().unwrap();
    let host = host(folder.path());
    let disk = Disk { id: "volume".into(), volume: id(1), read_only: false };
    let [before, to] = [2, 3].map(|number| {
        let saved = Saved { snapshot: id(number), folder: folder.path().join(number.to_string()) };
        fs::create_dir(&saved.folder).unwrap();
        saved
    });
    host.disks.create_saved(&before, 4096).unwrap();
    host.disks.create_from(id(1), &before).unwrap();
    let original = host.disks.open_to_read(id(1)).unwrap();
    let write = |byte| fs::write(format!("/proc/self/fd/{}", original.as_raw_fd()), [byte; 4096]).unwrap();
    let drain = |copy: &mut LiveCopy<'_>| {
        for again in [false, true] {
            while copy.step(again, true).unwrap().is_some() {}
        }
    };
    write(b'a');
    let mut copy = LiveCopy::begin(&host, &disk, &to, true).unwrap();
    drain(&mut copy);
    write(b'b');
    copy.lose_track().unwrap();
    assert!(copy.is_blind());
    drain(&mut copy);
    let copied = io::read_to_string(File::from(host.disks.open_saved(&to).unwrap())).unwrap();
    assert_eq!(copied, "b".repeat(4096));
}
