//! What the guest must agree on with the other users of its folder.
//!
//! * [`locks`] over [`ranges`] and [`host_lock`], [`waiting`]: `flock` and `fcntl`
//! * [`mappings`]: one VM at a time writes to a file through shared mappings
//! * [`caches`] with [`names`], [`watch`] and [`changes`]: what the guest knows, and what others change
//! * [`link`], [`pretence`]: init repeats these changes in the guest

mod caches;
mod changes;
mod host_lock;
mod link;
mod locks;
mod mappings;
mod names;
mod pretence;
mod ranges;
#[cfg(test)]
mod tests;
mod waiting;
mod watch;

use std::collections::HashMap;
use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use blixard_vmm_api::share_link::{GROUP_REFRESH, GROUP_REMOVE_FOLDER, HELLO, INTERRUPT, NEXT, Waiter};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use rustix::process::{Resource, getrlimit};
use serde::{Deserialize, Serialize};
use virtiofsd::filesystem::{FsOptions, OpenOptions};
use virtiofsd::fuse::{Attr, FileLock, FlushIn, IoctlIn, LK_FLOCK, LkIn, Opcode, ReleaseIn};
use virtiofsd::soft_idmap::Id;
use vm_memory::ByteValued;

use crate::files::Files;
use crate::request::{Answer, Request, Ticket};
use caches::Caches;
use link::Link;
use locks::{Locks, Wish};
use mappings::Claims;
use names::Node;
use pretence::Pretence;
use ranges::{END, Lock};
use waiting::Waiting;

/// Bounds of the time between two attempts to get a lock that is held outside the guest.
const RETRY_MIN: Duration = Duration::from_millis(2);
const RETRY_MAX: Duration = Duration::from_millis(200);
/// Events are read at most so often, because each write of the guest has one.
const WATCH_PAUSE: Duration = Duration::from_millis(30);

/// One thread calls all methods.
pub struct Peers {
    events: Epoll,
    timer: TimerFd,
    timer_due: Option<Instant>,
    mount: Mount,
}

/// All that ends when the guest unmounts the folder.
#[derive(Default)]
struct Mount {
    locks: Locks,
    waiting: Waiting,
    retry_due: Option<Instant>,
    /// Requests that have their lock, each with the last change that init has to repeat before the reply.
    granted: Vec<(Ticket, u64)>,
    claims: Claims,
    caches: Caches,
    /// Until then, events of the watch do not wake the daemon.
    watch_due: Option<Instant>,
    link: Link,
    pretence: Pretence,
    answers: Vec<(Ticket, Answer)>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Saved {
    locks: Vec<Wish>,
    claims: Vec<(u64, u64, u64)>,
    nodes: HashMap<u64, Node>,
    is_watching: bool,
    uses_locks: bool,
}

fn done() -> Answer {
    Answer::Reply(Ok(Vec::new()))
}

fn refusal(number: i32) -> io::Error {
    io::Error::from_raw_os_error(number)
}

fn once() -> EpollEvent {
    EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLONESHOT, 0)
}

impl Peers {
    /// The daemon is already confined.
    pub fn new() -> io::Result<Self> {
        let events = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC)?;
        events.add(&timer, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLET, 1))?;
        Ok(Self { events, timer, timer_due: None, mount: Mount::default() })
    }

    /// While this is readable, [`Self::wake`] is called. It must always be the same descriptor.
    pub fn events(&self) -> BorrowedFd<'_> {
        self.events.0.as_fd()
    }

    /// Handles what has made [`Self::events`] readable.
    pub fn wake(&mut self, files: &Files) {
        let (mut ready, mount) = ([EpollEvent::empty(); 2], &mut self.mount);
        let count = self.events.wait(&mut ready, 0u8).unwrap_or_default();
        let now = Instant::now();
        self.timer_due = None;
        if ready.iter().take(count).any(|event| event.data() == once().data()) {
            mount.caches.collect();
            mount.watch_due = Some(now + WATCH_PAUSE);
        } else if mount.watch_due.take_if(|due| *due <= now).is_some() {
            mount.caches.watch.iter().for_each(|watch| _ = self.events.modify(watch, &mut once()));
        }
        if mount.retry_due.is_some_and(|due| due <= now) {
            mount.retry(files);
        }
        mount.advance(files);
    }

    /// The guest mounts or unmounts the folder. All nodes, handles and parked requests are gone. Returns the
    /// options to ask for.
    pub fn reset(&mut self, offered: FsOptions) -> FsOptions {
        self.mount = Mount::default();
        offered & (FsOptions::POSIX_LOCKS | FsOptions::FLOCK_LOCKS | FsOptions::HAS_IOCTL_DIR)
    }

    /// Sees each request that needs a reply. `None` parks it until [`Self::answers`] names its ticket.
    pub fn intercept(&mut self, files: &Files, mut request: Request<'_>) -> Option<Answer> {
        let (group, mount) = (request.header.gid.into_inner(), &mut self.mount);
        let answer = match Opcode::try_from(request.header.opcode) {
            Ok(Opcode::Ioctl) if group == GROUP_REFRESH => self.listen(files, &mut request),
            _ if (GROUP_REFRESH..=GROUP_REMOVE_FOLDER).contains(&group) => {
                mount.pretence.answer(files, &mut mount.caches, group, &mut request).map(Some)
            }
            Ok(opcode @ (Opcode::Getlk | Opcode::Setlk | Opcode::Setlkw)) => {
                mount.lock(files, opcode, &mut request)
            }
            Ok(opcode @ (Opcode::Flush | Opcode::Release)) => mount.close(files, opcode, &mut request),
            Ok(Opcode::Write) if mount.caches.uses_locks => {
                mount.caches.names.written(request.header.nodeid);
                return Some(Answer::Serve);
            }
            _ => return Some(Answer::Serve),
        };
        self.mount.advance(files);
        answer.unwrap_or_else(|error| Some(Answer::Reply(Err(error))))
    }

    /// Handles an ioctl of init.
    fn listen(&mut self, files: &Files, request: &mut Request<'_>) -> io::Result<Option<Answer>> {
        let IoctlIn { cmd, arg, .. } = request.body.read_obj()?;
        match cmd {
            HELLO => {
                if arg == 1 && self.mount.caches.watch.is_none() {
                    self.follow(files)?;
                }
                // Each file in the guest's cache has a descriptor, and init checks only now and then.
                let half = getrlimit(Resource::Nofile).current.map_or(u64::MAX, |limit| limit / 2);
                Ok(Some(link::result(usize::try_from(half).unwrap_or(usize::MAX), &[])))
            }
            INTERRUPT => {
                let interrupted = |ticket| (ticket, Answer::Reply(Err(refusal(libc::EINTR))));
                self.mount.answers.extend(self.mount.waiting.interrupt(arg).map(interrupted));
                Ok(Some(link::result(0, &[])))
            }
            NEXT => self.mount.link.park(request.ticket).map(|()| None),
            _ => Err(refusal(libc::ENOTTY)),
        }
    }

    fn follow(&mut self, files: &Files) -> io::Result<()> {
        self.mount.caches.follow(files);
        Ok(self.mount.caches.watch.iter().try_for_each(|watch| self.events.add(watch, once()))?)
    }

    /// Takes the answers to parked requests. It is called after each request and each [`Self::wake`].
    pub fn answers(&mut self) -> Vec<(Ticket, Answer)> {
        if let Some(due) = self.mount.next_due().filter(|due| self.timer_due.is_none_or(|set| *due < set)) {
            // A time of zero would stop the timer.
            let pause = due.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1));
            let set = self.timer.set(Expiration::OneShot(pause.into()), TimerSetTimeFlags::empty());
            self.timer_due = set.ok().map(|()| due);
        }
        std::mem::take(&mut self.mount.answers)
    }

    /// The high-priority queue was kicked, and has no request. The VMM does that before a suspension, until
    /// all requests have their replies.
    pub fn quiesce(&mut self) {
        self.mount.answers.extend(self.mount.link.dismiss());
    }

    /// How long the guest may trust these attributes of a node.
    pub fn timeout(&mut self, node: u64, attributes: &Attr) -> Duration {
        self.mount.caches.timeout_of_attributes(node, attributes)
    }

    /// The guest gets `node` as `name` in the folder `parent`. Returns how long it may trust the name.
    pub fn found(&mut self, files: &Files, parent: u64, name: &CStr, node: u64, host: &Attr) -> Duration {
        self.mount.pretence.ends_for(parent, name);
        self.mount.caches.found(files, parent, name, node, host);
        self.mount.caches.timeout_of_name(parent)
    }

    /// The guest has removed a name.
    pub fn removed(&mut self, parent: u64, name: &CStr) {
        self.mount.caches.names.unname(&(parent, name.to_owned()));
    }

    /// The guest has renamed a file, with the `flags` of `renameat2(2)`.
    pub fn renamed(&mut self, from: (u64, &CStr), to: (u64, &CStr), flags: u32) {
        let [from, to] = [from, to].map(|(folder, name)| (folder, name.to_owned()));
        let names = &mut self.mount.caches.names;
        let (moved, other) = (names.unname(&from), names.unname(&to));
        if let Some(moved) = moved {
            names.name(to, moved);
        }
        if let Some(other) = other.filter(|_| flags & libc::RENAME_EXCHANGE != 0) {
            names.name(from, other);
        }
    }

    /// The guest drops `count` references. Returns how many the library has to drop afterwards.
    pub fn forgetting(&mut self, files: &Files, node: u64, count: u64) -> u64 {
        self.mount.caches.forget(files, node, count)
    }

    /// The guest has opened or created a file, or opened a folder (`O_DIRECTORY`). After an error the handle
    /// is closed, and the guest gets the error.
    pub fn opened(
        &mut self,
        files: &Files,
        node: u64,
        handle: u64,
        flags: u32,
        options: &mut OpenOptions,
    ) -> io::Result<()> {
        let (flags, Mount { caches, claims, .. }) = (flags.cast_signed(), &mut self.mount);
        if flags & libc::O_DIRECTORY != 0 && caches.is_followed(node) {
            options.insert(OpenOptions::CACHE_DIR | OpenOptions::KEEP_CACHE);
        }
        // The daemon may be unable to read the folder. It can still use the file.
        if flags & libc::O_RDWR != 0
            && let Some((folder, name)) = caches.names.place_of(node)
            && !mappings::is_memory(name)
            && matches!(claims.take(files, *folder, node, handle), Ok(false))
        {
            *options = OpenOptions::DIRECT_IO;
        }
        Ok(())
    }

    /// What a daemon needs to continue for a suspended guest. An error refuses the suspension.
    pub fn save(&self) -> io::Result<serde_json::Value> {
        let Mount { locks, claims, caches, .. } = &self.mount;
        Ok(serde_json::to_value(Saved {
            locks: locks.held(),
            claims: claims.held(),
            nodes: caches.names.nodes().clone(),
            is_watching: caches.watch.is_some(),
            uses_locks: caches.uses_locks,
        })?)
    }

    /// Nodes and handles are restored. `saved` is null if virtiofsd has served the guest so far.
    pub fn load(&mut self, files: &Files, saved: serde_json::Value) -> io::Result<()> {
        let saved = serde_json::from_value::<Option<Saved>>(saved)?.unwrap_or_default();
        let Mount { locks, claims, caches, .. } = &mut self.mount;
        for wish in &saved.locks {
            match locks.take(files, wish) {
                // The file has gone. The agent names it when it compares the open files.
                Err(error)
                    if error.kind() != io::ErrorKind::WouldBlock && files.attributes(wish.node).is_err() => {}
                taken => taken?,
            }
        }
        for (folder, node, handle) in saved.claims {
            // The guest may have the file mapped, and so may the VM that has claimed it meanwhile.
            if matches!(claims.take(files, folder, node, handle), Ok(false)) {
                return Err(refusal(libc::EBUSY));
            }
        }
        (caches.names, caches.uses_locks) = (names::Names::of(saved.nodes), saved.uses_locks);
        if saved.is_watching { self.follow(files) } else { Ok(()) }
    }
}

impl Mount {
    fn lock(
        &mut self,
        files: &Files,
        opcode: Opcode,
        request: &mut Request<'_>,
    ) -> io::Result<Option<Answer>> {
        let (LkIn { fh, owner, lk, lk_flags, .. }, node) = (request.body.read_obj()?, request.header.nodeid);
        let kind = lk.type_.cast_signed();
        if lk.start > lk.end || lk.end > END || ![libc::F_RDLCK, libc::F_WRLCK, libc::F_UNLCK].contains(&kind)
        {
            return Err(refusal(libc::EINVAL));
        }
        let is_exclusive = kind == libc::F_WRLCK;
        let lock = Lock { owner, handle: fh, process: lk.pid, first: lk.start, last: lk.end, is_exclusive };
        let is_memory = self.caches.names.place_of(node).is_some_and(|(_, name)| mappings::is_memory(name));
        let wish = Wish { node, lock, is_flock: lk_flags & LK_FLOCK != 0, is_memory };
        if matches!(opcode, Opcode::Getlk) {
            let describe = |held: Lock| FileLock {
                start: held.first,
                end: held.last,
                type_: host_lock::kind(held.is_exclusive).cast_unsigned(),
                pid: held.process,
            };
            let free = FileLock { type_: libc::F_UNLCK.cast_unsigned(), ..lk };
            let found = self.locks.conflict(files, &wish)?.map_or(free, describe);
            return Ok(Some(Answer::Reply(Ok(found.as_slice().to_vec()))));
        }
        (self.caches.uses_locks, self.locks.waits_for_tick) = (true, !self.caches.is_in_followed(node));
        let waiter = Waiter { request: request.header.unique, thread: request.header.pid };
        let answer = if kind == libc::F_UNLCK {
            self.locks.give_up(files, &wish).map(|()| Some(done()))
        } else {
            match self.locks.take(files, &wish) {
                Err(error)
                    if error.kind() == io::ErrorKind::WouldBlock && matches!(opcode, Opcode::Setlkw) =>
                {
                    self.waiting.add(&self.locks, request.ticket, waiter, wish).map(|()| None)
                }
                taken => taken.map(|()| self.grant(files, request.ticket, node)).map(|()| None),
            }
        };
        self.retry(files);
        answer
    }

    fn close(
        &mut self,
        files: &Files,
        opcode: Opcode,
        request: &mut Request<'_>,
    ) -> io::Result<Option<Answer>> {
        let node = request.header.nodeid;
        self.locks.waits_for_tick = self.caches.uses_locks && !self.caches.is_in_followed(node);
        if matches!(opcode, Opcode::Flush) {
            self.locks.closed(node, request.body.read_obj::<FlushIn>()?.lock_owner);
        } else {
            let ReleaseIn { fh, .. } = request.body.read_obj()?;
            self.locks.released(files, node, fh);
            self.claims.released(node, fh);
        }
        if self.waiting.has_one_for(node) {
            self.retry(files);
        }
        Ok(Some(Answer::Serve))
    }

    /// The events of all earlier holders are in the kernel's queue by now.
    fn grant(&mut self, files: &Files, ticket: Ticket, node: u64) {
        self.caches.collect();
        self.caches.compare(files, node);
        self.granted.push((ticket, self.caches.changes.last));
    }

    fn retry(&mut self, files: &Files) {
        for (ticket, node, result) in self.waiting.retry(files, &mut self.locks) {
            match result {
                Ok(()) => self.grant(files, ticket, node),
                Err(error) => self.answers.push((ticket, Answer::Reply(Err(error)))),
            }
        }
        self.retry_due = self.waiting.pause(RETRY_MIN, RETRY_MAX).map(|pause| Instant::now() + pause);
    }

    fn advance(&mut self, files: &Files) {
        self.answers.extend(self.link.feed(files, &mut self.caches, &self.waiting));
        self.caches.unfollowed_until.take_if(|until| *until <= Instant::now());
        if self.caches.unfollowed_until.is_none() {
            let seen = self.granted.extract_if(.., |(_, change)| *change <= self.link.repeated);
            self.answers.extend(seen.map(|(ticket, _)| (ticket, done())));
        }
    }

    fn next_due(&self) -> Option<Instant> {
        let changes = &self.caches.changes;
        let has_work = (self.link.is_parked() && changes.taken() < changes.last).then(Instant::now);
        let expiry = self.caches.unfollowed_until.filter(|_| !self.granted.is_empty());
        let check = self.link.next_check(&self.waiting);
        [has_work, expiry, check, self.retry_due, self.watch_due].into_iter().flatten().min()
    }
}
