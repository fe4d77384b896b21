//! The messages between source and standby. The first byte of a frame says whether JSON or bytes follow.
//!
//! The source sends records, which have no reply, and [`Request`]s. The reply to `Sums` is bytes.

use std::io;

use serde::{Deserialize, Serialize};

use crate::head::Cut;

pub const BYTES: u8 = 0;
const JSON: u8 = 1;
/// Bytes of a disk for one request for checksums.
pub const WINDOW: u64 = 32 << 20;

/// An ordered connection for frames of up to a few MiB.
pub trait Link: Send {
    /// Sends a frame. It may wait until the other end has read earlier ones.
    fn send(&mut self, frame: &[u8]) -> io::Result<()>;
    /// Waits for the next frame.
    fn receive(&mut self) -> io::Result<Vec<u8>>;
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Returns [`Reply::State`], once the disks have the last cut.
    State,
    /// Returns the checksums of the chunks in a [`WINDOW`].
    Sums { disk: usize, offset: u64 },
    /// Returns [`Reply::Done`] when all records have arrived and are flushed.
    Flush,
    /// Returns [`Reply::Done`] when the records are durable as this cut.
    Commit(Cut),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Done,
    State(State),
    /// This request or an earlier frame has failed, and so will all later ones.
    Failed(String),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct State {
    pub cut: Option<Cut>,
    /// The number of the last cut, even if that lacks a disk.
    pub number: u64,
    /// Name and size of each copy.
    pub disks: Vec<(String, u64)>,
}

pub fn json(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut frame = vec![JSON];
    serde_json::to_writer(&mut frame, message)?;
    Ok(frame)
}
