//! Whole disks in a folder.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Command;
use std::sync::Arc;

use blixard_backup::{Disk, Error, NewBackup, Progress, Repository, Store};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};

use crate::support::*;

#[test]
fn disks_return_exactly_through_us_and_through_restic() {
    if !blixard_needs::program("restic") {
        return;
    }
    let folder = Folder::new();
    let repository = &folder.repository;
    let data = disk(41 * MIB + 512, &[(0, 100), (7 * MIB, 6 * MIB), (41 * MIB, 512)]);
    data.write_all_at(&b"a secret that repeats. ".repeat(200_000), 16 * MIB).unwrap();
    data.write_all_at(&part(&data, 8 * MIB, 2 * MIB), 24 * MIB).unwrap();
    let mut backup = backup_of(&data);
    (backup.tags, backup.description) = (["vm:db".into()].into(), br#"{"name": "db"}"#.to_vec());
    let others = [("zeros", disk(5 * MIB, &[])), ("empty", disk(0, &[]))];
    backup.disks.extend(others.iter().map(|(name, file)| Disk {
        name: (*name).into(),
        file: file.try_clone().unwrap(),
        changed: None,
        modified: None,
    }));
    let (time, tags) = (backup.time, backup.tags.clone());
    let saved = repository.save(backup, &Progress::default()).unwrap();
    assert!((6 * MIB..7 * MIB).contains(&saved.added_bytes), "{saved:?}");
    for file in folder.files("") {
        assert!(run(Command::new("grep").args(["-qe", "a secret", "-e", "vm:db"]).arg(file)).is_err());
    }

    let scratch = tempfile::tempdir().unwrap();
    run(shell(&folder.store, "echo text | restic backup --stdin").current_dir(&scratch)).unwrap();
    let listed = repository.list().unwrap();
    assert_eq!(
        listed,
        [blixard_backup::Backup { id: saved.id, time: Some(time), subject: "vm/db".into(), tags }]
    );
    let (description, names) = repository.describe(saved.id).unwrap();
    assert_eq!(
        (description.as_slice(), names.join(" ").as_str()),
        (&br#"{"name": "db"}"#[..], "data empty zeros")
    );
    assert_restores(repository, saved.id, &content(&data));
    for (name, original) in &others {
        let file = disk(7, &[(0, 7)]);
        repository.restore(saved.id, name, &file, &Progress::default()).unwrap();
        assert!(content(&file) == content(original), "{name}");
    }
    let unknown = repository.verify(saved.id, "other", &Progress::default());
    assert_eq!(unknown, Err(Error::NoDisk("other".into())));

    assert_restic_accepts(&folder.store);
    let page = include_str!("../../../../docs/how-to/back-up-data.md");
    let recipe = page.split("```sh\n").find(|block| block.starts_with("restic restore")).unwrap();
    let recipe = recipe.split("```").next().unwrap().replace("SNAPSHOT", &saved.id.to_string());
    let recipe = recipe.replace("volume-data", "data");
    run(shell(&folder.store, &recipe).current_dir(&scratch)).unwrap();
    assert!(fs::read(scratch.path().join("data.img")).unwrap() == content(&data));
}

#[test]
fn holes_are_neither_read_nor_written() {
    let (folder, progress) = (Folder::new(), Arc::<Progress>::default());
    let places = [(4096, 4096), (3 << 38, 8192), ((1 << 40) - 4096, 4096)];
    let data = disk(1 << 40, &places);
    let id = folder.repository.save(backup_of(&data), &progress).unwrap().id;
    assert_eq!(progress.get(), (12 * MIB, 12 * MIB));
    let restored = restore(&folder.repository, id).unwrap();
    let metadata = restored.metadata().unwrap();
    assert!(metadata.len() == 1 << 40 && metadata.blocks() * 512 < MIB, "{metadata:?}");
    assert!(places.iter().all(|(at, bytes)| part(&restored, *at, *bytes) == part(&data, *at, *bytes)));
}

#[test]
fn only_the_key_opens_a_repository_also_after_it_was_moved() {
    let (folder, data) = (Folder::new(), disk(MIB, &[(0, 99)]));
    let id = save(&folder.repository, backup_of(&data)).unwrap();
    assert_fails(Repository::open(&folder.store, "other"), &["the key does not open"]);
    assert_fails(Repository::create(&folder.store, "other"), &["the key does not open"]);
    assert_fails(Repository::open(&folder.store.below("other").unwrap(), KEY), &["has no repository"]);
    assert_fails(folder.store.below("../other"), &["not a plain path"]);
    assert_fails(Store::folder(&folder.path().join("other")), &["cannot open", "No such file"]);

    let moved = Repository::open(&Store::folder(&folder.path()).unwrap(), KEY).unwrap();
    assert_restores(&moved, id, &content(&data));
    fs::remove_file(folder.path().join("config")).unwrap();
    assert_fails(Repository::create(&folder.store, "other"), &["no config file"]);
}

#[test]
fn hosts_can_create_a_repository_and_fill_it_at_the_same_time() {
    if !blixard_needs::program("restic") {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let store = Store::folder(folder.path()).unwrap();
    let disks = [0, 1, 2].map(|_| disk(2 * MIB, &[(0, 2 * MIB)]));
    let saved = std::thread::scope(|threads| {
        let start = |data| {
            let store = &store;
            threads.spawn(move || save(&Repository::create(store, KEY).unwrap(), backup_of(data)).unwrap())
        };
        disks.each_ref().map(start).map(|thread| thread.join().unwrap())
    });
    let repository = Repository::open(&store, KEY).unwrap();
    saved.iter().zip(&disks).for_each(|(id, data)| assert_restores(&repository, *id, &content(data)));
    assert_restic_accepts(&store);
}

#[test]
fn pruning_frees_only_the_data_of_removed_backups() {
    if !blixard_needs::program("restic") {
        return;
    }
    let (folder, data) = (Folder::new(), disk(16 * MIB, &[(0, 16 * MIB)]));
    let repository = &folder.repository;
    let stored = || folder.files("data").iter().map(|file| file.metadata().unwrap().len()).sum::<u64>() / MIB;
    let mut saved = vec![save(repository, backup_of(&data)).unwrap()];
    for _ in 0..2 {
        data.write_all_at(&random(8 * MIB), 0).unwrap();
        saved.push(save(repository, backup_of(&data)).unwrap());
    }
    repository.remove(saved[0]).unwrap();
    repository.remove(saved[0]).unwrap();
    assert_eq!((restore(repository, saved[0]).err(), stored()), (Some(Error::NoBackup(saved[0])), 32));
    repository.prune().unwrap();
    assert_eq!(stored(), 24);
    assert_restic_accepts(&folder.store);

    run(&mut shell(&folder.store, &format!("restic forget --prune {}", saved[1]))).unwrap();
    assert_eq!((ids(repository), stored()), ([saved[2]].into(), 16));
    assert_restores(repository, saved[2], &content(&data));
}

#[test]
fn restic_keeps_the_last_backup_of_each_subject() {
    if !blixard_needs::program("restic") {
        return;
    }
    let (folder, data) = (Folder::new(), disk(MIB, &[]));
    for subject in ["vm/db", "vm/web", "vm/web"] {
        save(&folder.repository, NewBackup { subject: subject.into(), ..backup_of(&data) }).unwrap();
    }
    run(&mut shell(&folder.store, "restic forget --keep-last 1")).unwrap();
    let mut left: Vec<_> = folder.repository.list().unwrap().into_iter().map(|it| it.subject).collect();
    left.sort();
    assert_eq!(left, ["vm/db", "vm/web"]);
}

#[test]
fn a_disk_that_cannot_be_read_leaves_no_backup() {
    let (folder, data) = (Folder::new(), disk(MIB, &[(0, MIB)]));
    let unreadable = tempfile::NamedTempFile::new().unwrap();
    fs::write(&unreadable, "data").unwrap();
    let with = |name: &str| {
        let mut backup = backup_of(&data);
        let file = File::options().write(true).open(&unreadable).unwrap();
        backup.disks.push(Disk { name: name.into(), file, changed: None, modified: None });
        save(&folder.repository, backup)
    };
    assert_fails(with("logs"), &["cannot read the disk \"logs\"", "Bad file descriptor"]);
    ["data", "../x", "a/b", ""].iter().for_each(|name| assert_fails(with(name), &["is not valid"]));
    assert_eq!((ids(&folder.repository), folder.files("locks")), (BTreeSet::new(), Vec::new()));
}

#[test]
fn a_full_or_read_only_folder_takes_no_backup_but_serves_restores() {
    if !blixard_needs::root() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    mount(Some("tmpfs"), folder.path(), Some("tmpfs"), MsFlags::empty(), Some("size=8m")).unwrap();
    let repository = Repository::create(&Store::folder(folder.path()).unwrap(), KEY).unwrap();
    let small = disk(4 * MIB, &[(0, 2 * MIB)]);
    let first = save(&repository, backup_of(&small)).unwrap();
    let large = disk(64 * MIB, &[(0, 64 * MIB)]);
    assert_fails(save(&repository, backup_of(&large)), &["cannot write", "No space left", "make room"]);

    fs::write(folder.path().join("filling"), random(8 * MIB)).unwrap_err();
    assert_eq!(ids(&repository), [first].into());
    assert_restores(&repository, first, &content(&small));
    mount(none, folder.path(), none, MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, none).unwrap();
    assert_fails(save(&repository, backup_of(&small)), &["Read-only file system", "ReadWritePaths"]);
    assert_restores(&repository, first, &content(&small));
    umount2(folder.path(), MntFlags::MNT_DETACH).unwrap();
}

#[test]
fn a_folder_that_is_unmounted_meanwhile_gets_no_files() {
    if !blixard_needs::root() {
        return;
    }
    let (point, data) = (tempfile::tempdir().unwrap(), disk(9, &[(0, 9)]));
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    mount(Some("none"), point.path(), Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    let store = Store::folder(point.path()).unwrap().below("cluster").unwrap();
    assert_eq!(umount2(point.path(), MntFlags::empty()), Err(nix::Error::EBUSY));
    umount2(point.path(), MntFlags::MNT_DETACH).unwrap();
    let repository = Repository::create(&store, KEY).unwrap();
    assert_restores(&repository, save(&repository, backup_of(&data)).unwrap(), &content(&data));
    assert_eq!(fs::read_dir(point.path()).unwrap().count(), 0);
}
