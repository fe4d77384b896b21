//! HTTP proxies between nodes and registries: which requests take one, and tunnels through it.

use std::borrow::Cow;

use http_body_util::Empty;
use hyper::body::Bytes;
use hyper::header::{self, HeaderValue};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, StatusCode, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Deserializer};

use crate::Settings;
use crate::connector::Stream;
use crate::error::{Kind, RegistryError, Retry};
use crate::url::Url;

/// Where the proxies are set, for advice.
const WHERE: &str = "`http-proxy`, `https-proxy` and `no-proxy` in the section [registries] of node.toml";

/// Advice for a proxy with a password. Every user of the host can read `node.toml`.
const LOGIN: &str = "set the proxy in /etc/blixard/node.env (mode 600) instead of node.toml, with lines such as \
                     HTTPS_PROXY=http://USER:PASSWORD@PROXY:PORT, then: systemctl restart blixard-node";

/// A proxy, and how to log in to it.
#[derive(Clone)]
pub(crate) struct Proxy {
    pub server: Url,
    /// The value of `Proxy-Authorization`.
    pub authorization: Option<HeaderValue>,
}

/// Which requests take which proxy.
#[derive(Default)]
pub(crate) struct Proxies {
    http: String,
    https: String,
    /// Names and addresses of servers that need no proxy.
    direct: Vec<String>,
}

impl Proxies {
    pub fn new(settings: &Settings) -> Result<Self, RegistryError> {
        let url = |name: &str, value: &Option<String>| match value.as_deref().map(str::trim) {
            None | Some("") => Ok(String::new()),
            Some(text) if is_proxy(text) => Ok(text.to_owned()),
            // The URL may contain a password.
            Some(_) => {
                let message =
                    format!("{name} is not the URL of an HTTP proxy, such as http://proxy.example:3128");
                Err(RegistryError::new(Kind::Invalid, message))
            }
        };
        let direct = settings.no_proxy.as_deref().unwrap_or_default();
        Ok(Self {
            http: url("http-proxy", &settings.http_proxy)?,
            https: url("https-proxy", &settings.https_proxy)?,
            direct: direct.split([',', ' ']).filter(|entry| !entry.is_empty()).map(Into::into).collect(),
        })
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
        let matcher = Matcher::builder().http(&*self.http).https(&*self.https).no(direct.join(",")).build();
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
fn is_proxy(text: &str) -> bool {
    let found = Matcher::builder().http(text).build().intercept(&Uri::from_static("http://r.example/"));
    found.is_some_and(|proxy| matches!(proxy.uri().scheme_str(), Some("http" | "https")))
}

impl Settings {
    /// Adds the proxies from environment variables, where the settings have none. Returns the names of
    /// variables that are wrong and not used.
    pub fn add_environment(&mut self, variable: impl Fn(&str) -> Option<String>) -> Vec<String> {
        let find = |name: &str| {
            let names = [name.to_owned(), name.to_ascii_lowercase()];
            names
                .into_iter()
                .find_map(|name| Some((variable(&name).filter(|value| !value.is_empty())?, name)))
        };
        let mut wrong = Vec::new();
        for (setting, name) in [(&mut self.http_proxy, "HTTP_PROXY"), (&mut self.https_proxy, "HTTPS_PROXY")]
        {
            match find(name) {
                Some((value, _)) if setting.is_none() && is_proxy(&value) => *setting = Some(value),
                Some((_, name)) if setting.is_none() => wrong.push(name),
                _ => {}
            }
        }
        self.no_proxy = self.no_proxy.take().or_else(|| find("NO_PROXY").map(|(value, _)| value));
        wrong
    }
}

/// Reads a text with commas, as in the environment variable, or a list.
pub(crate) fn text_or_list<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Names {
        Text(String),
        List(Vec<String>),
    }
    Ok(Some(match Names::deserialize(from)? {
        Names::Text(text) => text,
        Names::List(names) => names.join(","),
    }))
}

impl Proxy {
    /// A failure to reach the proxy.
    pub fn unreachable(&self, cause: impl std::fmt::Display) -> RegistryError {
        let message = format!("cannot connect to the HTTP proxy {}: {cause}", self.server.authority());
        RegistryError::new(Kind::Unavailable, message).suggest(format!(
            "check {WHERE}, or HTTP_PROXY, HTTPS_PROXY and NO_PROXY in the node's environment"
        ))
    }

    /// Explains why the proxy itself answered with this status.
    pub fn refuses(&self, url: &Url, status: StatusCode) -> RegistryError {
        let (proxy, server) = (self.server.authority(), url.authority());
        if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED {
            let message = format!("the HTTP proxy {proxy} wants another user name or password for {server}");
            return RegistryError::new(Kind::Unavailable, message).suggest(LOGIN);
        }
        let message = format!("the HTTP proxy {proxy} does not connect to {server}: it answered {status}");
        RegistryError::new(Kind::Unavailable, message)
            .suggest(format!("allow {server} in the proxy, or add it to `no-proxy`, see {WHERE}"))
    }

    /// Asks for a tunnel to the server of `url` (RFC 9110 section 9.3.6).
    pub async fn tunnel(
        &self,
        stream: Box<dyn Stream>,
        url: &Url,
    ) -> Result<TokioIo<Upgraded>, RegistryError> {
        let host =
            if url.host.contains(':') { Cow::from(format!("[{}]", url.host)) } else { (&*url.host).into() };
        let server = format!("{host}:{}", url.port);
        let mut request = Request::builder()
            .method(Method::CONNECT)
            .uri(&server)
            .header(header::HOST, &server)
            .header(header::USER_AGENT, crate::client::USER_AGENT)
            .body(Empty::<Bytes>::new())
            .map_err(|error| self.unreachable(error))?;
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(header::PROXY_AUTHORIZATION, authorization.clone());
        }
        let opened = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
        let (mut sender, driver) = opened.map_err(|error| self.unreachable(error))?;
        // It ends with the tunnel.
        tokio::spawn(driver.with_upgrades());
        let response = sender.send_request(request).await;
        let response = response.map_err(|error| self.unreachable(error).with_retry(Retry::Soon))?;
        if !response.status().is_success() {
            return Err(self.refuses(url, response.status()));
        }
        hyper::upgrade::on(response).await.map(TokioIo::new).map_err(|error| self.unreachable(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Settings {
        serde_json::from_str(text).unwrap()
    }

    /// The proxy for a URL, and its credentials.
    fn found(settings: &Settings, url: &str) -> Option<String> {
        let proxy = Proxies::new(settings).unwrap().find(&Url::parse(url).unwrap())?;
        let authorization = proxy.authorization.map(|value| format!(" {}", value.to_str().unwrap()));
        Some(format!("{}{}", proxy.server.authority(), authorization.unwrap_or_default()))
    }

    #[test]
    fn the_scheme_of_a_registry_selects_the_proxy_and_local_registries_have_none() {
        let both = settings(
            r#"{"http-proxy": "plain.example:3128", "https-proxy": "http://a%40b:p%3Aw@tls.example:8080/"}"#,
        );
        assert_eq!(found(&both, "http://r.example").unwrap(), "plain.example:3128");
        let credentials = "tls.example:8080 Basic YUBiOnA6dw==";
        assert_eq!(found(&both, "https://r.example:5000").unwrap(), credentials);
        for own in ["https://localhost:5000", "http://127.0.0.1", "https://[::1]:5000"] {
            assert_eq!(found(&both, own), None, "{own}");
        }
        assert_eq!(found(&Settings::default(), "https://r.example"), None);
    }

    #[test]
    fn no_proxy_names_servers_domains_networks_and_ports() {
        let text = "r.example, *.corp.example,.lan 10.0.0.0/8,port.example:5000,[fd00::1]:443,fd00::2";
        let direct = Settings { no_proxy: Some(text.into()), ..settings(r#"{"https-proxy": "p.example"}"#) };
        for url in
            ["r.example", "a.r.example:5000", "x.corp.example", "nas.lan", "10.1.2.3", "port.example:5000"]
        {
            assert_eq!(found(&direct, &format!("https://{url}")), None, "{url}");
        }
        for url in ["[fd00::1]", "[fd00::2]:5000"] {
            assert_eq!(found(&direct, &format!("https://{url}")), None, "{url}");
        }
        for url in ["xr.example", "192.0.2.1", "port.example", "[fd00::1]:5000", "[fd00::3]"] {
            assert!(found(&direct, &format!("https://{url}")).is_some(), "{url}");
        }
        let list = settings(r#"{"https-proxy": "p.example", "no-proxy": ["a.example", "b.example"]}"#);
        assert_eq!(found(&list, "https://b.example"), None);
        let all = settings(r#"{"https-proxy": "p.example", "no-proxy": "*"}"#);
        for url in ["https://b.example", "https://192.0.2.1", "https://[2001:db8::1]:5000"] {
            assert_eq!(found(&all, url), None, "{url}");
        }
    }

    #[test]
    fn settings_override_the_environment_and_invalid_variables_are_named() {
        let variables =
            [("https_proxy", "env.example:1"), ("HTTP_PROXY", "socks5://x"), ("no_proxy", "a.example")];
        let variable =
            |name: &str| variables.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
        let mut empty = Settings::default();
        assert_eq!(empty.add_environment(variable), ["HTTP_PROXY"]);
        assert_eq!(found(&empty, "https://r.example").unwrap(), "env.example:1");
        assert_eq!((found(&empty, "http://r.example"), found(&empty, "https://a.example")), (None, None));

        let mut set =
            settings(r#"{"https-proxy": "", "http-proxy": "file.example", "no-proxy": "b.example"}"#);
        assert_eq!(set.add_environment(variable), [""; 0]);
        assert_eq!(found(&set, "https://r.example"), None);
        assert_eq!(found(&set, "http://a.example").unwrap(), "file.example");
        let wrong = Proxies::new(&settings(r#"{"https-proxy": "socks5://user:secret@x"}"#)).err().unwrap();
        assert!(
            wrong.to_string().starts_with("https-proxy") && !wrong.to_string().contains("secret"),
            "{wrong}"
        );
    }
}
