//! Saves and restores the memory of a VM with secrets or virtio-fs. A VMM cannot map such memory from a file:
//! secrets must be encrypted, and `blixard-fs` needs shared memory. So the VMM sends the paused VM as it does
//! for a move, and the agent stores that stream without reading it.
//!
//! The memory file has a section with the state of each daemon, and then one with the stream. The state
//! file lists the [`OpenFiles`] of each daemon as JSON.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::thread;
use std::time::{Duration, Instant};

use blixard_agent_api::{MemoryKey, VmPlan};
use blixard_vmm_api::control::{Reply, Request};
use blixard_vmm_api::migration::Request as Migrate;
use nix::unistd::syncfs;

use super::serving;
use crate::error::sentence;
use crate::failure::Failure;
use crate::guest_text::printable;
use crate::host::Host;
use crate::record::Streamed;
use crate::saved::chunks::{CHUNK_BYTES, ChunkReader, ChunkWriter, Cipher};
use crate::share::devices::{self, Source};
use crate::share::open_files::OpenFiles;
use crate::share::state;
use crate::upgrade::local_locks;
use crate::vmm_call::VmmCall;
use crate::{durable, saved, system};

/// How long a socket may be silent before the VMM is asked whether it has sent everything.
const SILENCE: Duration = Duration::from_millis(10);
/// How long a VMM may take to cancel, and to take a chunk.
const REPLY_TIME_MAX: Duration = Duration::from_secs(60);
/// Time between two checks whether a VM is needed after all.
const CHECK_PAUSE: Duration = Duration::from_millis(50);

/// Saves one paused VM.
pub(super) struct Saving<'a> {
    pub host: &'a Host,
    pub plan: &'a VmPlan,
    pub deadline: Instant,
    /// The VM falls asleep. No user has asked to suspend it.
    pub asleep: bool,
    /// Whether the suspension is still wanted.
    pub is_wanted: &'a dyn Fn() -> bool,
}

impl Saving<'_> {
    /// Writes both files. Returns `None` if the VM is needed meanwhile.
    pub fn save(&self, [state, memory]: &[File; 2], key: Option<&MemoryKey>) -> io::Result<Option<Streamed>> {
        let random = || system::random().map(u128::from).map_err(io::Error::other);
        let salt = (random()? << 64 | random()?).to_le_bytes();
        let cipher = key.map(|key| Cipher::new(key, salt, self.plan.vm));
        let mut writer = ChunkWriter::new(memory, cipher, saved::stream_bytes_max(self.plan));
        let mut open = Vec::new();
        for (tag, source) in devices::planned(self.plan) {
            let pid = self.save_daemon(tag, &mut writer)?;
            let files = OpenFiles::of(pid, matches!(source, Source::Share(..)))?;
            // If others changed such a file, the VM could not wake and would lose its memory.
            if self.asleep && !files.is_empty() {
                return Err(io::Error::other("a VM does not sleep while it has shared files open"));
            }
            open.push(files);
            flush(pid, &source)?;
        }
        let list = serde_json::to_vec(&open)?;
        if list.len() > saved::STATE_BYTES_MAX {
            return Err(io::Error::other("its guest has too many shared files open"));
        }
        (&*state).write_all(&list)?;
        let sent = self.save_vm(&mut writer);
        let cancelled = self.ask(&Request::Migrate(Migrate::Cancel), None, Instant::now() + REPLY_TIME_MAX);
        let is_complete = sent?;
        let has_open_files = !open.iter().all(OpenFiles::is_empty);
        let shares_locks =
            !open.is_empty() && !local_locks::is_marked(&self.host.config.sockets_of(self.plan.vm));
        cancelled.map(|_| {
            is_complete.then(|| Streamed {
                key: key.map(|it| it.name.clone()),
                salt,
                has_open_files,
                shares_locks,
            })
        })
    }

    fn ask(&self, request: &Request, passed: Option<UnixStream>, deadline: Instant) -> io::Result<Reply> {
        ask(self.host, self.plan, request, passed, deadline)
    }

    /// Returns the process id of the daemon.
    fn save_daemon(&self, tag: String, writer: &mut ChunkWriter<&File>) -> io::Result<i32> {
        let (ours, theirs) = UnixStream::pair()?;
        state::note_senders(&ours, true)?;
        ours.set_read_timeout(Some(self.deadline.saturating_duration_since(Instant::now())))?;
        let (host, plan, deadline, request) =
            (self.host, self.plan, self.deadline, Request::SaveFileSystem { tag });
        thread::scope(|scope| {
            // The VMM replies when the daemon has written everything.
            let asking = thread::Builder::new()
                .spawn_scoped(scope, || ask(host, plan, &request, Some(theirs), deadline))?;
            let copied =
                state::sender(&ours).and_then(|pid| self.copy(&ours, writer, || Ok(true)).map(|_| pid));
            drop(ours);
            let asked = asking.join().map_err(|_| io::Error::other("a thread has panicked"))?;
            match copied {
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
                copied => asked.and(copied),
            }
        })
    }

    fn save_vm(&self, writer: &mut ChunkWriter<&File>) -> io::Result<bool> {
        let (ours, theirs) = UnixStream::pair()?;
        let migrate = |request, passed| self.ask(&Request::Migrate(request), passed, self.deadline);
        migrate(Migrate::Begin { id: self.plan.vm }, Some(theirs))?;
        migrate(Migrate::Finish { checksum: false }, None)?;
        let mut is_complete = false;
        let copied = self.copy(&ours, writer, || {
            if !is_complete && let Reply::Migrating(progress) = migrate(Migrate::Status, None)? {
                if let Some(failure) = progress.failure {
                    return Err(io::Error::other(printable(&failure)));
                }
                is_complete = progress.is_complete;
                if is_complete {
                    // The VMM closes the stream, and the rest of it can still be read.
                    migrate(Migrate::Cancel, None)?;
                }
            }
            Ok((self.is_wanted)())
        })?;
        if copied && !is_complete {
            Err(io::Error::other("the VMM has closed the stream"))
        } else {
            Ok(copied)
        }
    }

    /// Copies a socket to a section until it is closed. Returns false as soon as `goes_on` does, which is
    /// called regularly and whenever the socket is silent.
    fn copy(
        &self,
        mut socket: &UnixStream,
        writer: &mut ChunkWriter<&File>,
        mut goes_on: impl FnMut() -> io::Result<bool>,
    ) -> io::Result<bool> {
        socket.set_read_timeout(Some(SILENCE))?;
        let (mut buffer, mut checked) = (vec![0; CHUNK_BYTES], Instant::now());
        while Instant::now() < self.deadline {
            match socket.read(&mut buffer) {
                Ok(0) => return writer.write(&mut []).map(|()| true),
                Ok(length) => {
                    writer.write(buffer.get_mut(..length).unwrap_or_default())?;
                    if checked.elapsed() < CHECK_PAUSE {
                        continue;
                    }
                }
                Err(error)
                    if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
                Err(error) => return Err(error),
            }
            if !goes_on()? {
                return Ok(false);
            }
            checked = Instant::now();
        }
        Err(io::ErrorKind::TimedOut.into())
    }
}

fn ask(
    host: &Host,
    plan: &VmPlan,
    request: &Request,
    passed: Option<UnixStream>,
    deadline: Instant,
) -> io::Result<Reply> {
    let passed: Vec<_> = passed.iter().map(AsFd::as_fd).collect();
    let vmm = VmmCall::connect(&host.config.sockets_of(plan.vm));
    vmm.and_then(|vmm| vmm.ask(request, &passed, deadline))
        .map_err(|error| io::Error::other(sentence(&error)))
}

/// After a power loss, the shared files must have all that the guest believes it has written.
fn flush(daemon: i32, source: &Source<'_>) -> io::Result<()> {
    let writable: Vec<String> = match source {
        Source::Volume(mount) => (!mount.read_only).then(|| ".".into()).into_iter().collect(),
        Source::Share(.., parts) => {
            (0..).zip(parts).filter(|(_, it)| !it.read_only).map(|(at, _): (u32, _)| at.to_string()).collect()
        }
    };
    let mut options = File::options();
    options.read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    writable.iter().try_for_each(|name| Ok(syncfs(options.open(format!("/proc/{daemon}/root/{name}"))?)?))
}

/// Whether the VMM knows the requests of migrations. The check cancels one that is in progress.
pub(super) fn is_known_to_vmm(host: &Host, plan: &VmPlan) -> bool {
    ask(host, plan, &Request::Migrate(Migrate::Cancel), None, Instant::now() + REPLY_TIME_MAX).is_ok()
}

/// The memory file of a VM that wakes.
pub(super) struct Waking(ChunkReader<File>);

impl Waking {
    pub fn open(host: &Host, plan: &VmPlan, streamed: &Streamed) -> io::Result<Self> {
        let cipher = |name: &String| {
            let cipher = host.core().key(name).map(|key| Cipher::new(key, streamed.salt, plan.vm));
            cipher.ok_or_else(|| io::Error::other("the node has not sent its key"))
        };
        let [_, memory] = saved::paths(&host.config, plan.vm);
        Ok(Self(ChunkReader::new(File::open(memory)?, streamed.key.as_ref().map(cipher).transpose()?)))
    }

    /// Starts the VM's daemons with their states, and returns the connections for the VMM. This comes before
    /// the launch, because the next agent would resume any VMM that it finds.
    pub fn start_daemons(
        &mut self,
        host: &Host,
        plan: &VmPlan,
        streamed: &Streamed,
    ) -> Result<Vec<OwnedFd>, Failure> {
        let wrong =
            |error: io::Error| Failure::new(format!("cannot restore its shared files: {error}"), false);
        let [state, _] = saved::paths(&host.config, plan.vm);
        let list = durable::read_bounded(&state, saved::STATE_BYTES_MAX).map_err(wrong)?.unwrap_or_default();
        let open: Vec<OpenFiles> = serde_json::from_slice(&list).map_err(|error| wrong(error.into()))?;
        let planned = devices::planned(plan);
        if open.len() != planned.len() {
            return Err(Failure::permanent("its shares have changed since it was suspended"));
        }
        let mut connections = Vec::new();
        for ((connection, open), (_, source)) in
            serving::start_daemons(host, plan, !streamed.shares_locks)?.into_iter().zip(open).zip(planned)
        {
            let connection = UnixStream::from(connection);
            let pid = state::load(&connection, |to| self.send_section(to, None)).map_err(wrong)?;
            open.check_reopened(pid, matches!(source, Source::Share(..))).map_err(wrong)?;
            connections.push(connection.into());
        }
        Ok(connections)
    }

    /// Sends the stream to a VMM that receives. That ends if it does not get all of it.
    pub fn send_vm(&mut self, mut to: &UnixStream, deadline: Instant) -> io::Result<()> {
        let sent = to
            .set_write_timeout(Some(REPLY_TIME_MAX))
            .and_then(|()| self.send_section(&mut to, Some(deadline)));
        let _ = to.shutdown(std::net::Shutdown::Write);
        sent
    }

    fn send_section(&mut self, to: &mut dyn Write, deadline: Option<Instant>) -> io::Result<()> {
        while let Some(chunk) = self.0.read()? {
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            to.write_all(chunk)?;
        }
        Ok(())
    }
}
