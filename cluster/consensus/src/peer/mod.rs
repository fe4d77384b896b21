//! Connections to other members: frames over mutually authenticated TLS.
//!
//! * [`frame`]: length-prefixed frames with a limited size
//! * `lane`: append requests in order, with many in flight
//! * [`call`]: questions with answers in any order, with many in flight on one connection
//! * [`snapshot`]: sends a snapshot, record by record
//! * [`links`]: the directory that members behind NAT need to connect
//! * `pace`: limits how often the leader sends to a learner
//! * `priority`: puts heartbeats and log entries before other packets
//! * `client`: sends openraft's requests
//! * [`server`]: serves the connections of other members
//!
//! To each member there is at most one connection for replication, one for heartbeats, one for questions, one
//! while a snapshot or content is sent, one for each request of a user that is passed on, and a few for each
//! move.

pub mod call;
mod client;
pub mod frame;
mod lane;
pub mod links;
mod pace;
mod priority;
pub mod server;
pub mod snapshot;

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use blixard_link_api::Directory;
use blixard_util::locks::ignore_poison;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::metrics::RaftServerMetrics;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use self::call::Caller;
use super::Consensus;
use super::replica::Replica;
use crate::auth::protocols::GREETED_PEER;
use crate::auth::tls::{CONNECT_MAX, Tls};
use crate::auth::vouch::PeerCertificate;
use crate::state::NodeId;
use crate::types::Types;
use crate::watch;

/// An authenticated connection to another member.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin + Any {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for S {}

/// A new connection.
pub struct Connected {
    /// The connection.
    pub stream: Box<dyn Stream>,
    /// Whether the other end accepts a greeting. Older programs do not.
    pub greeted: bool,
    /// The content of the other end's certificate, and the name of its cluster; `None` where there are
    /// no certificates.
    pub certificate: Option<(PeerCertificate, String)>,
}

impl Connected {
    /// Sends the incarnation of the cluster to which this node belongs; 0 when it does not belong to one yet.
    pub(super) async fn greet(mut self, incarnation: u64) -> io::Result<Box<dyn Stream>> {
        if self.greeted {
            frame::write(&mut self.stream, frame::Kind::Greeting, incarnation, &[]).await?;
        }
        Ok(self.stream)
    }
}

/// Makes connections to other members.
pub trait Connect: Send + Sync {
    /// Connects to this node at this address.
    fn connect(&self, node: NodeId, address: SocketAddr) -> BoxFuture<'_, io::Result<Connected>>;
}

impl Connect for Tls {
    fn connect(&self, node: NodeId, address: SocketAddr) -> BoxFuture<'_, io::Result<Connected>> {
        let connecting = self.connect(node, address);
        async {
            let stream = connecting.await?;
            let (_, session) = stream.get_ref();
            let greeted = session.alpn_protocol() == Some(GREETED_PEER);
            let certificate = session.peer_certificates().and_then(|chain| chain.first());
            let certificate = certificate.ok_or_else(|| refused("it shows no certificate".into()))?;
            let cluster = self.identity().cluster;
            let certificate =
                PeerCertificate::read(certificate, &cluster).map_err(|error| refused(error.to_string()))?;
            Ok(Connected { stream: Box::new(stream), greeted, certificate: Some((certificate, cluster)) })
        }
        .boxed()
    }
}

fn refused(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

/// Connects to other members.
#[derive(Clone)]
pub struct Dialer {
    replica: Arc<Replica>,
    connector: Option<Arc<dyn Connect>>,
}

/// Connections to other members: makes new ones, and shares those for questions. Clones share them, too.
#[derive(Clone)]
pub struct Peers {
    node: NodeId,
    dialer: Dialer,
    callers: Arc<Mutex<BTreeMap<NodeId, Arc<Caller>>>>,
    roles: pace::Roles,
}

impl Dialer {
    /// The address that a member has announced, or else `known`, its address in the Raft membership.
    fn address(&self, node: NodeId, known: Option<&str>) -> io::Result<SocketAddr> {
        let said = self.replica.state().node(node).and_then(|record| record.contact());
        said.or_else(|| known?.parse().ok()).ok_or_else(|| {
            let text = format!("the address of node {node} is not known");
            io::Error::new(io::ErrorKind::AddrNotAvailable, text)
        })
    }

    async fn connect(&self, node: NodeId, known: Option<&str>) -> io::Result<Box<dyn Stream>> {
        let connected = self.verified(node, self.address(node, known)?, known.is_some()).await?;
        let incarnation = self.replica.state().incarnation();
        connected.greet(incarnation).await
    }

    /// Connects for heartbeats, questions or log entries.
    async fn connect_with_priority(&self, node: NodeId, known: Option<&str>) -> io::Result<Box<dyn Stream>> {
        self.connect(node, known).await.inspect(|stream| priority::raise(&**stream))
    }

    /// Connects, and checks the key of the other end. With `may_leave`, the state need not have the node.
    async fn verified(&self, node: NodeId, address: SocketAddr, may_leave: bool) -> io::Result<Connected> {
        let connector = self.connector.as_ref().ok_or_else(|| {
            io::Error::new(io::ErrorKind::NotConnected, "this node has no keys to connect to other nodes")
        })?;
        let connected = connector.connect(node, address).await?;
        let state = self.replica.state();
        // A removed node still has the authority's key, and can create a certificate for any
        // member with it.
        let vouches = super::upgrade::levels::knows_keys(&state);
        let is_known =
            |(certificate, cluster): &(PeerCertificate, String)| certificate.is_known(&state, cluster, true);
        // A removed voter no longer has a known key, but is needed until others vote in its place.
        let leaves = may_leave && state.node(node).is_none();
        if vouches && !leaves && !connected.certificate.as_ref().is_none_or(is_known) {
            return Err(refused(format!(
                "the node at this address shows a key that node {node} has not announced"
            )));
        }
        Ok(connected)
    }

    fn knows(&self, node: NodeId) -> bool {
        self.replica.state().node(node).is_some()
    }
}

impl Peers {
    /// Connects `node` with `connector` to the members that the replica contains. Without keys there is none.
    pub fn new(node: NodeId, replica: Arc<Replica>, connector: Option<Arc<dyn Connect>>) -> Self {
        Self { node, dialer: Dialer { replica, connector }, callers: Arc::default(), roles: Arc::default() }
    }

    /// Tells where to look up which members vote.
    pub(super) fn follow_roles(&self, metrics: watch::Receiver<RaftServerMetrics<Types>>) {
        self.roles.get_or_init(|| metrics);
    }

    /// This node.
    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the caller for questions to a member. `known` is its address in the Raft membership.
    pub fn caller(&self, node: NodeId, known: Option<&str>) -> Arc<Caller> {
        let mut callers = ignore_poison(self.callers.lock());
        // Members leave for good, so drop the callers of those that have left, unless they are still in use.
        if !callers.contains_key(&node) {
            callers.retain(|other, caller| Arc::strong_count(caller) > 1 || self.dialer.knows(*other));
        }
        let caller = callers.entry(node).or_insert_with(|| Arc::new(Caller::new(self.dialer.clone(), node)));
        if let Some(address) = known {
            caller.note_address(address);
        }
        Arc::clone(caller)
    }
}

impl Consensus {
    /// Opens a connection for HTTP/1.1 to another member, for requests of users about VMs there.
    ///
    /// # Errors
    /// The member cannot be reached.
    pub async fn requests_to(&self, node: NodeId) -> io::Result<Box<dyn Stream>> {
        let mut stream = self.peers.dialer.connect(node, None).await?;
        frame::write(&mut stream, frame::Kind::Requests, 0, &[]).await?;
        Ok(stream)
    }

    /// Asks a member for the directory of links, and for the revision that it is from.
    ///
    /// This node's state may be old, so neither its address of the member nor its incarnation is used.
    pub async fn ask_for_links(&self, node: NodeId, address: SocketAddr) -> io::Result<(u64, Directory)> {
        let mut stream = self.peers.dialer.verified(node, address, true).await?.greet(0).await?;
        frame::write(&mut stream, frame::Kind::Call, 1, &serde_json::to_vec(&call::Question::Links)?).await?;
        let answer = tokio::time::timeout(CONNECT_MAX, frame::read(&mut stream)).await??;
        stream.shutdown().await.ok();
        Ok(serde_json::from_slice(&answer.ok_or(io::ErrorKind::UnexpectedEof)?.content)?)
    }

    /// Opens a connection to another member. The first frame says what it is for.
    pub async fn connect_to(&self, node: NodeId) -> io::Result<Box<dyn Stream>> {
        self.peers.dialer.connect(node, None).await
    }
}

/// Like [`Consensus::requests_to`], for a node that cannot read its state.
pub async fn requests_without_state(
    connector: &dyn Connect,
    node: NodeId,
    address: SocketAddr,
) -> io::Result<Box<dyn Stream>> {
    let mut stream = connector.connect(node, address).await?.greet(0).await?;
    frame::write(&mut stream, frame::Kind::Requests, 0, &[]).await?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    use super::*;
    use crate::auth::authority::begin;
    use crate::auth::identity::Keys;
    use crate::auth::testing::{announce, keys};
    use crate::clock::Clock;
    use crate::state::testing::Cluster;

    /// A server with these keys.
    struct Shows(Keys);

    impl Connect for Shows {
        fn connect(&self, _: NodeId, _: SocketAddr) -> BoxFuture<'_, io::Result<Connected>> {
            let der = CertificateDer::from_pem_slice(self.0.certificate_pem.as_bytes()).unwrap();
            let certificate = Some((PeerCertificate::read(&der, "c").unwrap(), "c".to_owned()));
            let stream = Box::new(tokio::io::duplex(1).0);
            async move { Ok(Connected { stream, greeted: false, certificate }) }.boxed()
        }
    }

    #[tokio::test]
    async fn a_valid_certificate_alone_does_not_authenticate_a_member() {
        let trust = begin("c", 1).unwrap();
        let first = keys(&trust, NodeId(1), None);
        let mut cluster = Cluster::new(16);
        cluster.run(announce(&first)).unwrap();
        let replica = Arc::new(Replica::new(cluster.state, Clock::default()));
        let connects = async |shows: Keys| {
            let connector = Some(Arc::new(Shows(shows)) as Arc<dyn Connect>);
            let dialer = Dialer { replica: Arc::clone(&replica), connector };
            dialer.connect(NodeId(1), Some("192.0.2.1:7440")).await.map(drop).map_err(|error| error.kind())
        };
        assert_eq!(connects(keys(&trust, NodeId(1), None)).await, Err(io::ErrorKind::PermissionDenied));
        assert_eq!(
            connects(keys(&trust, NodeId(1), Some(&first))).await,
            Ok(()),
            "a renewal not applied yet"
        );
        assert_eq!(connects(first).await, Ok(()));
        // A voter whose record is gone, and one that the membership does not have.
        let connector = Some(Arc::new(Shows(keys(&trust, NodeId(0), None))) as Arc<dyn Connect>);
        let dialer = Dialer { replica: Arc::clone(&replica), connector };
        assert!(dialer.connect(NodeId(0), Some("192.0.2.1:7440")).await.is_ok());
        assert!(dialer.connect(NodeId(0), None).await.is_err());
    }

    #[tokio::test]
    async fn a_removed_voter_is_reached_even_if_it_was_first_asked_before_its_address_was_known() {
        let trust = begin("c", 1).unwrap();
        let replica = Arc::new(Replica::new(Cluster::new(16).state, Clock::default()));
        let peers = Peers::new(NodeId(1), replica, Some(Arc::new(Shows(keys(&trust, NodeId(0), None)))));
        let has_connected = async |known| {
            let (caller, question) = (peers.caller(NodeId(0), known), call::Question::GiveUp(NodeId(1)));
            let answer = caller.ask::<()>(&question, std::time::Duration::from_millis(200)).await;
            // The server of this test answers nothing.
            answer.unwrap_err().kind() != io::ErrorKind::NotConnected
        };
        assert!(!has_connected(None).await);
        assert!(has_connected(Some("192.0.2.1:7440")).await);
    }
}
