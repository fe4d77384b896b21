//! A VMM and a driver that send one request at a time to a real daemon.

use std::fs::File;
use std::io::{IoSlice, Read, Seek};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Child, Command};

use blixard_util::descriptors::{self, IfFull};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::EventFd;
use virtiofsd::fuse::*;
use vm_memory::ByteValued;

/// Places in the guest's memory.
const AVAILABLE: u64 = 0x1000;
const USED: u64 = 0x2000;
const REQUEST: u64 = 0x3000;
const REPLY: u64 = 0x5000;
const END: u64 = 0x7000;
/// Of the request queue.
const INDEX: u64 = 1;
const SIZE: u16 = 2;

pub type Reply<T> = Result<T, Errno>;

pub struct Guest {
    pub daemon: Child,
    /// The user and group in whose name it asks.
    pub caller: (u32, u32),
    connection: UnixStream,
    memory: File,
    kick: EventFd,
    call: EventFd,
    sent: u16,
}

pub fn object<T: ByteValued + Default>(bytes: &[u8]) -> T {
    let mut object = T::default();
    object.as_mut_slice().copy_from_slice(&bytes[..size_of::<T>()]);
    object
}

impl Guest {
    /// Starts blixard-fs, and mounts the folder.
    pub fn mount(folder: &Path, options: &[&str]) -> Self {
        Self::connect(Self::command(folder, options)).initialised()
    }

    pub fn command(folder: &Path, options: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard-fs"));
        command.args(options).arg(folder);
        command
    }

    /// Starts a daemon that listens on its standard input.
    pub fn connect(mut command: Command) -> Self {
        let sockets = tempfile::tempdir().unwrap();
        let path = sockets.path().join("socket");
        let daemon = command.stdin(OwnedFd::from(UnixListener::bind(&path).unwrap())).spawn().unwrap();
        drop(command);
        let (connection, memory) = (UnixStream::connect(path).unwrap(), tempfile::tempfile().unwrap());
        memory.set_len(END).unwrap();
        let [kick, call] = [(); 2].map(|()| EventFd::new().unwrap());
        let guest = Self { daemon, caller: (0, 0), connection, memory, kick, call, sent: 0 };
        // The numbers are those of QEMU's docs/interop/vhost-user.rst.
        guest.ask(1, &[], &[]);
        guest.tell(2, &[1 << 32 | 1 << 30], &[]);
        guest.tell(16, &[guest.ask(15, &[], &[]) & 1 << 19], &[]);
        guest.tell(5, &[1, 0, END, 0, 0], &[guest.memory.as_fd()]);
        guest.tell(8, &[INDEX | u64::from(SIZE) << 32], &[]);
        guest.tell(9, &[INDEX, 0, USED, AVAILABLE, 0], &[]);
        guest.tell(13, &[INDEX], &[guest.call.as_fd()]);
        guest.tell(12, &[INDEX], &[guest.kick.as_fd()]);
        guest.tell(18, &[INDEX | 1 << 32], &[]);
        guest.ask(1, &[], &[]);
        guest
    }

    /// Offers every option.
    pub fn initialised(mut self) -> Self {
        let first = InitInCompat { major: 7, minor: 38, max_readahead: 0, flags: u32::MAX };
        let second = InitInExt { flags2: u32::MAX, ..InitInExt::default() };
        self.call(Opcode::Init, 0, &[first.as_slice(), second.as_slice()]).unwrap();
        self
    }

    fn tell(&self, request: u32, body: &[u64], passed: &[BorrowedFd]) {
        let mut message = [request, 1, size_of_val(body).try_into().unwrap()].map(u32::to_le_bytes).concat();
        message.extend(body.iter().flat_map(|word| word.to_le_bytes()));
        descriptors::send(self.connection.as_fd(), &[IoSlice::new(&message)], passed, IfFull::Wait).unwrap();
    }

    fn ask(&self, request: u32, body: &[u64], passed: &[BorrowedFd]) -> u64 {
        self.tell(request, body, passed);
        let mut reply = [0; 20];
        (&self.connection).read_exact(&mut reply).unwrap();
        object(&reply[12..])
    }

    /// Ends the daemon, and continues with another one from its saved state.
    pub fn continued_by(self, command: Command) -> Self {
        let mut state = tempfile::tempfile().unwrap();
        self.ask(42, &[0], &[state.as_fd()]);
        assert_eq!(self.ask(43, &[], &[]), 0, "cannot save");
        drop(self);
        state.rewind().unwrap();
        let next = Self::connect(command);
        next.ask(42, &[1], &[state.as_fd()]);
        assert_eq!(next.ask(43, &[], &[]), 0, "cannot load");
        next
    }

    /// Closes the connection, and returns whether the daemon has ended well.
    pub fn end(&mut self) -> bool {
        let _ = self.connection.shutdown(std::net::Shutdown::Both);
        self.daemon.wait().unwrap().success()
    }

    pub fn call(&mut self, opcode: Opcode, node: u64, parts: &[&[u8]]) -> Reply<Vec<u8>> {
        let body = parts.concat();
        let len = u32::try_from(size_of::<InHeader>() + body.len()).unwrap();
        let (uid, gid) = (self.caller.0.into(), self.caller.1.into());
        let header = InHeader { len, opcode: opcode as u32, nodeid: node, uid, gid, ..InHeader::default() };
        self.sent += 1;
        // A descriptor for reading that continues with descriptor 1, and one for writing.
        let table = [REQUEST, u64::from(len) | 1 << 32 | 1 << 48, REPLY, (END - REPLY) | 2 << 32];
        self.memory.write_all_at(&table.map(u64::to_le_bytes).concat(), 0).unwrap();
        self.memory.write_all_at(&[header.as_slice(), &body].concat(), REQUEST).unwrap();
        self.memory.write_all_at(&self.sent.to_le_bytes(), AVAILABLE + 2).unwrap();
        self.kick.write(1).unwrap();
        let mut events =
            [self.call.as_fd(), self.connection.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        poll(&mut events, PollTimeout::NONE).unwrap();
        assert_eq!(events[0].any(), Some(true), "the daemon has ended");
        self.call.read().unwrap();
        let mut reply = vec![0; usize::try_from(END - REPLY).unwrap()];
        self.memory.read_exact_at(&mut reply, REPLY).unwrap();
        match object(&reply) {
            OutHeader { error: 0, len, .. } => Ok(reply[size_of::<OutHeader>()..len as usize].to_vec()),
            OutHeader { error, .. } => Err(Errno::from_raw(-error)),
        }
    }

    /// Returns node 0 for a missing name.
    pub fn lookup(&mut self, parent: u64, name: &str) -> Reply<u64> {
        self.call(Opcode::Lookup, parent, &[name.as_bytes(), b"\0"]).map(|it| object::<EntryOut>(&it).nodeid)
    }

    /// Returns the node and the handle.
    pub fn create(&mut self, parent: u64, name: &str, mode: u32) -> Reply<(u64, u64)> {
        let flags = (libc::O_RDWR | libc::O_CREAT).cast_unsigned();
        let how = CreateIn { flags, mode: libc::S_IFREG | mode, ..CreateIn::default() };
        let reply = self.call(Opcode::Create, parent, &[how.as_slice(), name.as_bytes(), b"\0"])?;
        Ok((object::<EntryOut>(&reply).nodeid, object::<OpenOut>(&reply[size_of::<EntryOut>()..]).fh))
    }

    pub fn open(&mut self, node: u64, flags: i32) -> Reply<u64> {
        let how = OpenIn { flags: flags.cast_unsigned(), open_flags: 0 };
        self.call(Opcode::Open, node, &[how.as_slice()]).map(|it| object::<OpenOut>(&it).fh)
    }

    /// Writes as a user without the right to keep set-uid bits.
    pub fn write(&mut self, (node, fh): (u64, u64), bytes: &[u8]) -> Reply<()> {
        let size = bytes.len().try_into().unwrap();
        let how = WriteIn { fh, size, write_flags: WRITE_KILL_PRIV, ..WriteIn::default() };
        self.call(Opcode::Write, node, &[how.as_slice(), bytes]).map(drop)
    }

    pub fn chmod(&mut self, node: u64, mode: u32) -> Reply<()> {
        let to = SetattrIn { valid: SetattrValid::MODE.bits(), mode, ..SetattrIn::default() };
        self.call(Opcode::Setattr, node, &[to.as_slice()]).map(drop)
    }

    pub fn chown(&mut self, node: u64, id: u32) -> Reply<()> {
        let valid = (SetattrValid::UID | SetattrValid::GID).bits();
        let to = SetattrIn { valid, uid: id.into(), gid: id.into(), ..SetattrIn::default() };
        self.call(Opcode::Setattr, node, &[to.as_slice()]).map(drop)
    }

    /// `UID:GID MODE`
    pub fn owner(&mut self, node: u64) -> String {
        let reply = self.call(Opcode::Getattr, node, &[GetattrIn::default().as_slice()]).unwrap();
        let Attr { uid, gid, mode, .. } = object::<AttrOut>(&reply).attr;
        format!("{uid}:{gid} {:o}", mode & 0o7777)
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.end();
    }
}
