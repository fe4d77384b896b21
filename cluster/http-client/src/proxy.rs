//! HTTP proxies: which requests take one, and tunnels through it.

use hyper::body::Bytes;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;

use crate::error::Error;
use crate::exchange::{Stream, exchange};
use crate::url::Url;

/// A proxy, and how to log in to it.
pub struct Proxy {
    /// Its address.
    pub server: Url,
    /// The value of `Proxy-Authorization`.
    pub authorization: Option<HeaderValue>,
}

/// Which requests take which proxy.
#[derive(Default)]
pub struct Proxies {
    /// The proxy for URLs without TLS, see [`is_proxy`]. Empty for none.
    pub http: String,
    /// The same for URLs with TLS.
    pub https: String,
    /// Names and addresses of servers that need no proxy.
    pub direct: Vec<String>,
}

impl Proxies {
    /// The proxies in the environment. It leaves out variables that are wrong, which the node logs.
    pub fn of_environment() -> Self {
        let variable = |name: &str| {
            let mut values = [name, &name.to_ascii_lowercase()].map(std::env::var).into_iter().flatten();
            values.find(|value| !value.is_empty()).unwrap_or_default()
        };
        let proxy = |name| Some(variable(name)).filter(|url| is_proxy(url)).unwrap_or_default();
        let direct =
            variable("NO_PROXY").split([',', ' ']).filter(|it| !it.is_empty()).map(Into::into).collect();
        Self { http: proxy("HTTP_PROXY"), https: proxy("HTTPS_PROXY"), direct }
    }

    /// Returns the proxy for requests to `url`. Servers on this host never have one.
    pub fn find(&self, url: &Url) -> Option<Proxy> {
        let is_own =
            url.host.parse::<std::net::IpAddr>().map_or(url.host == "localhost", |ip| ip.is_loopback());
        if is_own || (self.http.is_empty() && self.https.is_empty()) {
            return None;
        }
        let direct: Vec<&str> =
            self.direct.iter().filter_map(|entry| without_port(entry, url.port)).collect();
        // The matcher applies it to names only.
        if direct.contains(&"*") {
            return None;
        }
        let matcher =
            Matcher::builder().http(&*self.http).https(&*self.https).no(direct.join(",")).build_lossy();
        let scheme = if url.tls { "https" } else { "http" };
        let found = matcher.intercept(&format!("{scheme}://{}/", url.authority()).parse::<Uri>().ok()?)?;
        let server = Url::parse(&found.uri().to_string())?;
        Some(Proxy { server, authorization: found.basic_auth().cloned() })
    }
}

/// Returns the host of an entry of `no-proxy`, or `None` if the entry is for another port.
fn without_port(entry: &str, port: u16) -> Option<&str> {
    // `*.example.com` means the same as `.example.com`.
    let entry = entry.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(entry);
    let (host, only) = match entry.rsplit_once(':') {
        // Another colon: an IPv6 address, which has a port only behind brackets.
        Some((host, _)) if host.contains(':') && !host.ends_with(']') => (entry, None),
        Some((host, only)) => (host, Some(only)),
        None => (entry, None),
    };
    let host = host.trim_start_matches('[').trim_end_matches(']');
    only.is_none_or(|only| only.parse() == Ok(port)).then_some(host)
}

/// Whether this is the URL of a proxy for HTTP. `proxy:3128` is one, too.
pub fn is_proxy(text: &str) -> bool {
    let found = Matcher::builder().http(text).build_lossy().intercept(&Uri::from_static("http://r.example/"));
    found.is_some_and(|proxy| matches!(proxy.uri().scheme_str(), Some("http" | "https")))
}

impl Proxy {
    pub(crate) fn unreachable(&self, cause: Error) -> Error {
        Error::Proxy(self.server.authority(), Box::new(cause))
    }

    pub(crate) fn authorize(&self, request: &mut Request<Bytes>) {
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(header::PROXY_AUTHORIZATION, authorization.clone());
        }
    }

    /// Asks for a tunnel to the server of `url` (RFC 9110 section 9.3.6).
    pub(crate) async fn tunnel(&self, stream: Box<dyn Stream>, url: &Url) -> Result<Box<dyn Stream>, Error> {
        let Url { host, port, .. } = url;
        let server = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let mut request = Request::builder().method(Method::CONNECT).body(Bytes::new())?;
        self.authorize(&mut request);
        let response = exchange(stream, &server, &server, request).await;
        let mut response = response.map_err(|error| self.unreachable(error))?;
        if !response.status().is_success() {
            return Err(Error::ProxyRefuses(self.server.authority(), response.status()));
        }
        // The response is only borrowed, because its body owns the connection until the upgrade.
        let tunnel = hyper::upgrade::on(&mut response).await;
        Ok(Box::new(TokioIo::new(tunnel.map_err(|error| self.unreachable(error.into()))?)))
    }
}
