//! Keeps the events of the cluster in a file, so that they survive a restart of this node.
//!
//! The file has one event per line, oldest first. It is written before the state, so that entries whose
//! events it lacks are applied again after a crash. When it has twice as many events as are kept, a new file
//! replaces it. A failed write is repeated, but its events are lost if the node stops first.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use blixard_api::event::Event;

use super::history::Events;

/// Name of the file in the folder of log and state.
pub const FILE: &str = "events.jsonl";
/// Longest line in bytes.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// The file of events.
#[derive(Debug)]
pub struct EventFile {
    path: PathBuf,
    file: File,
    /// Length of its valid part.
    bytes: u64,
    /// Whether it ends after its valid part, and whether its length and name survive a power loss.
    is_settled: bool,
    lines: usize,
    /// Revision of the last event in it.
    written: u64,
}

impl EventFile {
    /// Opens the file and returns its events up to the revision `last`. Later ones, and what follows a
    /// damaged line, are cut off by the first update. So a node that refuses to start leaves them in place.
    pub fn open(path: &Path, last: u64) -> io::Result<(Self, Vec<Event>)> {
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
        let file = reader.into_inner();
        let written = events.last().map_or(0, |event| event.revision);
        Ok((
            Self {
                path: path.to_owned(),
                file,
                bytes: length,
                is_settled: false,
                lines: events.len(),
                written,
            },
            events,
        ))
    }

    /// Adds the events that it lacks.
    pub fn update(&mut self, events: &Events) -> io::Result<()> {
        self.settle()?;
        let mut new = events.after(self.written);
        let Some(last) = new.last().map(|event| event.revision) else { return Ok(()) };
        if self.lines.saturating_add(new.len()) > events.most().saturating_mul(2) {
            new = events.after(0);
            let next = self.path.with_extension("new");
            let file = File::create(&next)?;
            let bytes = write_at(&file, 0, &new)?;
            std::fs::rename(&next, &self.path)?;
            (self.file, self.bytes, self.lines, self.is_settled) = (file, bytes, 0, false);
        } else {
            self.bytes = write_at(&self.file, self.bytes, &new).inspect_err(|_| self.is_settled = false)?;
        }
        self.lines += new.len();
        self.written = new.last().map_or(last, |event| event.revision);
        self.settle()
    }

    fn settle(&mut self) -> io::Result<()> {
        if !self.is_settled {
            self.file.set_len(self.bytes)?;
            self.file.sync_data()?;
            self.path.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())?;
            self.is_settled = true;
        }
        Ok(())
    }
}

/// Writes and flushes events. Returns the offset of their end.
fn write_at(file: &File, offset: u64, events: &[Arc<Event>]) -> io::Result<u64> {
    let mut text = Vec::new();
    for event in events {
        serde_json::to_writer(&mut text, event.as_ref())?;
        text.push(b'\n');
    }
    file.write_all_at(&text, offset)?;
    file.sync_data()?;
    Ok(offset.saturating_add(u64::try_from(text.len()).map_err(io::Error::other)?))
}

#[cfg(test)]
mod tests {
    use blixard_api::event::Subject;

    use super::*;
    use crate::history::EVENTS_MAX;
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
        assert_eq!(EventFile::open(&path, 9).unwrap().1.len(), 5, "opening alone cuts nothing off");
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
