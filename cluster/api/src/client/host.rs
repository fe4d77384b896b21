//! The address of a node, and connections to it.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, DuplexStream};
use tokio::net::{TcpStream, UnixStream};

use crate::docker_socket::Greeting;
use crate::token::Access;

/// The address that is used when the user names none.
pub const DEFAULT_HOST: &str = "unix:///run/blixard/node.sock";
/// Longest time to connect.
const CONNECT_TIME: Duration = Duration::from_secs(10);

/// Address of a node: `unix:///PATH` (or the bare absolute path), `https://HOST:PORT` with a
/// token, or `http://HOST:PORT`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Host {
    /// A Unix socket.
    Unix(PathBuf),
    /// Plain HTTP over TCP: `host:port`.
    Http(String),
    /// HTTP over TLS: `host:port`, and the token that authenticates both sides.
    Https(String, Option<Box<Access>>),
    /// The node of this process.
    InProcess(Dialer),
    /// The node of this host, in the name of a VM that has Docker's socket.
    ForVm(Box<Greeting>),
}

/// Opens connections to a server in this process.
#[derive(Clone)]
pub struct Dialer(pub Arc<dyn Fn() -> DuplexStream + Send + Sync>);

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dialer")
    }
}

impl PartialEq for Dialer {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Dialer {}

/// The text is not the address of a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not the address of a node: use unix:///PATH, https://HOST:PORT or http://HOST:PORT")]
pub struct NotAHost {
    /// The text, cut to 200 characters.
    pub text: String,
}

impl FromStr for Host {
    type Err = NotAHost;

    fn from_str(text: &str) -> Result<Self, NotAHost> {
        let wrong = || NotAHost { text: text.chars().take(200).collect() };
        let path = text.trim_prefix("unix://");
        if path.starts_with('/') {
            return Ok(Self::Unix(path.into()));
        }
        let (encrypted, authority) = match (text.strip_prefix("http://"), text.strip_prefix("https://")) {
            (Some(authority), _) => (false, authority),
            (None, Some(authority)) => (true, authority),
            (None, None) => return Err(wrong()),
        };
        let authority = authority.trim_suffix('/');
        let (name, port) = authority.rsplit_once(':').ok_or_else(wrong)?;
        let name_ok =
            !name.is_empty() && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-.:[]_".contains(&b));
        if !name_ok || port.parse::<u16>().is_err() {
            return Err(wrong());
        }
        Ok(if encrypted { Self::Https(authority.into(), None) } else { Self::Http(authority.into()) })
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::InProcess(_) => f.write_str("its own routes"),
            Self::ForVm(_) => f.write_str("the host of this VM"),
            Self::Http(authority) => write!(f, "http://{authority}"),
            Self::Https(authority, _) => write!(f, "https://{authority}"),
        }
    }
}

impl Host {
    /// Value of the `Host` header.
    pub(super) fn authority(&self) -> &str {
        match self {
            Self::Unix(_) | Self::InProcess(_) | Self::ForVm(_) => "localhost",
            Self::Http(authority) | Self::Https(authority, _) => authority,
        }
    }

    /// Adds a token to an `https://` address. Other addresses stay as they are.
    #[must_use]
    pub fn with_access(self, access: Access) -> Self {
        match self {
            Self::Https(authority, _) => Self::Https(authority, Some(Box::new(access))),
            other => other,
        }
    }

    /// The secret to send. It never passes a network without TLS.
    pub(super) fn bearer(&self) -> Option<&str> {
        match self {
            Self::Https(_, Some(access)) => Some(&access.secret),
            Self::ForVm(vm) => Some(&vm.token),
            _ => None,
        }
    }

    pub(super) async fn connect(&self) -> io::Result<Box<dyn Connection>> {
        let connected = tokio::time::timeout(CONNECT_TIME, async {
            match self {
                Self::InProcess(Dialer(dial)) => Ok::<Box<dyn Connection>, _>(Box::new(dial())),
                Self::Unix(path) => Ok(Box::new(UnixStream::connect(path).await?) as _),
                Self::ForVm(vm) => Ok(Box::new(UnixStream::connect(&vm.node).await?) as _),
                Self::Http(authority) => {
                    let stream = TcpStream::connect(authority).await?;
                    stream.set_nodelay(true)?;
                    Ok(Box::new(stream) as _)
                }
                Self::Https(authority, access) => {
                    let missing = || io::Error::new(io::ErrorKind::PermissionDenied, "a token is needed");
                    let access = access.as_ref().ok_or_else(missing)?;
                    let stream = TcpStream::connect(authority).await?;
                    stream.set_nodelay(true)?;
                    Ok(Box::new(super::tls::connect(stream, access).await?) as _)
                }
            }
        });
        connected.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Returns what the user can do about this connection error.
    pub(super) fn advice(&self, error: &io::Error) -> String {
        let start = "start it: `sudo systemctl start blixard-node` where Blixard is installed (`journalctl -u blixard-node` shows why it \
                     ended), else `sudo blixard dev`; or name another node with --host or BLIXARD_HOST";
        match (self, error.kind()) {
            (Self::Unix(_), io::ErrorKind::NotFound) => {
                format!(
                    "there is no such socket. If the path is right, the node does not run: {start}"
                )
            }
            (Self::Unix(_), io::ErrorKind::ConnectionRefused) => {
                format!("no process listens on the socket, so the node has ended: {start}")
            }
            (Self::Unix(path), io::ErrorKind::PermissionDenied) => format!(
                "your user may not use the socket: run with sudo, or join the group that `ls -lL {}` shows",
                path.display()
            ),
            (Self::Https(..), io::ErrorKind::PermissionDenied) => {
                "set BLIXARD_TOKEN to an API token: `blixard token create` on a node creates one"
                    .into()
            }
            (Self::Https(..), io::ErrorKind::InvalidData) => {
                "the server does not belong to the cluster that the token is for: check the address and the token"
                    .into()
            }
            (Self::Http(_) | Self::Https(..), io::ErrorKind::ConnectionRefused) => {
                format!("no process listens on this port. If the port is right, {start}")
            }
            (_, io::ErrorKind::TimedOut) => {
                format!(
                    "no connection within {} s: check whether the node is overloaded or behind a firewall",
                    CONNECT_TIME.as_secs()
                )
            }
            _ => format!("check the address; {start}"),
        }
    }
}

/// A connected stream of any kind.
pub(super) trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sockets_and_plain_http_urls_are_valid_hosts() {
        assert_eq!("/run/x.sock".parse(), Ok(Host::Unix("/run/x.sock".into())));
        assert_eq!("unix:///run/x.sock".parse(), Ok(Host::Unix("/run/x.sock".into())));
        assert_eq!("http://[::1]:8080/".parse(), Ok(Host::Http("[::1]:8080".into())));
        assert_eq!("https://192.0.2.1:7440".parse(), Ok(Host::Https("192.0.2.1:7440".into(), None)));
        for wrong in [
            "",
            "x.sock",
            "unix://x",
            "ftp://a:1",
            "https://a",
            "http://a",
            "http://:1",
            "http://a:b",
            "http://a b:1",
        ] {
            assert!(wrong.parse::<Host>().is_err(), "{wrong}");
        }
        assert_eq!(DEFAULT_HOST.parse::<Host>().unwrap().to_string(), DEFAULT_HOST);
    }
}
