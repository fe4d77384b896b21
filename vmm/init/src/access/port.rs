//! Connects standard input and output to a TCP port of the guest.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::time::Duration;

use blixard_copy::operation::{Answer, Failure, FailureKind};

use super::answers::{Answers, failure};

/// How long a server on one address may take to accept.
const CONNECT_LIMIT: Duration = Duration::from_secs(10);

/// Copies in both directions, until both have ended.
pub fn relay(port: u16, answers: &mut Answers) -> Result<(), Failure> {
    let broke = |error| failure(&format!("the connection to port {port} broke"), &error);
    let server = connect(port)?;
    server.set_nodelay(true).map_err(broke)?;
    let mut input = File::from(io::stdin().as_fd().try_clone_to_owned().map_err(broke)?);
    let mut to_server = server.try_clone().map_err(broke)?;
    let send = move || {
        // The other direction reports a broken connection.
        let _broken = io::copy(&mut input, &mut to_server);
        let _closed = to_server.shutdown(Shutdown::Write);
    };
    let sending = std::thread::Builder::new().spawn(send).map_err(broke)?;
    answers.send(&Answer::Ready)?;
    answers.copy(&server, broke)?;
    // The server has closed its direction, but it may still read.
    answers.send(&Answer::Done)?;
    let _ended = sending.join();
    Ok(())
}

/// Tries loopback first, and then the addresses of the guest, because a server may listen on only one.
fn connect(port: u16) -> Result<TcpStream, Failure> {
    let loopback = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
    for address in loopback.into_iter().chain(std::iter::once_with(own_addresses).flatten()) {
        match TcpStream::connect_timeout(&(address, port).into(), CONNECT_LIMIT) {
            // The kernel may choose the port itself as the source, and then the socket reaches itself.
            Ok(server) if server.local_addr().ok() != server.peer_addr().ok() => return Ok(server),
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                return Err(failure(&format!("cannot connect to port {port}"), &error));
            }
            _ => {}
        }
    }
    Err(Failure { kind: FailureKind::PortClosed, message: format!("no server listens on port {port}") })
}

fn own_addresses() -> Vec<IpAddr> {
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|nic| {
        let address = nic.address?;
        let v6 = || Some(address.as_sockaddr_in6()?.ip()).filter(|ip| !ip.is_unicast_link_local());
        address.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip())).or_else(|| v6().map(IpAddr::from))
    });
    all.filter(|address| !address.is_loopback()).collect()
}
