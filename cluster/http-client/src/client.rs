//! Opens connections to registries: finds their addresses, refuses the forbidden ones, and adds TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use rustls::AlertDescription;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};

use crate::Settings;
use crate::address::{is_allowed, is_loopback};
use crate::dial::dial;
use crate::error::{Kind, RegistryError, Retry};
use crate::lookup::Lookups;
use crate::proxy::{Proxies, Proxy};
use crate::trust::{KEY_TYPES, Trust, unsupported_algorithm};
use crate::url::Url;

/// Which connections are possible.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reach {
    /// Connections to this host itself.
    pub local: bool,
    /// Connections to any other host without TLS.
    pub plain: bool,
}

pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(crate) struct Connection {
    pub stream: Box<dyn Stream>,
    /// The other end is on this host.
    pub is_local: bool,
    /// The other end is a proxy, which forwards single requests.
    pub proxy: Option<Proxy>,
}

#[derive(Clone)]
pub(crate) struct Connector {
    trust: Arc<Trust>,
    lookups: Arc<Lookups>,
    /// Hosts that the settings allow without TLS.
    plain_http: Arc<[Url]>,
    proxies: Arc<Proxies>,
}

impl Connector {
    /// Trusts the certificate authorities of the host and of `settings`.
    pub fn new(settings: &Settings) -> Result<Self, RegistryError> {
        let plain_http = settings.plain_http.iter().filter_map(|name| Url::parse(&format!("http://{name}")));
        Ok(Self {
            trust: Arc::new(Trust::new(&settings.ca_files)?),
            lookups: Arc::default(),
            plain_http: plain_http.collect(),
            proxies: Arc::new(Proxies::new(settings)?),
        })
    }

    /// Returns a connector that remembers no addresses yet.
    pub fn for_one_pull(&self) -> Self {
        Self { lookups: Arc::default(), ..self.clone() }
    }

    /// Whether the settings allow this server without TLS.
    pub fn allows_plain(&self, url: &Url) -> bool {
        self.plain_http.iter().any(|plain| plain.same_origin(url))
    }

    pub async fn open(&self, url: &Url, reach: Reach) -> Result<Connection, RegistryError> {
        let before = self.trust.config();
        match self.open_once(url, reach).await {
            // The certificate authorities have changed since.
            Err(_) if !Arc::ptr_eq(&before, &self.trust.config()) => self.open_once(url, reach).await,
            result => result,
        }
    }

    async fn open_once(&self, url: &Url, reach: Reach) -> Result<Connection, RegistryError> {
        if let Some(proxy) = self.proxies.find(url) {
            return self.open_through(proxy, url, reach).await;
        }
        let (tcp, address) = self.connect(url, reach).await?;
        let is_local = is_loopback(address.ip());
        let connected = |stream| Connection { stream, is_local, proxy: None };
        if !url.tls {
            return Ok(connected(Box::new(tcp)));
        }
        match self.trust.connect(certified_name(url)?, tcp).await {
            Ok(stream) => Ok(connected(Box::new(stream))),
            // As Docker does, accept a registry without TLS on this host.
            Err(error) if is_local && speaks_no_tls(&error) => {
                let tcp = TcpStream::connect(address).await.map_err(|error| unavailable(url, error))?;
                Ok(connected(Box::new(tcp)))
            }
            Err(error) => Err(tls_failure(url, &error)),
        }
    }

    /// Connects through a proxy. The operator chose it, so it may have any address.
    async fn open_through(&self, proxy: Proxy, url: &Url, reach: Reach) -> Result<Connection, RegistryError> {
        let found = self.lookups.find(&url.host).await;
        self.check_behind_proxy(url, &found, reach)?;

        let server = &proxy.server;
        let addresses = lookup_host((server.host.as_str(), server.port)).await;
        let addresses: Vec<SocketAddr> = addresses.map_err(|error| proxy.unreachable(error))?.collect();
        let (tcp, _) = dial(&addresses).await.map_err(|error| proxy.unreachable(error))?;
        let stream: Box<dyn Stream> = if server.tls {
            let connected = self.trust.connect(certified_name(server)?, tcp).await;
            Box::new(connected.map_err(|error| tls_failure(server, &error))?)
        } else {
            Box::new(tcp)
        };
        if !url.tls {
            return Ok(Connection { stream, is_local: false, proxy: Some(proxy) });
        }
        let tunnel = proxy.tunnel(stream, url).await?;
        let connected = self.trust.connect(certified_name(url)?, tunnel).await;
        let stream = connected.map_err(|error| tls_failure(url, &error))?;
        Ok(Connection { stream: Box::new(stream), is_local: false, proxy: None })
    }

    /// Checks a server that only a proxy connects to, with the addresses that this host knows. The proxy may
    /// choose any of them.
    fn check_behind_proxy(&self, url: &Url, found: &[SocketAddr], reach: Reach) -> Result<(), RegistryError> {
        found.iter().try_for_each(|address| self.check(url, *address, reach))?;
        self.check_plain(url, reach)
    }

    async fn connect(&self, url: &Url, reach: Reach) -> Result<(TcpStream, SocketAddr), RegistryError> {
        let found = lookup_host((url.host.as_str(), url.port)).await.map_err(|error| {
            unavailable(url, format!("its name cannot be resolved: {error}"))
                .suggest("check the name of the registry, and DNS on the node")
        })?;
        let (mut allowed, mut refusal) = (Vec::new(), None);
        for address in found {
            match self.check(url, address, reach) {
                Ok(()) => allowed.push(address),
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        match refusal {
            Some(refusal) if allowed.is_empty() => Err(refusal),
            _ => dial(&allowed).await.map_err(|error| unavailable(url, error)),
        }
    }

    fn check(&self, url: &Url, address: SocketAddr, reach: Reach) -> Result<(), RegistryError> {
        let (host, ip) = (url.authority(), address.ip());
        if !is_allowed(ip, reach.local) {
            let error = if is_loopback(ip) {
                let message = format!("{host} is an address of the node itself ({ip})");
                RegistryError::new(Kind::NotAllowed, message)
                    .suggest("use an address that other hosts reach, or run the command on the node")
            } else {
                let message =
                    format!("{host} has the address {ip}, a link-local, multicast or metadata address");
                RegistryError::new(Kind::NotAllowed, message)
            };
            return Err(error);
        }
        if is_loopback(ip) { Ok(()) } else { self.check_plain(url, reach) }
    }

    fn check_plain(&self, url: &Url, reach: Reach) -> Result<(), RegistryError> {
        if !url.tls && !reach.plain && !self.allows_plain(url) {
            let host = url.authority();
            let message = format!("a redirect or the token service of the registry uses http:// for {host}");
            let advice =
                format!("add {host:?} to `plain-http` in the section [registries] of node.toml on all nodes");
            return Err(RegistryError::new(Kind::NotAllowed, message).suggest(advice));
        }
        Ok(())
    }
}

fn certified_name(url: &Url) -> Result<ServerName<'static>, RegistryError> {
    ServerName::try_from(url.host.clone())
        .map_err(|_| unavailable(url, "its name is not valid in a certificate"))
}

fn speaks_no_tls(error: &io::Error) -> bool {
    matches!(inner(error), Some(rustls::Error::InvalidMessage(_))) || is_closed(error)
}

fn is_closed(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
}

fn tls_failure(url: &Url, error: &io::Error) -> RegistryError {
    match inner(error) {
        Some(rustls::Error::InvalidCertificate(cause)) => {
            if let Some(algorithm) = unsupported_algorithm(cause) {
                return unavailable(
                    url,
                    format!("its certificate chain uses {algorithm}, which is not supported"),
                )
                .suggest(format!("use certificates and authorities with {KEY_TYPES}, or a mirror"));
            }
            unavailable(url, format!("its certificate is not trusted ({cause})")).suggest(
                "add its certificate authority to `ca-files` in the section [registries] of node.toml on all nodes",
            )
        }
        Some(rustls::Error::InvalidMessage(_)) => unavailable(url, "it does not use TLS")
            .suggest("add it to `plain-http` in the section [registries] of node.toml on all nodes"),
        Some(rustls::Error::AlertReceived(AlertDescription::HandshakeFailure)) => unavailable(url, error)
            .suggest(format!("check that it offers TLS 1.2 or 1.3, and a certificate with {KEY_TYPES}")),
        _ if is_closed(error) => unavailable(url, error).with_retry(Retry::Soon),
        _ => unavailable(url, error),
    }
}

fn inner(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

fn unavailable(url: &Url, cause: impl std::fmt::Display) -> RegistryError {
    RegistryError::new(Kind::Unavailable, format!("cannot connect to {}: {cause}", url.authority()))
        .suggest("check that the registry is running and that the node can reach it")
}

#[cfg(test)]
mod tests {
    use super::{Connector, Reach};
    use crate::Settings;
    use crate::error::Kind;
    use crate::url::Url;

    #[test]
    fn forbidden_addresses_and_connections_without_tls_are_refused() {
        let plain_http = vec!["minio.example:9000".into(), "plain.example:80".into()];
        let connector = Connector::new(&Settings { plain_http, ..Settings::default() }).unwrap();
        let network = Reach { local: false, plain: false };
        let refused = |url: &str, address: &str, reach: Reach| {
            let url = Url::parse(url).unwrap();
            connector.check(&url, address.parse().unwrap(), reach).map_err(|error| error.kind())
        };
        assert_eq!(refused("https://r.example", "192.0.2.1:443", network), Ok(()));
        assert_eq!(refused("https://r.example", "127.0.0.1:443", network), Err(Kind::NotAllowed));
        assert_eq!(refused("https://r.example", "169.254.1.1:443", network), Err(Kind::NotAllowed));
        assert_eq!(refused("http://r.example", "192.0.2.1:80", network), Err(Kind::NotAllowed));
        assert_eq!(refused("http://r.example", "192.0.2.1:80", Reach { local: false, plain: true }), Ok(()));
        assert_eq!(refused("http://localhost", "127.0.0.1:80", Reach { local: true, plain: false }), Ok(()));
        // `plain-http` allows a server without TLS, but no forbidden address.
        assert_eq!(refused("http://minio.example:9000", "192.0.2.1:9000", network), Ok(()));
        assert_eq!(refused("http://plain.example", "192.0.2.1:80", network), Ok(()));
        assert_eq!(refused("http://minio.example", "192.0.2.1:80", network), Err(Kind::NotAllowed));
        assert_eq!(refused("http://minio.example:9000", "127.0.0.1:9000", network), Err(Kind::NotAllowed));
    }

    #[test]
    fn a_proxy_is_not_used_for_servers_that_may_have_a_forbidden_address() {
        let connector = Connector::new(&Settings::default()).unwrap();
        let refused = |url: &str, found: &[&str]| {
            let found: Vec<_> = found.iter().map(|address| address.parse().unwrap()).collect();
            let reach = Reach { local: false, plain: false };
            let checked = connector.check_behind_proxy(&Url::parse(url).unwrap(), &found, reach);
            checked.map_err(|error| error.kind())
        };
        assert_eq!(refused("https://r.example", &["192.0.2.1:443"]), Ok(()));
        assert_eq!(refused("https://r.example", &[]), Ok(()), "only the proxy knows its address");
        assert_eq!(refused("https://r.example", &["192.0.2.1:443", "127.0.0.1:443"]), Err(Kind::NotAllowed));
        assert_eq!(refused("https://r.example", &["169.254.1.1:443"]), Err(Kind::NotAllowed));
        assert_eq!(refused("http://r.example", &[]), Err(Kind::NotAllowed));
    }
}
