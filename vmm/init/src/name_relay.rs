//! Passes queries for Docker's name server on to ours. Many configurations of nginx have Docker's address.
//!
//! A socket at that address would keep a workload that is a name server from listening on all addresses. So
//! init takes the port only after it has seen a query, which the client then has to repeat.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use blixard_vmm_api::names::NAMES_ADDRESS;
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn, bind, recv, socket,
};

use crate::console;

const OF_DOCKER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 11), 53);
/// Most queries that wait for the server. Further ones wait in the socket.
const WORKERS: usize = 16;
/// The server gives up before this time.
const PATIENCE: Duration = Duration::from_secs(5);
/// More than the server sends over UDP.
const MESSAGE_BYTES: usize = 4096;

/// Starts the relay. The loopback interface must be up. A guest also runs without the relay.
pub fn start() {
    start_for(SocketAddrV4::new(NAMES_ADDRESS, OF_DOCKER.port()));
}

fn start_for(server: SocketAddrV4) {
    spawn(move || {
        let socket = bind_on_demand()?;
        for _ in 0..WORKERS {
            let socket = socket.try_clone()?;
            spawn(move || serve(&socket, server));
        }
        Ok(())
    });
}

fn spawn(work: impl FnOnce() -> io::Result<()> + Send + 'static) {
    let report = |error: io::Error| console::line(&format!("cannot resolve names at {OF_DOCKER}: {error}"));
    let thread = std::thread::Builder::new().name("names".into());
    thread.spawn(move || work().unwrap_or_else(report)).map_or_else(report, drop);
}

/// Waits for a query that no program of the workload listens for.
fn bind_on_demand() -> io::Result<UdpSocket> {
    // A raw socket gets copies of the packets for its address, and holds no port.
    let watcher = socket(AddressFamily::Inet, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Udp)?;
    bind(watcher.as_raw_fd(), &SockaddrIn::from(OF_DOCKER))?;
    loop {
        let mut headers = [0; 64];
        match recv(watcher.as_raw_fd(), &mut headers, MsgFlags::empty()) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        // Until it was bound, the socket also got the packets for other addresses.
        if destination(&headers) == Some(OF_DOCKER)
            && let Ok(socket) = UdpSocket::bind(OF_DOCKER)
        {
            return Ok(socket);
        }
    }
}

/// Reads an IPv4 packet with UDP (RFC 791, RFC 768).
fn destination(packet: &[u8]) -> Option<SocketAddrV4> {
    let header_bytes = usize::from(packet.first()? & 0xf) * 4;
    let address: [u8; 4] = *packet.get(16..)?.first_chunk()?;
    let port = u16::from_be_bytes(*packet.get(header_bytes + 2..)?.first_chunk()?);
    Some(SocketAddrV4::new(address.into(), port))
}

fn serve(socket: &UdpSocket, server: SocketAddrV4) -> io::Result<()> {
    let mut query = [0; MESSAGE_BYTES];
    loop {
        let (length, client) = match socket.recv_from(&mut query) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            received => received?,
        };
        let response = ask(server, query.get(..length).unwrap_or_default());
        // A client repeats a query that gets no response.
        let _lost = response.and_then(|response| socket.send_to(&response, client));
    }
}

/// Each query has its own socket, so that a late response reaches no other client.
fn ask(server: SocketAddrV4, query: &[u8]) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(PATIENCE))?;
    socket.connect(server)?;
    socket.send(query)?;
    let mut response = vec![0; MESSAGE_BYTES];
    let length = socket.recv(&mut response)?;
    response.truncate(length);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink::{Message, Netlink};

    #[test]
    fn queries_are_relayed_and_the_port_is_free_until_the_first_one() {
        let in_own_network = || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).ok()?;
            Netlink::open().unwrap().request(&Message::up(1, None)).unwrap();
            let (address, pause) = (SocketAddrV4::new(Ipv4Addr::LOCALHOST, 5300), Duration::from_millis(50));
            let (server, client) =
                (UdpSocket::bind(address).unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
            start_for(address);
            for _ in 0..3 {
                client.send_to(b"no query", (*OF_DOCKER.ip(), 54)).unwrap();
                std::thread::sleep(pause);
            }
            drop(UdpSocket::bind("0.0.0.0:53").expect("a workload can be a name server"));

            server.set_read_timeout(Some(pause)).unwrap();
            client.set_read_timeout(Some(PATIENCE)).unwrap();
            let mut buffer = [0; 16];
            let relayed = (0..200).find_map(|_| {
                client.send_to(b"query", OF_DOCKER).unwrap();
                server.recv_from(&mut buffer).ok()
            });
            let (length, relay) = relayed.unwrap();
            assert_eq!(&buffer[..length], b"query");
            server.send_to(b"response", relay).unwrap();
            let (length, from) = client.recv_from(&mut buffer).unwrap();
            assert_eq!((&buffer[..length], from), (&b"response"[..], OF_DOCKER.into()));
            Some(())
        };
        if std::thread::spawn(in_own_network).join().unwrap().is_none() {
            blixard_needs::missing("root with namespaces");
        }
    }
}
