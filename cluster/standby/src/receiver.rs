//! The standby's end of a connection.

use std::io;

use crate::blocks::{CHUNK, Chunks, ZEROS, sum};
use crate::disk::invalid;
use crate::head::Cut;
use crate::journal::Journal;
use crate::wire::{BYTES, Reply, Request, State, WINDOW, json};

/// Stores what a source sends.
pub struct Receiver {
    /// The first failure takes its place.
    journal: Result<Journal, String>,
}

impl Receiver {
    /// Serves a copy, or tells the source why that could not be opened.
    pub fn new(journal: io::Result<Journal>) -> Self {
        Self { journal: journal.map_err(|error| error.to_string()) }
    }

    /// The last cut, unless something has failed.
    pub fn cut(&self) -> Option<&Cut> {
        self.journal.as_ref().ok()?.cut()
    }

    /// Handles a frame. `reply` sends a frame to the source.
    ///
    /// # Errors
    /// `reply` fails. The source learns of other errors with its next request.
    pub fn handle(&mut self, frame: &[u8], reply: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let (kind, content) = frame.split_first().ok_or_else(|| invalid("an empty frame"))?;
        if *kind == BYTES {
            self.step(|journal| journal.append(content)).ok();
            return Ok(());
        }
        let answer = self.step(|journal| answer(journal, serde_json::from_slice(content)?));
        let sent = reply(&answer.or_else(|reason| json(&Reply::Failed(reason)))?);
        self.step(Journal::apply).ok();
        sent
    }

    fn step<T>(&mut self, step: impl FnOnce(&mut Journal) -> io::Result<T>) -> Result<T, String> {
        let journal = self.journal.as_mut().map_err(|reason| reason.clone())?;
        let done = step(journal).map_err(|error| error.to_string());
        if let Err(reason) = &done {
            self.journal = Err(reason.clone());
        }
        done
    }
}

fn answer(journal: &mut Journal, request: Request) -> io::Result<Vec<u8>> {
    match request {
        Request::State => {
            let (cut, number) = (journal.cut().cloned(), journal.last_number());
            json(&Reply::State(State { cut, number, disks: journal.sizes()? }))
        }
        Request::Sums { disk, offset } => {
            let (mut chunks, mut frame) = (Chunks::new(journal.disk(disk)?)?, vec![BYTES]);
            for at in (offset..offset.saturating_add(WINDOW)).step_by(CHUNK) {
                frame.extend(chunks.at(at)?.map_or(ZEROS, sum));
            }
            Ok(frame)
        }
        Request::Flush => journal.flush().and_then(|()| json(&Reply::Done)),
        Request::Commit(cut) => journal.commit(cut).and_then(|()| json(&Reply::Done)),
    }
}
