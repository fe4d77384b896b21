//! Decides who may use the rights of this command.
//!
//! A link has a code that the page exchanges for the secret of the session. The page sends that secret in a
//! header. A cookie would also go to every other port of 127.0.0.1, where guests publish theirs.

use blixard_api::client;
use blixard_api::websocket::TOKEN_PREFIX;
use hyper::HeaderMap;
use hyper::header::{self, HeaderName};
use sha2::{Digest, Sha256};

use crate::error::CliError;

/// A new code or secret.
pub fn secret() -> Result<String, CliError> {
    Ok(format!("{:032x}", client::random()?))
}

/// The secrets of one run of the command.
pub struct Gate {
    session: String,
    /// The code of the link that was printed last.
    code: String,
}

impl Gate {
    pub fn new(session: String, code: String) -> Self {
        Self { session, code }
    }

    /// Replaces the code of a request with the next one, and returns the secret of the session.
    pub fn log_in(&mut self, headers: &HeaderMap, next: &str) -> Option<String> {
        offered(headers).filter(|code| is_same(code, &self.code))?;
        next.clone_into(&mut self.code);
        Some(self.session.clone())
    }

    /// Whether a request has the secret of the session.
    pub fn admits(&self, headers: &HeaderMap) -> bool {
        offered(headers).is_some_and(|secret| is_same(secret, &self.session))
    }
}

/// Whether a request is for this computer, and from no page of another origin. A hostile name server could
/// otherwise give its own name our address.
pub fn is_own_site(headers: &HeaderMap) -> bool {
    let host = text(headers, header::HOST).unwrap_or_default();
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |it| it.0);
    (["127.0.0.1", "localhost", "[::1]"].contains(&name) || name.ends_with(".localhost"))
        && headers.get(header::ORIGIN).is_none_or(|origin| *origin == format!("http://{host}"))
}

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

fn offered(headers: &HeaderMap) -> Option<&str> {
    match text(headers, header::AUTHORIZATION) {
        Some(said) => said.strip_prefix("Bearer "),
        None => {
            let mut protocols = text(headers, header::SEC_WEBSOCKET_PROTOCOL)?.split(',');
            protocols.find_map(|protocol| protocol.trim().strip_prefix(TOKEN_PREFIX))
        }
    }
}

/// Compares digests, so that the time does not show how much of a guess is right.
fn is_same(guess: &str, secret: &str) -> bool {
    Sha256::digest(guess) == Sha256::digest(secret)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(list: &[(&'static str, &str)]) -> HeaderMap {
        list.iter().map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap())).collect()
    }

    #[test]
    fn each_link_works_once() {
        let mut gate = Gate::new("session".into(), "first".into());
        let logins = ["session", "next", "first", "first", "next"].map(|code| {
            let headers = headers(&[("authorization", &format!("Bearer {code}"))]);
            assert_eq!(gate.admits(&headers), code == "session");
            gate.log_in(&headers, "next").is_some()
        });
        assert_eq!(logins, [false, false, true, false, true]);
    }

    #[test]
    fn other_names_and_origins_are_refused() {
        let is_own = |host, origin| is_own_site(&headers(&[("host", host), ("origin", origin)]));
        assert!(is_own("127.0.0.1:8000", "http://127.0.0.1:8000") && is_own("localhost", "http://localhost"));
        assert!(is_own_site(&headers(&[("host", "[::1]:8000")])) && !is_own_site(&headers(&[])));
        assert!(!is_own("127.0.0.1:8000", "http://127.0.0.1:8080") && !is_own("127.0.0.1:8000", "null"));
        assert!(!is_own("localhost.example:8000", "http://localhost.example:8000"));
    }
}
