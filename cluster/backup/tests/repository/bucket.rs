//! Backups in an S3 bucket, and locks. The relay holds a request while the test runs another program.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use blixard_backup::{Bucket, Error, Progress, Repository};

use crate::server::{Fate, Server, bucket, curl, relayed, store};
use crate::support::*;

/// A time limit in seconds that a busy machine does not reach.
const LONG: u64 = 120;

fn is_pack(request: &str, method: &str) -> bool {
    request.starts_with(method) && request.contains("/data/")
}

#[test]
#[ignore = "takes minutes; the suite `backups` runs it"]
fn a_bucket_keeps_backups_and_each_of_its_failures_is_explained() {
    let Some(_server) = Server::start() else { return };
    let direct = store(&bucket(), LONG);
    let repository = Repository::create(&direct, KEY).unwrap();
    let data = disk(24 * MIB, &[(0, 20 * MIB)]);
    let first = save(&repository, backup_of(&data)).unwrap();
    assert_restores(&repository, first, &content(&data));
    let open = |bucket: Bucket, seconds| Repository::open(&store(&bucket, seconds), KEY);

    assert_fails(open(Bucket { secret_key: "wrong".into(), ..bucket() }, LONG), &["check the access key"]);
    assert_fails(open(Bucket { access_key: "wrong".into(), ..bucket() }, LONG), &["check the access key"]);
    assert_fails(open(Bucket { name: "other".into(), ..bucket() }, LONG), &["create the bucket"]);
    let away = Bucket { endpoint: "http://127.0.0.1:1".into(), ..bucket() };
    assert_fails(open(away, 1), &["127.0.0.1:1/backups", "refused", "check the server"]);
    assert_fails(open(relayed(|_| Fate::Stall), 1), &["did not answer within 1 seconds"]);
    assert_fails(open(relayed(|_| Fate::Answer(404)), LONG), &["cannot read", "404"]);
    assert_fails(open(relayed(|_| Fate::Answer(301)), LONG), &["another endpoint or region"]);

    let packs =
        |method, fate: fn() -> Fate| relayed(move |it| if is_pack(it, method) { fate() } else { Fate::Pass });
    let other = disk(20 * MIB, &[(0, 20 * MIB)]);
    assert_fails(save(&open(packs("PUT", || Fate::Drop), 5).unwrap(), backup_of(&other)), &["cannot write"]);
    assert_eq!(ids(&repository), [first].into());
    // Data that cannot be fetched is not damaged.
    let unreachable = open(packs("GET", || Fate::Drop), 5).unwrap();
    let scrubbed = unreachable.scrub(0, NonZeroU32::MIN, &Progress::default());
    assert!(matches!(scrubbed, Err(Error::Target { .. })), "{scrubbed:?}");
    let verified = unreachable.verify(first, "data", &Progress::default());
    assert!(matches!(verified, Err(Error::Target { .. })), "{verified:?}");

    let count = AtomicU32::new(0);
    let flaky =
        relayed(move |request| match (is_pack(request, ""), count.fetch_add(1, Ordering::Relaxed) % 3) {
            (true, 0) => Fate::Cut,
            (_, 1) => Fate::Drop,
            _ => Fate::Pass,
        });
    let flaky = open(flaky, LONG).unwrap();
    let second = save(&flaky, backup_of(&other)).unwrap();
    assert_restores(&flaky, second, &content(&other));
    repository.remove(first).unwrap();
    curl("PUT", &format!("/cluster%201/shop/data/00/{}", "0".repeat(64)), "cut off").unwrap();
    assert_fails(repository.prune(), &["repair it first"]);
    assert_eq!(repository.repair(&BTreeSet::new()), Ok(vec![]));
    repository.prune().unwrap();
    assert_eq!(repository.scrub(0, NonZeroU32::MIN, &Progress::default()), Ok(BTreeSet::new()));
    assert_restic_accepts(&direct);
}

/// Opens the repository through a relay that runs `action` once, before it passes on a request for a pack.
fn meanwhile<T: Send + Sync + 'static>(
    method: &'static str,
    action: impl Fn() -> T + Send + Sync + 'static,
) -> (Bucket, Arc<OnceLock<T>>) {
    let result = Arc::new(OnceLock::new());
    let set = Arc::clone(&result);
    let bucket = relayed(move |request| {
        if is_pack(request, method) {
            set.get_or_init(&action);
        }
        Fate::Pass
    });
    (bucket, result)
}

#[test]
#[ignore = "takes minutes; the suite `backups` runs it"]
fn backups_and_restic_respect_each_others_locks() {
    let Some(_server) = Server::start() else { return };
    let direct = || store(&bucket(), LONG);
    let open = |bucket: &Bucket| Repository::open(&store(bucket, LONG), KEY).unwrap();
    let repository = Repository::create(&direct(), KEY).unwrap();
    let new = || backup_of(&disk(MIB, &[(0, MIB)]));

    let (during, pruned) = meanwhile("PUT", move || {
        (run(&mut shell(&direct(), "restic unlock; restic prune")), open(&bucket()).prune())
    });
    let first = save(&open(&during), new()).unwrap();
    let (by_restic, by_us) = pruned.get().unwrap().clone();
    assert!(by_restic.as_ref().is_err_and(|text| text.contains("by blixard")), "{by_restic:?}");
    assert_fails(by_us, &["is locked by process", "blixard"]);

    let (during, saved) = meanwhile("GET", move || save(&open(&bucket()), new()));
    run(&mut shell(&store(&during, LONG), "restic prune")).unwrap();
    assert_fails(saved.get().unwrap().clone(), &["is locked by process", "root"]);

    let (during, unlocked) =
        meanwhile("PUT", move || run(&mut shell(&direct(), "restic unlock --remove-all")));
    assert_eq!(save(&open(&during), new()), Err(Error::LockLost));
    assert!(unlocked.get().unwrap().is_ok());
    assert_eq!(ids(&repository), [first].into());
    assert_restic_accepts(&direct());
}
