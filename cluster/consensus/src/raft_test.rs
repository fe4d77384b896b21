//! openraft's own test suite with our stores, and what is left after a crash.

use std::io;
use std::path::Path;

use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, StorageError};
use tempfile::TempDir;

use super::bad_disk::BadDisk;
use super::log_store::{LogError, LogStore};
use super::snapshot_data::SnapshotData;
use super::state_store::StateStore;
use super::state_store::machine::SnapshotBuilder;
use super::storage::{Folder, Storage};
use super::types::Types;
use super::*;
use crate::state::feature_level;
use crate::state::testing::{create, id, image, init, kernel, tell};
use crate::state::{Answer, Command, JoinTokenRecord, MemberCommand, NodeFacts, NodeRecord, Proposal};

/// The suite skips entries when it applies others. The state refuses gaps, so blank entries fill them.
struct Filled(StateStore);

impl RaftStateMachine<Types> for Filled {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<types::LogId>, types::StoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            let next = next?;
            let id = next.0.log_id;
            let first = self.applied_state().await?.0.map_or(id.index, |last| last.index + 1);
            let left_out = (first..id.index).map(|index| {
                let log_id = types::LogId::new(id.leader_id, index);
                Ok((types::Entry { log_id, payload: EntryPayload::Blank }, None))
            });
            let entries: Vec<_> = left_out.chain([Ok(next)]).collect();
            self.0.apply(futures::stream::iter(entries)).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &types::SnapshotMeta, data: SnapshotData) -> io::Result<()> {
        self.0.install_snapshot(meta, data).await
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<openraft::alias::SnapshotOf<Types, SnapshotData>>> {
        self.0.get_current_snapshot().await
    }
}

struct Builder;

impl StoreBuilder<Types, LogStore, Filled, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, Filled), StorageError<Types>> {
        let folder = TempDir::new().unwrap();
        let (log, _) = LogStore::open(&Folder::new(folder.path())).unwrap();
        let (state, _) = StateStore::open(&Folder::new(folder.path()), Clock::default()).unwrap();
        Ok((folder, log, Filled(state)))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stores_pass_the_suite_of_openraft() {
    Suite::test_all(Builder).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_change_is_flushed_to_disk_even_if_no_other_follows() {
    let folder = TempDir::new().unwrap();
    let storage = Folder::new(folder.path());
    let (mut state, closed) = StateStore::open(&storage, Clock::default()).unwrap();
    let log_id = types::LogId::new(types::LeaderId { term: 1, node_id: NodeId(1) }.to_committed(), 1);
    let command = types::Command::new(proposal(init(16))).unwrap();
    let entry = types::Entry { log_id, payload: EntryPayload::Normal(command) };
    state.apply(futures::stream::iter([Ok((entry, None))])).await.unwrap();
    let before = state.replica().state().clone();
    // The paused clock of the test advances at once.
    tokio::time::sleep(Duration::from_secs(2)).await;
    drop(state);
    closed.wait().await;
    let (mut state, _) = StateStore::open(&storage, Clock::default()).unwrap();
    assert_eq!(state.applied_state().await.unwrap().0, Some(log_id));
    assert_eq!(state.replica().state().cluster(), before.cluster());
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_on_disk_as_soon_as_their_state_is() {
    let (folder, other) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let open = |folder: &TempDir| StateStore::open(&Folder::new(folder.path()), Clock::default()).unwrap();
    let actions = |state: &StateStore| -> Vec<String> {
        state.replica().events().after(0).iter().map(|event| event.action.to_string()).collect()
    };
    let (mut state, closed) = open(&folder);
    state.catch_up(vec![command(1, init(16))]).unwrap();
    drop(state.get_snapshot_builder().await.build_snapshot().await.unwrap());
    drop(state);
    closed.wait().await;
    let (mut state, closed) = open(&folder);
    assert_eq!(actions(&state), ["joined"]);

    let (mut ahead, _) = open(&other);
    ahead.catch_up(vec![command(1, init(16)), entry(2, EntryPayload::Blank)]).unwrap();
    let snapshot = ahead.get_snapshot_builder().await.build_snapshot().await.unwrap();
    state.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
    drop(state);
    closed.wait().await;
    assert_eq!(actions(&open(&folder).0), ["joined", "gap"]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_write_of_events_is_repeated_even_if_no_change_follows() {
    let folder = TempDir::new().unwrap();
    let (mut state, _) = StateStore::open(&Folder::new(folder.path()), Clock::default()).unwrap();
    // The file is then replaced at the third event, which fails while a folder has the new file's name.
    state.replica().events().keep(1);
    let obstacle = folder.path().join("events.new");
    std::fs::create_dir(&obstacle).unwrap();
    let put = |name| Command::PutImage(Box::new(image(name)));
    for (index, next) in (1..).zip([init(16), put("first"), put("second")]) {
        state.apply(futures::stream::iter([Ok((command(index, next), None))])).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    let is_stored =
        || std::fs::read_to_string(folder.path().join(event_file::FILE)).unwrap().contains("second");
    assert!(!is_stored());
    std::fs::remove_dir(obstacle).unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(is_stored());
}

pub(super) fn proposal(command: Command) -> Proposal {
    Proposal { now_ms: 1_795_000_000_000, key: None, by: None, command }
}

pub(super) fn opening(storage: &dyn Storage) -> Opening<'_> {
    let (clock, election_timeout_ms) = (Clock::default(), ELECTION_TIMEOUT_MS);
    Opening {
        storage,
        node: NodeId(1),
        founder: true,
        others: None,
        snapshot_after: 50,
        election_timeout_ms,
        connector: None,
        clock,
    }
}

pub(super) async fn open(folder: &Path) -> Consensus {
    let storage = Folder::new(folder);
    let consensus = Consensus::open(opening(&storage)).await.unwrap();
    consensus.replayed().await.unwrap();
    consensus
}

pub(super) async fn begin(consensus: &Consensus) {
    for command in [
        init(16),
        tell(NodeId(1)),
        Command::PutImage(Box::new(image("img"))),
        Command::PutKernel(Box::new(kernel("default"))),
    ] {
        consensus.propose(proposal(command)).await.unwrap().1.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn confirmed_changes_survive_a_restart_even_if_the_log_was_truncated() {
    let folder = TempDir::new().unwrap();
    let consensus = open(folder.path()).await;
    begin(&consensus).await;
    let mut last = 0;
    for n in 1..=120 {
        let (revision, outcome) = consensus.propose(proposal(create(n, &format!("vm{n}")))).await.unwrap();
        assert!(matches!(outcome, Ok(Answer::Vm { created: true, .. })));
        last = revision;
    }
    // The log is cut in the background, after the replies: wait for the effect.
    while consensus.numbers().purged == 0 {
        tokio::task::yield_now().await;
    }
    let before = consensus.replica().state().clone();
    consensus.shutdown().await;

    let consensus = open(folder.path()).await;
    let after = consensus.replica().state().clone();
    assert!(after.revision() >= last);
    assert_eq!(after.vm_count(), 120);
    for vm in before.vms() {
        assert_eq!(after.vm(vm.id), Some(vm));
    }
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_proposals_share_flushes_and_each_gets_its_own_answer() {
    let folder = TempDir::new().unwrap();
    let consensus = open(folder.path()).await;
    begin(&consensus).await;
    let proposals = (1..=200u128).map(|n| {
        let consensus = consensus.clone();
        tokio::spawn(async move {
            let answer = consensus.propose(proposal(create(n, &format!("vm{n}")))).await.unwrap().1.unwrap();
            match answer {
                Answer::Vm { vm, created: true } => vm.name.clone(),
                other => panic!("{other:?}"),
            }
        })
    });
    let names: Vec<String> = futures::future::try_join_all(proposals).await.unwrap();
    let expected: Vec<String> = (1..=200).map(|n| format!("vm{n}")).collect();
    assert_eq!(names, expected);
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_stops_with_the_reason_if_it_does_not_know_the_feature_level_of_its_cluster() {
    let folder = TempDir::new().unwrap();
    let consensus = open(folder.path()).await;
    begin(&consensus).await;
    let level = feature_level() + 1;
    // As if a newer program had run on this node before this one was installed.
    let raise = MemberCommand::RaiseLevel { level, node: NodeId(1), knows: level };
    let answer = consensus.propose(proposal(Command::Member(Box::new(raise)))).await;
    assert!(answer.is_err(), "{answer:?}");
    let why = format!("the cluster has feature level {level}, this program knows up to {}", level - 1);
    let stopped = consensus.stopped().await;
    assert!(stopped.contains(&why), "{stopped}");
    consensus.shutdown().await;

    let storage = Folder::new(folder.path());
    let text = match Consensus::open(opening(&storage)).await {
        Ok(again) => again.stopped().await,
        Err(error) => crate::errors::chain(&error),
    };
    assert!(text.contains(&why), "{text}");
}

/// Writes these entries to the database of a new log. Their indexes may have gaps.
async fn write_log(folder: &Path, entries: &[types::Entry]) {
    use openraft::storage::RaftLogStorage;
    let (mut log, closed) = LogStore::open(&Folder::new(folder)).unwrap();
    // A member stores the vote of a leader before it stores its entries.
    log.save_vote(&types::Vote::new_committed(1, NodeId(1))).await.unwrap();
    drop(log);
    closed.wait().await;
    let db = redb::Database::create(folder.join(storage::LOG)).unwrap();
    let transaction = db.begin_write().unwrap();
    {
        let table = redb::TableDefinition::<u64, &[u8]>::new("log");
        let mut log = transaction.open_table(table).unwrap();
        for entry in entries {
            let mut bytes = Vec::new();
            codec::put_entry(&mut bytes, entry).unwrap();
            log.insert(entry.log_id.index, bytes.as_slice()).unwrap();
        }
    }
    transaction.commit().unwrap();
}

fn entry(index: u64, payload: openraft::alias::EntryPayloadOf<Types>) -> types::Entry {
    use openraft::vote::RaftLeaderId;
    let leader = types::LeaderId { term: 1, node_id: NodeId(1) }.to_committed();
    types::Entry { log_id: openraft::LogId::new(leader, index), payload }
}

/// Opens a member whose log lacks entry 2 but has later ones, and whose state has applied `applied` entries.
async fn open_with_hole(node: NodeId, voters: &[u64], applied: usize) -> Result<Consensus, ConsensusError> {
    let folder = TempDir::new().unwrap();
    let members =
        openraft::Membership::new_with_defaults(vec![voters.iter().copied().map(NodeId).collect()], []);
    let first = entry(0, EntryPayload::Membership(members));
    let blank = |index| entry(index, EntryPayload::Blank);
    write_log(folder.path(), &[first.clone(), blank(1), blank(3), blank(4)]).await;
    let storage = Folder::new(folder.path());
    let (mut state, closed) = StateStore::open(&storage, Clock::default()).unwrap();
    let entries = [first, blank(1), blank(2), blank(3)];
    let applied = entries.into_iter().take(applied).map(|entry| Ok((entry, None)));
    state.apply(futures::stream::iter(applied)).await.unwrap();
    state.get_snapshot_builder().await.build_snapshot().await.unwrap();
    drop(state);
    closed.wait().await;
    Consensus::open(Opening { node, ..opening(&storage) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_in_the_log_counts_as_damage_that_other_members_can_repair() {
    for (node, voters) in [(1, &[1, 2, 3][..]), (2, &[1])] {
        let damage = open_with_hole(NodeId(node), voters, 4).await.map(drop).unwrap_err();
        assert!(damage.is_damage(), "{damage:?}");
    }
    for (applied, purged) in [(4, 3), (1, 0), (2, 0)] {
        let alone = open_with_hole(NodeId(1), &[1], applied).await.unwrap();
        alone.replayed().await.unwrap();
        assert_eq!(alone.numbers().purged, purged);
        begin(&alone).await;
        alone.shutdown().await;
    }
}

#[tokio::test]
async fn an_entry_is_not_applied_without_the_one_before_it() {
    let folder = TempDir::new().unwrap();
    let (mut state, _) = StateStore::open(&Folder::new(folder.path()), Clock::default()).unwrap();
    let mut apply = async |index| {
        let entry = entry(index, EntryPayload::Blank);
        state.apply(futures::stream::iter([Ok((entry, None))])).await
    };
    apply(0).await.unwrap();
    assert!(apply(2).await.is_err());
    apply(1).await.unwrap();
    apply(2).await.unwrap();
}

fn command(index: u64, command: Command) -> types::Entry {
    entry(index, EntryPayload::Normal(types::Command::new(proposal(command)).unwrap()))
}

#[tokio::test]
async fn watchers_are_notified_of_vms_that_are_removed_with_their_node() {
    let folder = TempDir::new().unwrap();
    let (mut state, _) = StateStore::open(&Folder::new(folder.path()), Clock::default()).unwrap();
    let member = |command| Command::Member(Box::new(command));
    let token = JoinTokenRecord { sha256: "t".into(), created_at_ms: 1, expires_at_ms: u64::MAX };
    let facts = NodeFacts { feature_level: feature_level(), ..NodeRecord::new(NodeId(2), "two").facts() };
    let gone = |number| Command::DeleteVm { id: id(number), force: true, if_generation: None };
    let commands = [
        init(16),
        tell(NodeId(1)),
        Command::PutImage(Box::new(image("img"))),
        Command::PutKernel(Box::new(kernel("default"))),
        member(MemberCommand::PutJoinToken(token)),
        member(MemberCommand::Join { token: "t".into(), facts: Box::new(facts) }),
        create(1, "a"),
        create(2, "b"),
        gone(1),
        gone(2),
        member(MemberCommand::Remove { node: NodeId(1) }),
    ];
    let last = commands.len() as u64 - 1;
    let entries = (0..).zip(commands).map(|(index, next)| Ok((command(index, next), None)));
    state.apply(futures::stream::iter(entries.collect::<Vec<_>>())).await.unwrap();
    let replica = state.replica();
    assert_eq!(replica.state().vm_count(), 0);
    let changes = replica.changes_after(last - 1, 10).unwrap();
    let names = changes.iter().map(|change| match &change.what {
        replica::Changed::VmGone(vm) => (change.revision, vm.name.as_str()),
        replica::Changed::ItemGone(node) => (change.revision, node.place().2),
        other => panic!("{other:?}"),
    });
    assert_eq!(names.collect::<Vec<_>>(), [(last, "a"), (last, "b"), (last, "one")]);
}

#[test]
fn a_log_with_another_schema_is_refused_and_not_changed() {
    let open = |schema: u32| {
        let folder = TempDir::new().unwrap();
        let db = redb::Database::create(folder.path().join(storage::LOG)).unwrap();
        let transaction = db.begin_write().unwrap();
        let meta = redb::TableDefinition::<&str, &[u8]>::new("meta");
        transaction.open_table(meta).unwrap().insert("schema", schema.to_le_bytes().as_slice()).unwrap();
        transaction.commit().unwrap();
        drop(db);
        LogStore::open(&Folder::new(folder.path())).map(drop)
    };
    assert!(matches!(open(2), Err(LogError::Older { found: 2 })));
    assert!(matches!(open(99), Err(LogError::Newer { found: 99 })));
}

#[tokio::test]
async fn a_state_from_before_the_first_release_is_refused() {
    let folder = TempDir::new().unwrap();
    let (mut state, _) = StateStore::open(&Folder::new(folder.path()), Clock::default()).unwrap();
    let mut older = init(16);
    if let Command::InitCluster { feature_level, .. } = &mut older {
        *feature_level = 7;
    }
    let refused = state.apply(futures::stream::iter([Ok((command(0, older), None))])).await.unwrap_err();
    assert!(refused.to_string().contains("the cluster has feature level 7"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_counts_as_stored_when_the_disk_is_full() {
    use openraft::EntryPayload;
    use openraft::storage::{IOFlushed, RaftLogStorage};
    use openraft::type_config::TypeConfigExt;
    let disk = BadDisk::default();
    let (mut log, _) = LogStore::open(&disk).unwrap();
    let mut append = async |index| {
        let (done, flushed) = Types::oneshot();
        log.append([entry(index, EntryPayload::Blank)], IOFlushed::signal(done)).await.unwrap();
        flushed.await.unwrap()
    };
    append(0).await.unwrap();
    disk.broken.store(true, Ordering::SeqCst);
    assert!(append(1).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_write_to_the_log_that_hangs_is_detected() {
    use openraft::storage::{IOFlushed, RaftLogStorage};
    use openraft::type_config::TypeConfigExt;
    let disk = BadDisk::default();
    let (mut log, _) = LogStore::open(&disk).unwrap();
    let writes = log.writes();
    let noticed = async || tokio::time::timeout(writes::WRITE_MAX * 3, writes.hang()).await.is_ok();
    assert!(!noticed().await);
    disk.hangs.store(true, Ordering::SeqCst);
    let (done, flushed) = Types::oneshot();
    log.append([entry(0, EntryPayload::Blank)], IOFlushed::signal(done)).await.unwrap();
    // The paused clock advances at once, while the writer runs on another thread.
    while !noticed().await {}
    disk.hangs.store(false, Ordering::SeqCst);
    flushed.await.unwrap().unwrap();
    assert!(!noticed().await);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_installation_that_hangs_is_detected() {
    let folder = TempDir::new().unwrap();
    let (mut other, _) = StateStore::open(&Folder::new(folder.path()), Clock::default()).unwrap();
    other.apply(futures::stream::iter([Ok((command(0, init(16)), None))])).await.unwrap();
    let snapshot = other.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let disk = BadDisk::default();
    let (mut state, _) = StateStore::open(&disk, Clock::default()).unwrap();
    let (writes, replica) = (state.writes(), state.replica());
    let noticed = async || tokio::time::timeout(writes::WRITE_MAX * 3, writes.hang()).await.is_ok();
    disk.hangs.store(true, Ordering::SeqCst);
    let installing = std::thread::spawn(move || {
        futures::executor::block_on(state.install_snapshot(&snapshot.meta, snapshot.snapshot))
    });
    let begun = std::time::Instant::now();
    // The paused clock advances at once, while the snapshot is installed on another thread.
    while !noticed().await {
        assert!(begun.elapsed() < Duration::from_secs(10), "it is not noticed that the disk hangs");
    }
    disk.hangs.store(false, Ordering::SeqCst);
    installing.join().unwrap().unwrap();
    assert!(!noticed().await);
    assert!(replica.state().cluster().is_some());
}

/// A log whose database has its own disk, and whose journal has room for a few small entries.
#[derive(Clone)]
struct TwoDisks {
    database: BadDisk,
    journal: BadDisk,
}

impl storage::Storage for TwoDisks {
    fn open(&self, name: &str, cache_bytes: usize) -> Result<redb::Database, redb::DatabaseError> {
        self.database.open(name, cache_bytes)
    }

    fn journal(&self) -> io::Result<(Box<dyn redb::StorageBackend>, usize)> {
        Ok((Box::new(self.journal.clone()), 4096))
    }

    fn run(&self, writer: log_store::Writer) -> io::Result<()> {
        self.database.run(writer)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_failed_write_no_later_entry_is_stored() {
    use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
    use openraft::type_config::TypeConfigExt;
    let disks = TwoDisks { database: BadDisk::default(), journal: BadDisk::default() };
    let (mut log, closed) = LogStore::open(&disks).unwrap();
    let mut append = async |index, bytes| {
        let entry = entry(index, EntryPayload::Normal(types::Command::from_bytes(&vec![b'x'; bytes])));
        let (done, flushed) = Types::oneshot();
        log.append([entry], IOFlushed::signal(done)).await.unwrap();
        flushed.await.unwrap()
    };
    append(0, 10).await.unwrap();
    disks.database.broken.store(true, Ordering::SeqCst);
    assert!(append(1, 5000).await.is_err(), "only the database has room for it");
    assert!(append(2, 10).await.is_err(), "the journal has room for it");
    drop(log);
    closed.wait().await;
    disks.database.broken.store(false, Ordering::SeqCst);
    let (mut log, _) = LogStore::open(&disks).unwrap();
    let left: Vec<u64> = log.try_get_log_entries(..).await.unwrap().iter().map(|e| e.log_id.index).collect();
    assert_eq!(left, [0]);
}

/// A member's folder with 120 VMs: after a clean end, and as a crash leaves it.
async fn images() -> [TempDir; 2] {
    let folder = TempDir::new().unwrap();
    let (clean, crashed) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let copy = |to: &TempDir| {
        for name in [storage::LOG, storage::STATE, storage::JOURNAL] {
            std::fs::copy(folder.path().join(name), to.path().join(name)).unwrap();
        }
    };
    let consensus = open(folder.path()).await;
    begin(&consensus).await;
    for n in 1..=120 {
        consensus.propose(proposal(create(n, &format!("vm{n}")))).await.unwrap().1.unwrap();
    }
    while consensus.numbers().purged == 0 {
        tokio::task::yield_now().await;
    }
    copy(&crashed);
    consensus.shutdown().await;
    copy(&clean);
    [clean, crashed]
}

/// Any damage to a database is noticed, or nothing is missing.
#[test]
fn damage_to_a_database_is_always_detected() {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, TestRunner};
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let images = runtime.block_on(images());
    let place = (0..2_usize, prop::bool::ANY, 0..1000_usize);
    let damage = (place, prop::option::weighted(0.8, prop::collection::vec(any::<u8>(), 1..600)));
    let config = Config { cases: 128, failure_persistence: None, ..Config::default() };
    let result = TestRunner::new(config).run(&damage, |((image, log, at), noise)| {
        let folder = TempDir::new().unwrap();
        for name in [storage::LOG, storage::STATE, storage::JOURNAL] {
            std::fs::copy(images[image].path().join(name), folder.path().join(name)).unwrap();
        }
        let path = folder.path().join(if log { storage::LOG } else { storage::STATE });
        let mut content = std::fs::read(&path).unwrap();
        let at = content.len() * at / 1000;
        match noise {
            Some(noise) => content[at..].iter_mut().zip(noise).for_each(|(to, from)| *to = from),
            None => content.truncate(at),
        }
        std::fs::write(&path, content).unwrap();
        let storage = Folder::new(folder.path());
        let vms = runtime.block_on(async {
            let consensus = Consensus::open(opening(&storage)).await?;
            consensus.replayed().await?;
            let vms = consensus.replica().state().vm_count();
            consensus.shutdown().await;
            Ok::<_, ConsensusError>(vms)
        });
        match vms {
            Ok(vms) => prop_assert_eq!(vms, 120),
            Err(error) => prop_assert!(error.is_damage(), "{:?}", error),
        }
        Ok(())
    });
    result.unwrap();
}
