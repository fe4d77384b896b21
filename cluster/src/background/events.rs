//! Keeps the events of the cluster in a file, so that they survive a restart of this node.
//!
//! The file has one event per line, oldest first. It is usually written before the state, so that entries
//! whose events it lacks are applied again after a crash. When it has twice as many events as are kept, a new
//! file replaces it.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blixard_api::event::Event;
use tokio_util::sync::CancellationToken;

use super::wake;
use crate::raft::history::Events;
use crate::raft::replica::Replica;
use crate::tuning::{Live, count};

/// Name of the file in the folder of log and state.
pub const FILE: &str = "events.jsonl";
/// Pause after events were written. The state is written a second after a change, so usually later.
const WRITE_PAUSE: Duration = Duration::from_millis(250);
/// Pause after a failure to write.
const PAUSE: Duration = Duration::from_secs(10);
/// Longest wait for the last events when the node stops.
const LEAVE_MAX: Duration = Duration::from_secs(2);
/// Longest line in bytes.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// The file. Its position is its end.
#[derive(Debug)]
struct EventFile {
    path: PathBuf,
    file: File,
    lines: usize,
    /// Revision of the last event in it.
    written: u64,
}

impl EventFile {
    /// Opens the file and returns its events up to the revision `last`. Later ones, and what follows a
    /// damaged line, are cut off.
    fn open(path: &Path, last: u64) -> io::Result<(Self, Vec<Event>)> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let (mut reader, mut length, mut events) = (BufReader::new(file), 0, Vec::<Event>::new());
        loop {
            let mut line = Vec::new();
            let count = io::Read::take(&mut reader, LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
            let event = serde_json::from_slice(&line).ok().filter(|_| line.ends_with(b"\n"));
            let Some(event) = event.filter(|event: &Event| event.revision <= last) else { break };
            length += u64::try_from(count).map_err(io::Error::other)?;
            events.push(event);
        }
        let mut file = reader.into_inner();
        file.set_len(length)?;
        file.seek(io::SeekFrom::Start(length))?;
        let written = events.last().map_or(0, |event| event.revision);
        Ok((Self { path: path.to_owned(), file, lines: events.len(), written }, events))
    }

    /// Adds the events that it lacks.
    fn update(&mut self, events: &Events) -> io::Result<()> {
        let mut new = events.after(self.written);
        let Some(last) = new.last().map(|event| event.revision) else { return Ok(()) };
        if self.lines.saturating_add(new.len()) > 2 * events.most() {
            new = events.after(0);
            let next = self.path.with_extension("new");
            let mut file = File::create(&next)?;
            file.write_all(&text(&new)?)?;
            file.sync_data()?;
            std::fs::rename(&next, &self.path)?;
            (self.file, self.lines) = (file, 0);
        } else {
            let end = self.file.stream_position()?;
            let written = self.file.write_all(&text(&new)?).and_then(|()| self.file.sync_data());
            if let Err(error) = written {
                // The next attempt writes the same events.
                self.file.set_len(end)?;
                self.file.seek(io::SeekFrom::Start(end))?;
                return Err(error);
            }
        }
        self.lines += new.len();
        self.written = new.last().map_or(last, |event| event.revision);
        Ok(())
    }
}

fn text(events: &[Arc<Event>]) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    for event in events {
        serde_json::to_writer(&mut text, event.as_ref())?;
        text.push(b'\n');
    }
    Ok(text)
}

/// Applies the setting `retention.events` now, and returns a task that applies it after each reload.
pub fn retain(
    replica: Arc<Replica>,
    tuning: &Live,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let (mut changes, tuning) = (tuning.changes(), tuning.clone());
    let apply = move || replica.events().keep(count(tuning.get().retention.events));
    apply();
    async move {
        while stop.run_until_cancelled(changes.changed()).await == Some(Ok(())) {
            apply();
        }
    }
}

/// Restores the events of earlier processes from the folder of log and state, and keeps the file up to date
/// until `stop`.
pub async fn run(folder: PathBuf, replica: Arc<Replica>, now_ms: u64, stop: CancellationToken) {
    let begin = replica.events().begin();
    let opened = tokio::task::spawn_blocking(move || EventFile::open(&folder.join(FILE), begin));
    let (mut file, older) = match opened.await.map_err(io::Error::other).flatten() {
        Ok(opened) => opened,
        Err(error) => {
            tracing::warn!(%error, "cannot open the file of events: they are lost when this node restarts");
            return replica.events().restore(Vec::new(), now_ms);
        }
    };
    replica.events().restore(older, now_ms);
    let mut revisions = replica.revisions();
    loop {
        drop(revisions.borrow_and_update());
        let known = Arc::clone(&replica);
        let writing = tokio::task::spawn_blocking(move || {
            let written = file.update(known.events());
            (file, written)
        });
        let limited = async {
            stop.cancelled().await;
            tokio::time::sleep(LEAVE_MAX).await;
        };
        let written = tokio::select! {
            done = writing => done,
            () = limited => return,
        };
        let Ok((back, written)) = written else { return };
        file = back;
        if stop.is_cancelled() {
            return;
        }
        if let Err(error) = written {
            tracing::warn!(%error, "cannot write events");
            stop.run_until_cancelled(tokio::time::sleep(PAUSE)).await;
            continue;
        }
        stop.run_until_cancelled(tokio::time::sleep(WRITE_PAUSE)).await;
        // Whether or not the node stops now, there may be events to write.
        wake(&mut revisions, std::future::pending(), &stop).await;
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::event::Subject;

    use super::*;
    use crate::raft::history::EVENTS_MAX;
    use crate::state::State;

    fn event(revision: u64) -> Event {
        Event {
            revision,
            at_ms: 1,
            subject: Subject::Vm,
            action: "created".into(),
            name: format!("vm{revision}"),
            project: "default".into(),
            id: None,
            node: String::new(),
            image: String::new(),
            reason: "a\nb".into(),
        }
    }

    fn events(count: u64) -> Events {
        let events = Events::new(&State::default());
        events.restore((1..=count).map(event).collect(), 1);
        events
    }

    #[test]
    fn stored_events_are_loaded_up_to_the_state_and_not_written_twice() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        let (mut file, none) = EventFile::open(&path, 9).unwrap();
        assert!(none.is_empty());
        file.update(&events(3)).unwrap();
        file.update(&events(3)).unwrap();
        file.update(&events(5)).unwrap();
        assert_eq!(EventFile::open(&path, 9).unwrap().1, (1..=5).map(event).collect::<Vec<_>>());
        // The state is older: the entries after it are applied again.
        let (mut file, older) = EventFile::open(&path, 2).unwrap();
        assert_eq!(older.len(), 2);
        file.update(&events(4)).unwrap();
        assert_eq!(EventFile::open(&path, 9).unwrap().1.len(), 4);
    }

    #[test]
    fn an_incomplete_last_line_is_ignored_and_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        EventFile::open(&path, 9).unwrap().0.update(&events(3)).unwrap();
        let length = std::fs::metadata(&path).unwrap().len();
        OpenOptions::new().write(true).open(&path).unwrap().set_len(length - 4).unwrap();
        let (mut file, older) = EventFile::open(&path, 9).unwrap();
        assert_eq!(older.len(), 2);
        file.update(&events(3)).unwrap();
        assert_eq!(EventFile::open(&path, 9).unwrap().1.len(), 3);
    }

    #[test]
    fn the_file_stays_bounded() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join(FILE);
        let (mut file, _) = EventFile::open(&path, u64::MAX).unwrap();
        let (most, mut lines) = (EVENTS_MAX as u64, 0);
        for count in [most, 2 * most, 2 * most + 1, 2 * most + 2] {
            file.update(&events(count)).unwrap();
            let kept = EventFile::open(&path, u64::MAX).unwrap().1;
            assert_eq!(kept.last(), Some(&event(count)));
            lines = kept.len();
        }
        assert_eq!(lines, EVENTS_MAX + 1);
    }
}
