//! Queries over UDP and TCP.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_api::Client;
use blixard_util::locks::ignore_poison;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use crate::absent::{self, Absent};
use crate::answer::{Transport, Verdict, answer, failure, says_no_such_name};
use crate::datagram::Datagrams;
use crate::forward::{Forwarder, is_useful, read_message, write_message};
use crate::known::Known;
use crate::outbound::{Admitter, admission};

/// Most queries over UDP that wait for the host's servers: of all guests, and of one.
const WAITING_MAX: (usize, usize) = (2048, 256);
/// Most connections: of all guests, and of one.
const CONNECTIONS_MAX: (usize, usize) = (1024, 32);
/// Time after which an idle connection is closed (RFC 7766 section 6.2.3).
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Longest query over UDP. Queries have a name and few options.
const QUERY_BYTES_MAX: usize = 4096;
/// Most ports that are tried if the system chooses the port.
const PORTS_TRIED_MAX: u32 = 20;
/// Pause after the system could not receive or accept.
const ERROR_PAUSE: Duration = Duration::from_millis(100);
/// Time that the host's servers have for a name which they denied before (RFC 8767 section 5).
const ABSENT_WAIT_MAX: Duration = Duration::from_millis(1800);

/// Answers queries.
#[derive(Debug)]
pub struct Server {
    known: Arc<Known>,
    datagrams: Datagrams,
    connections: TcpListener,
    forwarder: Forwarder,
    admitter: Admitter,
    absent: Mutex<Absent>,
    waiting: Arc<Places>,
    connected: Arc<Places>,
}

impl Server {
    /// Listens at an IPv4 address for UDP and TCP.
    ///
    /// # Errors
    /// Another process listens there, or the system refuses.
    pub async fn listen(address: SocketAddr, known: Arc<Known>, node: Client) -> io::Result<Self> {
        let mut tries = if address.port() == 0 { 1..PORTS_TRIED_MAX } else { 0..0 };
        let (datagrams, connections) = loop {
            let datagrams = Datagrams::new(UdpSocket::bind(address).await?)?;
            match TcpListener::bind(datagrams.local_address()?).await {
                // With port 0 the system chooses one that is free for UDP. It may be in use for TCP.
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && tries.next().is_some() => {}
                connections => break (datagrams, connections?),
            }
        };
        Ok(Self {
            known,
            datagrams,
            connections,
            forwarder: Forwarder::default(),
            admitter: Admitter::new(node),
            absent: Mutex::default(),
            waiting: Places::new(WAITING_MAX),
            connected: Places::new(CONNECTIONS_MAX),
        })
    }

    /// Where it listens.
    ///
    /// # Errors
    /// The system's error.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.datagrams.local_address()
    }

    /// Answers until the future is dropped.
    pub async fn run(self) {
        let server = Arc::new(self);
        tokio::join!(Arc::clone(&server).serve_datagrams(), server.serve_connections());
    }

    async fn serve_datagrams(self: Arc<Self>) {
        let mut buffer = vec![0; QUERY_BYTES_MAX];
        loop {
            let (length, way) = match self.datagrams.receive(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    tracing::warn!("cannot receive a query: {error}");
                    sleep(ERROR_PAUSE).await;
                    continue;
                }
            };
            let query = buffer.get(..length).unwrap_or_default();
            let from = IpAddr::V4(*way.from.ip());
            match self.decide(query, from, Transport::Udp) {
                Verdict::Ignore => {}
                Verdict::Respond(response) => self.send(&response, way).await,
                Verdict::Forward(negative) => {
                    // Without room, the query is dropped. The guest repeats it.
                    let Some(place) = self.waiting.take(from) else { continue };
                    let (server, query) = (Arc::clone(&self), query.to_vec());
                    tokio::spawn(async move {
                        let response = server.forward(&query, from, negative, Transport::Udp).await;
                        drop(place);
                        if let Some(response) = response {
                            server.send(&response, way).await;
                        }
                    });
                }
            }
        }
    }

    async fn send(&self, response: &[u8], way: crate::datagram::Way) {
        if let Err(error) = self.datagrams.send(response, way).await {
            tracing::debug!(to = %way.from, "cannot send a response: {error}");
        }
    }

    async fn serve_connections(self: Arc<Self>) {
        loop {
            let (stream, from) = match self.connections.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!("cannot accept a connection: {error}");
                    sleep(ERROR_PAUSE).await;
                    continue;
                }
            };
            let from = from.ip().to_canonical();
            if !from.is_loopback() && self.known.table().at(from).is_none() {
                continue;
            }
            let Some(place) = self.connected.take(from) else { continue };
            let server = Arc::clone(&self);
            tokio::spawn(async move {
                if let Err(error) = server.serve_connection(stream, from).await {
                    tracing::debug!(%from, "a connection broke: {error}");
                }
                drop(place);
            });
        }
    }

    async fn serve_connection(&self, mut stream: TcpStream, from: IpAddr) -> io::Result<()> {
        stream.set_nodelay(true)?;
        while let Some(query) = timeout(IDLE_MAX, read_message(&mut stream)).await?? {
            let response = match self.decide(&query, from, Transport::Tcp) {
                Verdict::Ignore => None,
                Verdict::Respond(response) => Some(response),
                Verdict::Forward(negative) => self.forward(&query, from, negative, Transport::Tcp).await,
            };
            let Some(response) = response else { return Ok(()) };
            timeout(IDLE_MAX, write_message(&mut stream, &response)).await??;
        }
        Ok(())
    }

    fn decide(&self, query: &[u8], from: IpAddr, transport: Transport) -> Verdict {
        // Random and not a counter, because guests alternate between queries for IPv4 and IPv6.
        let turn = rand::random::<u16>().into();
        answer(&self.known.table(), query, from, transport, turn)
    }

    /// Asks the host's servers. `negative` replaces their response that there is no such name.
    async fn forward(
        &self,
        query: &[u8],
        from: IpAddr,
        negative: Option<Vec<u8>>,
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let question = negative.as_deref().and_then(absent::question);
        let absent = || ignore_poison(self.absent.lock());
        let was_absent = question.as_ref().is_some_and(|question| absent().has(question, Instant::now()));
        let servers = self.known.servers();
        let asking = self.forwarder.ask(&servers, query, transport);
        let response =
            if was_absent { timeout(ABSENT_WAIT_MAX, asking).await.ok().flatten() } else { asking.await };
        match (response.as_deref().filter(|response| is_useful(response)), question) {
            (Some(response), Some(question)) => {
                absent().note(question, says_no_such_name(response), Instant::now());
            }
            (None, _) if was_absent => return negative,
            _ => {}
        }
        match (response, negative) {
            (Some(response), Some(negative)) if says_no_such_name(&response) => Some(negative),
            (Some(response), _) => {
                let needed = self.known.table().at(from).and_then(|vm| admission(vm, &response));
                let Some(needed) = needed else { return Some(response) };
                // The guest would remember addresses that it cannot reach.
                if self.admitter.admit(&needed).await { Some(response) } else { failure(query) }
            }
            // On a host without name servers, only the names of VMs exist.
            (None, Some(own)) if servers.is_empty() => Some(own),
            (None, _) => failure(query),
        }
    }
}

/// Limits how many queries or connections there are at a time: in total, and of one guest.
#[derive(Debug)]
struct Places {
    taken: Mutex<(usize, HashMap<IpAddr, usize>)>,
    most: (usize, usize),
}

/// One of these queries or connections. Dropping it makes room for another one.
struct Place {
    places: Arc<Places>,
    of: IpAddr,
}

impl Places {
    fn new(most: (usize, usize)) -> Arc<Self> {
        Arc::new(Self { taken: Mutex::default(), most })
    }

    fn take(self: &Arc<Self>, of: IpAddr) -> Option<Place> {
        let mut taken = ignore_poison(self.taken.lock());
        let (all, own) = (taken.0, taken.1.get(&of).copied().unwrap_or(0));
        if all >= self.most.0 || own >= self.most.1 {
            return None;
        }
        taken.0 = all + 1;
        taken.1.insert(of, own + 1);
        Some(Place { places: Arc::clone(self), of })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = ignore_poison(self.places.taken.lock());
        taken.0 = taken.0.saturating_sub(1);
        match taken.1.get_mut(&self.of) {
            Some(own) if *own > 1 => *own -= 1,
            _ => drop(taken.1.remove(&self.of)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_guest_cannot_use_up_all_connections() {
        let places = Places::new((3, 2));
        let [a, b]: [IpAddr; 2] = ["10.0.0.1", "10.0.0.2"].map(|address| address.parse().unwrap());
        let first = places.take(a).unwrap();
        let second = places.take(a).unwrap();
        assert!(places.take(a).is_none());
        let third = places.take(b).unwrap();
        assert!(places.take(b).is_none(), "all are taken");
        drop(first);
        assert!(places.take(a).is_some());
        drop((second, third));
        assert_eq!(*places.taken.lock().unwrap(), (0, HashMap::new()));
    }
}
