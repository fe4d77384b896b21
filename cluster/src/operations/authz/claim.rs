//! A permitted request, in the form in which another node decides it again.

use std::net::IpAddr;

use blixard_api::rights::Rights;
use blixard_api::{ProjectName, VmId};
use blixard_policy::{Action, Principal, Resource};
use serde::{Deserialize, Serialize};

use super::Target;
use super::refusal::{detail, refusal};
use super::rules::Rules;
use crate::auth::access;
use crate::operations::Failure;
use crate::state::State;

/// Who asks for what. Nodes of different versions exchange it.
#[derive(Serialize, Deserialize)]
pub(super) struct Claim {
    /// The revision at which the first node has permitted the request.
    pub revision: u64,
    /// The digest of the token's secret, as the state has it. A user of a socket has none.
    pub token: Option<String>,
    /// The caller is a token, also without a digest: accepted work does not end with its token.
    #[serde(default)]
    pub is_token: bool,
    /// Name of the token or the user.
    pub caller: String,
    pub rights: Vec<Rights>,
    pub address: Option<IpAddr>,
    pub action: String,
    /// Further actions in the project, which only the body of the request shows.
    pub further: Vec<String>,
    pub project: ProjectName,
    /// The name of the object as the caller gave it.
    pub name: String,
    /// The object that the first node has found.
    pub id: Option<VmId>,
}

/// Why a request is refused after the first node has permitted it.
#[derive(Clone)]
pub(super) struct Refused {
    /// For the audit log.
    pub detail: String,
    /// For the caller.
    pub failure: Failure,
}

impl Refused {
    /// The token is revoked, replaced or expired.
    pub fn revoked() -> Self {
        let failure = Failure::unauthenticated(access::UNKNOWN_TOKEN).suggest(access::TOKEN_ADVICE);
        Self { detail: "token revoked or expired".into(), failure }
    }
}

impl Claim {
    pub fn principal(&self) -> Principal {
        let (name, rights) = (self.caller.clone(), self.rights.clone());
        Principal { is_token: self.is_token || self.token.is_some(), name, rights, address: self.address }
    }

    pub fn action(&self) -> Action {
        Action::named(&self.action).unwrap_or(Action::Other)
    }

    /// The objects that the request may reach in this state. The name may belong to another object than at
    /// the first node, and some handlers pass on the name, others the id.
    pub fn targets(&self, state: &State) -> Vec<Target> {
        let find = |name: &str| Target::find(state, self.action(), &self.project, name);
        let by_id = self.id.and_then(|id| find(&id.to_string()));
        let mut targets: Vec<Target> = find(&self.name).into_iter().chain(by_id).collect();
        targets.dedup();
        targets
    }

    /// Evaluates the policies for one object.
    pub fn decide(&self, rules: &Rules, target: &Target) -> Result<(), Refused> {
        self.decide_action(rules, self.action(), &target.resource)
    }

    /// Evaluates the policies for the further actions.
    pub fn decide_further(&self, rules: &Rules) -> Result<(), Refused> {
        self.further.iter().try_for_each(|name| {
            let action = Action::named(name).unwrap_or(Action::Other);
            self.decide_action(rules, action, &Resource::of(action, &self.project, ""))
        })
    }

    fn decide_action(&self, rules: &Rules, action: Action, resource: &Resource) -> Result<(), Refused> {
        let principal = self.principal();
        let decision = rules.decide(&principal, action, resource);
        if decision.permits() {
            return Ok(());
        }
        let said = Target::named(action, &self.project, &self.name).resource;
        Err(Refused { detail: detail(&decision), failure: refusal(&principal, action, &said, &decision) })
    }
}
