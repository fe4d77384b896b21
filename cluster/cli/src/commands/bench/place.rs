//! Checks that the node runs on this host, and lets only one run use it.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use blixard_api::client::Host;
use tokio::net::UnixStream;

use super::daemons;
use super::name::LABEL;
use crate::error::{CliError, code};

/// Refuses a node on another host.
pub async fn check_local(host: &Host) -> Result<(), CliError> {
    let refuse = |why: String| CliError::Usage {
        message: format!(
            "cannot measure the node at {host}: {why}, and memory and processor time are read from /proc of \
             this host"
        ),
        suggestion: "run the command on the node's host, with --context default".into(),
    };
    let Host::Unix(path) = host else { return Err(refuse("it is not at a local socket".into())) };
    // The first request reports a socket that does not work.
    let Ok(stream) = UnixStream::connect(path).await else { return Ok(()) };
    // SSH can forward a socket from another host. A process that `/proc` hides is not refused.
    let peer = stream.peer_cred().ok().and_then(|peer| peer.pid());
    match peer.and_then(daemons::program_of) {
        Some(program) if !program.starts_with(daemons::NODE) => {
            Err(refuse(format!("the socket belongs to {program} instead of a local node")))
        }
        _ => Ok(()),
    }
}

/// Keeps other runs off the node until the result is dropped. The kernel frees an abstract socket when its
/// process ends. So whatever the holder finds of another run on this node is a leftover.
pub fn lock(node: u64) -> Result<UnixDatagram, CliError> {
    let address = SocketAddr::from_abstract_name(format!("{LABEL}-{node:x}"));
    address.and_then(|address| UnixDatagram::bind_addr(&address)).map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => CliError::Vm {
            message: "cannot begin: another `blixard bench density` runs on this host".into(),
            suggestion: "wait for its end, or press Ctrl-C there".into(),
            code: code::CONFLICT,
        },
        _ => CliError::local("cannot create the socket that keeps other runs off this host", error),
    })
}
