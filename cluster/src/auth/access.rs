//! Access to the API over TLS: a client needs the secret of a token that exists and has not expired.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::sha256_hex;
use crate::state::access::AllPolicies;
use crate::state::{ApiTokenRecord, State};

/// Why a token is refused.
pub const UNKNOWN_TOKEN: &str = "this token is unknown or has expired";
/// What a client without a valid token can do.
pub const TOKEN_ADVICE: &str =
    "create one on a node with `blixard token create NAME`, and set BLIXARD_TOKEN to it";

/// What a node knew when it permitted a request. The leader compares it with its own state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Basis {
    /// The revision that the node had applied.
    pub revision: u64,
    /// The digest of the token's secret. A user of a socket has none.
    pub token: Option<String>,
    /// The project of the request, or empty.
    pub project: String,
    /// The result of [`policy_times`] for this project.
    pub policies: Vec<u64>,
}

/// When each policy that applies in a project was stored. The list changes whenever these policies do, and
/// takes less time than a digest of their texts.
pub fn policy_times(all: &AllPolicies, project: &str) -> Vec<u64> {
    let scopes = ["", project].into_iter().filter_map(|scope| all.get(scope));
    scopes.flat_map(|scope| scope.policies.values()).map(|policy| policy.changed_at_ms).collect()
}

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

/// Returns true if a token with this digest exists and has not expired.
pub fn holds(state: &State, sha256: &str, now_ms: u64) -> bool {
    state.api_tokens().any(|token| token.sha256 == sha256 && in_time(token, now_ms))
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
        assert!(holds(&cluster.state, &found.sha256, 9) && !holds(&cluster.state, &found.sha256, 10));
        assert_eq!(token_of(&cluster.state, "secret", 10), None);
        assert_eq!(token_of(&cluster.state, "other", 9), None);
        let revoke = MemberCommand::DeleteApiToken { name: "ci".into() };
        cluster.run(Command::Member(Box::new(revoke))).unwrap();
        assert_eq!(token_of(&cluster.state, "secret", 9), None);
        assert!(!holds(&cluster.state, &found.sha256, 9));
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
