//! Typed calls for the agent. Each call opens its own connection, because netd may have been restarted in
//! between.

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_ipc::IpcError;
use blixard_vmm_api::outbound::Admission;

use crate::request::{
    Connection, DAMAGE_WAIT_MAX, Inventory, Obstacle, Problem, ROUTE_TIME_MAX, Reply, Request, Traffic,
};
use crate::routing::{RoutingStatus, RoutingUpdate};
use crate::spec::{NetworkSpec, NicId, NicSpec};

/// Longest time a call may take.
const CALL_TIME_MAX: Duration = Duration::from_secs(10);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum NetdError {
    /// netd cannot be reached.
    #[error("netd cannot be reached")]
    Unreachable(#[source] IpcError),
    /// netd refused.
    #[error("netd refused the request")]
    Refused(#[source] Problem),
    /// netd sent a reply that does not fit the request.
    #[error("netd sent a reply that does not fit the request")]
    Confused,
}

/// Where netd listens.
#[derive(Debug, Clone)]
pub struct NetdClient {
    socket: PathBuf,
}

impl NetdClient {
    /// A client of the netd that listens at `socket`.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: socket.into() }
    }

    /// See [`Request::EnsureNetwork`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn ensure_network(&self, spec: &NetworkSpec) -> Result<(), NetdError> {
        self.done(&Request::EnsureNetwork(spec.clone()))
    }

    /// See [`Request::RemoveNetwork`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn remove_network(&self, name: &str) -> Result<(), NetdError> {
        self.done(&Request::RemoveNetwork { name: name.into() })
    }

    /// Creates or repairs a nic and opens its TAP. See [`Request::EnsureNic`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn open_nic(&self, spec: &NicSpec) -> Result<OwnedFd, NetdError> {
        match self.call(&Request::EnsureNic { spec: spec.clone(), open: true })? {
            (Reply::Tap, descriptors) => descriptors.into_iter().next().ok_or(NetdError::Confused),
            _ => Err(NetdError::Confused),
        }
    }

    /// Creates or repairs a nic whose TAP is open elsewhere. See [`Request::EnsureNic`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn ensure_nic(&self, spec: &NicSpec) -> Result<(), NetdError> {
        self.done(&Request::EnsureNic { spec: spec.clone(), open: false })
    }

    /// See [`Request::Admit`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn admit(&self, admission: Admission) -> Result<(), NetdError> {
        self.done(&Request::Admit(admission))
    }

    /// See [`Request::RemoveNic`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn remove_nic(&self, id: &NicId) -> Result<(), NetdError> {
        self.done(&Request::RemoveNic { id: id.clone() })
    }

    /// See [`Request::Traffic`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn traffic(&self, id: &NicId) -> Result<Traffic, NetdError> {
        match self.call(&Request::Traffic { id: id.clone() })? {
            (Reply::Traffic(traffic), _) => Ok(traffic),
            _ => Err(NetdError::Confused),
        }
    }

    /// See [`Request::List`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn list(&self) -> Result<Inventory, NetdError> {
        match self.call(&Request::List)? {
            (Reply::Inventory(inventory), _) => Ok(inventory),
            _ => Err(NetdError::Confused),
        }
    }

    /// Waits for damage and returns the current mark. See [`Request::AwaitDamage`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn await_damage(&self, seen: Option<u64>) -> Result<u64, NetdError> {
        match self.call_within(&Request::AwaitDamage { seen }, DAMAGE_WAIT_MAX + CALL_TIME_MAX)? {
            (Reply::Damage { mark }, _) => Ok(mark),
            _ => Err(NetdError::Confused),
        }
    }

    /// See [`Request::Obstacles`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn obstacles(&self) -> Result<Vec<Obstacle>, NetdError> {
        match self.call(&Request::Obstacles)? {
            (Reply::Obstacles(obstacles), _) => Ok(obstacles),
            _ => Err(NetdError::Confused),
        }
    }

    /// See [`Request::Route`]. The update may have any size.
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn route(&self, update: RoutingUpdate) -> Result<RoutingStatus, NetdError> {
        update.send(|part| match self.call_within(&Request::Route(part), ROUTE_TIME_MAX)? {
            (Reply::Routing(status), _) => Ok(status),
            _ => Err(NetdError::Confused),
        })
    }

    /// See [`Request::ExportConnections`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn export_connections(&self, addresses: &[IpAddr]) -> Result<Vec<Connection>, NetdError> {
        match self.call(&Request::ExportConnections { addresses: addresses.to_vec() })? {
            (Reply::Connections(connections), _) => Ok(connections),
            _ => Err(NetdError::Confused),
        }
    }

    /// See [`Request::ImportConnections`].
    ///
    /// # Errors
    /// See [`NetdError`].
    pub fn import_connections(
        &self,
        addresses: &[IpAddr],
        connections: Vec<Connection>,
    ) -> Result<(), NetdError> {
        self.done(&Request::ImportConnections { addresses: addresses.to_vec(), connections })
    }

    fn done(&self, request: &Request) -> Result<(), NetdError> {
        match self.call(request)? {
            (Reply::Done, _) => Ok(()),
            _ => Err(NetdError::Confused),
        }
    }

    fn call(&self, request: &Request) -> Result<(Reply, Vec<OwnedFd>), NetdError> {
        self.call_within(request, CALL_TIME_MAX)
    }

    fn call_within(&self, request: &Request, limit: Duration) -> Result<(Reply, Vec<OwnedFd>), NetdError> {
        let connection = blixard_ipc::Connection::connect(&self.socket).map_err(NetdError::Unreachable)?;
        let deadline = Instant::now() + limit;
        match connection.call(request, &[], deadline).map_err(NetdError::Unreachable)? {
            (Reply::Refused(problem), _) => Err(NetdError::Refused(problem)),
            answer => Ok(answer),
        }
    }
}
