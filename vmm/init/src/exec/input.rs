//! Standard input of a program: the bytes that wait until it reads them.

use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd};

use libc::POLLOUT;

use super::wire::WireError;
use crate::link::is_transient;

/// Frames are read only while fewer bytes than this wait.
const LOW: usize = 256 << 10;
/// End of file, typed on a terminal (`VEOF`, Ctrl-D).
pub const TYPED_END: u8 = 4;

/// Buffers the standard input of a program.
pub struct Input {
    /// The program's pipe or terminal, non-blocking, until it is closed.
    to: Option<File>,
    is_terminal: bool,
    pending: Vec<u8>,
    /// Close it when `pending` is written.
    ends: bool,
}

impl Input {
    /// Input for the program that reads from `to`.
    pub fn new(to: Option<File>, is_terminal: bool) -> Self {
        Self { to, is_terminal, pending: vec![], ends: false }
    }

    /// True while no further frames may be taken.
    pub fn is_full(&self) -> bool {
        self.pending.len() >= LOW
    }

    /// True once the end of the input was added.
    pub fn ends(&self) -> bool {
        self.ends
    }

    /// Adds the bytes of a frame; none mean the end of the input. If the program no longer reads, they are
    /// dropped, as a pipe without a reader would do.
    pub fn add(&mut self, bytes: Vec<u8>) {
        if self.to.is_none() || self.ends {
            return;
        }
        self.ends = bytes.is_empty();
        self.pending.extend(bytes);
        if self.ends && self.is_terminal {
            self.pending.push(TYPED_END);
        }
    }

    /// Takes frames with `take`, which returns false if there is none, and writes until one of the two must
    /// wait. Writing makes room for frames that have already arrived, for which no further event comes.
    ///
    /// # Errors
    /// Those of `take`.
    pub fn pass_on(
        &mut self,
        mut take: impl FnMut(&mut Self) -> Result<bool, WireError>,
    ) -> Result<(), WireError> {
        loop {
            while !self.is_full() && take(self)? {}
            let was_full = self.is_full();
            self.write();
            if !was_full || self.is_full() {
                return Ok(());
            }
        }
    }

    fn write(&mut self) {
        while !self.pending.is_empty() {
            let Some(to) = &mut self.to else { break };
            match to.write(&self.pending) {
                Ok(0) => return,
                Ok(length) => drop(self.pending.drain(..length)),
                Err(error) if is_transient(&error) => return,
                Err(_closed) => self.close(),
            }
        }
        // A terminal stays open for output; its end of input was sent as a character.
        if self.ends && !self.is_terminal {
            self.close();
        }
    }

    /// Closes the input and drops what waits.
    pub fn close(&mut self) {
        self.to = None;
        self.pending.clear();
    }

    /// What to watch, and for which events. A pipe is watched even with nothing to write, to notice when the
    /// program closes it. A terminal reports the end of its other side with its output.
    pub fn watched(&self) -> Option<(BorrowedFd<'_>, i16)> {
        let events = if self.pending.is_empty() { 0 } else { POLLOUT };
        self.to.as_ref().filter(|_| events != 0 || !self.is_terminal).map(|to| (to.as_fd(), events))
    }
}
