//! How a registry asks for credentials: the header `WWW-Authenticate` (RFC 9110 section 11.6.1, and
//! distribution's token authentication specification).

use hyper::HeaderMap;
use hyper::header::WWW_AUTHENTICATE;

/// What a registry asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Challenge {
    /// User name and password.
    Basic,
    /// A token from another service.
    Bearer { realm: String, service: Option<String>, scope: Option<String> },
}

impl Challenge {
    /// The challenge to answer: a token if the registry accepts one.
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        let values = headers.get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let all: Vec<Self> = values.flat_map(parse).collect();
        let bearer = all.iter().find(|challenge| **challenge != Self::Basic);
        bearer.or(all.first()).cloned()
    }
}

/// Reads all challenges of one header that this client can answer.
fn parse(header: &str) -> Vec<Challenge> {
    let mut found = Vec::new();
    let mut scheme = String::new();
    let mut parameters: Vec<(String, String)> = Vec::new();
    for item in split_at_commas(header) {
        // The first parameter of a challenge follows its scheme after a space.
        let (name, value) = item.split_once('=').unwrap_or((item, ""));
        let (next_scheme, name) = match name.trim().split_once(' ') {
            Some((scheme, name)) => (Some(scheme), name.trim()),
            None if value.is_empty() => (Some(name.trim()), ""),
            None => (None, name.trim()),
        };
        if let Some(next) = next_scheme {
            found.extend(challenge(&scheme, &parameters));
            scheme = next.to_ascii_lowercase();
            parameters.clear();
        }
        parameters.push((name.to_ascii_lowercase(), unquote(value.trim())));
    }
    found.extend(challenge(&scheme, &parameters));
    found
}

fn challenge(scheme: &str, parameters: &[(String, String)]) -> Option<Challenge> {
    let value = |wanted: &str| {
        let found = parameters.iter().find(|(name, _)| name == wanted);
        found.map(|(_, value)| value.clone()).filter(|value| !value.is_empty())
    };
    match scheme {
        "basic" => Some(Challenge::Basic),
        "bearer" => Some(Challenge::Bearer {
            realm: value("realm")?,
            service: value("service"),
            scope: value("scope"),
        }),
        _ => None,
    }
}

/// Splits at the commas outside of quotes.
fn split_at_commas(header: &str) -> impl Iterator<Item = &str> {
    let (mut quoted, mut escaped) = (false, false);
    let items = header.split(move |c| {
        let ends = c == ',' && !quoted;
        quoted ^= c == '"' && !escaped;
        escaped = c == '\\' && !escaped;
        ends
    });
    items.map(str::trim).filter(|item| !item.is_empty())
}

fn unquote(value: &str) -> String {
    let Some(inner) = value.strip_circumfix('"', '"') else {
        return value.to_owned();
    };
    let mut escaped = false;
    inner
        .chars()
        .filter(|c| {
            escaped = *c == '\\' && !escaped;
            !escaped
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use hyper::HeaderMap;
    use hyper::header::WWW_AUTHENTICATE;

    use super::Challenge;

    fn read(headers: &[&str]) -> Option<Challenge> {
        let mut map = HeaderMap::new();
        for header in headers {
            map.append(WWW_AUTHENTICATE, header.parse().unwrap());
        }
        Challenge::from_headers(&map)
    }

    #[test]
    fn a_token_is_preferred_to_a_password_in_every_form_of_the_header() {
        let bearer = Some(Challenge::Bearer {
            realm: "https://a.example/t?a=b".into(),
            service: Some("registry".into()),
            scope: Some("repository:a:pull,push".into()),
        });
        let one =
            r#"Bearer realm="https://a.example/t?a=b",service="registry",scope="repository:a:pull,push""#;
        let spaced =
            r#"bearer Realm="https://a.example/t?a=b" , service=registry, scope="repository:a:pull,push""#;
        assert_eq!(read(&[one]), bearer);
        assert_eq!(read(&[spaced]), bearer);
        assert_eq!(read(&["Basic realm=\"a \\\" b, c\"", one]), bearer);
        assert_eq!(read(&[&format!("Basic realm=\"x\", {one}")]), bearer);
        assert_eq!(read(&[&format!("Negotiate, {one}, Basic")]), bearer);
        assert_eq!(read(&["Basic realm=x"]), Some(Challenge::Basic));
        for unusable in ["", "Negotiate", "Bearer service=\"x\"", ",,=,\"", "Digest a=b"] {
            assert_eq!(read(&[unusable]), None, "{unusable}");
        }
    }
}
