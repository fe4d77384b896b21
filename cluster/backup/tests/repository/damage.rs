//! Files of a repository that have changed, were cut off or are missing.

use std::collections::BTreeSet;
use std::fs;
use std::num::NonZeroU32;
use std::path::Path;
use std::time::SystemTime;

use blixard_backup::{Error, NewBackup, Progress, Repository, StoredFile};

use crate::support::*;

pub fn change_a_byte(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(file, bytes).unwrap();
}

pub fn cut_off(file: &Path) {
    fs::write(file, &fs::read(file).unwrap()[..100]).unwrap();
}

pub fn remove(file: &Path) {
    fs::remove_file(file).unwrap();
}

/// Each turn reads another part of the packs.
fn scrub(repository: &Repository) -> BTreeSet<StoredFile> {
    let turn = |turn| repository.scrub(turn, NonZeroU32::new(3).unwrap(), &Progress::default()).unwrap();
    (7..10).flat_map(turn).collect()
}

/// Damages the pack with the data, and then the one with the lists of files.
fn damage_is_found_and_the_next_backup_heals_it(damage: fn(&Path)) {
    if !blixard_needs::program("restic") {
        return;
    }
    for has_lists in [false, true] {
        let (folder, data) = (Folder::new(), disk(12 * MIB, &[(0, 10 * MIB)]));
        let repository = &folder.repository;
        let first = save(repository, backup_of(&data)).unwrap();
        let pack = folder.files("data").remove(has_lists.into());
        assert_eq!(scrub(repository), BTreeSet::new());
        damage(&pack);
        assert_fails(restore(repository, first), &["damaged"]);

        let found = scrub(repository);
        assert_eq!(Vec::from_iter(found.iter().map(|file| folder.path().join(file.to_string()))), [pack]);
        assert_eq!(repository.repair(&found), Ok(vec![first]));
        assert_eq!(repository.repair(&found), Ok(vec![first]));
        assert_fails(repository.prune(), &["damaged"]);
        assert_eq!(save(repository, changes_of(&data, first, &[])), Err(Error::NoBase));

        let second = save(repository, NewBackup { time: SystemTime::now(), ..backup_of(&data) }).unwrap();
        assert_restores(repository, second, &content(&data));
        if has_lists {
            repository.remove(first).unwrap();
        } else {
            assert_restores(repository, first, &content(&data));
        }
        assert_eq!(repository.repair(&scrub(repository)), Ok(vec![]));
        assert_restic_accepts(&folder.store);
    }
}

#[test]
fn a_pack_with_a_changed_byte_is_repaired() {
    damage_is_found_and_the_next_backup_heals_it(change_a_byte);
}

#[test]
fn a_pack_that_was_cut_off_is_repaired() {
    damage_is_found_and_the_next_backup_heals_it(cut_off);
}

#[test]
fn a_missing_pack_is_repaired() {
    damage_is_found_and_the_next_backup_heals_it(remove);
}

#[test]
fn what_is_readable_is_restored_and_the_rest_is_listed() {
    let (folder, data) = (Folder::new(), disk(12 * MIB, &[(0, 12 * MIB)]));
    let repository = &folder.repository;
    let id = save(repository, backup_of(&data)).unwrap();
    let pack = &folder.files("data")[0];
    change_a_byte(pack);
    let bytes = fs::read(pack).unwrap();

    let found = repository.verify(id, "data", &Progress::default()).unwrap();
    for is_repaired in [false, true] {
        if is_repaired {
            repository.repair(&found.files).unwrap();
            assert!(fs::read(&folder.files("damaged")[0]).unwrap() == bytes);
        }
        let file = disk(0, &[]);
        let lost = repository.salvage(id, "data", &file, &Progress::default()).unwrap().lost;
        assert_eq!(lost, found.lost);
        let [lost] = lost.as_slice() else { panic!("{lost:?}") };
        assert_eq!(lost.end - lost.start, MIB);
        let mut expected = content(&data);
        expected[usize::try_from(lost.start).unwrap()..][..1 << 20].fill(0);
        assert!(content(&file) == expected);
    }
}

#[test]
fn a_file_that_is_intact_again_is_left_alone() {
    let (folder, data) = (Folder::new(), disk(MIB, &[(0, MIB)]));
    let id = save(&folder.repository, backup_of(&data)).unwrap();
    let files = [folder.files("data").remove(0), folder.files("index").remove(0)];
    files.iter().for_each(|file| change_a_byte(file));
    let found = scrub(&folder.repository);
    assert_eq!(found.len(), 2);
    files.iter().for_each(|file| change_a_byte(file));
    assert_eq!(folder.repository.repair(&found), Ok(vec![]));
    assert!(files.iter().all(|file| file.exists()));
    assert_restores(&folder.repository, id, &content(&data));
}

#[test]
fn a_damaged_index_configuration_or_lock_stops_no_restore() {
    for name in ["index", "config", "locks"] {
        let (folder, data) = (Folder::new(), disk(MIB, &[(0, MIB)]));
        let id = save(&folder.repository, backup_of(&data)).unwrap();
        let lock = folder.path().join(format!("locks/{id}"));
        match folder.files(name).first() {
            Some(file) => change_a_byte(file),
            None => fs::write(&lock, "torn").unwrap(),
        }
        let repository = Repository::open(&folder.store, KEY).unwrap();
        assert_restores(&repository, id, &content(&data));
        if lock.exists() {
            assert_fails(repository.prune(), &["delete it if no program"]);
            continue;
        }
        let found = scrub(&repository);
        assert_eq!((found.len(), repository.repair(&found)), (1, Ok(vec![])));
        assert_eq!(scrub(&Repository::open(&folder.store, KEY).unwrap()), BTreeSet::new());
    }
}

#[test]
fn a_missing_index_is_rebuilt() {
    let (folder, data) = (Folder::new(), disk(MIB, &[(0, MIB)]));
    let id = save(&folder.repository, backup_of(&data)).unwrap();
    remove(&folder.files("index")[0]);
    assert_restores(&folder.repository, id, &content(&data));
    assert_fails(folder.repository.prune(), &["lacks data"]);
    assert_eq!(folder.repository.repair(&BTreeSet::new()), Ok(vec![]));
    assert_restores(&folder.repository, id, &content(&data));
}

#[test]
fn a_backup_does_not_rely_on_a_pack_that_is_missing_or_cut_off() {
    for damage in [remove, cut_off] {
        let (folder, data) = (Folder::new(), disk(MIB, &[(0, MIB)]));
        let first = save(&folder.repository, backup_of(&data)).unwrap();
        damage(&folder.files("data")[0]);
        assert_eq!(save(&folder.repository, changes_of(&data, first, &[])), Err(Error::NoBase));
        let second = save(&folder.repository, backup_of(&data)).unwrap();
        assert_restores(&folder.repository, second, &content(&data));
    }
}

#[test]
fn pruning_does_not_choose_between_an_intact_and_a_changed_copy() {
    let (folder, data) = (Folder::new(), disk(MIB, &[(0, MIB)]));
    save(&folder.repository, backup_of(&data)).unwrap();
    // The second backup does not see the index of the first, as if both ran at once.
    let (index, away) = (folder.files("index").remove(0), folder.path().join("away"));
    fs::rename(&index, &away).unwrap();
    let id = save(&folder.repository, backup_of(&data)).unwrap();
    fs::rename(&away, &index).unwrap();
    change_a_byte(&folder.files("data")[0]);
    assert_fails(folder.repository.prune(), &["repair it first"]);
    assert_eq!(folder.repository.repair(&scrub(&folder.repository)), Ok(vec![]));
    folder.repository.prune().unwrap();
    assert_restores(&folder.repository, id, &content(&data));
}

#[test]
fn pruning_stops_at_a_snapshot_whose_status_cannot_be_read() {
    let folder = Folder::new();
    save(&folder.repository, backup_of(&disk(MIB, &[(0, MIB)]))).unwrap();
    let (snapshot, packs) = (folder.files("snapshots").remove(0), folder.files("data"));
    remove(&snapshot);
    std::os::unix::fs::symlink("on-another-disk", &snapshot).unwrap();
    assert_fails(folder.repository.prune(), &["cannot list", "snapshots"]);
    assert_eq!(folder.files("data"), packs);
}

#[test]
fn a_damaged_snapshot_does_not_hide_the_others() {
    let (folder, data) = (Folder::new(), disk(MIB, &[(0, MIB)]));
    let repository = &folder.repository;
    let [bad, good] = [0, 1].map(|_| save(repository, backup_of(&data)).unwrap());
    change_a_byte(&folder.path().join(format!("snapshots/{bad}")));
    let listed: Vec<_> = repository.list().unwrap().iter().map(|it| (it.id, it.time.is_some())).collect();
    assert_eq!(listed, [(bad, false), (good, true)]);
    assert_fails(restore(repository, bad), &["damaged"]);
    assert_restores(repository, good, &content(&data));
    assert_eq!(repository.repair(&BTreeSet::new()), Ok(vec![bad]));
    repository.remove(bad).unwrap();
    repository.prune().unwrap();
}

#[test]
fn a_segment_that_was_left_out_is_not_taken_for_zeros() {
    if !blixard_needs::program("restic") {
        return;
    }
    let (folder, scratch) = (Folder::new(), tempfile::tempdir().unwrap());
    let id = save(&folder.repository, backup_of(&disk(8 * MIB, &[(0, 8 * MIB)]))).unwrap();
    // Newer versions of restic do this with `rewrite --exclude`.
    let script = format!(
        "restic restore {id} --target .; rm disks/data/*/0000000001
        restic backup --tag blixard-1 description.json disks; restic forget {id}"
    );
    run(shell(&folder.store, &script).current_dir(&scratch)).unwrap();
    let rewritten = ids(&folder.repository).pop_first().unwrap();
    assert_fails(restore(&folder.repository, rewritten), &["has 1 of its 2 segments"]);
}
