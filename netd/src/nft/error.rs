//! Why nft has not done its work.

use std::io;
use std::path::PathBuf;

/// Why the packet filter could not be read or changed.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// No connection to the kernel.
    #[error("cannot open a netlink connection to the packet filter")]
    Connect(#[source] io::Error),
    /// There is no nft on this host.
    #[error("the program nft is not installed; install the package nftables")]
    Missing,
    /// nft cannot be run.
    #[error("cannot run {program}")]
    Run {
        /// Path of nft.
        program: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// nft refused.
    #[error("nft cannot {operation}: {text}")]
    Refused {
        /// What was tried.
        operation: &'static str,
        /// The error text of nft.
        text: String,
        /// Whether nft will refuse again until an operator changes the host.
        is_permanent: bool,
    },
    /// nft printed something else than JSON.
    #[error("cannot parse the output of nft")]
    Listing(#[source] serde_json::Error),
}
