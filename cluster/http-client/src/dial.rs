//! Connects to a host with several addresses (RFC 8305, "Happy Eyeballs").

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// After this time without a connection, the next address is tried as well.
const STAGGER: Duration = Duration::from_millis(300);

/// Returns the first connection that succeeds, and its address. `time` is the limit for each address.
pub(crate) async fn dial(addresses: &[SocketAddr], time: Duration) -> io::Result<(TcpStream, SocketAddr)> {
    let mut waiting = alternate(addresses).into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::Error::other("its name has no address");
    loop {
        attempts.extend(waiting.next().map(|address| attempt(address, time)));
        match timeout(STAGGER, attempts.next()).await {
            Ok(Some(Ok(connected))) => return Ok(connected),
            Ok(Some(Err(error))) => failure = error,
            Ok(None) => return Err(failure),
            Err(_) => {}
        }
    }
}

async fn attempt(address: SocketAddr, time: Duration) -> io::Result<(TcpStream, SocketAddr)> {
    let connected = timeout(time, TcpStream::connect(address)).await;
    let tcp = connected.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "it does not answer"))??;
    tcp.set_nodelay(true)?;
    Ok((tcp, address))
}

/// Lets IPv6 and IPv4 take turns, because often one of them does not work at all.
fn alternate(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let is_first_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) =
        addresses.iter().copied().partition(|address| address.is_ipv6() == is_first_v6);
    let turns = (0..addresses.len()).flat_map(|turn| [first.get(turn), second.get(turn)]);
    turns.flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use tokio::net::{TcpListener, TcpSocket};

    use super::*;

    #[tokio::test]
    async fn addresses_that_do_not_answer_delay_a_connection_only_briefly() {
        // The system drops further attempts to connect once a listener's queue is full.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let full = socket.listen(0).unwrap();
        let silent = full.local_addr().unwrap();
        let _queued = TcpStream::connect(silent).await.unwrap();
        let open = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = (open.local_addr().unwrap(), open);

        let started = Instant::now();
        let (_, address) = dial(&[silent, silent, open.0], Duration::from_secs(8)).await.unwrap();
        assert_eq!(address, open.0);
        assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    }

    #[test]
    fn connection_attempts_alternate_between_ipv6_and_ipv4() {
        let addresses = |text: &str| -> Vec<SocketAddr> {
            text.split(' ').map(|ip| SocketAddr::new(ip.parse().unwrap(), 443)).collect()
        };
        for (found, order) in [
            ("::a ::b ::c 192.0.2.1 192.0.2.2", "::a 192.0.2.1 ::b 192.0.2.2 ::c"),
            ("192.0.2.1 192.0.2.2 ::a", "192.0.2.1 ::a 192.0.2.2"),
            ("::a", "::a"),
        ] {
            assert_eq!(alternate(&addresses(found)), addresses(order));
        }
    }
}
