//! Sets of policies, and decisions with them.

use std::sync::OnceLock;

use blixard_api::ProjectStr;
use cedar_policy::{ActionConstraint, AuthorizationError, Authorizer, Effect, EntityUid, Policy, PolicySet};

use crate::text::{ROLES, ROLES_NAME, parse};
use crate::{Action, Principal, Resource, entities, worst_case};

/// The answer to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// This policy permits it, and none forbids it.
    Permitted(String),
    /// This policy forbids it.
    Forbidden(String),
    /// No policy permits it.
    Unpermitted,
    /// A policy cannot be evaluated. Cedar would skip it, but it may be a `forbid`, so this refuses.
    Failed {
        /// The policy.
        policy: String,
        /// Why.
        reason: String,
    },
}

impl Decision {
    /// Whether the request may be carried out.
    pub fn permits(&self) -> bool {
        matches!(self, Self::Permitted(_))
    }
}

/// The policies of the cluster or of one project, parsed.
#[derive(Debug)]
pub struct Policies {
    statements: Vec<Policy>,
    /// Name and problem of a policy that this version cannot parse.
    unreadable: Option<(String, String)>,
    /// Cedar evaluates each statement of a set, so each action has a set of only those that can apply.
    by_action: Vec<OnceLock<PolicySet>>,
    /// For each action, the `forbid` statements that have its name.
    naming: Vec<OnceLock<Self>>,
}

impl Policies {
    /// The built-in roles and these policies, each with name and text.
    pub fn of_cluster<'a>(policies: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        Self::new("", [(ROLES_NAME, ROLES)].into_iter().chain(policies))
    }

    /// The policies of a project.
    pub fn of_project<'a>(
        project: &ProjectStr,
        policies: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        Self::new(&format!("{project}/"), policies.into_iter())
    }

    fn new<'a>(prefix: &str, policies: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut all = Self::of(Vec::new());
        for (name, text) in policies {
            let name = format!("{prefix}{name}");
            match parse(&name, text) {
                Ok(statements) => all.statements.extend(statements),
                Err(error) => all.unreadable = Some((name, error.to_string())),
            }
        }
        all
    }

    fn of(statements: Vec<Policy>) -> Self {
        let (by_action, naming) = Action::ALL.iter().map(|_| (OnceLock::new(), OnceLock::new())).unzip();
        Self { statements, unreadable: None, by_action, naming }
    }

    /// The `forbid` statements that name an action in their scope or in a condition, if there are any.
    fn forbidding(&self, action: Action) -> Option<&Self> {
        let found = self.naming.get(action as usize)?.get_or_init(|| {
            let name = format!("\"{action}\"");
            let names_it = |one: &&Policy| one.effect() == Effect::Forbid && one.to_string().contains(&name);
            Self::of(self.statements.iter().filter(names_it).cloned().collect())
        });
        (!found.statements.is_empty()).then_some(found)
    }

    fn about(&self, action: Action) -> Result<&PolicySet, Decision> {
        let failed =
            |policy: &str, reason: &str| Decision::Failed { policy: policy.into(), reason: reason.into() };
        if let Some((policy, reason)) = &self.unreadable {
            return Err(failed(policy, reason));
        }
        let place = self.by_action.get(action as usize).ok_or(Decision::Unpermitted)?;
        if let Some(set) = place.get() {
            return Ok(set);
        }
        let covers = |uid: &EntityUid| [action.name(), action.group().name()].contains(&uid.id().unescaped());
        let applying = self.statements.iter().filter(|statement| match statement.action_constraint() {
            ActionConstraint::Any => true,
            ActionConstraint::In(actions) => actions.iter().any(covers),
            ActionConstraint::Eq(only) => covers(&only),
        });
        let set = PolicySet::from_policies(applying.cloned());
        let set = set.map_err(|error| failed(ROLES_NAME, &error.to_string()))?;
        Ok(place.get_or_init(|| set))
    }
}

/// Decides a request with the policies of the cluster and those of the resource's project. The latter do not
/// apply to admins of the cluster: the admin of a project must not be able to lock them out.
pub fn decide(
    cluster: &Policies,
    project: Option<&Policies>,
    principal: &Principal,
    action: Action,
    resource: &Resource,
) -> Decision {
    if !principal.can_be_permitted(action, resource) {
        return Decision::Unpermitted;
    }
    if let Some(wider) = action.of_cluster()
        && let Some(forbidding) = cluster.forbidding(wider)
    {
        let decision = decide(forbidding, None, principal, wider, &Resource::of(wider, ProjectStr::NONE, ""));
        if decision != Decision::Unpermitted {
            return decision;
        }
    }
    let (request, entities) = match entities::request(principal, action, resource) {
        Ok(both) => both,
        Err(reason) => return Decision::Failed { policy: ROLES_NAME.into(), reason },
    };
    let authorizer = Authorizer::new();
    let ask = |policies: &Policies| {
        let set = match policies.about(action) {
            Ok(set) => set,
            Err(decision) => return decision,
        };
        let worst = match resource.is_any.then(|| worst_case::of(set, resource)).transpose() {
            Ok(worst) => worst,
            Err(decision) => return decision,
        };
        let response = authorizer.is_authorized(&request, worst.as_ref().unwrap_or(set), &entities);
        if let Some(AuthorizationError::PolicyEvaluationError(error)) = response.diagnostics().errors().next()
        {
            let (policy, reason) = (error.policy_id().to_string(), error.inner().to_string());
            return Decision::Failed { policy, reason };
        }
        // The first by name, so that all nodes give the same answer.
        let reason = response.diagnostics().reason().map(AsRef::<str>::as_ref).min().map(str::to_owned);
        match (response.decision(), reason) {
            (cedar_policy::Decision::Allow, Some(policy)) => Decision::Permitted(policy),
            (_, Some(policy)) => Decision::Forbidden(policy),
            (_, None) => Decision::Unpermitted,
        }
    };
    let first = ask(cluster);
    let may_change = matches!(first, Decision::Permitted(_) | Decision::Unpermitted) && !principal.is_admin();
    match project.filter(|_| may_change).map(ask) {
        None | Some(Decision::Unpermitted) => first,
        // A project cannot give away what only admins of the cluster may do, such as raising its quota.
        Some(Decision::Permitted(_)) if action.group() == crate::Group::Administer => first,
        Some(second) => second,
    }
}
