//! What the operator chooses, and why a gateway does not start.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use blixard_api::ProjectName;
use blixard_api::client::Host;

/// Takes the lines of the log. They may contain text of users and guests, but no token.
pub type Log = Arc<dyn Fn(&str) + Send + Sync>;

/// The settings of a gateway.
pub struct Settings {
    /// The TLS port of a node. A token in this value is not used.
    pub node: Host,
    /// Where the gateway listens.
    pub listen: SocketAddr,
    /// How connections are protected.
    pub transport: Transport,
    /// The file with the key for access tokens. It is created if it does not exist.
    pub key_file: PathBuf,
    /// Ports of sandboxes have the host name `PORT-ID.DOMAIN`. It may end with the gateway's port.
    pub domain: Option<String>,
    /// The project for tokens that are valid in several.
    pub project: ProjectName,
    /// What the SDKs' default template, `base`, stands for.
    pub template: Option<String>,
    /// The vCPUs of a new sandbox. Absent: the project's default.
    pub vcpus: Option<u8>,
    /// Its memory in MiB. Absent: the project's default.
    pub memory_mib: Option<u32>,
    /// Its disk in MiB. Absent: the project's default.
    pub disk_mib: Option<u64>,
    /// Image and size of the VMs that build templates.
    pub builder: blixard_build::Settings,
    /// Where failures are reported.
    pub log: Log,
}

/// How connections to the gateway are protected.
pub enum Transport {
    /// Plain HTTP, at a loopback address only.
    Loopback,
    /// Plain HTTP at any address.
    Plain,
    /// TLS.
    Tls {
        /// A PEM file with the certificate, followed by its chain.
        certificate: PathBuf,
        /// A PEM file with its key.
        key: PathBuf,
    },
}

/// Why a gateway does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The node would not check the callers' tokens.
    #[error("the node checks tokens only at its TLS port, so every caller would have all rights at {0}")]
    NoTokens(String),
    /// Tokens would cross the network unencrypted.
    #[error("{0} is not a loopback address, and without TLS others could read the callers' tokens")]
    Exposed(SocketAddr),
    /// An operation of the system failed.
    #[error("{what}")]
    Io {
        /// The operation.
        what: String,
        /// The system's error.
        source: io::Error,
    },
}
