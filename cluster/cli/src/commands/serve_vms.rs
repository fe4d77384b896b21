//! `serve-vms`: the gateway that serves Docker's API to the VMs of this host.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;

use crate::error::CliError;

/// Listens at `socket`, whose folder decides who may connect, or at the socket that is standard input.
pub async fn serve_vms(socket: Option<&Path>) -> Result<u8, CliError> {
    let listen = || {
        let listener = match socket {
            Some(path) => {
                let _usually_missing = fs::remove_file(path);
                let listener = UnixListener::bind(path)?;
                fs::set_permissions(path, Permissions::from_mode(0o660))?;
                listener
            }
            None => UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?),
        };
        listener.local_addr()?;
        listener.set_nonblocking(true)?;
        tokio::net::UnixListener::from_std(listener)
    };
    let listener = listen().map_err(|error| CliError::local("cannot listen for the node", error))?;
    blixard_docker::serve_guests(listener).await
}
