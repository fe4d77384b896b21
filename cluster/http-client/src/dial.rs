//! Connects to a host with several addresses (RFC 8305, "Happy Eyeballs").

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Longest wait for one address.
const CONNECT_TIME: Duration = Duration::from_secs(8);
/// After this time without a connection, the next address is tried as well.
const STAGGER: Duration = Duration::from_millis(300);

/// Returns the first connection that succeeds, and its address.
pub(crate) async fn dial(addresses: &[SocketAddr]) -> io::Result<(TcpStream, SocketAddr)> {
    let mut waiting = alternate(addresses).into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::Error::other("its name has no address");
    loop {
        attempts.extend(waiting.next().map(attempt));
        match timeout(STAGGER, attempts.next()).await {
            Ok(Some(Ok(connected))) => return Ok(connected),
            Ok(Some(Err(error))) => failure = error,
            Ok(None) => return Err(failure),
            Err(_) => {}
        }
    }
}

async fn attempt(address: SocketAddr) -> io::Result<(TcpStream, SocketAddr)> {
    let connected = timeout(CONNECT_TIME, TcpStream::connect(address)).await;
    let tcp = connected.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "it does not answer"))??;
    Ok((tcp, address))
}

/// Lets IPv6 and IPv4 take turns, because often one of them does not work at all.
pub(crate) fn alternate(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let is_first_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) =
        addresses.iter().copied().partition(|address| address.is_ipv6() == is_first_v6);
    let turns = (0..addresses.len()).flat_map(|turn| [first.get(turn), second.get(turn)]);
    turns.flatten().copied().collect()
}
