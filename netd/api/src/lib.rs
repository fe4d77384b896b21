//! The requests of the agent to netd: ensure, remove and list networks and nics, read the traffic of a nic,
//! and learn what other programs have damaged or block.
//!
//! Every request is idempotent. Ensuring something that exists as specified changes nothing; if it differs,
//! it is repaired. Removing something that does not exist succeeds. netd keeps no state of its own; what it
//! lists is read from the kernel.
//!
//! * [`spec`]: specifications of networks and nics
//! * [`request`]: requests and replies
//! * [`routing`]: other hosts, their VMs, services and pool addresses; `parts` splits large updates
//! * `client`: typed calls for the agent
//! * [`linked`]: the addresses that lead to hosts behind NAT
//! * [`listening`]: which sockets of the host listen
#![forbid(unsafe_code)]

mod client;
pub mod linked;
pub mod listening;
mod parts;
pub mod request;
pub mod routing;
pub mod spec;

pub use client::{NetdClient, NetdError};
pub use request::{Connection, Inventory, Obstacle, Problem, ProblemKind, Reply, Request, Traffic};
pub use spec::{NAMES_ADDRESS, NAMES_PORT, NetworkSpec, NicId, NicSpec, PortSpec, Protocol, Subnet};
