//! The log against a model, with clean restarts and crashes.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use openraft::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::vote::{RaftLeaderId, RaftVote};
use proptest::prelude::*;
use redb::{Database, StorageBackend};
use tempfile::TempDir;

use super::super::types::{Command, LeaderId};
use super::*;
use crate::state::NodeId;
use crate::storage::Folder;

/// A folder with a journal that is full after some entries.
struct Small(Folder);

impl Storage for Small {
    fn open(&self, name: &str, cache_bytes: usize) -> Result<Database, redb::DatabaseError> {
        self.0.open(name, cache_bytes)
    }

    fn journal(&self) -> io::Result<(Box<dyn StorageBackend>, usize)> {
        Ok((self.0.journal()?.0, 4096))
    }

    fn run(&self, writer: Writer) -> io::Result<()> {
        self.0.run(writer)
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// Appends this many entries with this many bytes.
    Append(u64, usize),
    /// Removes this many of the last entries.
    Truncate(u64),
    /// Removes all but this many of the last entries.
    Purge(u64),
    Vote,
    /// The process ends cleanly and starts again.
    Restart,
    /// The process is killed, and another one starts with what is on the disk.
    Crash,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (1..6_u64, 0..3000_usize).prop_map(|(count, bytes)| Step::Append(count, bytes)),
        2 => (1..4_u64).prop_map(Step::Truncate),
        1 => (0..6_u64).prop_map(Step::Purge),
        1 => Just(Step::Vote),
        1 => Just(Step::Restart),
        2 => Just(Step::Crash),
    ];
    prop::collection::vec(step, 1..40)
}

fn copy(from: &Path) -> TempDir {
    let to = TempDir::new().unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.path().join(file.file_name())).unwrap();
    }
    to
}

async fn compare(
    log: &mut LogStore,
    model: &BTreeMap<u64, Entry>,
    purged: Option<LogId>,
    vote: Option<Vote>,
) {
    let expected: Vec<Entry> = model.values().cloned().collect();
    assert_eq!(log.try_get_log_entries(..).await.unwrap(), expected);
    let state = log.get_log_state().await.unwrap();
    assert_eq!(state.last_log_id, expected.last().map(RaftEntry::log_id).or(purged));
    assert_eq!(state.last_purged_log_id, purged);
    assert_eq!(log.read_vote().await.unwrap(), vote);
}

async fn check(steps: Vec<Step>) {
    let mut folder = TempDir::new().unwrap();
    let open = |folder: &TempDir| LogStore::open(&Small(Folder::new(folder.path()))).unwrap();
    let (mut log, mut closed) = open(&folder);
    let (mut model, mut next, mut term) = (BTreeMap::<u64, Entry>::new(), 0_u64, 1_u64);
    let (mut purged, mut vote) = (None, None);
    for step in steps {
        match step {
            Step::Append(count, bytes) => {
                let entries: Vec<Entry> = (next..next + count)
                    .map(|index| {
                        let id = LogId::new(LeaderId { term, node_id: NodeId(1) }.to_committed(), index);
                        let command = Command::from_bytes(&vec![u8::try_from(index % 256).unwrap(); bytes]);
                        Entry { log_id: id, payload: EntryPayload::Normal(command) }
                    })
                    .collect();
                next += count;
                model.extend(entries.iter().map(|entry| (entry.log_id.index, entry.clone())));
                let (done, flushed) = Types::oneshot();
                log.append(entries, IOFlushed::signal(done)).await.unwrap();
                flushed.await.unwrap().unwrap();
            }
            Step::Truncate(count) => {
                let first = purged.map_or(0, |id: LogId| id.index + 1);
                next = next.saturating_sub(count).max(first);
                model.split_off(&next);
                term += 1;
                let last = model.last_key_value().map(|(_, entry)| entry.log_id()).or(purged);
                log.truncate_after(last).await.unwrap();
            }
            Step::Purge(keep) => {
                let Some(upto) = next.checked_sub(keep + 1).filter(|upto| model.contains_key(upto)) else {
                    continue;
                };
                purged = model.get(&upto).map(RaftEntry::log_id);
                model = model.split_off(&(upto + 1));
                log.purge(purged.unwrap()).await.unwrap();
            }
            Step::Vote => {
                term += 1;
                vote = Some(Vote::from_leader_id(LeaderId { term, node_id: NodeId(2) }, false));
                log.save_vote(&vote.unwrap()).await.unwrap();
            }
            Step::Restart => {
                drop(log);
                closed.wait().await;
                (log, closed) = open(&folder);
            }
            Step::Crash => {
                let crashed = copy(folder.path());
                drop(log);
                closed.wait().await;
                folder = crashed;
                (log, closed) = open(&folder);
            }
        }
        compare(&mut log, &model, purged, vote).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_existing_journal_of_another_length_is_still_used() {
    let folder = TempDir::new().unwrap();
    let entry = |index| {
        let id = LogId::new(LeaderId { term: 1, node_id: NodeId(1) }.to_committed(), index);
        Entry { log_id: id, payload: EntryPayload::Blank }
    };
    let append = async |log: &mut LogStore, index| {
        let (done, flushed) = Types::oneshot();
        log.append([entry(index)], IOFlushed::signal(done)).await.unwrap();
        flushed.await.unwrap().unwrap();
    };
    let (mut log, _) = LogStore::open(&Small(Folder::new(folder.path()))).unwrap();
    append(&mut log, 0).await;
    // As after a crash: the entry is only in the journal.
    let crashed = copy(folder.path());
    for index in 1..3 {
        let (mut log, closed) = LogStore::open(&Folder::new(crashed.path())).unwrap();
        append(&mut log, index).await;
        assert_eq!(log.try_get_log_entries(..).await.unwrap().len(), usize::try_from(index).unwrap() + 1);
        drop(log);
        closed.wait().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_entries_are_sent_to_other_members_in_parts() {
    let folder = TempDir::new().unwrap();
    let (mut log, _) = LogStore::open(&Folder::new(folder.path())).unwrap();
    let mebibytes = [1, 1, 3, 6, 1];
    let entries = (0..).zip(mebibytes).map(|(index, mebibytes)| {
        let id = LogId::new(LeaderId { term: 1, node_id: NodeId(1) }.to_committed(), index);
        let command = Command::from_bytes(&vec![b'x'; mebibytes << 20]);
        Entry { log_id: id, payload: EntryPayload::Normal(command) }
    });
    let (done, flushed) = Types::oneshot();
    log.append(entries.collect::<Vec<_>>(), IOFlushed::signal(done)).await.unwrap();
    flushed.await.unwrap().unwrap();
    let (mut next, mut parts) = (0, Vec::new());
    while next < 5 {
        let part = log.limited_get_log_entries(next, 5).await.unwrap();
        next = part.last().unwrap().log_id.index + 1;
        parts.push(part.len());
    }
    assert_eq!(parts, [2, 1, 1, 1], "at most 4 MiB at once, or a single entry");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
    #[test]
    fn after_any_operations_restarts_and_crashes_the_log_has_all_flushed_entries(steps in steps()) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        runtime.block_on(check(steps));
    }
}
