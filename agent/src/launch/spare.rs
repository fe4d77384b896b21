//! Launches a [spare VMM](blixard_vmm_api::spare), and hands a VM over to it.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use blixard_util::descriptors::{self, IfFull};
use blixard_vmm_api::snapshot::RestoreConfig;
use blixard_vmm_api::spare::{FIRST_NUMBER, GO, READY, RUN};
use blixard_vmm_api::{VmConfig, VmId};
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

use super::{
    Invocation, Jail, LaunchError, Lifetime, SNAPSHOT, WORKING_SET, failed, memory, numbered, open_kvm,
    restore,
};
use crate::jail::{FIRST_DESCRIPTOR, JailedProcess};
use crate::process;
use crate::template_files::Template;

/// How long a spare may take to prepare. This is generous, because spares have a low CPU weight.
const TIME_MAX: Duration = Duration::from_secs(60);
const HANDOVER: &str = "handover";

// A new VMM and a spare get the same configuration.
const _: () = assert!(FIRST_DESCRIPTOR == FIRST_NUMBER);

/// A VMM that waits for a VM. It exits when the agent ends, because its socket closes.
#[derive(Debug)]
pub struct SpareVmm {
    /// Its process.
    pub process: JailedProcess,
    /// What the agent keeps of it after the handover.
    pub origin: SpareOrigin,
}

/// What the agent knows about a VMM because it is or was a spare.
#[derive(Debug)]
pub struct SpareOrigin {
    /// The memory that it has prepared. This stays charged to the cgroup of spares.
    pub bytes: u64,
    /// A SEQPACKET socket, for which `std` has no type.
    socket: UnixDatagram,
    /// The process had ended when its guest was to run.
    is_unreleased: bool,
}

impl SpareOrigin {
    /// Whether the process has ended without reading all messages, so that no guest has run. The kernel then
    /// resets the socket (`unix_release_sock` in net/unix/af_unix.c). Only the first call sees that.
    pub fn has_missed_its_vm(&self) -> bool {
        self.is_unreleased
            || matches!(self.socket.take_error(), Ok(Some(error)) if error.kind() == io::ErrorKind::ConnectionReset)
    }

    fn send(&self, vm: &Invocation) -> Result<(), LaunchError> {
        // A new VMM would get no more than the agent's own limit either.
        let own = getrlimit(Resource::RLIMIT_FSIZE).map_or(u64::MAX, |(_, hard)| hard);
        let most = vm.file_bytes_max.min(own);
        let message = [RUN, &most.to_le_bytes()].concat();
        let passed: Vec<_> = vm.descriptors.iter().map(OwnedFd::as_fd).collect();
        descriptors::send(self.socket.as_fd(), &[IoSlice::new(&message)], &passed, IfFull::Fail)
            .map_err(failed("send the VM to the VMM"))
    }
}

impl SpareVmm {
    /// Starts a spare with this many vCPUs and MiB, and waits until it is ready.
    ///
    /// # Errors
    /// See [`LaunchError`]; no process is left then.
    pub fn start(
        (vcpus, memory_mib): (u8, u32),
        template: Option<&Template>,
        jail: &Jail<'_>,
    ) -> Result<Self, LaunchError> {
        let pair = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC);
        let (ours, theirs) = pair.map_err(failed("create a socket"))?;
        let mut descriptors = vec![open_kvm()?, theirs];
        let files = template.map(Template::open).transpose().map_err(failed("open the template"))?;
        let source = files.as_ref().map_or(&[][..], |_| &SNAPSHOT);
        descriptors.extend(files.into_iter().flatten());
        let file = template.and_then(Template::working_set);
        let working_set = file.as_ref().map(|_| WORKING_SET);
        descriptors.extend(file);
        let config = VmConfig {
            handover: Some(HANDOVER.into()),
            memory: memory(),
            restore: template
                .map(|_| RestoreConfig { working_set: working_set.map(Into::into), ..restore(true) }),
            descriptors: numbered(&[&["kvm", HANDOVER], source, working_set.as_slice()].concat()),
            ..VmConfig::new(VmId::from_u128(0), vcpus, memory_mib, "kvm")
        };
        // A spare has no file that can grow, so it needs no limit on file sizes until the handover.
        let process =
            Invocation::new(&config, descriptors, u64::MAX)?.start(jail, Lifetime::OutlivesAgent)?;
        let mut spare =
            Self { process, origin: SpareOrigin { bytes: 0, socket: ours.into(), is_unreleased: false } };
        match spare.wait_until_ready() {
            Ok(()) => {
                spare.origin.bytes = process::anonymous_bytes(spare.process.pid).unwrap_or(0);
                Ok(spare)
            }
            Err(error) => {
                spare.end();
                Err(failed("prepare the VMM")(
                    spare.process.stderr.last_line().map_or(error, io::Error::other),
                ))
            }
        }
    }

    fn wait_until_ready(&self) -> io::Result<()> {
        self.origin.socket.set_read_timeout(Some(TIME_MAX))?;
        let mut text = [0; READY.len()];
        match self.origin.socket.recv(&mut text) {
            Ok(_) if text == READY => Ok(()),
            Ok(_) => {
                // The VMM closes the socket before it prints the reason.
                process::wait_until(&self.process.pidfd, Instant::now() + Duration::from_secs(1));
                Err(io::Error::other("the process exited before it was ready"))
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(io::ErrorKind::TimedOut.into()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => self.wait_until_ready(),
            Err(error) => Err(error),
        }
    }

    /// Lets the spare build a VM.
    ///
    /// # Errors
    /// See [`LaunchError::Open`]; the spare has received nothing then.
    pub fn hand_over(&self, vm: &Invocation) -> Result<(), LaunchError> {
        self.origin.send(vm)
    }

    /// Lets its guest run. If the process has ended, the agent notices that like the end of any VMM.
    #[must_use]
    pub fn release(mut self) -> Self {
        if descriptors::send(self.origin.socket.as_fd(), &[IoSlice::new(GO)], &[], IfFull::Fail).is_err() {
            self.origin.is_unreleased = true;
            // It would wait for ever.
            if let Err(error) = process::kill(&self.process.pidfd) {
                tracing::warn!(%error, "cannot end a spare VMM");
            }
        }
        self
    }

    /// Kills the process and waits for its end.
    pub fn end(&self) {
        let pidfd = &self.process.pidfd;
        if let Err(error) = process::kill(pidfd).and_then(|()| process::reap(pidfd)) {
            tracing::warn!(%error, "cannot end a spare VMM");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_agent_sends_a_spare_the_limit_of_its_files() {
        let (socket, theirs) = UnixDatagram::pair().unwrap();
        let vm = Invocation {
            descriptors: vec![tempfile::tempfile().unwrap().into()],
            pinned_bytes: 0,
            file_bytes_max: 4096,
        };
        SpareOrigin { bytes: 0, socket, is_unreleased: false }.send(&vm).unwrap();
        let mut text = [0; 16];
        let length = theirs.recv(&mut text).unwrap();
        assert_eq!(&text[..length], b"run\0\x10\0\0\0\0\0\0");
    }
}
