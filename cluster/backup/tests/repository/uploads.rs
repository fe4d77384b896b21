//! Packs that are written at the same time, Object Lock, and what the check of a target tries.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::Duration;

use blixard_backup::{Bucket, Repository};

use crate::server::{Fate, Server, bucket, curl, relayed, store};
use crate::support::*;

const LONG: u64 = 120;

fn is_put(request: &str, folder: &str) -> bool {
    request.starts_with("PUT") && request.contains(folder)
}

fn header<'a>(request: &'a str, name: &str) -> Option<&'a str> {
    request.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

#[test]
fn a_folder_gets_no_index_and_no_snapshot_if_its_packs_fail() {
    let folder = Folder::new();
    // Lists do not look into a folder that is a dead link, but nothing can be written there.
    std::os::unix::fs::symlink("nowhere", folder.path().join("data")).unwrap();
    assert_fails(save(&folder.repository, backup_of(&disk(MIB, &[(0, MIB)]))), &["cannot write", "/data/"]);
    for kind in ["index", "snapshots", "locks"] {
        assert!(folder.files(kind).is_empty(), "{kind}");
    }
}

#[test]
fn the_check_of_a_folder_leaves_only_the_marker() {
    let folder = tempfile::tempdir().unwrap();
    let names = |below: &str| {
        Vec::from_iter(fs::read_dir(folder.path().join(below)).unwrap().map(|it| it.unwrap().file_name()))
    };
    let root = blixard_backup::Store::folder(folder.path()).unwrap();
    root.prepare(KEY).unwrap();
    assert_eq!(names(""), ["blixard-target"]);
    fs::create_dir_all(folder.path().join("projects/shop")).unwrap();
    root.prepare(KEY).unwrap();
    assert_eq!(names("projects"), ["shop"]);
}

#[test]
#[ignore = "takes minutes; the suite `backups` runs it"]
fn packs_go_to_a_bucket_together_on_kept_connections_and_no_index_names_one_that_has_failed() {
    let Some(_server) = Server::start() else { return };
    let direct = store(&bucket(), LONG);
    let repository = Repository::create(&direct, KEY).unwrap();
    let open = |bucket: Bucket| Repository::open(&store(&bucket, LONG), KEY).unwrap();

    // No pack passes before four have begun.
    let (connections, packs) = (Arc::new(Mutex::new(HashSet::new())), (Mutex::new(0), Condvar::new()));
    let (seen, requests) = (Arc::clone(&connections), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&requests);
    let gathering = relayed(move |request| {
        seen.lock().unwrap().insert(thread::current().id());
        counted.fetch_add(1, Ordering::Relaxed);
        if !is_put(request, "/data/") {
            return Fate::Pass;
        }
        *packs.0.lock().unwrap() += 1;
        packs.1.notify_all();
        let waited =
            packs.1.wait_timeout_while(packs.0.lock().unwrap(), Duration::from_secs(LONG), |n| *n < 4);
        if waited.unwrap().1.timed_out() { Fate::Answer(403) } else { Fate::Pass }
    });
    let data = disk(100 * MIB, &[(0, 100 * MIB)]);
    let first = save(&open(gathering), backup_of(&data)).unwrap();
    let (connections, requests) = (connections.lock().unwrap().len(), requests.load(Ordering::Relaxed));
    assert!(connections * 2 < requests, "{connections} connections for {requests} requests");
    assert_restores(&repository, first, &content(&data));

    // The first pack fails when the others are stored, and an index would be due.
    let (puts, has_index) = (AtomicUsize::new(0), Arc::new((Mutex::new(false), Condvar::new())));
    let index = Arc::clone(&has_index);
    let failing = relayed(move |request| {
        if is_put(request, "/index/") && puts.load(Ordering::SeqCst) > 0 {
            *index.0.lock().unwrap() = true;
            index.1.notify_all();
        }
        if is_put(request, "/data/") && puts.fetch_add(1, Ordering::SeqCst) == 0 {
            drop(index.1.wait_timeout_while(index.0.lock().unwrap(), Duration::from_secs(10), |has| !*has));
            return Fate::Answer(403);
        }
        Fate::Pass
    });
    let other = disk(20 * MIB, &[(0, 20 * MIB)]);
    assert_fails(save(&open(failing), backup_of(&other)), &["cannot write", "/data/", "403"]);
    assert!(!*has_index.0.lock().unwrap(), "an index was written");
    assert_eq!(ids(&repository), [first].into());
    assert_restic_accepts(&direct);
}

#[test]
#[ignore = "takes minutes; the suite `backups` runs it"]
fn a_bucket_with_object_lock_takes_backups_and_can_be_repaired_and_pruned() {
    let Some(_server) = Server::start() else { return };
    curl(
        "PUT",
        "?versioning=",
        "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>",
    )
    .unwrap();
    let rule = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
        <Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    curl("PUT", "?object-lock=", rule).unwrap();
    // The server verifies a checksum. Amazon also demands one, and that it is signed.
    let strict = relayed(|request| {
        let is_signed = header(request, "authorization").is_some_and(|it| it.contains("content-md5;"));
        let has_checksum = is_signed && header(request, "content-md5").is_some();
        if request.starts_with("PUT") && !has_checksum { Fate::Answer(400) } else { Fate::Pass }
    });
    let root = store(&strict, LONG);
    root.prepare(KEY).unwrap();
    let marker = "/cluster%201/shop/blixard-target";
    assert!(curl("GET", &format!("{marker}?retention="), "").unwrap().contains("COMPLIANCE"));

    let place = root.below("cluster").unwrap();
    let repository = Repository::create(&place, KEY).unwrap();
    let data = disk(2 * MIB, &[(0, 2 * MIB)]);
    let first = save(&repository, backup_of(&disk(MIB, &[(0, MIB)]))).unwrap();
    let second = save(&repository, backup_of(&data)).unwrap();
    repository.remove(first).unwrap();
    curl("PUT", &format!("/cluster%201/shop/cluster/data/00/{}", "0".repeat(64)), "cut off").unwrap();
    assert_eq!(repository.repair(&BTreeSet::new()), Ok(vec![]));
    let packs = || run(&mut shell(&place, "restic list --no-lock packs")).unwrap().lines().count();
    let before = packs();
    // This needs the locks of the backups to be gone.
    repository.prune().unwrap();
    assert!(packs() < before);
    assert_eq!(ids(&repository), [second].into());
    assert_restores(&repository, second, &content(&data));
    assert_restic_accepts(&store(&bucket(), LONG).below("cluster").unwrap());
}

#[test]
#[ignore = "takes minutes; the suite `backups` runs it"]
fn a_bucket_that_would_fail_a_backup_or_a_restore_fails_its_check() {
    let Some(_server) = Server::start() else { return };
    let is_large = |request: &str| header(request, "content-length").is_some_and(|digits| digits.len() > 6);
    let prepare = |when: fn(&str) -> bool, fate: fn() -> Fate| {
        store(&relayed(move |request| if when(request) { fate() } else { Fate::Pass }), LONG).prepare(KEY)
    };
    assert_fails(prepare(is_large, || Fate::Answer(413)), &["cannot write", "accept uploads of 32 MiB"]);
    assert_fails(prepare(|it| header(it, "range").is_some(), || Fate::Answer(200)), &["cannot read"]);
    let is_whole_list = |request: &str| request.contains("list-type") && !request.contains("delimiter");
    assert_fails(prepare(is_whole_list, || Fate::Answer(403)), &["cannot list"]);
    assert_eq!(prepare(is_large, || Fate::Stall), Ok(()), "a slow link is no fault");
    let keys = curl("GET", "?list-type=2", "").unwrap();
    assert!(keys.contains("blixard-target") && !keys.contains("probe"), "{keys}");
}
