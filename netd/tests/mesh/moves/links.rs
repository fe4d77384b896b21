//! Connections of which the test holds both ends, so that either side can send first.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::rc::Rc;
use std::time::{Duration, Instant};

use nix::sys::socket::{AddressFamily, SockFlag, SockType, setsockopt, socket, sockopt};

use crate::hosts::{Computer, PATIENCE, SILENCE};

/// The port of all servers.
pub const PORT: u16 = 90;
/// Time until a datagram is sent again.
const REPEAT: Duration = Duration::from_millis(50);
/// More than one packet holds.
const LARGE: usize = 3000;

/// The sockets at one address.
pub struct Server {
    tcp: TcpListener,
    udp: Rc<UdpSocket>,
}

impl Server {
    pub fn new(computer: &Computer, address: &str) -> Self {
        let at = (address, PORT);
        let (tcp, udp) = computer.enter(|| (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap()));
        udp.set_read_timeout(Some(REPEAT)).unwrap();
        Self { tcp, udp: Rc::new(udp) }
    }

    /// Closes a TCP connection that is no link.
    pub fn discard(&self) {
        self.tcp.accept().unwrap();
    }

    /// Opens a connection of each protocol to an address that leads to this server. With `from`, the caller
    /// uses that port, also for later connections.
    pub fn links(&self, name: &str, caller: &Computer, from: Option<u16>, to: SocketAddr) -> [Link; 2] {
        let name = format!("{name} at {to}");
        if let Some(port) = from {
            let range = "/proc/sys/net/ipv4/ip_local_port_range";
            caller.enter(|| std::fs::write(range, format!("{port} {port}")).unwrap());
        }
        let near = caller.enter(|| TcpStream::connect_timeout(&to, PATIENCE));
        let near = near.unwrap_or_else(|error| panic!("{name}: {error}"));
        let streams = [near, self.tcp.accept().unwrap().0];
        streams.iter().for_each(|stream| stream.set_nodelay(true).unwrap());
        let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let socket = caller.enter(|| socket(family, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None));
        let socket = UdpSocket::from(socket.unwrap());
        setsockopt(&socket, sockopt::ReuseAddr, &from.is_some()).unwrap();
        socket.set_read_timeout(Some(REPEAT)).unwrap();
        socket.connect(to).unwrap();
        let hello = format!("{name} from {}", socket.local_addr().unwrap());
        let send = || socket.send(hello.as_bytes());
        let seen = await_datagram(send, &self.udp, &hello, Instant::now() + PATIENCE);
        let seen = seen.unwrap_or_else(|error| panic!("{hello}: {error}"));
        let udp = Ends::Udp { caller: socket, callee: Rc::clone(&self.udp), seen };
        [("TCP", Ends::Tcp { streams, unread: [0; 2] }), ("UDP", udp)].map(|(protocol, ends)| Link {
            name: format!("{protocol} {name}"),
            ends,
            failure: None,
        })
    }
}

/// A connection.
pub struct Link {
    pub name: String,
    ends: Ends,
    failure: Option<io::Error>,
}

enum Ends {
    /// The caller's stream, then the other one.
    Tcp { streams: [TcpStream; 2], unread: [usize; 2] },
    /// `seen` is the caller's address at the callee.
    Udp { caller: UdpSocket, callee: Rc<UdpSocket>, seen: SocketAddr },
}

impl Link {
    pub fn is_tcp(&self) -> bool {
        matches!(self.ends, Ends::Tcp { .. })
    }

    /// Sends a packet from each end, and does not wait for it.
    pub fn poke(&mut self) {
        let result = match &mut self.ends {
            Ends::Tcp { streams, unread } => {
                *unread = unread.map(|bytes| bytes + 1);
                streams.iter_mut().try_for_each(|stream| stream.write_all(&[7]))
            }
            Ends::Udp { caller, callee, seen } => {
                let text = format!("{}<{seen}", self.name);
                caller.send(text.as_bytes()).and(callee.send_to(b"poke", *seen)).map(drop)
            }
        };
        self.failure = self.failure.take().or(result.err());
    }

    /// Sends in both directions. Fails if anything has gone wrong since the last check.
    pub fn check(&mut self, round: usize, until: Instant) -> io::Result<()> {
        self.failure.take().map_or(Ok(()), Err)?;
        for from in [round % 2, 1 - round % 2] {
            match &mut self.ends {
                Ends::Tcp { streams, unread } => {
                    streams[from].write_all(&[7; LARGE])?;
                    let mut received = vec![0; LARGE + std::mem::take(&mut unread[from])];
                    let left = until.saturating_duration_since(Instant::now()).max(SILENCE);
                    streams[1 - from].set_read_timeout(Some(left))?;
                    streams[1 - from].read_exact(&mut received)?;
                }
                Ends::Udp { caller, callee, seen } if from == 0 => {
                    let text = format!("{round} {}<{seen}", self.name);
                    await_datagram(|| caller.send(text.as_bytes()), callee, &text, until)?;
                }
                Ends::Udp { caller, callee, seen } => {
                    let text = format!("{round:LARGE$}");
                    await_datagram(|| callee.send_to(text.as_bytes(), *seen), caller, &text, until)?;
                }
            }
        }
        Ok(())
    }
}

/// Sends until `text` arrives, and returns its sender. Any datagram that ends with `<ADDRESS` must come from
/// that address.
fn await_datagram(
    send: impl Fn() -> io::Result<usize>,
    receiver: &UdpSocket,
    text: &str,
    until: Instant,
) -> io::Result<SocketAddr> {
    let mut buffer = [0; LARGE];
    send()?;
    loop {
        match receiver.recv_from(&mut buffer) {
            Ok((length, from)) => {
                let got = String::from_utf8_lossy(&buffer[..length]);
                if got.split_once('<').is_some_and(|(_, expected)| expected != from.to_string()) {
                    return Err(io::Error::other(format!("{got} came from {from}")));
                } else if got == text {
                    return Ok(from);
                }
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock && Instant::now() < until => _ = send()?,
            Err(error) => return Err(error),
        }
    }
}
