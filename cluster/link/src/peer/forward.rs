//! The ports on this host that stand for one peer. A TCP connection there becomes a stream to the peer's
//! node, and a UDP packet becomes datagrams to the peer's tunnel.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use iroh::endpoint::{Connection, RecvStream, SendStream};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

use super::{Peer, Traffic};
use crate::packets::{self, Assembler};

/// Pause after a failure to accept, which lasts while the process has no descriptors left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Bytes that a stream reads at once.
const BUFFER_BYTES: usize = 32 << 10;
/// Bytes of packets that may wait in the kernel. It grants at most `net.core.rmem_max`.
const WAITING_BYTES: usize = 4 << 20;

/// The TCP and the UDP port at a peer's loopback address.
pub struct Ports {
    address: SocketAddrV4,
    tcp: TcpListener,
    udp: UdpSocket,
}

impl Ports {
    pub async fn open(address: SocketAddrV4) -> io::Result<Self> {
        let udp = UdpSocket::bind(address).await?;
        setsockopt(&udp, sockopt::Ipv4RecvTtl, &true)?;
        setsockopt(&udp, sockopt::RcvBuf, &WAITING_BYTES)?;
        Ok(Self { address, tcp: TcpListener::bind(address).await?, udp })
    }

    /// Sends the peer what arrives at the ports.
    pub async fn send(&self, traffic: Traffic, peer: &Arc<Peer>) {
        match traffic {
            Traffic::Streams => self.send_streams(peer).await,
            Traffic::Packets => self.send_packets(peer).await,
        }
    }

    async fn send_streams(&self, peer: &Arc<Peer>) {
        loop {
            let Ok((local, _)) = self.tcp.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let to = Arc::clone(peer);
            peer.spawn(async move {
                let Some(connection) = to.connection(Traffic::Streams).await else { return };
                if let Ok(stream) = connection.open_bi().await {
                    join(local, stream).await;
                }
            });
        }
    }

    async fn send_packets(&self, peer: &Peer) {
        let (mut buffer, mut number) = (Vec::new(), 0_u32);
        while self.udp.readable().await.is_ok() {
            // Most peers of a large cluster never get a packet.
            buffer.resize(packets::BYTES_MAX + 1, 0);
            let Ok(Some(length)) = self.udp.try_io(Interest::READABLE, || self.read(&mut buffer)) else {
                continue;
            };
            let (Some(packet), Some(connection)) =
                (buffer.get(..length), peer.connection(Traffic::Packets).await)
            else {
                continue;
            };
            number = number.wrapping_add(1);
            for piece in packets::split(number, packet, connection.max_datagram_size().unwrap_or(0)) {
                // A full queue loses packets, as a router's does.
                connection.send_datagram(piece).ok();
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Returns the length of a packet, or `None` for one that must not be sent.
    ///
    /// VXLAN sends with a TTL of 1, which the host's packet filter raises. Without that filter, nothing has
    /// checked the guest's packet. Other hosts would refuse it by its TTL, which the link does not carry.
    fn read(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let (mut slices, mut control) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(i32));
        let message =
            recvmsg::<()>(self.udp.as_raw_fd(), &mut slices, Some(&mut control), MsgFlags::empty())?;
        let is_checked = message.cmsgs()?.any(|it| matches!(it, ControlMessageOwned::Ipv4Ttl(2..)));
        Ok(is_checked.then_some(message.bytes))
    }

    /// Delivers what the peer sends, until the connection ends.
    pub async fn receive(&self, traffic: Traffic, peer: &Peer, connection: &Connection) {
        match traffic {
            Traffic::Streams => self.receive_streams(peer, connection).await,
            Traffic::Packets => self.receive_packets(peer, connection).await,
        }
    }

    async fn receive_streams(&self, peer: &Peer, connection: &Connection) {
        while let Ok(stream) = connection.accept_bi().await {
            let (Some(node), from) = (peer.targets().node, *self.address.ip()) else { continue };
            peer.spawn(async move {
                match call(node, from).await {
                    Ok(local) => join(local, stream).await,
                    Err(error) => tracing::debug!("cannot connect to the node at {node}: {error}"),
                }
            });
        }
    }

    async fn receive_packets(&self, peer: &Peer, connection: &Connection) {
        let mut assembler = Assembler::default();
        while let Ok(piece) = connection.read_datagram().await {
            let port = peer.targets().tunnel_port;
            if let Some((packet, port)) = assembler.push(piece).zip(port) {
                self.udp.send_to(&packet, (Ipv4Addr::LOCALHOST, port)).await.ok();
            }
        }
    }
}

/// Connects from the peer's address, by which the node limits and logs its callers.
async fn call(node: SocketAddr, from: Ipv4Addr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    socket.connect(node).await
}

/// Copies in both directions. If either side breaks, the other one is reset instead of ending normally.
async fn join(mut local: TcpStream, (mut to, from): (SendStream, RecvStream)) {
    local.set_nodelay(true).ok();
    let mut remote = tokio::io::join(from, &mut to);
    let copied =
        tokio::io::copy_bidirectional_with_sizes(&mut local, &mut remote, BUFFER_BYTES, BUFFER_BYTES);
    if copied.await.is_err() {
        local.set_zero_linger().ok();
        to.reset(0_u32.into()).ok();
    }
}
