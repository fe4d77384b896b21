//! The process of a VMM, the control connection to it, and what the agent watches of both.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::VmId;
use blixard_vmm_api::control::{FromVmm, MESSAGE_BYTES_MAX, Request};
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, UnixAddr, connect, recv, send, socket};

use crate::jail::Stderr;

/// The process of a VMM.
#[derive(Debug)]
pub struct VmmProcess {
    /// Process id.
    pub pid: i32,
    /// Its pidfd.
    pub pidfd: OwnedFd,
    /// Its output on standard error, if this agent started it.
    pub stderr: Option<Stderr>,
}

/// A control connection to a VMM.
#[derive(Debug)]
pub struct Link {
    fd: OwnedFd,
}

impl Link {
    /// Connects to the control socket of a VMM and subscribes to its events.
    ///
    /// # Errors
    /// An I/O error.
    pub fn subscribe(path: &Path) -> io::Result<Self> {
        // Non-blocking: a VMM that does not accept connections must not hold up the agent.
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Unix, SockType::SeqPacket, flags, None)?;
        connect(fd.as_raw_fd(), &UnixAddr::new(path)?)?;
        let link = Self { fd };
        link.send(&Request::Subscribe)?;
        Ok(link)
    }

    /// Sends a request. The reply arrives as an event of the connection.
    ///
    /// # Errors
    /// An I/O error, for example if the VMM does not read.
    pub fn send(&self, request: &Request) -> io::Result<()> {
        let bytes = serde_json::to_vec(request).map_err(io::Error::other)?;
        send(self.fd.as_raw_fd(), &bytes, MsgFlags::MSG_NOSIGNAL)?;
        Ok(())
    }

    /// The next message, if one has arrived.
    ///
    /// # Errors
    /// The connection is closed, or the message is invalid.
    pub fn receive(&self) -> io::Result<Option<FromVmm>> {
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        match recv(self.fd.as_raw_fd(), &mut buffer, MsgFlags::MSG_TRUNC) {
            Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(length) => {
                let bytes = buffer.get(..length).ok_or(io::ErrorKind::FileTooLarge)?;
                serde_json::from_slice(bytes).map(Some).map_err(io::Error::other)
            }
            Err(Errno::EAGAIN | Errno::EINTR) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// What is watched for a VM.
#[derive(Debug, Clone)]
pub enum Watched {
    /// The end of its VMM.
    Process(VmId, Arc<VmmProcess>),
    /// Messages on a control connection.
    Link(VmId, Arc<Link>),
    /// Packets for it while it sleeps.
    Tap(VmId, Arc<OwnedFd>),
}

/// The processes and connections that are watched.
#[derive(Debug)]
pub struct Watch {
    /// Returns the tokens of events.
    pub(crate) epoll: Epoll,
    next: AtomicU64,
    watched: Mutex<HashMap<u64, Watched>>,
}

impl Watch {
    /// Watches nothing yet.
    ///
    /// # Errors
    /// An I/O error.
    pub fn new() -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        Ok(Self { epoll, next: AtomicU64::new(1), watched: Mutex::default() })
    }

    fn watched(&self) -> MutexGuard<'_, HashMap<u64, Watched>> {
        ignore_poison(self.watched.lock())
    }

    /// What an event with this token is about; `None` if it is no longer watched.
    pub fn get(&self, token: u64) -> Option<Watched> {
        self.watched().get(&token).cloned()
    }

    /// Watches a process or a connection.
    ///
    /// # Errors
    /// An I/O error.
    pub fn add(&self, what: Watched) -> io::Result<()> {
        let token = self.next.fetch_add(1, Ordering::Relaxed);
        // Register the token before the first event can arrive.
        self.watched().insert(token, what.clone());
        let event = EpollEvent::new(EpollFlags::EPOLLIN, token);
        let added = match &what {
            Watched::Process(_, vmm) => self.epoll.add(vmm.pidfd.as_fd(), event),
            Watched::Link(_, link) => self.epoll.add(link.fd.as_fd(), event),
            Watched::Tap(_, tap) => self.epoll.add(tap.as_fd(), event),
        };
        if added.is_err() {
            self.watched().remove(&token);
        }
        Ok(added?)
    }

    /// Ends the watch with this token.
    pub fn drop_token(&self, token: u64) {
        if let Some(what) = self.watched().remove(&token) {
            let _ = match &what {
                Watched::Process(_, vmm) => self.epoll.delete(vmm.pidfd.as_fd()),
                Watched::Link(_, link) => self.epoll.delete(link.fd.as_fd()),
                Watched::Tap(_, tap) => self.epoll.delete(tap.as_fd()),
            };
        }
    }

    /// Ends the watch of all connections to the VMM of a VM.
    pub fn drop_links_of(&self, vm: VmId) {
        self.drop_all(|what| matches!(what, Watched::Link(of, _) if *of == vm));
    }

    /// Ends the watch of all TAPs of a VM.
    pub fn drop_taps_of(&self, vm: VmId) {
        self.drop_all(|what| matches!(what, Watched::Tap(of, _) if *of == vm));
    }

    fn drop_all(&self, is_meant: impl Fn(&Watched) -> bool) {
        let tokens: Vec<u64> =
            self.watched().iter().filter(|(_, what)| is_meant(what)).map(|(token, _)| *token).collect();
        for token in tokens {
            self.drop_token(token);
        }
    }
}
