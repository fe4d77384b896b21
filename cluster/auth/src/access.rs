//! Access to the API over TLS: a client needs the secret of a token that exists and has not expired.

use std::sync::Arc;

use blixard_api::docker_socket::CALLER_PREFIX;
use blixard_api::rights::Rights;
use blixard_api::{ProjectName, ProjectStr};
use serde::{Deserialize, Serialize};

use super::sha256_hex;
use crate::state::access::AllPolicies;
use crate::state::{ApiTokenRecord, Resource, State, VmRecord};

/// Why a token is refused.
pub const UNKNOWN_TOKEN: &str = "this token is unknown or has expired";
/// What a client without a valid token can do.
pub const TOKEN_ADVICE: &str =
    "create one on a node with `blixard token create NAME --role ROLE`, and set BLIXARD_TOKEN to it";

/// What a node knew when it permitted a request. The leader compares it with its own state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Basis {
    /// The revision that the node had applied.
    pub revision: u64,
    /// The digest of the token's secret. A user of a socket has none.
    pub token: Option<String>,
    /// The project of the request, or empty.
    pub project: ProjectName,
    /// The number of policies that applied in this project.
    pub policies: usize,
}

impl Basis {
    /// Whether a policy that applies was stored or deleted after the decision. Each stored policy has the
    /// revision of its command as its version. A deleted one has no version, so the number reveals it.
    pub fn is_outdated(&self, state: &State) -> bool {
        if state.revision() <= self.revision {
            return false;
        }
        let policies = || policies_in(state.policies(), &self.project);
        let version =
            |(scope, name): (&ProjectStr, &str)| state.version(&Resource::Policy(scope.into(), name.into()));
        policies().count() != self.policies || policies().map(version).any(|stored| stored > self.revision)
    }
}

/// The policies that apply in a project: the project of each, which is empty for the cluster, and its name.
pub fn policies_in<'a>(
    all: &'a AllPolicies,
    project: &ProjectStr,
) -> impl Iterator<Item = (&'a ProjectStr, &'a str)> + use<'a> {
    let scopes = [all.get(""), all.get(project).filter(|_| !project.is_empty())].into_iter().flatten();
    scopes.flat_map(|scope| scope.policies.keys().map(move |name| (scope.project.borrowed(), name.as_str())))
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

/// The token of the newest start of a VM, if that has Docker's socket. The state does not store it. In place
/// of a digest it names the start, so that other nodes can check it without a secret.
pub fn token_of_vm(vm: &VmRecord) -> Option<ApiTokenRecord> {
    let role = vm.config().attachments.docker_role()?;
    Some(ApiTokenRecord {
        name: format!("{CALLER_PREFIX}{}/{}", vm.project, vm.name),
        sha256: format!("{CALLER_PREFIX}{}:{}", vm.id, vm.start),
        created_at_ms: 0,
        expires_at_ms: None,
        rights: Rights { role, projects: vec![vm.project.clone()] },
        last_used_ms: None,
    })
}

/// Returns true if a token with this digest exists and has not expired.
pub fn holds(state: &State, sha256: &str, now_ms: u64) -> bool {
    if let Some((id, _)) = sha256.strip_prefix(CALLER_PREFIX).and_then(|rest| rest.split_once(':')) {
        let vm = id.parse().ok().and_then(|id| state.vm(id));
        return vm.and_then(|vm| token_of_vm(vm)).is_some_and(|token| token.sha256 == sha256);
    }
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
    use crate::state::access::AccessCommand;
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
    fn a_basis_is_outdated_after_any_change_of_its_policies_even_at_the_same_time() {
        let put = |project: &str, text: &str| AccessCommand::PutPolicy {
            project: project.into(),
            name: "own".into(),
            text: text.into(),
        };
        let delete = AccessCommand::DeletePolicy { project: "shop".into(), name: "own".into() };
        let mut cluster = Cluster::new(16);
        for (command, is_outdated) in [
            (put("shop", "first"), true),
            (put("shop", "second"), true),
            (put("other", "first"), false),
            (put("", "first"), true),
            (delete, true),
        ] {
            let policies = policies_in(cluster.state.policies(), "shop".into()).count();
            let basis =
                Basis { revision: cluster.state.revision(), token: None, project: "shop".into(), policies };
            assert!(!basis.is_outdated(&cluster.state));
            cluster.run(Command::Access(command.clone())).unwrap();
            assert_eq!(basis.is_outdated(&cluster.state), is_outdated, "{command:?}");
        }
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
