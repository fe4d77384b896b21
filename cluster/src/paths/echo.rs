//! Returns the probes of other nodes, and counts their datagrams.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Mutex;
use std::time::Duration;

use blixard_netd_api::Subnet;
use blixard_netd_api::routing::MESH_PREFIX;
use blixard_util::locks::ignore_poison;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::probe::{LARGE_BYTES, PROBE_MAX, STREAM_BYTES};

/// Most connections that are served at once.
const CONNECTIONS_MAX: usize = 256;
/// An error such as a lack of descriptors would repeat at once.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The numbers of datagrams from one sender.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub all: u64,
    pub large: u64,
}

/// The datagrams that have arrived from each tunnel address.
#[derive(Debug, Default)]
pub struct Arrivals(Mutex<HashMap<IpAddr, Counts>>);

impl Arrivals {
    pub fn of(&self, sender: Ipv4Addr) -> Counts {
        ignore_poison(self.0.lock()).get(&IpAddr::V4(sender)).copied().unwrap_or_default()
    }

    fn count(&self, sender: IpAddr, bytes: usize) {
        let mut senders = ignore_poison(self.0.lock());
        let counts = senders.entry(sender).or_default();
        counts.all += 1;
        counts.large += u64::from(bytes == LARGE_BYTES);
    }
}

/// The sockets at a tunnel address. They are not bound to its device, which netd may create again.
pub struct Echo {
    address: SocketAddrV4,
    tcp: TcpListener,
    udp: UdpSocket,
}

impl Echo {
    pub async fn bind(address: SocketAddrV4) -> io::Result<Self> {
        Ok(Self { address, tcp: TcpListener::bind(address).await?, udp: UdpSocket::bind(address).await? })
    }

    /// Serves until it is dropped.
    pub async fn serve(&self, arrivals: &Arrivals) {
        tokio::join!(self.streams(), self.datagrams(arrivals));
    }

    async fn streams(&self) {
        let mut answers = JoinSet::new();
        loop {
            while answers.try_join_next().is_some() {}
            if answers.len() >= CONNECTIONS_MAX {
                answers.join_next().await;
            }
            match self.tcp.accept().await {
                Ok((stream, sender)) if self.admits(sender) => {
                    answers.spawn(timeout(PROBE_MAX, answer(stream)));
                }
                Ok(_) => {}
                Err(_) => sleep(ERROR_PAUSE).await,
            }
        }
    }

    async fn datagrams(&self, arrivals: &Arrivals) {
        let mut buffer = Vec::with_capacity(LARGE_BYTES);
        loop {
            buffer.clear();
            match self.udp.recv_buf_from(&mut buffer).await {
                Ok((bytes, sender)) if self.admits(sender) => {
                    arrivals.count(sender.ip(), bytes);
                    self.udp.send_to(&buffer, sender).await.ok();
                }
                Ok(_) => {}
                Err(_) => sleep(ERROR_PAUSE).await,
            }
        }
    }

    /// The packet filter keeps other senders out too, but it can be lost. The check of the port keeps two
    /// nodes from returning a datagram to each other for ever.
    fn admits(&self, sender: SocketAddr) -> bool {
        let tunnels = Subnet { gateway: IpAddr::V4(*self.address.ip()), prefix: MESH_PREFIX };
        tunnels.contains(sender.ip()) && sender.port() != self.address.port()
    }
}

async fn answer(mut stream: TcpStream) -> io::Result<()> {
    let mut bytes = vec![0; STREAM_BYTES];
    stream.read_exact(&mut bytes).await?;
    stream.write_all(&bytes).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::paths::probe::{Outcome, Path};

    #[tokio::test]
    async fn only_tunnel_addresses_get_an_answer_and_a_closed_port_is_no_broken_path() {
        let tcp = TcpListener::bind("127.47.192.1:0").await.unwrap();
        let address = SocketAddrV4::new(Ipv4Addr::new(127, 47, 192, 1), tcp.local_addr().unwrap().port());
        let echo = Echo { address, tcp, udp: UdpSocket::bind(address).await.unwrap() };
        let from = |third| Path { device: "lo", from: Ipv4Addr::new(127, 47, third, 2), to: address };
        let (peer, stranger, arrivals) = (from(192), from(191), Arrivals::default());
        let outcomes = tokio::select! {
            () = echo.serve(&arrivals) => panic!("it has stopped serving"),
            outcomes = async { [stranger.probe().await, peer.probe().await] } => outcomes,
        };
        assert_eq!(outcomes, [Outcome::Refused, Outcome::Works]);
        assert!(arrivals.of(peer.from).large > 0);
        assert_eq!(arrivals.of(stranger.from), Counts::default());
        drop(echo);
        assert_eq!(peer.probe().await, Outcome::Refused);
    }
}
