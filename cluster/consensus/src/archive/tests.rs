//! What the local backups of a real member restore, also after gaps, restarts and damage.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::series::{KEPT_MS, expired};
use super::*;
use crate::auth::secret_keys::{self, SecretKey};
use crate::clock;
use crate::state::testing::create;
use crate::state::{Command, NodeId, Proposal, State};
use crate::storage::Folder;
use crate::tests::{begin, opening};
use crate::{Consensus, recover};

const VALUE: &str = "a-hidden-value";

struct Node {
    folder: TempDir,
    consensus: Consensus,
}

async fn open(folder: &Path) -> Consensus {
    let storage = Folder::of_node(&folder.join("raft")).unwrap();
    let consensus = Consensus::open(opening(&storage)).await.unwrap();
    consensus.replayed().await.unwrap();
    consensus
}

impl Node {
    async fn new() -> Self {
        let folder = TempDir::new().unwrap();
        let consensus = open(folder.path()).await;
        begin(&consensus).await;
        Self { folder, consensus }
    }

    async fn restart(self, meanwhile: impl AsyncFnOnce(&Path)) -> Self {
        self.consensus.shutdown().await;
        meanwhile(self.folder.path()).await;
        Self { consensus: open(self.folder.path()).await, folder: self.folder }
    }

    /// Creates a VM with a value. Returns a time after it and before any later change.
    async fn create(&self, number: u128) -> u64 {
        let mut command = create(number, &format!("vm{number}"));
        if let Command::CreateVm { spec, .. } = &mut command {
            spec.env.insert("A".into(), VALUE.into());
        }
        let now_ms = clock::now_ms();
        self.consensus.propose(Proposal { now_ms, key: None, by: None, command }).await.unwrap().1.unwrap();
        tokio::time::sleep(Duration::from_millis(2)).await;
        now_ms
    }

    /// Returns whether this has begun a series.
    async fn save(&self, bases: Bases) -> bool {
        let stop = CancellationToken::new();
        self.consensus.back_up_locally(self.folder.path(), bases, &stop).await.unwrap().1
    }

    fn series(&self) -> Vec<Series> {
        list(self.folder.path()).unwrap()
    }

    fn periods(&self) -> Vec<Period> {
        merged(self.series().into_iter().map(|series| series.head.unwrap().period))
    }

    fn at(&self, at_ms: Option<u64>) -> Result<State, String> {
        let all = self.series();
        let replay = || {
            let series = choose(&all, |series| series.head.as_ref().unwrap().period, at_ms)?;
            series.open(self.folder.path())?.replay(Until::Time(at_ms))
        };
        replay().map(|replayed| replayed.state).map_err(|error| format!("{error:#}"))
    }

    #[track_caller]
    fn assert_current(&self) {
        assert!(self.at(None).unwrap() == *self.consensus.replica().state());
    }

    fn files(&self) -> Vec<PathBuf> {
        let files = self.series().into_iter().flat_map(|series| fs::read_dir(series.path).unwrap());
        files.map(|file| file.unwrap().path()).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_time_has_its_state_across_bases_and_restarts_and_no_file_has_a_value_or_a_key() {
    let node = Node::new().await;
    assert!(node.save(Bases::IfDue).await);
    let mut times = vec![node.create(1).await, node.create(2).await];
    assert!(node.save(Bases::Always).await);
    times.push(node.create(3).await);
    let node = node.restart(async |_| ()).await;
    times.push(node.create(4).await);
    assert!(!node.save(Bases::IfDue).await);
    assert_eq!((node.series().len(), node.periods().len()), (2, 1));
    for (earlier, at_ms) in times.iter().enumerate() {
        assert_eq!(node.at(Some(*at_ms)).unwrap().vm_count(), earlier + 1);
    }
    assert!(node.at(Some(1)).unwrap_err().contains("choose a time from"));
    node.assert_current();

    let key = fs::read_to_string(node.folder.path().join("raft/value-keys")).unwrap();
    let changed =
        |node: &Node| node.files().iter().map(|it| it.metadata().unwrap().modified().unwrap()).max();
    let before = changed(&node);
    node.save(Bases::IfDue).await;
    assert_eq!(changed(&node), before, "an idle node writes nothing");
    for file in node.files() {
        let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        assert!(!text.contains(VALUE) && !text.contains(key.trim()), "{file:?}");
    }

    // After a rotation only the new key opens the older series.
    let new = SecretKey::after(Some(SecretKey::after(None).unwrap().name())).unwrap();
    let keys = node.folder.path().join(secret_keys::FOLDER);
    fs::remove_dir_all(&keys).unwrap();
    new.store(node.folder.path()).unwrap();
    node.consensus.vault().follow(&[new.name().to_owned()]).unwrap();
    node.save(Bases::IfDue).await;
    fs::remove_file(node.folder.path().join("raft/value-keys")).unwrap();
    assert_eq!(node.at(Some(times[0])).unwrap().vms().next().unwrap().spec.env["A"], VALUE);
    fs::remove_dir_all(&keys).unwrap();
    assert!(node.at(Some(times[0])).unwrap_err().contains(new.name()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_log_and_a_new_incarnation_leave_gaps_that_are_refused() {
    let node = Node::new().await;
    node.save(Bases::IfDue).await;
    let saved = node.create(1).await;
    node.save(Bases::Never).await;
    let (lost, revision) = (node.create(2).await, node.consensus.numbers().applied);
    while node.consensus.numbers().purged <= revision {
        let command = Command::RenameNode { node: NodeId(1), name: "other".into() };
        node.consensus
            .propose(Proposal { now_ms: 1, key: None, by: None, command })
            .await
            .unwrap()
            .1
            .unwrap();
    }
    let stop = CancellationToken::new();
    assert!(node.consensus.back_up_locally(node.folder.path(), Bases::Never, &stop).await.is_err());
    assert!(node.consensus.local_backup_status().1.unwrap().contains("gap"));
    assert!(node.save(Bases::IfDue).await);
    assert_eq!(node.at(Some(saved)).unwrap().vm_count(), 1);
    assert!(node.at(Some(lost)).unwrap_err().contains(&moment(saved)));
    node.assert_current();

    let recover = async |folder: &Path| {
        recover::force_new_cluster(&folder.join("raft"), NodeId(1), false, None).await.unwrap();
    };
    let node = node.restart(recover).await;
    assert!(node.save(Bases::IfDue).await);
    assert_eq!(node.periods().len(), 3);
    node.assert_current();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_that_was_put_back_and_has_grown_again_does_not_continue_the_series() {
    let run = |script: &str, folder: &Path| {
        let status = std::process::Command::new("sh").args(["-ec", script]).current_dir(folder).status();
        assert!(status.unwrap().success());
    };
    let node = Node::new().await.restart(async |folder| run("cp -a raft copy", folder)).await;
    node.save(Bases::IfDue).await;
    node.create(1).await;
    node.save(Bases::Never).await;
    let node = node.restart(async |folder| run("rm -r raft; mv copy raft", folder)).await;
    node.create(2).await;
    node.create(3).await;
    assert!(node.save(Bases::IfDue).await);
    node.assert_current();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_byte_and_a_cut_in_each_file_are_reported_and_a_torn_write_is_not() {
    let node = Node::new().await;
    node.save(Bases::IfDue).await;
    let first = node.create(1).await;
    node.save(Bases::Never).await;
    let series = node.series().pop().unwrap().path;
    let log = fs::read(series.join("log")).unwrap();
    fs::write(series.join("log"), [log.as_slice(), b"torn"].concat()).unwrap();
    node.create(2).await;
    assert!(!node.save(Bases::IfDue).await);
    node.assert_current();

    let restore = || {
        let source = node.series().pop().unwrap().open(node.folder.path());
        source.and_then(|it| it.replay(Until::Time(None))).map(drop).map_err(|error| format!("{error:#}"))
    };
    for name in ["head", "base", "log"] {
        let (path, whole) = (series.join(name), fs::read(series.join(name)).unwrap());
        for at in [0, 3, 4, 36, whole.len() / 2, whole.len() - 1] {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            fs::write(&path, changed).unwrap();
            assert!(restore().unwrap_err().contains(&format!("{name:?} has changed")), "{name} {at}");
            fs::write(&path, &whole[..at]).unwrap();
            let refusal = restore().unwrap_err();
            assert!(refusal.contains(if name == "head" { name } else { "was cut off" }), "{refusal}");
        }
        fs::write(&path, whole).unwrap();
    }
    fs::write(series.join("log"), log).unwrap();
    assert!(node.at(Some(first - 1)).is_ok(), "the damage is later");
    assert!(node.save(Bases::IfDue).await);
    node.assert_current();

    // Series expire from the oldest on, by age and by size, but never the newest.
    let mut all = [node.series(), node.series()].concat();
    let now_ms = clock::now_ms();
    assert_eq!(expired(&all, now_ms).len(), 0);
    assert_eq!(expired(&all, now_ms + 2 * KEPT_MS).len(), 3);
    all[0].head.as_mut().unwrap().period = Period { from_ms: 1, until_ms: 1 };
    assert_eq!(expired(&all, now_ms).len(), 0, "the oldest was idle until now");
    all[1].head.as_mut().unwrap().log_bytes = 3 << 30;
    assert_eq!(expired(&all, now_ms).len(), 2);
}
