//! Sends rounds of memory and the final state to a socket that never blocks.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};

use blixard_vmm_api::migration::Progress;

use super::digest::SentPages;
use super::frame::{FrameWriter, Kind};
use super::pages::{FRAME_BYTES_MAX, GROUP, Group, Page};
use super::recent::RecentPages;
use crate::memory::pages::Pages;
use crate::memory::sparse;
use crate::virtio::device::GuestMemory;
use crate::virtio::socket;

/// Pages that are read before the devices get their turn. That takes less than a millisecond.
const PAGES_PER_TURN: u32 = 256;
/// Small frames are gathered until they have this many bytes, to save system calls.
const GATHER_BYTES: usize = 64 << 10;

/// What follows the pages of the last round.
pub struct Last {
    /// The digest of all memory, if the receiver must compare it.
    pub digest: Option<u64>,
    /// The state of the paused VM.
    pub state: Vec<u8>,
}

/// The sending end of a stream.
pub struct Sender {
    socket: OwnedFd,
    frames: FrameWriter,
    /// The pages that are still to be sent. None is in a group before `next_group`.
    queued: Pages,
    next_group: u64,
    /// The rounds whose end is among the frames.
    rounds_ended: u32,
    /// From the beginning of the last round until it is among the frames.
    last: Option<Last>,
    is_last_round: bool,
    /// Set if there is no dirty log.
    sent_pages: Option<SentPages>,
    recent: RecentPages,
    progress: Progress,
}

impl Sender {
    /// Queues the `header`. Without `has_log`, the sender remembers what it sends.
    pub fn new(socket: OwnedFd, header: &[u8], memory: &GuestMemory, has_log: bool) -> Self {
        let mut frames = FrameWriter::new();
        frames.add(Kind::Header, header);
        Self {
            socket,
            frames,
            queued: Pages::new(sparse::size(memory) / 4096),
            next_group: 0,
            rounds_ended: 0,
            last: None,
            is_last_round: false,
            sent_pages: (!has_log).then(|| SentPages::new(memory)),
            recent: RecentPages::default(),
            progress: Progress::default(),
        }
    }

    /// The socket, to be watched.
    pub fn fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// How far it is.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// What the receiver has, if there is no dirty log.
    pub fn sent_pages(&self) -> Option<&SentPages> {
        self.sent_pages.as_ref()
    }

    /// Begins a round with these pages. Those that an earlier round has left become a part of it.
    pub fn begin_round(&mut self, pages: &Pages, last: Option<Last>) {
        self.queued.add_all(pages);
        if self.progress.round > 0 {
            self.recent.begin_round(&self.queued);
        }
        self.next_group = 0;
        self.progress.round = self.progress.round.saturating_add(1);
        self.progress.queued_bytes = self.queued.count() * 4096;
        (self.is_last_round, self.last) = (last.is_some(), last);
    }

    /// Sends nothing more. The receiver gets the end of the stream.
    pub fn fail(&mut self, reason: String) {
        self.progress.failure.get_or_insert(reason);
        self.close();
    }

    /// Ends the stream, also if the client still has a descriptor of the socket.
    pub fn close(&self) {
        socket::shut_down(self.socket.as_fd(), socket::Half::Write);
    }

    /// Notices a stream that was closed while there was nothing to send. The receiver may close it after the
    /// last round.
    pub fn check_socket(&mut self) {
        if !self.is_last_round && self.progress.failure.is_none() {
            self.send(0);
        }
    }

    /// Whether [`Self::turn`] has something to send.
    pub fn has_work(&self) -> bool {
        let has_bytes = !self.frames.unsent().is_empty() || self.rounds_ended < self.progress.round;
        has_bytes && self.progress.failure.is_none()
    }

    /// Sends until the socket is full, or for one turn.
    pub fn turn(&mut self, memory: &GuestMemory) {
        let mut pages_left = PAGES_PER_TURN;
        while self.has_work() {
            if self.frames.unsent().is_empty() {
                if pages_left == 0 {
                    return;
                }
                self.gather(memory, &mut pages_left);
            }
            if !self.send(usize::MAX) {
                return;
            }
        }
        self.progress.is_complete = self.is_last_round && self.progress.failure.is_none();
    }

    /// Sends at most `most` bytes. Returns false if the socket has taken nothing.
    fn send(&mut self, most: usize) -> bool {
        let unsent = self.frames.unsent();
        match socket::send(self.socket.as_fd(), unsent.get(..most).unwrap_or(unsent)) {
            Ok(count) => {
                self.frames.advance(count);
                self.progress.sent_bytes += count as u64;
                return count > 0;
            }
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(error) => self.fail(format!("cannot write to the migration stream: {error}")),
        }
        false
    }

    /// Adds the next frames of the round.
    fn gather(&mut self, memory: &GuestMemory, pages_left: &mut u32) {
        while *pages_left > 0 && self.frames.unsent().len() < GATHER_BYTES {
            let Some((group, mask)) = self.take_group(memory) else { return self.end_rounds() };
            let Self { frames, sent_pages, recent, .. } = self;
            let mut note = |page, content: Option<&Page>| {
                sent_pages.iter_mut().for_each(|sent| sent.note(page, content));
                recent.replace(page, content)
            };
            frames.add_with(Kind::Pages, FRAME_BYTES_MAX, |room| group.encode(mask, room, &mut note));
            *pages_left = pages_left.saturating_sub(mask.count_ones());
        }
    }

    /// Removes the next group from the queue. Also returns which of its pages were queued.
    fn take_group<'a>(&mut self, memory: &'a GuestMemory) -> Option<(Group<'a>, u64)> {
        let words = self.queued.words_from(self.next_group * GROUP);
        let (number, word) = (self.next_group..).zip(words).find(|(_, word)| **word != 0)?;
        self.next_group = number + 1;
        Some((Group::of(memory, number)?, std::mem::take(word)))
    }

    fn end_rounds(&mut self) {
        let last = self.last.take();
        for round in self.rounds_ended + 1..=self.progress.round - u32::from(last.is_some()) {
            self.frames.add(Kind::Round, &round.to_le_bytes());
        }
        self.rounds_ended = self.progress.round;
        if let Some(Last { digest, state }) = last {
            digest.iter().for_each(|digest| self.frames.add(Kind::Digest, &digest.to_le_bytes()));
            self.frames.add(Kind::State, &state);
        }
    }
}
