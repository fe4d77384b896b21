//! Sockets between guest and host (vsock(7)).

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use blixard_vmm_api::guest::{EXEC_PORT, RESERVED_PORTS_END};
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, VsockAddr, bind, connect, getpeername, listen, socket,
};

use crate::exec::Executor;
use crate::{console, sys};

/// The host (`VMADDR_CID_HOST`).
const HOST: u32 = 2;
/// Any context id of ours (`VMADDR_CID_ANY`).
const ANY: u32 = u32::MAX;
/// How long to wait for a command to end when no connection can be accepted.
const PAUSE: Duration = Duration::from_millis(200);

fn open() -> io::Result<OwnedFd> {
    Ok(socket(AddressFamily::Vsock, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?)
}

/// Connects to a port of the host that is for init only.
///
/// # Errors
/// There is no vsock device, or the host does not listen.
pub fn connect_to(port: u32) -> io::Result<OwnedFd> {
    let socket = open()?;
    reserve_port(&socket)?;
    connect(socket.as_raw_fd(), &VsockAddr::new(HOST, port))?;
    Ok(socket)
}

/// Binds a socket to a port that only privileged processes can use, so that the host knows that it belongs to
/// init. Ports of earlier links may still be in use.
fn reserve_port(socket: &OwnedFd) -> io::Result<()> {
    let mut result = Err(io::ErrorKind::AddrInUse.into());
    for port in (RESERVED_PORTS_END / 2..RESERVED_PORTS_END).rev() {
        result = bind(socket.as_raw_fd(), &VsockAddr::new(ANY, port)).map_err(io::Error::from);
        if !result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
            break;
        }
    }
    result
}

/// Listens for exec streams and serves them from a thread of its own.
///
/// # Errors
/// The kernel does not support vsock.
pub fn serve_exec(executor: Arc<Executor>) -> io::Result<()> {
    let listener = open()?;
    bind(listener.as_raw_fd(), &VsockAddr::new(ANY, EXEC_PORT))?;
    listen(&listener, Backlog::new(128)?)?;
    std::thread::Builder::new().name("accept".into()).spawn(move || accept_forever(&listener, &executor))?;
    Ok(())
}

fn accept_forever(listener: &OwnedFd, executor: &Arc<Executor>) {
    loop {
        match sys::accept(listener.as_fd()) {
            Ok(connection) => {
                // With the loopback transport, a process of the guest could connect too, and run commands as
                // root.
                let peer = getpeername::<VsockAddr>(connection.as_raw_fd());
                if peer.is_ok_and(|peer| peer.cid() == HOST) {
                    executor.serve(connection);
                }
            }
            Err(error) => {
                console::line(&format!("cannot accept an exec stream: {error}"));
                executor.wait_for_room(PAUSE);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::getsockname;

    use super::*;

    #[test]
    fn each_guest_link_uses_its_own_reserved_port() {
        if !blixard_needs::root() {
            return;
        }
        let (Ok(first), Ok(second)) = (open(), open()) else {
            blixard_needs::missing("a kernel with vsock");
            return;
        };
        let port = |socket: &OwnedFd| {
            reserve_port(socket).unwrap();
            getsockname::<VsockAddr>(socket.as_raw_fd()).unwrap().port()
        };
        let ports = [port(&first), port(&second)];
        assert!(ports.iter().all(|port| *port < RESERVED_PORTS_END) && ports[0] != ports[1], "{ports:?}");
    }
}
