//! Addresses of requests, and where redirects lead.

use std::{fmt, io};

use hyper::Uri;
use rustls::pki_types::ServerName;

/// The URL of a request. Its path can contain a signature, so only the host is shown.
#[derive(Clone, PartialEq, Eq)]
pub struct Url {
    /// The scheme is `https`.
    pub tls: bool,
    /// Host name or IP address, without brackets.
    pub host: String,
    /// The port, or the default of the scheme.
    pub port: u16,
    /// Path and query.
    pub path: String,
    /// Host and port as an operator has spelled them, for the `Host` header.
    pub(crate) spelled: Option<String>,
}

/// What is wrong with the URL in a setting.
#[derive(Debug, thiserror::Error)]
pub enum UrlError {
    /// It contains credentials, which the client would not send.
    #[error("has a user name")]
    User,
    /// Any other reason.
    #[error("{0}")]
    Invalid(&'static str),
}

impl Url {
    /// Reads `http://…` or `https://…`.
    pub fn parse(text: &str) -> Option<Self> {
        let uri: Uri = text.parse().ok()?;
        let tls = match uri.scheme_str()? {
            "https" => true,
            "http" => false,
            _ => return None,
        };
        let host = uri.host()?.trim_start_matches('[').trim_end_matches(']');
        Some(Self {
            tls,
            host: host.to_ascii_lowercase(),
            port: uri.port_u16().unwrap_or(default_port(tls)),
            path: uri.query().map_or_else(|| uri.path().into(), |query| format!("{}?{query}", uri.path())),
            spelled: None,
        })
    }

    /// Reads the URL in a setting. Unlike [`Self::parse`], it refuses what the client would ignore.
    pub fn configured(text: &str) -> Result<Self, UrlError> {
        let uri: Uri = text.parse().map_err(|_| UrlError::Invalid("is not a URL"))?;
        let found = Self::parse(text).zip(uri.authority());
        let (url, authority) = found.ok_or(UrlError::Invalid("is not a URL of HTTP"))?;
        if authority.as_str().contains('@') {
            return Err(UrlError::User);
        }
        // `Uri` accepts any text as a port, and the request would go to the default one.
        if authority.as_str() != authority.host() && authority.port().is_none() {
            return Err(UrlError::Invalid("has no valid port"));
        }
        Ok(Self { spelled: Some(authority.to_string()), ..url })
    }

    /// The URL that a redirect leads to (RFC 3986 section 5.2, without `..`).
    pub fn follow(&self, location: &str) -> Option<Self> {
        let scheme = if self.tls { "https:" } else { "http:" };
        if location.starts_with("//") {
            return Self::parse(&format!("{scheme}{location}"));
        }
        if let Some((scheme, rest)) = location.split_once("://")
            && ["http", "https"].iter().any(|known| known.eq_ignore_ascii_case(scheme))
        {
            return Self::parse(&format!("{}://{rest}", scheme.to_ascii_lowercase()));
        }
        let before_query = self.path.split('?').next().unwrap_or_default();
        let folder = before_query.rsplit_once('/').map_or("", |(folder, _)| folder);
        let path = match location.chars().next() {
            Some('/') => location.to_owned(),
            Some('?') => format!("{before_query}{location}"),
            _ => format!("{folder}/{location}"),
        };
        Self::parse(&format!("{scheme}//{}{path}", self.authority()))
    }

    /// Host and port as in the `Host` header.
    pub fn authority(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        if self.port == default_port(self.tls) { host } else { format!("{host}:{}", self.port) }
    }

    /// The name that the server's certificate must have. Fails if no certificate can have it.
    pub fn certified_name(&self) -> io::Result<ServerName<'static>> {
        ServerName::try_from(self.host.clone()).map_err(io::Error::other)
    }

    /// Whether both lead to the same server, which then may see the same credentials.
    pub fn same_origin(&self, other: &Self) -> bool {
        (self.tls, &self.host, self.port) == (other.tls, &other.host, other.port)
    }
}

impl fmt::Debug for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Url({})", self.authority())
    }
}

fn default_port(tls: bool) -> u16 {
    if tls { 443 } else { 80 }
}

#[cfg(test)]
mod tests {
    use super::Url;

    #[test]
    fn redirects_are_followed_from_absolute_and_relative_locations() {
        let base = Url::parse("https://r.example:5000/v2/a/blobs/x?y=/z").unwrap();
        for (location, authority, path) in [
            ("https://cdn.example/b?sig=1#part", "cdn.example", "/b?sig=1"),
            ("http://[::1]:81/", "[::1]:81", "/"),
            ("//cdn.example", "cdn.example", "/"),
            ("HTTPS://cdn.example/b", "cdn.example", "/b"),
            ("?d", "r.example:5000", "/v2/a/blobs/x?d"),
            ("/c", "r.example:5000", "/c"),
            ("c?d", "r.example:5000", "/v2/a/blobs/c?d"),
        ] {
            let url = base.follow(location).unwrap();
            assert_eq!((url.authority().as_str(), url.path.as_str()), (authority, path), "{location}");
        }
        assert!(base.follow("https://").is_none());
        assert!(Url::parse("ftp://a/").is_none());
    }
}
