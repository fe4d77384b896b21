//! Folders as they are on a NAS: damaged, full, read-only, and with the files of other programs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::num::NonZeroU32;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use blixard_backup::{BackupId, Error, Progress, Repository, Store};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use crate::damage::{change_a_byte, cut_off, remove};
use crate::support::*;

const SIZE: u64 = 2 * MIB;

#[track_caller]
fn assert_restic_restores(store: &Store, id: BackupId, data: &File) {
    let scratch = tempfile::tempdir().unwrap();
    run(shell(store, &format!("restic restore --no-lock {id} --target .")).current_dir(&scratch)).unwrap();
    let restored = fs::read(scratch.path().join("disks/data/00000000/0000000000")).unwrap();
    assert!(restored == content(data), "restic has restored other data");
}

/// Makes a backup, does this damage, and makes the next backup as the node does.
fn restic_restores_the_backup_after(damage: impl Fn(&Folder)) {
    if !blixard_needs::program("restic") {
        return;
    }
    let (folder, data) = (Folder::new(), disk(SIZE, &[(0, SIZE)]));
    let first = save(&folder.repository, backup_of(&data)).unwrap();
    damage(&folder);
    let repository = Repository::create(&folder.store, KEY).unwrap();
    let second = match save(&repository, changes_of(&data, first, &[])) {
        Err(Error::NoBase) => save(&repository, backup_of(&data)),
        other => other,
    };
    assert_restic_restores(&folder.store, second.unwrap(), &data);
    assert_eq!(repository.scrub(0, NonZeroU32::MIN, &Progress::default()), Ok(BTreeSet::new()));
}

/// As a program does that puts the time back.
fn change_quietly(file: &Path) {
    let time = file.metadata().unwrap().modified().unwrap();
    change_a_byte(file);
    File::open(file).unwrap().set_modified(time).unwrap();
}

#[test]
fn restic_restores_a_backup_after_a_pack_was_lost() {
    restic_restores_the_backup_after(|folder| remove(&folder.files("data")[0]));
    restic_restores_the_backup_after(|folder| folder.files("data").iter().for_each(|pack| cut_off(pack)));
}

#[test]
fn restic_restores_a_backup_after_packs_were_changed() {
    restic_restores_the_backup_after(|folder| folder.files("data").iter().for_each(|it| change_quietly(it)));
}

#[test]
fn restic_restores_a_backup_after_the_index_and_a_pack_were_damaged() {
    for damage in [change_a_byte, cut_off] {
        restic_restores_the_backup_after(|folder| {
            damage(&folder.files("data")[0]);
            damage(&folder.files("index")[0]);
        });
    }
}

#[test]
fn restic_restores_a_backup_after_the_key_and_the_configuration_were_damaged() {
    restic_restores_the_backup_after(|folder| {
        cut_off(&folder.files("keys")[0]);
        change_a_byte(&folder.files("config")[0]);
        fs::copy(&folder.files("index")[0], folder.path().join("index").join("0".repeat(64))).unwrap();
    });
}

#[test]
fn a_repair_keeps_the_intact_part_of_a_pack_that_has_lost_its_index() {
    let (folder, data) = (Folder::new(), disk(3 * MIB, &[(0, 3 * MIB)]));
    let id = save(&folder.repository, backup_of(&data)).unwrap();
    change_a_byte(&folder.files("data")[0]);
    remove(&folder.files("index")[0]);
    assert_eq!(folder.repository.repair(&BTreeSet::new()), Ok(vec![id]));
    let found = folder.repository.verify(id, "data", &Progress::default()).unwrap();
    assert_eq!(found.lost.iter().map(|lost| lost.end - lost.start).sum::<u64>(), MIB);
    assert_eq!(found.files, BTreeSet::new());
}

#[test]
fn a_read_only_folder_serves_a_restore_without_its_index() {
    let (folder, data) = (Folder::new(), disk(SIZE, &[(0, SIZE)]));
    let id = save(&folder.repository, backup_of(&data)).unwrap();
    remove(&folder.files("index")[0]);
    let torn = folder.path().join("data/00").join("0".repeat(64));
    fs::create_dir_all(torn.parent().unwrap()).unwrap();
    fs::write(torn, random(1000)).unwrap();
    let repository = Repository::open(&folder.store.clone().read_only(), KEY).unwrap();
    assert_restores(&repository, id, &content(&data));
    let mut described = Vec::new();
    let each = |description, _| {
        described.push(description);
        Ok::<_, Error>(())
    };
    repository.describe_each(&[id], each).unwrap();
    assert_eq!(described, [b"{}"]);
}

/// Adds what Synology, netatalk, NetApp and macOS would to a folder and all below it. Returns the files.
fn add_foreign_files(folder: &Path) -> Vec<PathBuf> {
    let entries = Vec::from_iter(fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
    let mut added = Vec::from([".DS_Store", "Icon\r", "@eaDir/SYNOINDEX"].map(|name| folder.join(name)));
    for entry in entries.iter().filter(|entry| entry.is_file()) {
        let beside = |other: &str| folder.join(other).join(entry.file_name().unwrap());
        added.extend([".AppleDouble", ".snapshot/hourly.0", "#recycle"].map(beside));
    }
    for file in &added {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, "foreign").unwrap();
    }
    // Its status cannot be read, like that of a file in a folder of another user.
    symlink("nowhere", folder.join("@eaDir/private")).unwrap();
    added.extend(entries.iter().filter(|entry| entry.is_dir()).flat_map(|entry| add_foreign_files(entry)));
    added
}

#[test]
fn the_files_of_other_programs_are_neither_used_nor_deleted() {
    if !blixard_needs::program("restic") {
        return;
    }
    let (folder, data) = (Folder::new(), disk(SIZE, &[(0, SIZE)]));
    let (repository, path) = (&folder.repository, folder.path());
    let first = save(repository, backup_of(&disk(SIZE, &[(0, SIZE)]))).unwrap();
    let root = path.parent().unwrap().parent().unwrap();
    let foreign = add_foreign_files(root);
    assert_eq!(Store::folder(root).unwrap().repositories().unwrap(), ["projects/shop"]);
    assert_eq!(repository.list().unwrap().len(), 1);
    let second = save(repository, backup_of(&data)).unwrap();
    repository.remove(first).unwrap();
    let done = repository.upkeep(true, 0, 1).unwrap();
    assert_eq!((done.pruned, done.damaged_files, ids(repository)), (true, 0, [second].into()));
    assert!(foreign.iter().all(|file| file.exists()) && !path.join("damaged").exists());
    assert_restic_restores(&folder.store, second, &data);
}

#[test]
fn removing_a_backup_makes_room_in_a_folder_that_is_full_to_the_last_byte() {
    if !(blixard_needs::root() && blixard_needs::program("restic")) {
        return;
    }
    let (folder, none) = (tempfile::tempdir().unwrap(), None::<&str>);
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    mount(Some("tmpfs"), folder.path(), Some("tmpfs"), MsFlags::empty(), Some("size=8m")).unwrap();
    let store = Store::folder(folder.path()).unwrap();
    let repository = Repository::create(&store, KEY).unwrap();
    let [old, new, next] = [SIZE, SIZE, MIB].map(|bytes| disk(bytes, &[(0, bytes)]));
    let [first, second] = [&old, &new].map(|data| save(&repository, backup_of(data)).unwrap());
    fs::write(folder.path().join("filling"), vec![1; 8 << 20]).unwrap_err();
    assert_fails(save(&repository, backup_of(&next)), &["No space left"]);

    repository.remove(first).unwrap();
    assert!(repository.upkeep(true, 0, 0).unwrap().pruned);
    assert_restores(&repository, second, &content(&new));
    save(&repository, backup_of(&next)).unwrap();
    assert_restic_accepts(&store);
    umount2(folder.path(), MntFlags::MNT_DETACH).unwrap();
}
