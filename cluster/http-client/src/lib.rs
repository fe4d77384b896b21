//! The client for HTTP servers outside the cluster: registries, hooks and collectors of traces.
//!
//! [`Client::send`] is for URLs that an operator has chosen. [`Client::send_within`] filters addresses, for
//! URLs that a user or a server has chosen. Each request has its own connection, so each one is filtered.
//! [`Pool`] keeps connections open, for many requests to a server that an operator has chosen.
//!
//! hyper-util only selects the proxy. Its connector does not pass literal addresses to the resolver, where a
//! filter would be, and its tunnel does not report the status with which a proxy refuses.
#![forbid(unsafe_code)]

mod address;
mod client;
pub mod collector;
mod dial;
mod error;
mod exchange;
mod lookup;
mod pool;
pub mod proxy;
pub mod trust;
mod url;

pub use client::{Client, Options, Reach};
pub use error::Error;
pub use exchange::{Body, Stream, retry_after};
pub use pool::Pool;
pub use url::{Url, UrlError};
