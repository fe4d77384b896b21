//! Why a step for a VM failed, and whether another attempt or another host may help.

use std::error::Error;
use std::io::{self, ErrorKind};

use blixard_ipc::IpcError;
use blixard_netd_api::{NetdError, ProblemKind};

use crate::disk::DiskError;
use crate::error::sentence;
use crate::jail::JailError;
use crate::launch::LaunchError;
use crate::ledger::LedgerError;
use crate::passthrough::ClaimError;

/// What mkfs.ext4 prints in the C locale if the disk is full, or if udev still has a new device open.
const TEMPORARY_MKFS: [&str; 5] =
    ["No space left", "quota exceeded", "short write", "in use by the system", "resource busy"];

/// Whether a failed step is worth another attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// Another program is still working on the request.
    Slow,
    /// The cause may go away by itself.
    Temporary,
    /// The cause stays until someone changes the VM or the host.
    Permanent,
}

/// Why a step failed.
#[derive(Debug, Clone)]
pub struct Failure {
    /// For people.
    pub reason: String,
    /// Whether another attempt may succeed.
    pub cause: Cause,
    /// Another host may be able to run the VM. The cluster may then start it there with an empty disk.
    pub refused: bool,
}

impl Failure {
    /// Classifies an error by its chain of sources. An unknown error counts as temporary.
    pub fn of(error: &(dyn Error + 'static)) -> Self {
        let cause = std::iter::successors(Some(error), |error| (*error).source()).find_map(cause_of);
        Self { reason: sentence(error), cause: cause.unwrap_or(Cause::Temporary), refused: false }
    }

    /// Another attempt may succeed.
    pub fn temporary(error: &dyn Error) -> Self {
        Self::new(sentence(error), false)
    }

    /// Another attempt would fail, too.
    pub fn permanent(reason: impl Into<String>) -> Self {
        Self::new(reason, true)
    }

    /// A failure after which the VM stays on this host.
    pub fn new(reason: impl Into<String>, permanent: bool) -> Self {
        let cause = if permanent { Cause::Permanent } else { Cause::Temporary };
        Self { reason: reason.into(), cause, refused: false }
    }

    /// This host cannot run this VM, or any VM.
    pub fn refused_by_host(reason: impl Into<String>) -> Self {
        Self { refused: true, ..Self::permanent(reason) }
    }

    /// Whether another attempt would fail, too.
    pub fn is_permanent(&self) -> bool {
        self.cause == Cause::Permanent
    }
}

/// `None` if the source of the error decides.
fn cause_of(error: &(dyn Error + 'static)) -> Option<Cause> {
    if let Some(error) = error.downcast_ref() {
        return Some(of_netd(error));
    }
    if let Some(error) = error.downcast_ref() {
        return of_volume(error);
    }
    let is_permanent = matches!(
        error.downcast_ref::<io::Error>()?.kind(),
        ErrorKind::NotFound
            | ErrorKind::PermissionDenied
            | ErrorKind::ReadOnlyFilesystem
            | ErrorKind::NotADirectory
            | ErrorKind::IsADirectory
            | ErrorKind::InvalidFilename
            | ErrorKind::FileTooLarge
            | ErrorKind::Unsupported
    );
    is_permanent.then_some(Cause::Permanent)
}

fn of_netd(error: &NetdError) -> Cause {
    match error {
        // The first network makes the kernel load a dozen modules.
        NetdError::Unreachable(IpcError::TimedOut) => Cause::Slow,
        // netd may be restarting, and has no socket then.
        NetdError::Unreachable(_) => Cause::Temporary,
        NetdError::Confused => Cause::Permanent,
        NetdError::Refused(problem) => match problem.kind {
            // An address in conflict may belong to a nic that is about to be removed.
            ProblemKind::NoNetwork | ProblemKind::Busy | ProblemKind::Conflict | ProblemKind::Kernel => {
                Cause::Temporary
            }
            ProblemKind::Invalid | ProblemKind::Full | ProblemKind::PortTaken => Cause::Permanent,
        },
    }
}

fn of_volume(error: &DiskError) -> Option<Cause> {
    match error {
        // The agent deletes templates to make room.
        DiskError::NoSpace { .. } => Some(Cause::Temporary),
        DiskError::Mkfs { output_text } if TEMPORARY_MKFS.iter().any(|text| output_text.contains(text)) => {
            Some(Cause::Temporary)
        }
        // The cluster gives a VM that has failed a new claim when a user starts it.
        DiskError::Stored(it) if it.kind == blixard_rbd_api::ProblemKind::Claimed => Some(Cause::Permanent),
        DiskError::Stored(_) => Some(Cause::Temporary),
        DiskError::Mkfs { .. } | DiskError::NoMkfs | DiskError::NoThinPools { .. } | DiskError::OnlyLocal => {
            Some(Cause::Permanent)
        }
        DiskError::Drive { .. } | DiskError::Pool { .. } | DiskError::Io { .. } => None,
    }
}

/// A text does not show its cause, so the step is tried again.
impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::new(reason, false)
    }
}

impl From<LedgerError> for Failure {
    fn from(error: LedgerError) -> Self {
        Self::temporary(&error)
    }
}

impl From<ClaimError> for Failure {
    fn from(error: ClaimError) -> Self {
        match error {
            ClaimError::TooFew { has_busy, .. } => Self::new(sentence(&error), !has_busy),
            ClaimError::Vfio(_) => Self::of(&error),
        }
    }
}

impl From<LaunchError> for Failure {
    fn from(error: LaunchError) -> Self {
        let reason = sentence(&error);
        match error {
            LaunchError::Kvm(_) => Self::refused_by_host(reason),
            LaunchError::Config(_) | LaunchError::Encode(_) | LaunchError::Jail(JailError::Setup { .. }) => {
                Self::permanent(reason)
            }
            LaunchError::Open { .. } | LaunchError::Jail(_) => Self::of(&error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cause() -> io::Error {
        io::Error::other("the cause")
    }

    #[test]
    fn only_a_host_without_kvm_refuses_a_vm_and_a_lack_of_resources_is_tried_again() {
        for (error, permanent, refused) in [
            (LaunchError::Kvm(cause()), true, true),
            (LaunchError::Jail(JailError::Setup { step: "mount", source: cause() }), true, false),
            (LaunchError::Jail(JailError::Prepare { operation: "fork", source: cause() }), false, false),
            (LaunchError::Open { operation: "create a pipe", source: cause() }, false, false),
        ] {
            let failure = Failure::from(error);
            assert_eq!((failure.is_permanent(), failure.refused), (permanent, refused), "{failure:?}");
            assert!(failure.reason.ends_with(": the cause"), "{failure:?}");
        }
    }

    #[test]
    fn the_outermost_known_error_decides_whether_a_step_is_tried_again() {
        let volume = |kind: ErrorKind| DiskError::Io { operation: "open", source: kind.into() };
        let mkfs = |text: &str| DiskError::Mkfs { output_text: text.into() };
        let no_socket = IpcError::Connect { path: "netd.sock".into(), source: ErrorKind::NotFound.into() };
        for (failure, cause) in [
            (Failure::of(&volume(ErrorKind::NotFound)), Cause::Permanent),
            (Failure::of(&volume(ErrorKind::OutOfMemory)), Cause::Temporary),
            (Failure::of(&DiskError::NoMkfs), Cause::Permanent),
            (Failure::of(&mkfs("mkfs.ext4: No space left on device while writing")), Cause::Temporary),
            (Failure::of(&NetdError::Unreachable(no_socket)), Cause::Temporary),
            (Failure::of(&NetdError::Unreachable(IpcError::TimedOut)), Cause::Slow),
        ] {
            assert_eq!((failure.cause, failure.refused), (cause, false), "{failure:?}");
        }
    }

    #[test]
    fn a_start_does_not_fail_because_the_ledger_cannot_be_written() {
        let failure = Failure::from(LedgerError::Write { path: "/ledger".into(), source: cause() });
        assert_eq!(failure.reason, "cannot write /ledger: the cause");
        assert!(!failure.is_permanent() && !failure.refused);
    }
}
