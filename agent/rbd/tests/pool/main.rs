//! The service with a real Ceph cluster. Only the kernel's client is a stand-in. The suite `ceph` runs these.
#![cfg(test)]

mod harness;

use std::thread;

use blixard_rbd_api::{Pool, Problem, ProblemKind};
use harness::{Ceph, SIZE, eventually, image, pool, read, write};

const LEFT_IN_POOL: &str =
    "rbd ls blixard; rbd trash ls --all blixard; rados -p blixard ls | sed -n /rbd_data/p";

#[test]
#[ignore = "needs Ceph"]
fn only_the_host_with_the_highest_claim_can_write() {
    let Some(ceph) = Ceph::start() else { return };
    let (mut first, second) = (ceph.host("first"), ceph.host("second"));
    first.import(&image(1, 1), 7);
    let old = first.open(&image(1, 1));
    assert_eq!(read(&old), 7);
    write(&old, 8).unwrap();

    first.restart_service();
    write(&first.open(&image(1, 1)), 9).unwrap();
    assert_eq!((first.mapped(), ceph.blocked()), (1, 0), "the new process uses the mapping of the old one");

    let new = second.open(&image(1, 2));
    assert!(write(&old, 66).is_err());
    assert_eq!((read(&new), ceph.blocked()), (9, 1));
    drop(old);
    eventually("the closed image is unmapped", || first.mapped() == 0);
    assert_eq!(first.rbd.open(&image(1, 1), false).unwrap_err().kind, ProblemKind::Claimed);
    assert_eq!(first.rbd.remove(&image(1, 1)).unwrap_err().kind, ProblemKind::Claimed);
    first.import(&image(1, 1), 66);
    assert_eq!(read(&new), 9, "an image that exists stays as it is");
    write(&new, 10).unwrap();

    drop(new);
    second.close(&image(1, 2));
    assert_eq!((read(&first.open(&image(1, 3))), ceph.blocked()), (10, 1), "a clean handover adds no entry");

    for low in (4..14).step_by(2) {
        let (lower, higher) = thread::scope(|scope| {
            let lower = scope.spawn(|| first.rbd.open(&image(1, low), false));
            thread::sleep(std::time::Duration::from_millis((low - 4) * 50));
            let higher = second.open(&image(1, low + 1));
            (lower.join().unwrap(), higher)
        });
        assert!(!lower.is_ok_and(|device| write(&device, 66).is_ok()), "both hosts can write");
        write(&higher, 11).unwrap();
    }
}

#[test]
#[ignore = "needs Ceph"]
fn a_host_joins_without_fencing_and_takes_over_without_losing_its_device() {
    let Some(ceph) = Ceph::start() else { return };
    let (first, mut second) = (ceph.host("first"), ceph.host("second"));
    first.import(&image(1, 5), 1);
    let source = first.open(&image(1, 5));
    assert_eq!(second.rbd.join(&image(1, 4), false).unwrap_err().kind, ProblemKind::Claimed);

    // This move fails.
    let target = second.rbd.join(&image(1, 6), false).unwrap();
    write(&source, 2).unwrap();
    assert_eq!(read(&target), 2);
    assert!(second.rbd.open(&image(1, 6), false).is_err(), "that would fence both hosts");
    drop((target, source));
    second.close(&image(1, 6));
    second.rbd.take_over(&image(1, 6)).unwrap();
    first.close(&image(1, 5));
    let source = first.open(&image(1, 5));
    assert_eq!((second.mapped(), ceph.blocked()), (0, 0));

    // The source unmaps the image soon after the handover.
    let target = second.rbd.join(&image(1, 5), false).unwrap();
    second.restart_service();
    write(&target, 3).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| second.rbd.take_over(&image(1, 7)).unwrap());
        drop(source);
        first.close(&image(1, 5));
    });
    second.restart_service();
    second.rbd.take_over(&image(1, 7)).unwrap();
    write(&second.open(&image(1, 7)), 4).unwrap();
    assert_eq!((read(&target), second.mapped(), ceph.blocked()), (4, 1, 0));
    assert_eq!(first.rbd.open(&image(1, 5), false).unwrap_err().kind, ProblemKind::Claimed);

    // On the way back, the source never unmaps it.
    let (source, target) = (target, first.rbd.join(&image(1, 7), false).unwrap());
    first.rbd.take_over(&image(1, 8)).unwrap();
    eventually("the source is fenced", || write(&source, 66).is_err());
    write(&target, 5).unwrap();
    drop(target);
    first.close(&image(1, 8));
    assert_eq!((read(&first.open(&image(1, 9))), ceph.blocked()), (5, 1), "its key was removed");
}

#[test]
#[ignore = "needs Ceph"]
fn copies_are_independent_of_their_originals_and_nothing_is_left() {
    let Some(ceph) = Ceph::start() else { return };
    let (first, second) = (ceph.host("first"), ceph.host("second"));
    first.import(&image(1, 1), 1);
    let running = first.open(&image(1, 1));
    let snapshot = first.rbd.snapshot(&image(1, 1)).unwrap();
    write(&running, 2).unwrap();
    assert_eq!(snapshot.clone_to(&image(2, 1)), Ok(SIZE));
    let backup = snapshot.open().unwrap();
    drop(snapshot);
    assert_eq!(read(&second.open(&image(2, 5))), 1);
    write(&running, 3).expect("the clone has inherited no client");
    assert_eq!(first.rbd.grow(&image(1, 1), 2 * SIZE), Ok(2 * SIZE));
    assert_eq!(nix::unistd::lseek64(&running, 0, nix::unistd::Whence::SeekEnd), Ok((2 * SIZE).cast_signed()));
    assert!(first.rbd.remove(&image(1, 1)).unwrap_err().message.contains("in use"));

    drop(running);
    first.close(&image(1, 1));
    assert!(second.rbd.remove(&image(1, 2)).unwrap_err().message.contains("being read"));
    assert_eq!(read(&backup), 1, "a reader on the earlier host keeps its copy");
    drop(backup);
    eventually("the original is deleted", || second.rbd.remove(&image(1, 2)).is_ok());

    // This is what a host leaves that dies after the first step of `rbd rename`.
    let (whole, temporary) = (image(30, 5), format!("{}.temporary-5-0-0", image(30, 5).name()));
    ceph.sh(&format!(
        "rbd create blixard/{temporary} --size 16 --image-feature layering; cd $DIR
        rados -p blixard get rbd_id.{temporary} id; rados -p blixard put rbd_id.{} id",
        whole.name()
    ));
    write(&first.open(&whole), 30).unwrap();
    first.close(&whole);
    drop(first.rbd.snapshot(&whole).unwrap());
    eventually("the snapshot is removed", || ceph.sh(&format!("rbd snap ls blixard/{temporary}")).is_empty());
    assert_eq!(read(&first.open(&whole)), 30);
    first.rbd.remove(&whole).unwrap();

    // The kernel's client follows at most 16 parents.
    for generation in 2..22 {
        second.rbd.snapshot(&image(generation, 5)).unwrap().clone_to(&image(generation + 1, 5)).unwrap();
        eventually("a parent is deleted", || second.rbd.remove(&image(generation, 5)).is_ok());
    }
    assert!(ceph.sh("rbd trash ls --all blixard").lines().count() <= 9);
    assert_eq!(read(&second.open(&image(22, 5))), 1);
    second.rbd.remove(&image(22, 5)).unwrap();
    second.rbd.remove(&image(22, 5)).unwrap();
    assert_eq!(ceph.sh(LEFT_IN_POOL), "");
    assert_eq!(second.rbd.size(&image(22, 5)).unwrap_err().kind, ProblemKind::Missing);
}

#[test]
#[ignore = "needs Ceph"]
fn a_pool_that_cannot_be_used_is_reported_with_the_cause() {
    let Some(ceph) = Ceph::start() else { return };
    let host = ceph.host("host");
    assert!(host.rbd.check(&pool()).unwrap().free_bytes > 0);
    ceph.sh("ceph auth get-or-create client.weak mon 'allow r' osd 'allow *' -o $DIR/ceph.client.weak.keyring
        ceph-authtool -C $DIR/ceph.client.wrong.keyring --gen-key -n client.wrong; ceph osd pool create closed 1");
    let with_user = |user: &str| Pool { user: user.into(), ..pool() };
    let with_name = |name: &str| Pool { name: name.into(), ..pool() };
    for (wrong, cause) in [
        (with_name("other"), "Ceph has no pool other"),
        (with_name("closed"), "lacks a right"),
        (with_name("--help"), "must be 1 to 64 letters"),
        (with_user("nobody"), "keyring is missing"),
        (with_user("wrong"), "refuses the key"),
        (with_user("weak"), "cannot blocklist a client: client.weak lacks a right"),
    ] {
        let problem = host.rbd.check(&wrong).unwrap_err();
        assert!(problem.kind == ProblemKind::Unusable && problem.message.contains(cause), "{problem:?}");
    }

    host.import(&image(1, 1), 1);
    let _running = host.open(&image(1, 1));
    for (daemon, cause) in [("mon", "no quorum"), ("osd", "does not answer")] {
        ceph.sh(&format!("cluster pause $DIR {daemon}"));
        let problem = host.rbd.size(&image(1, 1)).unwrap_err();
        assert!(problem.kind == ProblemKind::Failed && problem.message.contains(cause), "{problem:?}");
        host.open(&image(1, 1));
        ceph.sh(&format!("cluster resume $DIR {daemon}"));
    }
    eventually("Ceph is back", || host.rbd.size(&image(1, 1)) == Ok(SIZE));
}

#[test]
#[ignore = "needs Ceph"]
fn a_pool_passes_its_check_only_if_a_volume_would_work() {
    let Some(ceph) = Ceph::start() else { return };
    let mut host = ceph.host("host");
    let assert_unusable = |checked: Result<_, Problem>, cause: &str| {
        let problem = checked.unwrap_err();
        assert!(problem.kind == ProblemKind::Unusable && problem.message.contains(cause), "{problem:?}");
    };
    // The key has the length of aes256k, and a type that no Ceph knows.
    ceph.sh("ceph auth get-or-create client.reader mon 'profile rbd' osd 'profile rbd-read-only' \
            -o $DIR/ceph.client.reader.keyring
        printf '[client.new]\\nkey = fwAAAAAAAAAAACAA%043d=\\n' 0 >$DIR/ceph.client.new.keyring
        rbd create blixard/blixard.pool_check.00000016000000000000000001 --size 1");
    assert_unusable(host.rbd.check(&Pool { user: "reader".into(), ..pool() }), "lacks a right");
    assert_unusable(
        host.rbd.check(&Pool { user: "new".into(), ..pool() }),
        "too new for this host's ceph-common",
    );
    host.set_kernel_old(true);
    assert_unusable(host.rbd.check(&pool()), "for aes256k, install Linux 7.0");
    host.set_kernel_old(false);
    // The result stays for a while, unless the key is written anew.
    assert_unusable(host.rbd.check(&pool()), "aes256k");
    ceph.sh(&format!("touch -c $DIR/ceph.client.{}.keyring", pool().user));
    host.rbd.check(&pool()).unwrap();
    assert_eq!((ceph.sh(LEFT_IN_POOL), host.mapped(), ceph.blocked()), (String::new(), 0, 0));

    // The key is replaced by a newer one.
    host.import(&image(1, 1), 1);
    host.set_kernel_old(true);
    assert_eq!(host.rbd.open(&image(1, 1), false).unwrap_err().kind, ProblemKind::Unusable);
    assert_unusable(host.rbd.check(&pool()), "aes256k");
    host.set_kernel_old(false);

    ceph.sh("ceph osd pool set-quota blixard max_objects 1");
    eventually("the pool is full", || ceph.sh("ceph osd pool ls detail").contains("full_quota"));
    host.restart_service();
    host.rbd.check(&pool()).expect("the agent must still use a full pool");
}
