//! Why a request has got no response.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use hyper::StatusCode;

/// A failed request. The caller adds the operation, the server, and advice that names its own settings.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server's name cannot be resolved.
    #[error(transparent)]
    Resolve(io::Error),
    /// No address of the server accepts a connection.
    #[error(transparent)]
    Connect(io::Error),
    /// The TLS handshake with this server or proxy has failed.
    #[error("{1}")]
    Tls(String, io::Error),
    /// The filter refuses a server on this host.
    #[error("{0} is an address of this host")]
    Local(IpAddr),
    /// The filter refuses this address for all callers.
    #[error("{0} is a link-local, multicast or metadata address")]
    Forbidden(IpAddr),
    /// The filter allows only direct connections to public addresses.
    #[error("the server has a private address or is behind a proxy")]
    Private,
    /// The filter refuses a URL without TLS.
    #[error("http:// is not allowed for this server")]
    Plain,
    /// The connection to this proxy has failed.
    #[error("cannot connect to the HTTP proxy {0}: {1}")]
    Proxy(String, Box<Self>),
    /// This proxy has refused the request.
    #[error("the HTTP proxy {0} answered {1}")]
    ProxyRefuses(String, StatusCode),
    /// The connection was not open within this time, or the response had not begun.
    #[error("did not answer within {} seconds", .0.as_secs_f32())]
    Late(Duration),
    /// The URL is not valid in a request.
    #[error(transparent)]
    Request(#[from] hyper::http::Error),
    /// The connection has broken, or the response is not HTTP.
    #[error(transparent)]
    Http(#[from] hyper::Error),
}
