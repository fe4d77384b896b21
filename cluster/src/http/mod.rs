//! HTTP in front of the [services](crate::operations).
//!
//! * `serve`, `port`: sockets and the TLS port; `connection_limits`, `write_timeout`: their limits
//! * `rest`, `routes`, `undeclared`: the router for users, which follows from the declared endpoints
//! * `adapter`: turns a request into the call of an operation, with `options`, `query`, `body` and `respond`
//! * `raw_stream`, `websocket`: connections that become streams
//! * `internal`: the routes for other members; `in_process`: the connections of rollouts to the routes
//! * `names`, `metrics`, `probes`: the routes for the name server, Prometheus and load balancers
//! * `for_vms`: the socket of the gateway that serves Docker's API to VMs
//! * `finish`, `observed`, `request_log`: the id, metrics, span and log line of each request

mod adapter;
mod body;
mod connection_limits;
mod finish;
pub(crate) mod for_vms;
pub(crate) mod in_process;
pub(crate) mod internal;
pub(crate) mod metrics;
pub(crate) mod names;
mod observed;
mod options;
pub(crate) mod port;
pub(crate) mod probes;
mod query;
mod raw_stream;
mod request_log;
mod respond;
mod rest;
mod routes;
pub(crate) mod serve;
mod undeclared;
mod websocket;
mod write_timeout;

pub(crate) use self::finish::refused;
pub use self::rest::router;

/// Whether requests have this action as their own.
pub(crate) fn has_endpoint(action: blixard_api::action::Action) -> bool {
    routes::all().flat_map(|route| route.entries).any(|entry| entry.declaration.action == action)
}
