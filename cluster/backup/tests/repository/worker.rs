//! The program, as the node calls it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::{slice, thread};

use blixard_backup::Store;
use blixard_backup_api::{
    Damage, Error, ErrorKind, NewDisk, NewSnapshot, Place, Progress, Saved, Target, Upkeep, Worker,
};
use tempfile::TempDir;

use crate::damage::change_a_byte;
use crate::support::{KEY, MIB, assert_restic_accepts, content, disk, files_below, random};

pub const PROGRAM: &str = env!("CARGO_BIN_EXE_blixard-backup");
pub const SHOP: &str = "projects/shop";

/// A prepared target.
pub struct Site {
    pub worker: Worker,
    pub target: Target,
    pub folder: TempDir,
}

impl Site {
    pub async fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("target");
        fs::create_dir(&path).unwrap();
        Self::at(Place::Folder { path }, folder).await
    }

    pub async fn at(place: Place, folder: TempDir) -> Self {
        let site = Self {
            worker: Worker::new(PROGRAM.into()),
            target: Target { place, key: KEY.into(), read_only: false },
            folder,
        };
        site.worker.prepare(&site.target).await.unwrap();
        site
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join("target").join(name)
    }

    /// The files below a folder of the repository, the largest first.
    pub fn files(&self, folder: &str) -> Vec<PathBuf> {
        let mut files = files_below(&self.path(SHOP).join(folder));
        files.sort_by_key(|file| std::cmp::Reverse(file.metadata().map_or(0, |it| it.len())));
        files
    }

    pub async fn save(&self, new: NewSnapshot) -> Result<Saved, Error> {
        self.worker.save(&self.target, SHOP, new, &Progress::default()).await
    }

    pub async fn restore(&self, id: &str) -> Result<Vec<u8>, Error> {
        let file = disk(7, &[(0, 7)]);
        self.worker.restore(&self.target, SHOP, id, "data", &file, &Progress::default()).await?;
        Ok(content(&file))
    }

    pub async fn verify(&self, ids: &[String]) -> Vec<(String, Damage)> {
        self.worker.verify(&self.target, SHOP, ids, &Progress::default()).await.unwrap()
    }

    pub fn assert_restic_accepts(&self) {
        let path = self.path(SHOP);
        // A store has a runtime, which cannot be dropped inside another one.
        thread::spawn(move || assert_restic_accepts(&Store::folder(&path).unwrap())).join().unwrap();
    }
}

fn new_disk(name: &str, file: &File) -> NewDisk {
    NewDisk { name: name.into(), file: file.try_clone().unwrap().into(), changed: None, modified: None }
}

pub fn snapshot_of(file: &File) -> NewSnapshot {
    NewSnapshot {
        time_ms: 1_800_000_000_123,
        subject: "vm:db".into(),
        tags: BTreeSet::new(),
        description: b"{}".to_vec(),
        disks: vec![new_disk("data", file)],
        base: None,
    }
}

pub fn changes_of(file: &File, base: &str, segments: &[u64]) -> NewSnapshot {
    let mut new = NewSnapshot { base: Some(base.into()), time_ms: 1_800_000_001_000, ..snapshot_of(file) };
    new.disks[0].changed = Some(segments.iter().copied().collect());
    new
}

#[track_caller]
pub fn assert_refused<T>(result: Result<T, Error>, kind: ErrorKind, words: &[&str]) {
    let error = result.err().expect("it has succeeded");
    let has_words = words.iter().all(|word| error.message.contains(word));
    assert!(error.kind == kind && has_words && !error.message.contains(KEY), "{error:?}");
}

#[tokio::test]
async fn snapshots_are_saved_listed_restored_and_removed() {
    if !blixard_needs::program("restic") {
        return;
    }
    let (site, progress) = (Site::new().await, Progress::default());
    let (worker, target) = (&site.worker, &site.target);
    assert_eq!(worker.list(target, SHOP).await, Ok(vec![]));
    let (data, small) = (disk(20 * MIB, &[(0, 2 * MIB), (8 * MIB, MIB)]), disk(9, &[(0, 9)]));
    // There are more descriptors, and a longer description, than one message can have.
    let (mut new, description) = (snapshot_of(&data), b"0123456789abcdefg".repeat(1 << 20));
    new.disks.extend((10..30).map(|number| new_disk(&format!("small-{number}"), &small)));
    (new.description, new.tags) = (description.clone(), ["a=1,b".into(), "c".into()].into());
    let (tags, before) = (new.tags.clone(), content(&data));
    let first = worker.save(target, SHOP, new, &progress).await.unwrap();
    data.write_all_at(&random(100), 8 * MIB).unwrap();
    let second = worker.save(target, SHOP, changes_of(&data, &first.id, &[2]), &progress).await.unwrap();
    assert_eq!((first.read_bytes, second.read_bytes), (8 * MIB + 180, 4 * MIB));
    assert_eq!(progress.get(), (12 * MIB + 180, 12 * MIB + 180));

    let listed = worker.list(target, SHOP).await.unwrap();
    let ids: Vec<_> = listed.iter().map(|it| it.id.clone()).collect();
    assert_eq!(ids, [first.id.clone(), second.id.clone()]);
    assert_eq!(
        (listed[0].time_ms, &*listed[0].subject, &listed[0].tags),
        (Some(1_800_000_000_123), "vm:db", &tags)
    );
    let described = worker.describe(target, SHOP, &ids).await.unwrap();
    assert!(described[0].description == description && described[0].disks.len() == 21);
    assert_eq!((&*described[1].description, &*described[1].disks), (&b"{}"[..], &["data".to_owned()][..]));
    assert!(site.restore(&first.id).await.unwrap() == before);

    for _ in 0..2 {
        worker.remove(target, SHOP, &ids[..1]).await.unwrap();
    }
    assert_refused(site.restore(&first.id).await, ErrorKind::NoSnapshot, &[&first.id]);
    assert_refused(site.save(changes_of(&data, &first.id, &[])).await, ErrorKind::NoBase, &[]);
    let (partial, bytes) = (site.path(SHOP).join(format!("data/{:.2}/{}#1", first.id, first.id)), || {
        site.files("data").iter().map(|file| file.metadata().unwrap().len()).sum::<u64>()
    });
    let unpruned = bytes();
    fs::create_dir_all(partial.parent().unwrap()).unwrap();
    fs::write(&partial, "left by a process that was killed").unwrap();
    assert_eq!(
        worker.upkeep(target, SHOP, true, (0, 1)).await,
        Ok(Upkeep { pruned: true, damaged_files: 0 })
    );
    assert!(bytes() < unpruned - MIB && !partial.exists());
    assert!(site.restore(&second.id).await.unwrap() == content(&data));
    site.assert_restic_accepts();
}

#[tokio::test]
async fn a_target_needs_its_marker_and_its_key() {
    let (site, data) = (Site::new().await, disk(9, &[(0, 9)]));
    let (worker, target, marker) = (&site.worker, &site.target, site.path("blixard-target"));
    let other = Target { key: "another key".into(), ..target.clone() };
    assert_eq!(files_below(&site.path("")), slice::from_ref(&marker));
    assert!(!fs::read_to_string(&marker).unwrap().contains(KEY));
    assert_refused(worker.prepare(&other).await, ErrorKind::WrongKey, &["the key does not open"]);
    assert_refused(worker.list(&other, SHOP).await, ErrorKind::WrongKey, &[]);

    fs::remove_file(&marker).unwrap();
    assert_refused(site.save(snapshot_of(&data)).await, ErrorKind::NotPrepared, &["mounted"]);
    fs::remove_dir(site.path("")).expect("an unmounted folder stays empty");
    assert_refused(worker.repositories(target).await, ErrorKind::NotPrepared, &["mounted"]);
    assert_refused(worker.prepare(target).await, ErrorKind::Target, &["create it", "`blixard`"]);

    fs::create_dir(site.path("")).unwrap();
    worker.prepare(target).await.unwrap();
    let progress = Progress::default();
    let saved = tokio::join!(
        site.save(snapshot_of(&data)),
        worker.save(target, "cluster", snapshot_of(&data), &progress)
    );
    saved.0.and(saved.1).unwrap();
    assert_eq!(worker.repositories(target).await.unwrap(), ["cluster", SHOP]);
    for name in ["cluster", SHOP] {
        let inner = Target { place: Place::Folder { path: site.path(name) }, ..target.clone() };
        let above = format!("its target is {}/target", site.folder.path().display());
        assert!(worker.prepare(&inner).await.unwrap_err().message.ends_with(&above));
        assert!(!site.path(name).join("blixard-target").exists());
    }
    for name in ["", "../x"] {
        assert_refused(worker.list(target, name).await, ErrorKind::Invalid, &[]);
    }
    fs::write(&marker, "torn").unwrap();
    assert_refused(worker.list(target, SHOP).await, ErrorKind::Damaged, &["add the target again"]);
    assert_refused(worker.prepare(&other).await, ErrorKind::WrongKey, &[]);
    worker.prepare(target).await.unwrap();
    assert_eq!(worker.list(target, SHOP).await.unwrap().len(), 1);
}

#[tokio::test]
async fn a_check_reports_damage_and_the_next_backup_does_not_inherit_it() {
    let (site, data) = (Site::new().await, disk(3 * MIB, &[(0, 3 * MIB)]));
    let (worker, target) = (&site.worker, &site.target);
    let first = site.save(snapshot_of(&data)).await.unwrap().id;
    let [pack, lists] = <[_; 2]>::try_from(site.files("data")).unwrap();
    let ids = [first.clone(), site.save(changes_of(&data, &first, &[])).await.unwrap().id, "0".repeat(64)];
    change_a_byte(&pack);
    assert_refused(site.restore(&first).await, ErrorKind::Damaged, &["are lost"]);
    let file = disk(0, &[]);
    let lost = worker.salvage(target, SHOP, &first, "data", &file, &Progress::default()).await.unwrap();
    assert_eq!((&*lost.disk, lost.lost_bytes, lost.lost.len()), ("data", MIB, 1));
    let expected: Vec<_> = ids.iter().cloned().zip([lost.clone(), lost, Damage::default()]).collect();
    assert_eq!(site.verify(&ids).await, expected);
    assert_refused(worker.upkeep(target, SHOP, true, (0, 0)).await, ErrorKind::Damaged, &["remove it first"]);
    let healed = site.save(snapshot_of(&data)).await.unwrap().id;
    assert_eq!(site.verify(&[first.clone(), healed]).await, []);

    // The error of rustic_core does not name a pack with lists of files.
    change_a_byte(&lists);
    assert_eq!(site.verify(slice::from_ref(&first)).await.len(), 1);
    assert!(!lists.exists());
}

#[tokio::test]
async fn an_upkeep_finds_a_changed_pack_in_its_share() {
    if !blixard_needs::program("restic") {
        return;
    }
    let (site, data) = (Site::new().await, disk(2 * MIB, &[(0, 2 * MIB)]));
    site.save(snapshot_of(&data)).await.unwrap();
    change_a_byte(&site.files("data")[0]);
    let mut found = Vec::new();
    for share in [(0, 0), (6, 2), (7, 2)] {
        found.push(site.worker.upkeep(&site.target, SHOP, false, share).await.unwrap().damaged_files);
    }
    assert!(found == [0, 1, 0] || found == [0, 0, 1], "{found:?}");
    site.save(snapshot_of(&data)).await.unwrap();
    site.assert_restic_accepts();
}
