//! Opens a connection for each request: finds the addresses, refuses the forbidden ones, and adds TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response, StatusCode};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::address::{is_allowed, is_loopback, is_private};
use crate::dial::dial;
use crate::error::Error;
use crate::exchange::{Body, Link, Stream};
use crate::lookup::Lookups;
use crate::proxy::{Proxies, Proxy};
use crate::trust::{Trust, is_closed, tls_cause};
use crate::url::Url;

/// How a client reaches servers. The default has no TLS, no proxy and no time limits.
#[derive(Default)]
pub struct Options {
    /// URLs with `https` need it.
    pub trust: Option<Trust>,
    /// The client reads no proxies from the environment.
    pub proxies: Proxies,
    /// Servers that the filter allows without TLS.
    pub plain_http: Vec<Url>,
    /// A server on this host that has no TLS also gets the requests for `https`.
    pub local_tls_is_optional: bool,
    /// Longest wait for one address of a server.
    pub address_time: Option<Duration>,
    /// Longest time until a connection is open, with name resolution, proxy and TLS.
    pub connect_time: Option<Duration>,
}

/// Which connections the filter allows. It never allows link-local, multicast and metadata addresses.
#[derive(Debug, Clone, Copy)]
pub struct Reach {
    /// Connections to this host itself.
    pub local: bool,
    /// Connections to private addresses, and through a proxy, which may reach such addresses.
    pub private: bool,
    /// Connections to any other host without TLS.
    pub plain: bool,
}

pub(crate) struct Connection {
    pub(crate) link: Link,
    /// The other end is on this host.
    is_local: bool,
    /// The other end is a proxy, which forwards single requests.
    proxy: Option<Proxy>,
}

/// Sends requests once, and follows no redirect. It ignores the URI in a request, and adds `Host` and
/// `User-Agent` if they are missing. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    options: Arc<Options>,
    lookups: Arc<Lookups>,
}

impl Client {
    /// Returns a client with these options.
    pub fn new(options: Options) -> Self {
        Self { options: Arc::new(options), lookups: Arc::default() }
    }

    /// Returns a client whose filter remembers no addresses of servers behind a proxy yet.
    pub fn fresh(&self) -> Self {
        Self { lookups: Arc::default(), ..self.clone() }
    }

    /// Whether the options allow this server without TLS.
    pub fn allows_plain(&self, url: &Url) -> bool {
        self.options.plain_http.iter().any(|plain| plain.same_origin(url))
    }

    /// Sends a request to any address. The caller limits the time for the response.
    pub async fn send(&self, url: &Url, request: Request<Bytes>) -> Result<Response<Body>, Error> {
        self.open(url, None).await?.send_last(url, request).await
    }

    /// Sends a request to an address within `reach`, and waits `time` for the response to begin. It narrows
    /// `reach` to where this server may lead, for example with a redirect.
    pub async fn send_within(
        &self,
        reach: &mut Reach,
        url: &Url,
        request: Request<Bytes>,
        time: Duration,
    ) -> Result<Response<Body>, Error> {
        let connection = self.open(url, Some(*reach)).await?;
        // Only a server on this host may lead to this host.
        reach.local &= connection.is_local;
        timeout(time, connection.send_last(url, request)).await.map_err(|_| Error::Late(time))?
    }

    pub(crate) async fn open(&self, url: &Url, reach: Option<Reach>) -> Result<Connection, Error> {
        let before = self.options.trust.as_ref().map(|trust| (trust, trust.config()));
        let trust_has_changed = || before.iter().any(|(trust, config)| !Arc::ptr_eq(config, &trust.config()));
        let opening = async {
            match self.open_once(url, reach).await {
                Err(_) if trust_has_changed() => self.open_once(url, reach).await,
                result => result,
            }
        };
        let time = self.options.connect_time.unwrap_or(Duration::MAX);
        timeout(time, opening).await.map_err(|_| Error::Late(time))?
    }

    async fn open_once(&self, url: &Url, reach: Option<Reach>) -> Result<Connection, Error> {
        if let Some(proxy) = self.options.proxies.find(url) {
            if let Some(reach) = reach {
                self.check_behind_proxy(url, &self.lookups.find(&url.host).await, reach)?;
            }
            return self.open_through(proxy, url).await;
        }
        let (tcp, address) = self.connect(url, reach).await?;
        let is_local = is_loopback(address.ip());
        let is_optional = is_local && self.options.local_tls_is_optional;
        let stream: Box<dyn Stream> = match self.secure(url, Box::new(tcp)).await {
            Err(Error::Tls(_, error)) if is_optional && speaks_no_tls(&error) => {
                Box::new(TcpStream::connect(address).await.map_err(Error::Connect)?)
            }
            result => result?,
        };
        Ok(Connection { link: Link::new(stream).await?, is_local, proxy: None })
    }

    /// Connects through a proxy. The operator chose it, so it may have any address.
    async fn open_through(&self, proxy: Proxy, url: &Url) -> Result<Connection, Error> {
        let (tcp, _) = self.connect(&proxy.server, None).await.map_err(|error| proxy.unreachable(error))?;
        let stream = self.secure(&proxy.server, Box::new(tcp)).await?;
        if !url.tls {
            return Ok(Connection { link: Link::new(stream).await?, is_local: false, proxy: Some(proxy) });
        }
        let stream = self.secure(url, proxy.tunnel(stream, url).await?).await?;
        Ok(Connection { link: Link::new(stream).await?, is_local: false, proxy: None })
    }

    /// Begins TLS if the URL has `https`.
    async fn secure(&self, url: &Url, stream: Box<dyn Stream>) -> Result<Box<dyn Stream>, Error> {
        let secured = match &self.options.trust {
            _ if !url.tls => Ok(stream),
            Some(trust) => trust.connect(url, stream).await,
            None => Err(io::Error::other("the client has no certificate authorities")),
        };
        secured.map_err(|error| Error::Tls(url.authority(), error))
    }

    async fn connect(&self, url: &Url, reach: Option<Reach>) -> Result<(TcpStream, SocketAddr), Error> {
        let time = self.options.address_time.unwrap_or(Duration::MAX);
        dial(&self.addresses(url, reach).await?, time).await.map_err(Error::Connect)
    }

    /// The addresses of a server that are within `reach`. Callers with another protocol connect to these.
    pub async fn addresses(&self, url: &Url, reach: Option<Reach>) -> Result<Vec<SocketAddr>, Error> {
        let (mut allowed, mut refusal) = (Vec::new(), None);
        for address in lookup_host((url.host.as_str(), url.port)).await.map_err(Error::Resolve)? {
            match reach.map_or(Ok(()), |reach| self.check(url, address, reach)) {
                Ok(()) => allowed.push(address),
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        match refusal {
            Some(refusal) if allowed.is_empty() => Err(refusal),
            _ => Ok(allowed),
        }
    }

    /// Checks a server that only a proxy connects to, with the addresses that this host knows. The proxy may
    /// choose any of them.
    fn check_behind_proxy(&self, url: &Url, found: &[SocketAddr], reach: Reach) -> Result<(), Error> {
        if !reach.private {
            return Err(Error::Private);
        }
        found.iter().try_for_each(|address| self.check(url, *address, reach))?;
        self.check_plain(url, reach)
    }

    fn check(&self, url: &Url, address: SocketAddr, reach: Reach) -> Result<(), Error> {
        let ip = address.ip();
        if !is_allowed(ip, reach.local) {
            return Err(if is_loopback(ip) { Error::Local(ip) } else { Error::Forbidden(ip) });
        }
        if !reach.private && is_private(ip) {
            return Err(Error::Private);
        }
        if is_loopback(ip) { Ok(()) } else { self.check_plain(url, reach) }
    }

    fn check_plain(&self, url: &Url, reach: Reach) -> Result<(), Error> {
        if url.tls || reach.plain || self.allows_plain(url) { Ok(()) } else { Err(Error::Plain) }
    }
}

impl Connection {
    async fn send_last(mut self, url: &Url, request: Request<Bytes>) -> Result<Response<Body>, Error> {
        let response = self.send(url, request).await?;
        Ok(self.link.end_with(response))
    }

    pub(crate) async fn send(
        &mut self,
        url: &Url,
        mut request: Request<Bytes>,
    ) -> Result<Response<Incoming>, Error> {
        let host = url.spelled.clone().unwrap_or_else(|| url.authority());
        let Some(proxy) = &self.proxy else { return self.link.send(&host, &url.path, request).await };
        proxy.authorize(&mut request);
        // A proxy that forwards requests needs the whole URL (RFC 9112 section 3.2.2).
        let response = self.link.send(&host, &format!("http://{host}{}", url.path), request).await?;
        if response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            return Err(Error::ProxyRefuses(proxy.server.authority(), response.status()));
        }
        Ok(response)
    }
}

fn speaks_no_tls(error: &io::Error) -> bool {
    matches!(tls_cause(error), Some(rustls::Error::InvalidMessage(_))) || is_closed(error)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::trust::Roots;

    #[tokio::test]
    async fn a_local_server_without_tls_gets_requests_for_https_only_with_the_option() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::configured(&format!("https://{}", listener.local_addr().unwrap())).unwrap();
        tokio::spawn(async move {
            while let Ok((mut tcp, _)) = listener.accept().await {
                assert!(tcp.read(&mut [0; 4096]).await.unwrap() > 0);
                tcp.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            }
        });
        for local_tls_is_optional in [false, true] {
            let trust = Some(Trust::fixed(Roots::Only(vec![])).unwrap());
            let client = Client::new(Options { trust, local_tls_is_optional, ..Options::default() });
            assert_eq!(client.send(&url, Request::default()).await.is_ok(), local_tls_is_optional);
        }
    }

    #[test]
    fn forbidden_addresses_and_connections_without_tls_are_refused() {
        let plain_http = ["http://minio.example:9000", "http://plain.example:80"];
        let plain_http = plain_http.map(|url| Url::parse(url).unwrap()).into();
        let client = Client::new(Options { plain_http, ..Options::default() });
        let network = Reach { local: false, private: true, plain: false };
        let refused = |url: &str, address: &str, reach: Reach| {
            let url = Url::parse(url).unwrap();
            client.check(&url, address.parse().unwrap(), reach).is_err()
        };
        assert!(!refused("https://r.example", "192.0.2.1:443", network));
        assert!(refused("https://r.example", "127.0.0.1:443", network));
        assert!(refused("https://r.example", "169.254.1.1:443", network));
        assert!(refused("http://r.example", "192.0.2.1:80", network));
        assert!(!refused(
            "http://r.example",
            "192.0.2.1:80",
            Reach { local: false, private: true, plain: true }
        ));
        assert!(!refused(
            "http://localhost",
            "127.0.0.1:80",
            Reach { local: true, private: true, plain: false }
        ));
        // `plain-http` allows a server without TLS, but no forbidden address.
        assert!(!refused("http://minio.example:9000", "192.0.2.1:9000", network));
        assert!(!refused("http://plain.example", "192.0.2.1:80", network));
        assert!(refused("http://minio.example", "192.0.2.1:80", network));
        assert!(refused("http://minio.example:9000", "127.0.0.1:9000", network));
    }

    #[test]
    fn private_addresses_and_proxies_can_be_excluded() {
        let (client, url) = (Client::new(Options::default()), Url::parse("https://r.example").unwrap());
        let reach = |private| Reach { local: false, private, plain: false };
        let allowed = |ip: &str, private| {
            client.check(&url, SocketAddr::new(ip.parse().unwrap(), 443), reach(private)).is_ok()
        };
        for ip in ["10.0.0.1", "172.16.0.1", "100.64.0.1", "fd00::1", "::ffff:192.168.0.1", "64:ff9b::a00:1"]
        {
            assert!(allowed(ip, true) && !allowed(ip, false), "{ip}");
        }
        assert!(allowed("192.0.2.1", false) && allowed("2001:db8::1", false));
        assert!(client.check_behind_proxy(&url, &[], reach(false)).is_err());
    }

    #[test]
    fn a_proxy_is_not_used_for_servers_that_may_have_a_forbidden_address() {
        let client = Client::new(Options::default());
        let refused = |url: &str, found: &[&str]| {
            let found: Vec<_> = found.iter().map(|address| address.parse().unwrap()).collect();
            let reach = Reach { local: false, private: true, plain: false };
            let checked = client.check_behind_proxy(&Url::parse(url).unwrap(), &found, reach);
            checked.is_err()
        };
        assert!(!refused("https://r.example", &["192.0.2.1:443"]));
        assert!(!refused("https://r.example", &[]), "only the proxy knows its address");
        assert!(refused("https://r.example", &["192.0.2.1:443", "127.0.0.1:443"]));
        assert!(refused("https://r.example", &["169.254.1.1:443"]));
        assert!(refused("http://r.example", &[]));
    }
}
