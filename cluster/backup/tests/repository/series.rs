//! Many backups in one process, and the files of the index that they read and leave.

use std::fs::{self, File};

use blixard_backup_api::{ErrorKind, NewSnapshot, Progress};

use crate::process::{is_locked, scripted, until};
use crate::support::{MIB, content, disk};
use crate::worker::{SHOP, Site, assert_refused, changes_of, snapshot_of};

#[tokio::test]
async fn a_series_takes_one_lock_reads_each_file_of_the_index_once_and_adds_only_what_is_new() {
    if !blixard_needs::program("restic") || !blixard_needs::program("strace") {
        return;
    }
    let (site, progress) = (Site::new().await, Progress::default());
    let (disks, image) = (Vec::from_iter((0..20).map(|_| disk(9, &[(0, 9)]))), disk(MIB, &[(0, MIB)]));
    let (series, mut bases, mut added) = (site.worker.series(), Vec::new(), 0);
    for file in disks.iter().chain([&image, &image]) {
        let saved = series.save(&site.target, SHOP, snapshot_of(file), &progress).await.unwrap();
        assert_eq!(saved.read_bytes, file.metadata().unwrap().len());
        added += saved.added_bytes;
        bases.push(saved.id);
    }
    assert!((MIB..2 * MIB).contains(&added), "what two backups share is stored once: {added}");
    assert_eq!((site.files("locks").len(), site.files("index").len()), (1, 21));
    drop(series);
    until("the lock goes", || !is_locked(&site)).await;

    let traced = scripted(&site, "exec strace -fo calls -e trace=open,openat \"$PROGRAM\"");
    let series = traced.series();
    for (file, base) in disks.iter().zip(&bases) {
        let saved = series.save(&site.target, SHOP, changes_of(file, base, &[]), &progress).await.unwrap();
        assert_eq!((saved.read_bytes, saved.added_bytes), (0, 0));
    }
    let calls = fs::read_to_string(site.folder.path().join("calls")).unwrap();
    assert_eq!(calls.lines().filter(|call| call.contains("/index/")).count(), 21);
    assert_eq!(site.files("index").len(), 21);

    // The lock of the series keeps the files. Then a single backup merges them.
    let manifest = |file: &File| NewSnapshot { description: content(file), ..snapshot_of(file) };
    site.save(manifest(&disks[0])).await.unwrap();
    assert_eq!(site.files("index").len(), 22);
    drop(series);
    until("the lock goes", || !is_locked(&site)).await;
    site.save(manifest(&disks[1])).await.unwrap();
    assert_eq!((site.files("locks").len(), site.files("index").len()), (0, 1));
    assert_eq!(site.restore(&bases[7]).await.unwrap(), content(&disks[7]));
    site.assert_restic_accepts();
}

#[tokio::test]
async fn a_series_continues_after_a_failure_and_after_its_lock_was_removed() {
    let (site, progress, data) = (Site::new().await, Progress::default(), disk(9, &[(0, 9)]));
    let series = site.worker.series();
    let save = async |new| series.save(&site.target, SHOP, new, &progress).await;
    assert_refused(save(changes_of(&data, &"1".repeat(64), &[])).await, ErrorKind::NoBase, &[]);
    assert!(!series.is_open() && !is_locked(&site));
    save(snapshot_of(&data)).await.unwrap();
    // A prune could have removed what the process knows.
    fs::remove_file(&site.files("locks")[0]).unwrap();
    assert_refused(save(snapshot_of(&data)).await, ErrorKind::Locked, &["was removed"]);
    let id = save(snapshot_of(&data)).await.unwrap().id;
    assert_eq!((site.restore(&id).await.unwrap(), site.files("snapshots").len()), (content(&data), 2));
}
