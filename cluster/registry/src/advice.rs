//! Explains why a request has got no response, and names the settings of registries that help.

use std::io;

use blixard_http_client::trust::{KEY_TYPES, is_closed, tls_cause, unsupported_algorithm};
use blixard_http_client::{Error, Url};
use hyper::StatusCode;
use rustls::AlertDescription;
use rustls::pki_types::InvalidDnsNameError;

use crate::error::{Kind, RegistryError, Retry};

/// Where the proxies are set, for advice.
const WHERE: &str = "`http-proxy`, `https-proxy` and `no-proxy` in the section [registries] of node.toml";

/// Advice for a proxy with a password. Every user of the host can read `node.toml`.
const LOGIN: &str = "set the proxy in /etc/blixard/node.env (mode 600) instead of node.toml, with lines such as \
                     HTTPS_PROXY=http://USER:PASSWORD@PROXY:PORT, then: systemctl restart blixard-node";

pub(crate) fn explain(url: &Url, error: &Error) -> RegistryError {
    let host = url.authority();
    let failed = |message: String| RegistryError::new(Kind::Unavailable, message);
    let refused = |message: String| RegistryError::new(Kind::NotAllowed, message);
    let unsent = || failed(format!("cannot send a request to {host}: {error}"));
    match error {
        Error::Resolve(_) => unavailable(&host, format!("its name cannot be resolved: {error}"))
            .suggest("check the name of the registry, and DNS on the node"),
        Error::Connect(_) => unavailable(&host, error),
        Error::Tls(server, cause) => tls_failure(server, cause),
        Error::Local(ip) => refused(format!("{host} is an address of the node itself ({ip})"))
            .suggest("use an address that other hosts reach, or run the command on the node"),
        Error::Forbidden(ip) => {
            refused(format!("{host} has the address {ip}, a link-local, multicast or metadata address"))
        }
        Error::Private => refused(format!("{host} has a private address or is behind the node's proxy"))
            .suggest("ask an admin to add the registry to `for-projects` in [registries] of node.toml"),
        Error::Plain => {
            refused(format!("a redirect or the token service of the registry uses http:// for {host}"))
                .suggest(format!(
                    "add {host:?} to `plain-http` in the section [registries] of node.toml on all nodes"
                ))
        }
        Error::Proxy(_, cause) => failed(error.to_string())
            .with_retry(if matches!(**cause, Error::Http(_)) { Retry::Soon } else { Retry::Never })
            .suggest(format!(
                "check {WHERE}, or HTTP_PROXY, HTTPS_PROXY and NO_PROXY in the node's environment"
            )),
        Error::ProxyRefuses(proxy, StatusCode::PROXY_AUTHENTICATION_REQUIRED) => {
            failed(format!("the HTTP proxy {proxy} wants another user name or password for {host}"))
                .suggest(LOGIN)
        }
        Error::ProxyRefuses(proxy, status) => {
            failed(format!("the HTTP proxy {proxy} does not connect to {host}: it answered {status}"))
                .suggest(format!("allow {host} in the proxy, or add it to `no-proxy`, see {WHERE}"))
        }
        Error::Late(_) => failed(format!("{host} {error}")).suggest_more_time("answer-timeout-ms"),
        Error::Http(cause) if !cause.is_parse() => unsent().with_retry(Retry::Soon),
        Error::Http(_) | Error::Request(_) => unsent(),
    }
}

fn tls_failure(host: &str, error: &io::Error) -> RegistryError {
    match tls_cause(error) {
        Some(rustls::Error::InvalidCertificate(cause)) => {
            if let Some(algorithm) = unsupported_algorithm(cause) {
                return unavailable(
                    host,
                    format!("its certificate chain uses {algorithm}, which is not supported"),
                )
                .suggest(format!("use certificates and authorities with {KEY_TYPES}, or a mirror"));
            }
            unavailable(host, format!("its certificate is not trusted ({cause})")).suggest(
                "add its certificate authority to `ca-files` in the section [registries] of node.toml on all nodes",
            )
        }
        Some(rustls::Error::InvalidMessage(_)) => unavailable(host, "it does not use TLS")
            .suggest("add it to `plain-http` in the section [registries] of node.toml on all nodes"),
        Some(rustls::Error::AlertReceived(AlertDescription::HandshakeFailure)) => unavailable(host, error)
            .suggest(format!("check that it offers TLS 1.2 or 1.3, and a certificate with {KEY_TYPES}")),
        _ if error.get_ref().is_some_and(|cause| cause.is::<InvalidDnsNameError>()) => {
            unavailable(host, "its name is not valid in a certificate")
        }
        _ if is_closed(error) => unavailable(host, error).with_retry(Retry::Soon),
        _ => unavailable(host, error),
    }
}

fn unavailable(host: &str, cause: impl std::fmt::Display) -> RegistryError {
    RegistryError::new(Kind::Unavailable, format!("cannot connect to {host}: {cause}"))
        .suggest("check that the registry is running and that the node can reach it")
}
