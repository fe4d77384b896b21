//! Access to the API over TLS: a client needs the secret of a token that exists and has not expired.

use std::sync::Arc;

use super::sha256_hex;
use crate::state::{ApiTokenRecord, State};

/// Returns the token with this secret, if it has not expired. The whole text of a token is accepted too.
pub fn token_of(state: &State, secret: &str, now_ms: u64) -> Option<Arc<ApiTokenRecord>> {
    let secret = secret.rsplit('.').next().unwrap_or(secret);
    // Comparing digests keeps the time of the comparison independent of the secret.
    let sha256 = sha256_hex(secret.as_bytes());
    let token = state.api_tokens().find(|token| token.sha256 == sha256)?;
    in_time(token, now_ms).then(|| Arc::clone(token))
}

fn in_time(token: &ApiTokenRecord, now_ms: u64) -> bool {
    token.expires_at_ms.is_none_or(|end| end > now_ms)
}

/// Returns true if this token still exists with the same secret and has not expired.
pub fn holds(state: &State, token: &ApiTokenRecord, now_ms: u64) -> bool {
    in_time(token, now_ms) && state.api_tokens().any(|known| known.sha256 == token.sha256)
}

/// Returns the secret of an `Authorization` header (RFC 6750 section 2.1).
pub fn bearer(value: &str) -> Option<&str> {
    let (scheme, secret) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| secret.trim()).filter(|secret| !secret.is_empty())
}

#[cfg(test)]
mod tests {
    use blixard_api::rights::Rights;

    use super::*;
    use crate::state::testing::Cluster;
    use crate::state::{Command, MemberCommand};

    #[test]
    fn a_secret_is_valid_until_its_token_expires_or_is_revoked() {
        let mut cluster = Cluster::new(16);
        let token = ApiTokenRecord {
            name: "ci".into(),
            sha256: sha256_hex(b"secret"),
            created_at_ms: 1,
            expires_at_ms: Some(10),
            rights: Rights::default(),
            last_used_ms: None,
        };
        cluster.run(Command::Member(Box::new(MemberCommand::PutApiToken(token)))).unwrap();
        let found = token_of(&cluster.state, "secret", 9).unwrap();
        assert_eq!(found.name, "ci");
        assert!(holds(&cluster.state, &found, 9) && !holds(&cluster.state, &found, 10));
        assert_eq!(token_of(&cluster.state, "secret", 10), None);
        assert_eq!(token_of(&cluster.state, "other", 9), None);
        let revoke = MemberCommand::DeleteApiToken { name: "ci".into() };
        cluster.run(Command::Member(Box::new(revoke))).unwrap();
        assert_eq!(token_of(&cluster.state, "secret", 9), None);
        assert!(!holds(&cluster.state, &found, 9));
    }

    #[test]
    fn only_a_bearer_authorization_contains_a_secret() {
        assert_eq!(bearer("Bearer abc"), Some("abc"));
        assert_eq!(bearer("bearer  abc "), Some("abc"));
        for wrong in ["", "abc", "Basic abc", "Bearer ", "Bearer"] {
            assert_eq!(bearer(wrong), None, "{wrong}");
        }
    }
}
