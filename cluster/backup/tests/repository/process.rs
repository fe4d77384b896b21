//! A program that is missing, killed, abandoned, of another version, or without rights.

use std::fs::{self, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use blixard_backup_api::protocol::Event;
use blixard_backup_api::{Error, ErrorKind, Progress, Upkeep, Worker};
use blixard_ipc::Connection;
use rustix::process::{Pid, Signal, getpriority_process, kill_process, test_kill_process};
use serde_json::json;

use crate::support::{KEY, disk, run};
use crate::worker::{PROGRAM, SHOP, Site, assert_refused, changes_of, snapshot_of};

/// A worker whose program is a shell script. `$PROGRAM` is the real one.
pub fn scripted(site: &Site, script: &str) -> Worker {
    let path = site.folder.path().join("script");
    let text = format!("#!/bin/sh\ncd \"${{0%/*}}\"; PROGRAM='{PROGRAM}'\n{script}\n");
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    Worker::new(path)
}

pub async fn until(what: &str, is_true: impl Fn() -> bool) {
    // After 15 seconds the client would kill a program that does not end by itself.
    let end = Instant::now() + Duration::from_secs(14);
    while !is_true() {
        assert!(Instant::now() < end, "{what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A target in which reading the snapshot with the returned id blocks, while the program has a lock.
async fn blocking_site() -> (Site, String) {
    let (site, id) = (Site::new().await, "1".repeat(64));
    site.save(snapshot_of(&disk(9, &[(0, 9)]))).await.unwrap();
    run(Command::new("mkfifo").arg(site.path(SHOP).join("snapshots").join(&id))).unwrap();
    (site, id)
}

/// A file whose name ends with `#1` is still being written, and is no lock yet.
pub fn is_locked(site: &Site) -> bool {
    site.files("locks").iter().any(|file| !file.to_string_lossy().ends_with("#1"))
}

async fn locking_process(site: &Site) -> Pid {
    until("it takes a lock", || is_locked(site)).await;
    let pid = fs::read_to_string(site.folder.path().join("pid")).unwrap();
    Pid::from_raw(pid.trim().parse().unwrap()).unwrap()
}

#[tokio::test]
async fn a_program_that_is_dropped_or_killed_leaves_no_lock() {
    let ((site, id), progress) = (blocking_site().await, Progress::default());
    let (worker, data) = (scripted(&site, "echo $$ >pid; exec \"$PROGRAM\""), disk(9, &[]));
    let endings = [
        (true, None),
        (false, None),
        (false, Some((Signal::KILL, "short of memory"))),
        (true, Some((Signal::TERM, "stopped by a signal"))),
    ];
    for (has_files, ending) in endings {
        let mut call = Box::pin(async {
            if has_files {
                worker.save(&site.target, SHOP, changes_of(&data, &id, &[]), &progress).await.map(drop)
            } else {
                worker.verify(&site.target, SHOP, std::slice::from_ref(&id), &progress).await.map(drop)
            }
        });
        let pid = tokio::select! {
            result = &mut call => panic!("{result:?}"),
            pid = locking_process(&site) => pid,
        };
        let about = |name| fs::read(format!("/proc/{}/{name}", pid.as_raw_nonzero())).unwrap();
        assert_eq!(about("oom_score_adj"), b"1000\n");
        assert!(getpriority_process(Some(pid)).unwrap() >= 10);
        assert!(!String::from_utf8_lossy(&[about("cmdline"), about("environ")].concat()).contains(KEY));
        match ending {
            Some((signal, words)) => {
                kill_process(pid, signal).unwrap();
                assert_refused(call.await, ErrorKind::Program, &[words]);
            }
            None => drop(call),
        }
        until("it ends, and its lock goes", || test_kill_process(pid).is_err() && !is_locked(&site)).await;
    }
}

#[tokio::test]
async fn a_running_call_postpones_a_prune() {
    let (site, id) = blocking_site().await;
    let upkeep = async {
        until("it takes a lock", || is_locked(&site)).await;
        site.worker.upkeep(&site.target, SHOP, true, (0, 1)).await
    };
    tokio::select! {
        result = site.restore(&id) => panic!("{result:?}"),
        done = upkeep => assert_eq!(done, Ok(Upkeep { pruned: false, damaged_files: 0 })),
    }
}

#[tokio::test]
async fn a_program_that_cannot_work_is_explained() {
    let site = Site::new().await;
    let fails = async |worker: Worker, words: &[&str]| {
        assert_refused(worker.list(&site.target, SHOP).await, ErrorKind::Program, words);
    };
    fails(Worker::new(site.path("missing")), &["cannot start", "missing", "install"]).await;
    fails(scripted(&site, "exit 3"), &["without a result", "exit status: 3"]).await;
    // No address space has room for this stack.
    let script = "RUST_MIN_STACK=1000000000000000000 exec \"$PROGRAM\"";
    fails(scripted(&site, script), &["cannot start a thread"]).await;
    if blixard_needs::program("strace") {
        // The first two threads are tokio's. The libraries panic if they cannot start theirs.
        let script = "exec strace -fo /dev/null -e inject=clone:error=EAGAIN:when=3+ \"$PROGRAM\"";
        fails(scripted(&site, script), &["has crashed at"]).await;
    }
    assert!(run(&mut Command::new(PROGRAM)).unwrap_err().contains("blixard backup"));
}

#[tokio::test]
async fn a_folder_without_permission_names_the_next_step() {
    if !blixard_needs::root() {
        return;
    }
    let site = Site::new().await;
    // Without capabilities, the mode of a folder also applies to root.
    let worker = scripted(&site, "exec setpriv --bounding-set=-all --inh-caps=-all \"$PROGRAM\"");
    for mode in [0o500, 0o000] {
        fs::set_permissions(site.path(""), Permissions::from_mode(mode)).unwrap();
        let words = ["Permission denied", "`blixard` the owner"];
        assert_refused(worker.prepare(&site.target).await, ErrorKind::Target, &words);
    }
}

#[tokio::test]
async fn new_fields_are_ignored_and_new_operations_are_refused() {
    let site = Site::new().await;
    let ask = |operation: &str| {
        let (ours, theirs) = Connection::pair().unwrap();
        let mut child =
            Command::new(PROGRAM).stdin(theirs.as_fd().try_clone_to_owned().unwrap()).spawn().unwrap();
        let request = json!({
            "target": {"key": KEY, "place": {"folder": {"path": site.path("")}}},
            "repository": SHOP, "descriptors": 0, "operation": {"name": operation, "ids": [], "new": 1}, "new": 2,
        });
        let end = Instant::now() + Duration::from_secs(60);
        ours.send(&request, &[], end).unwrap();
        let result = loop {
            match ours.receive(1 << 20, Some(end)).unwrap().unwrap().decode().unwrap() {
                Event::Progress(..) | Event::Item(()) => {}
                Event::Done => break Ok(()),
                Event::Failed(error) => break Err(error),
            }
        };
        child.wait().unwrap();
        result
    };
    assert_eq!(ask("remove"), Ok(()));
    assert_refused(ask("compact"), ErrorKind::Program, &["another version", "restart the node"]);
    let newer: Error = serde_json::from_value(json!({"kind": "new", "message": "it is so"})).unwrap();
    assert_eq!(newer, Error::new(ErrorKind::Program, "it is so"));
}
