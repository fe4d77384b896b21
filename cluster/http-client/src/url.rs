//! Addresses of requests, and where redirects lead.

use std::fmt;

use hyper::Uri;

/// The URL of a request. Its path can contain a signature, so only the host is shown.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Url {
    pub tls: bool,
    /// Host name or IP address, without brackets.
    pub host: String,
    pub port: u16,
    /// Path and query.
    pub path: String,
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
            path: uri.path_and_query().map_or("/", |path| path.as_str()).to_owned(),
        })
    }

    /// The URL that a redirect leads to (RFC 3986 section 5.2, without `..`).
    pub fn follow(&self, location: &str) -> Option<Self> {
        let scheme = if self.tls { "https:" } else { "http:" };
        if location.starts_with("//") {
            return Self::parse(&format!("{scheme}{location}"));
        }
        if location.starts_with("http://") || location.starts_with("https://") {
            return Self::parse(location);
        }
        let before_query = self.path.split('?').next().unwrap_or_default();
        let folder = before_query.rsplit_once('/').map_or("", |(folder, _)| folder);
        let path =
            if location.starts_with('/') { location.to_owned() } else { format!("{folder}/{location}") };
        Self::parse(&format!("{scheme}//{}{path}", self.authority()))
    }

    /// Host and port as in the `Host` header.
    pub fn authority(&self) -> String {
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() };
        if self.port == default_port(self.tls) { host } else { format!("{host}:{}", self.port) }
    }

    /// The repository in the URL of a manifest or a blob.
    pub fn repository(&self) -> Option<&str> {
        self.path.split('?').next()?.strip_prefix("/v2/")?.rsplitn(3, '/').nth(2)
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
