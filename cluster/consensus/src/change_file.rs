//! Keeps the newest changes in two files, so that watches continue after a restart of this node.
//!
//! Each line has all changes of a range of revisions. It is written before the state that contains them, and
//! entries after the stored state are applied again. So a restart leaves no gap. The files are not flushed: a
//! power failure may take lines, and watchers from before such a gap must list again. A change may refer to
//! an earlier one of its line (`change_delta.rs`).

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Deserialize;

use super::change_delta::{Deltas, Stored};
use super::storage;
use super::vault::Vault;
use crate::state::changes::Change;

/// Name of the file that is written, in the folder of log and state.
const NEWER: &str = "changes.jsonl";
/// Name of the file before it.
const OLDER: &str = "changes.old.jsonl";
/// Most bytes of each file: at least 6,000 changes of usual VMs.
const BYTES_MAX: usize = 8 << 20;

/// All changes of a range of revisions.
#[derive(Debug, Deserialize)]
pub(super) struct Span<C = Change> {
    /// See [`State::incarnation`](crate::state::State::incarnation). Revisions of different ones are not
    /// comparable.
    pub incarnation: u64,
    /// The revision before the range.
    pub after: u64,
    /// The last revision of the range.
    pub until: u64,
    /// The changes, oldest first.
    pub changes: Vec<C>,
}

impl Span<Stored> {
    /// Whether its changes are sorted and within its range. Lines have no checksum, and the history in memory
    /// is searched by revision.
    fn is_in_order(&self) -> bool {
        let is_within = |change: &Stored| self.after < change.revision && change.revision <= self.until;
        self.changes.iter().all(is_within) && self.changes.is_sorted_by_key(|change| change.revision)
    }

    /// The part up to a revision, if the range reaches it.
    fn up_to(mut self, revision: u64) -> Option<Self> {
        if !(self.after..=self.until).contains(&revision) {
            return None;
        }
        let end = self.changes.partition_point(|change| change.revision <= revision);
        self.changes.truncate(end);
        Some(Self { until: revision, ..self })
    }

    /// Continues with the next line. It overlaps if the process was killed before it had stored the state.
    fn followed_by(self, next: Self) -> Self {
        let Some(mut both) = self.up_to(next.after) else { return next };
        both.changes.extend(next.changes);
        Self { until: next.until, ..both }
    }

    /// Its newest changes, at most `most`. Returns `None` if one cannot be restored.
    fn restored(self, most: usize) -> Option<Span> {
        let Self { incarnation, mut after, until, changes } = self;
        let (mut deltas, excess) = (Deltas::default(), changes.len().saturating_sub(most));
        let mut changes = changes.into_iter().map(|stored| deltas.restore(stored));
        for old in changes.by_ref().take(excess) {
            after = old?.revision;
        }
        Some(Span { incarnation, after, until, changes: changes.collect::<Option<_>>()? })
    }
}

impl Span {
    /// Its line, or `None` if that is too long for a file. The line end comes first, so that an incomplete
    /// line does not spoil the next one.
    fn line(&self, vault: &Vault) -> io::Result<Option<Vec<u8>>> {
        let Self { incarnation, after, until, changes } = self;
        let (mut text, mut deltas) = (Vec::new(), Deltas::default());
        write!(text, "{{\"incarnation\":{incarnation},\"after\":{after},\"until\":{until},\"changes\":[")?;
        for (number, change) in changes.iter().enumerate() {
            text.extend((number > 0).then_some(b','));
            serde_json::to_writer(&mut text, &deltas.shorten(change))?;
            if text.len().saturating_add(2) > BYTES_MAX {
                return Ok(None);
            }
        }
        text.extend(b"]}");
        let line = [b"\n".as_slice(), &vault.seal(text)?].concat();
        Ok((line.len() <= BYTES_MAX).then_some(line))
    }
}

/// The files.
#[derive(Debug)]
pub(super) struct ChangeFile {
    folder: PathBuf,
    vault: Arc<Vault>,
    /// Changes up to this revision need not be written.
    until: u64,
}

impl ChangeFile {
    /// Returns up to `most` stored changes that lead up to a state without a gap, if there are any.
    pub fn open(
        folder: PathBuf,
        vault: Arc<Vault>,
        incarnation: u64,
        revision: u64,
        most: usize,
    ) -> (Self, Option<Span>) {
        let spans = [OLDER, NEWER].into_iter().flat_map(|name| spans(&folder.join(name), &vault));
        let newest = spans.filter(|span| span.incarnation == incarnation).reduce(Span::followed_by);
        (
            Self { folder, vault, until: revision },
            newest.and_then(|span| span.up_to(revision)?.restored(most)),
        )
    }

    /// The revision after which the next line begins.
    pub fn until(&self) -> u64 {
        self.until
    }

    /// Removes both files. The next line has all changes that are still in memory.
    pub fn clear(&mut self) -> io::Result<()> {
        self.until = 0;
        [OLDER, NEWER].into_iter().try_for_each(|name| storage::remove_file(&self.folder.join(name)))
    }

    /// Adds a line. If the newer file is full, it replaces the older one.
    pub fn append(&mut self, span: &Span) -> io::Result<()> {
        if let Some(line) = span.line(&self.vault)? {
            let (newer, older) = (self.folder.join(NEWER), self.folder.join(OLDER));
            let length = std::fs::metadata(&newer).map_or(0, |metadata| metadata.len());
            if usize::try_from(length).unwrap_or(usize::MAX).saturating_add(line.len()) > BYTES_MAX {
                // ext4 writes a file out when it is renamed over another one.
                std::fs::remove_file(&older).ok();
                std::fs::rename(&newer, &older)?;
            }
            OpenOptions::new().append(true).create(true).mode(0o600).open(&newer)?.write_all(&line)?;
        }
        self.until = span.until;
        Ok(())
    }
}

/// The lines of a file that can be read.
fn spans(path: &Path, vault: &Vault) -> Vec<Span<Stored>> {
    let mut text = Vec::new();
    let most = u64::try_from(BYTES_MAX).unwrap_or(u64::MAX);
    match File::open(path).and_then(|file| file.take(most).read_to_end(&mut text)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, "cannot read the stored changes: watchers must list again");
        }
        _ => {}
    }
    let lines = text.split(|byte| *byte == b'\n');
    lines
        .filter_map(|line| serde_json::from_slice::<Span<Stored>>(&vault.unseal(line).ok()?).ok())
        .filter(Span::is_in_order)
        .collect()
}

#[cfg(test)]
mod tests {
    use blixard_api::vm::{Desired, Phase};

    use super::*;
    use crate::state::VmRecord;
    use crate::state::changes::Changed;

    /// Appends one change for each revision of a range, with a variable of this length.
    fn append(folder: &Path, after: u64, until: u64, bytes: usize) {
        let mut vm = crate::state::testing::vm();
        Arc::make_mut(&mut vm.spec).env.insert("A".into(), "x".repeat(bytes));
        let what = Changed::Vm(Arc::new(vm));
        let changes = (after + 1..=until).map(|revision| Change { revision, what: what.clone() }).collect();
        let mut file = ChangeFile { folder: folder.to_owned(), vault: Arc::default(), until: after };
        file.append(&Span { incarnation: 7, after, until, changes }).unwrap();
    }

    fn revisions(folder: &Path, incarnation: u64, state: u64) -> Option<Vec<u64>> {
        let span = ChangeFile::open(folder.to_owned(), Arc::default(), incarnation, state, usize::MAX).1?;
        Some(span.changes.iter().map(|change| change.revision).collect())
    }

    #[test]
    fn changes_are_loaded_up_to_the_state_and_once_although_entries_were_applied_again() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        for (after, until) in [(0, 2), (2, 5), (2, 6)] {
            append(folder, after, until, 1);
        }
        assert_eq!(revisions(folder, 7, 6), Some(vec![1, 2, 3, 4, 5, 6]));
        assert_eq!(revisions(folder, 7, 3), Some(vec![1, 2, 3]));
        assert_eq!(revisions(folder, 7, 9), None, "the state has changes that the file lacks");
        assert_eq!(revisions(folder, 8, 6), None, "the cluster was created again");
    }

    #[test]
    fn only_changes_after_an_incomplete_or_overlong_line_are_loaded() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path();
        append(folder, 0, 2, 1);
        append(folder, 2, 4, 1);
        let file = OpenOptions::new().write(true).open(folder.join(NEWER)).unwrap();
        file.set_len(file.metadata().unwrap().len() - 9).unwrap();
        append(folder, 4, 6, 1);
        assert_eq!(revisions(folder, 7, 6), Some(vec![5, 6]));
        append(folder, 6, 7, BYTES_MAX);
        append(folder, 7, 8, 1);
        assert_eq!(revisions(folder, 7, 8), Some(vec![8]));
    }

    #[test]
    fn only_changes_after_a_line_with_a_damaged_revision_are_loaded() {
        for wrong in [0, 1, 9] {
            let folder = tempfile::tempdir().unwrap();
            let folder = folder.path();
            append(folder, 0, 4, 1);
            append(folder, 4, 6, 1);
            let text = std::fs::read_to_string(folder.join(NEWER)).unwrap();
            let damaged = text.replace("{\"revision\":3,", &format!("{{\"revision\":{wrong},"));
            std::fs::write(folder.join(NEWER), damaged).unwrap();
            assert_eq!(revisions(folder, 7, 6), Some(vec![5, 6]), "{wrong}");
        }
    }

    /// A VM that is stopped, reported, renamed and started, and between its changes those of another VM.
    fn life() -> Vec<Change> {
        let steps: [fn(&mut VmRecord); 6] = [
            |_| {},
            |vm| (vm.desired, vm.grace_ms, vm.generation) = (Desired::Stopped, 7, 2),
            |vm| (vm.observed.phase, vm.has_volume, vm.unlisted_since) = (Phase::Stopped, true, 9),
            |vm| (vm.name, vm.generation) = ("renamed".into(), 3),
            |vm| (vm.desired, vm.start) = (Desired::Running, 2),
            |vm| vm.observed.reason = Some("slow".into()),
        ];
        let mut vm = crate::state::testing::vm();
        let other = Arc::new(VmRecord { id: crate::state::testing::id(99), ..vm.clone() });
        let records = steps.into_iter().flat_map(|step| {
            step(&mut vm);
            [Arc::new(vm.clone()), Arc::clone(&other)]
        });
        records.zip(1..).map(|(vm, revision)| Change { revision, what: Changed::Vm(vm) }).collect()
    }

    fn json(changes: &[Change]) -> String {
        serde_json::to_string(changes).unwrap()
    }

    #[test]
    fn steps_of_a_life_cycle_take_little_room_and_are_loaded_as_whole_records() {
        let (folder, changes) = (tempfile::tempdir().unwrap(), life());
        let open = |state, most| ChangeFile::open(folder.path().to_owned(), Arc::default(), 7, state, most);
        let span = Span { incarnation: 7, after: 0, until: 12, changes: changes.clone() };
        open(0, 0).0.append(&span).unwrap();
        let text = std::fs::read_to_string(folder.path().join(NEWER)).unwrap();
        assert_eq!(text.matches("\"spec\"").count(), 3, "each VM at first, and one after its new name");
        assert_eq!(json(&open(12, 100).1.unwrap().changes), json(&changes));
        let newest = open(11, 2).1.unwrap();
        assert_eq!((newest.after, json(&newest.changes)), (9, json(&changes[9..11])));
    }

    #[test]
    fn a_file_with_only_whole_records_is_loaded() {
        let (folder, changes) = (tempfile::tempdir().unwrap(), json(&life()));
        let line = format!("\n{{\"incarnation\":7,\"after\":0,\"until\":12,\"changes\":{changes}}}");
        std::fs::write(folder.path().join(NEWER), line).unwrap();
        let (_, span) = ChangeFile::open(folder.path().to_owned(), Arc::default(), 7, 12, 100);
        assert_eq!(json(&span.unwrap().changes), changes);
    }

    #[test]
    fn the_oldest_changes_give_way_when_both_files_are_full() {
        let folder = tempfile::tempdir().unwrap();
        for after in 0..3 {
            append(folder.path(), after, after + 1, BYTES_MAX / 2);
        }
        assert_eq!(revisions(folder.path(), 7, 3), Some(vec![2, 3]));
    }
}
