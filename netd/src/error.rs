//! Why a change failed, and how that is reported to the agent.

use std::io;
use std::net::IpAddr;

use blixard_netd_api::{Problem, ProblemKind};

use crate::interface::LinkError;
use crate::nft::NftError;
use crate::sysctl::SysctlError;
use crate::tap::TapError;

/// Why a change failed.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// The request is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The network does not exist.
    #[error("the network {0} does not exist on this node")]
    NoNetwork(String),
    /// Interfaces are attached to the network.
    #[error("the network {network} is used by {count} interfaces, among them {example}")]
    InUse {
        /// Its name.
        network: String,
        /// How many.
        count: usize,
        /// Name of one of them.
        example: String,
    },
    /// A port of the host has another owner.
    #[error("{0}")]
    PortTaken(String),
    /// The listening sockets of the host.
    #[error("cannot read which ports of the host are taken")]
    Sockets(#[source] io::Error),
    /// The kernel's table of connections.
    #[error("cannot read or change the host's table of connections")]
    Connections(#[source] io::Error),
    /// netd has just started.
    #[error("netd does not have the routing of this host yet; try again")]
    NoRouting,
    /// The agent has not ensured the nic since netd started.
    #[error("no nic of this host has the address {0}; ensure the nic first")]
    NoNic(IpAddr),
    /// Something else uses the name or the address.
    #[error("{0}")]
    Conflict(String),
    /// Interfaces or addresses.
    #[error("cannot configure the host's network interfaces")]
    Link(#[from] LinkError),
    /// Packet filter.
    #[error("cannot configure the host's packet filter")]
    Nft(#[from] NftError),
    /// Kernel switches.
    #[error("cannot set a network option of the kernel")]
    Sysctl(#[from] SysctlError),
    /// TAP.
    #[error("cannot open the TAP")]
    Tap(#[from] TapError),
}

impl ChangeError {
    /// Whether the connection to the kernel must be opened again.
    pub fn is_lost_connection(&self) -> bool {
        matches!(self, Self::Link(LinkError::NoAnswer { .. }))
    }

    fn kind(&self) -> ProblemKind {
        match self {
            Self::Invalid(_) => ProblemKind::Invalid,
            Self::Nft(NftError::Missing | NftError::Refused { is_permanent: true, .. }) => {
                ProblemKind::Invalid
            }
            Self::Tap(TapError::Device(source)) if is_absent(source) => ProblemKind::Invalid,
            Self::Nft(NftError::Run { source, .. })
            | Self::Sysctl(SysctlError::Write { source, .. })
            | Self::Tap(TapError::Device(source))
                if is_forbidden(source) =>
            {
                ProblemKind::Invalid
            }
            Self::NoNetwork(_) => ProblemKind::NoNetwork,
            Self::InUse { .. } | Self::NoRouting | Self::NoNic(_) | Self::Tap(TapError::Busy(_)) => {
                ProblemKind::Busy
            }
            Self::Conflict(_) | Self::Tap(TapError::Other(_)) => ProblemKind::Conflict,
            Self::PortTaken(_) => ProblemKind::PortTaken,
            Self::Sockets(_)
            | Self::Connections(_)
            | Self::Link(_)
            | Self::Nft(_)
            | Self::Sysctl(_)
            | Self::Tap(_) => ProblemKind::Kernel,
        }
    }
}

/// Whether a device or its driver is missing.
fn is_absent(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(nix::libc::ENOENT | nix::libc::ENODEV))
}

fn is_forbidden(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

impl From<ChangeError> for Problem {
    fn from(error: ChangeError) -> Self {
        Self { kind: error.kind(), message: blixard_util::errors::chain(&error) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_has_its_kind_and_the_whole_chain_of_causes() {
        let cause = io::Error::from_raw_os_error(nix::libc::EPERM);
        let refused = LinkError::Refused { operation: "create the bridge bx-a".into(), source: cause };
        let problem = Problem::from(ChangeError::from(refused));
        assert_eq!(problem.kind, ProblemKind::Kernel);
        assert!(
            problem.message.contains("cannot create the bridge bx-a: Operation not permitted"),
            "{problem}"
        );
        let busy = Problem::from(ChangeError::from(TapError::Busy("bxv0123456789-0".into())));
        assert_eq!(busy.kind, ProblemKind::Busy);
    }
}
