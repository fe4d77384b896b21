//! What the guest must agree on with the other users of its folder.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use nix::sys::epoll::{Epoll, EpollCreateFlags};
use virtiofsd::filesystem::{FsOptions, OpenOptions};
use virtiofsd::fuse::Attr;

use crate::files::Files;
use crate::request::{Answer, Request, Ticket};

/// One thread calls all methods.
pub struct Peers {
    events: Epoll,
}

impl Peers {
    /// The daemon is already confined.
    pub fn new() -> io::Result<Self> {
        Ok(Self { events: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)? })
    }

    /// While this is readable, [`Self::wake`] is called. It must always be the same descriptor.
    pub fn events(&self) -> BorrowedFd<'_> {
        self.events.0.as_fd()
    }

    /// Handles what has made [`Self::events`] readable.
    pub fn wake(&mut self, _files: &Files) {}

    /// The guest mounts or unmounts the folder. All nodes, handles and parked requests are gone. Returns the
    /// options to ask for.
    pub fn reset(&mut self, _offered: FsOptions) -> FsOptions {
        FsOptions::empty()
    }

    /// Sees each request that needs a reply. `None` parks it until [`Self::answers`] names its ticket.
    pub fn intercept(&mut self, _files: &Files, _request: Request<'_>) -> Option<Answer> {
        Some(Answer::Serve)
    }

    /// Takes the answers to parked requests. It is called after each request and each [`Self::wake`].
    pub fn answers(&mut self) -> Vec<(Ticket, Answer)> {
        Vec::new()
    }

    /// The high-priority queue was kicked, and has no request.
    pub fn quiesce(&mut self) {}

    /// How long the guest may trust these attributes of a node.
    pub fn timeout(&mut self, _node: u64, _attributes: &Attr) -> Duration {
        Duration::from_secs(1)
    }

    /// The guest gets `node` as `name` in the folder `parent`. Returns how long it may trust the name.
    pub fn found(&mut self, _files: &Files, _parent: u64, _name: &CStr, _node: u64, _: &Attr) -> Duration {
        Duration::from_secs(1)
    }

    /// How long the guest may trust that `parent` has no `name`.
    pub fn missing(&mut self, _parent: u64, _name: &CStr) -> Duration {
        Duration::ZERO
    }

    /// The guest has removed a name.
    pub fn removed(&mut self, _files: &Files, _parent: u64, _name: &CStr) {}

    /// The guest has renamed a file, with the `flags` of `renameat2(2)`.
    pub fn renamed(&mut self, _files: &Files, _from: (u64, &CStr), _to: (u64, &CStr), _flags: u32) {}

    /// The guest has dropped `count` of the references that [`Self::found`] has counted. Returns how many the
    /// library drops.
    pub fn forgetting(&mut self, _files: &Files, _node: u64, count: u64) -> u64 {
        count
    }

    /// The guest has opened or created a file, or opened a folder (`O_DIRECTORY`). After an error the handle
    /// is closed, and the guest gets the error.
    pub fn opened(
        &mut self,
        _files: &Files,
        _node: u64,
        _handle: u64,
        _flags: u32,
        _options: &mut OpenOptions,
    ) -> io::Result<()> {
        Ok(())
    }

    /// What a daemon needs to continue for a suspended guest. An error refuses the suspension.
    pub fn save(&self) -> io::Result<serde_json::Value> {
        Ok(serde_json::Value::Null)
    }

    /// Nodes and handles are restored. `saved` is null if virtiofsd has served the guest so far.
    pub fn load(&mut self, _files: &Files, _saved: serde_json::Value) -> io::Result<()> {
        Ok(())
    }
}
