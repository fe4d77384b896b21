//! Sends probes to another node. TCP shows faulty checksum offload, which lets pings pass. The packet filter
//! makes its segments fit the tunnel, so only datagrams have the full size that guests may send.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{Instant, sleep, timeout_at};

/// Longest time of a probe.
pub const PROBE_MAX: Duration = Duration::from_secs(3);
/// Several segments, so that segmentation offload takes part.
pub const STREAM_BYTES: usize = 8192;
/// With the headers of IPv4 and UDP, this makes 1500 bytes.
pub const LARGE_BYTES: usize = 1472;
/// Time after which datagrams are sent again.
const REPEAT: Duration = Duration::from_millis(250);

/// The result of a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Works,
    /// TCP works, but datagrams of the full size do not return.
    OnlyTcp,
    /// TCP does not work.
    Fails,
    /// The other host has answered, but its node has not.
    Refused,
}

/// The way to the probe port of another node.
#[derive(Debug, Clone, Copy)]
pub struct Path {
    /// Without it, a probe would take the default route while that of the tunnel is missing.
    pub device: &'static str,
    pub from: Ipv4Addr,
    pub to: SocketAddrV4,
}

impl Path {
    pub async fn probe(self) -> Outcome {
        let deadline = Instant::now() + PROBE_MAX;
        let refusals = [ErrorKind::ConnectionRefused, ErrorKind::ConnectionReset, ErrorKind::UnexpectedEof];
        match timeout_at(deadline, self.stream()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) if refusals.contains(&error.kind()) => return Outcome::Refused,
            _ => return Outcome::Fails,
        }
        let returned = timeout_at(deadline, self.large_datagram()).await;
        if matches!(returned, Ok(Ok(()))) { Outcome::Works } else { Outcome::OnlyTcp }
    }

    /// Sends small and large datagrams until `work` ends.
    pub async fn sending<T>(self, work: impl Future<Output = T>) -> io::Result<T> {
        Ok(self.repeat(&self.udp().await?, work).await)
    }

    async fn stream(self) -> io::Result<()> {
        let socket = TcpSocket::new_v4()?;
        socket.bind_device(Some(self.device.as_bytes()))?;
        socket.bind((self.from, 0).into())?;
        let mut stream = socket.connect(self.to.into()).await?;
        let mut bytes = vec![b'p'; STREAM_BYTES];
        stream.write_all(&bytes).await?;
        stream.read_exact(&mut bytes).await.map(drop)
    }

    async fn large_datagram(self) -> io::Result<()> {
        let socket = self.udp().await?;
        let returned = async {
            let mut buffer = vec![0; LARGE_BYTES];
            while socket.recv(&mut buffer).await? < LARGE_BYTES {}
            Ok(())
        };
        self.repeat(&socket, returned).await
    }

    async fn udp(self) -> io::Result<UdpSocket> {
        let socket = UdpSocket::bind((self.from, 0)).await?;
        socket.bind_device(Some(self.device.as_bytes()))?;
        Ok(socket)
    }

    async fn repeat<T>(self, socket: &UdpSocket, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            // A datagram that cannot be sent counts as lost.
            socket.send_to(b"p", self.to).await.ok();
            socket.send_to(&[b'p'; LARGE_BYTES], self.to).await.ok();
            tokio::select! {
                result = &mut work => return result,
                () = sleep(REPEAT) => {}
            }
        }
    }
}
