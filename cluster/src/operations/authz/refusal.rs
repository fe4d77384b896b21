//! What a caller is told about a decision.

use blixard_api::ProjectStr;
use blixard_api::rights::{Rights, Role};
use blixard_policy::{Action, Decision, Group, Principal, Resource};

use crate::operations::Failure;

/// The policy that has decided.
pub fn policy(decision: &Decision) -> Option<&str> {
    match decision {
        Decision::Permitted(policy) | Decision::Forbidden(policy) | Decision::Failed { policy, .. } => {
            Some(policy)
        }
        Decision::Unpermitted => None,
    }
}

/// The detail of a refusal in the audit log.
pub(super) fn detail(decision: &Decision) -> String {
    policy(decision).map(|name| format!("policy {name}")).unwrap_or_default()
}

/// The lowest role that permits an action, and the project in which it is enough to have it.
fn needed(action: Action, resource: &Resource) -> (Role, Option<&ProjectStr>) {
    let project = Some(resource.project.borrowed()).filter(|project| !project.is_empty());
    match action.group() {
        Group::Public | Group::Read => (Role::Viewer, project),
        Group::Write => (Role::User, project),
        Group::Manage => (Role::Admin, project),
        Group::Administer => (Role::Admin, None),
    }
}

/// In a project both roles permit the same, and the manual calls it operator.
fn shown(role: Role) -> Role {
    if role == Role::User { Role::Operator } else { role }
}

/// A sentence with action, resource and policy.
pub fn explain(principal: &Principal, action: Action, resource: &Resource, decision: &Decision) -> String {
    let request = format!("{action} on {resource}");
    match decision {
        Decision::Permitted(policy) => format!("the policy {policy} permits {request}"),
        Decision::Forbidden(policy) => format!("the policy {policy} forbids {request}"),
        Decision::Failed { policy, reason } => {
            format!("{request} is refused, because the policy {policy} cannot be evaluated: {reason}")
        }
        Decision::Unpermitted if principal.is_vm() => {
            let has = principal.rights.iter().map(Rights::to_string).collect::<String>();
            format!("Docker's socket does not permit {request}: through it, the VM is a {has}")
        }
        Decision::Unpermitted => {
            let needed = match needed(action, resource) {
                (role, Some(project)) => format!("{} in project {project:?}", shown(role)),
                (role, None) => format!("{role} of the whole cluster"),
            };
            let has = principal.rights.iter().map(Rights::to_string).collect::<Vec<_>>().join(", and of ");
            let owner = if principal.is_token { "the token has" } else { "you have" };
            format!("no policy permits {request}: this needs the rights of {needed}, {owner} those of {has}")
        }
    }
}

/// The answer to a request that is not permitted.
pub fn refusal(principal: &Principal, action: Action, resource: &Resource, decision: &Decision) -> Failure {
    let failure = Failure::denied(explain(principal, action, resource, decision));
    if let Some(policy) = policy(decision) {
        let policy = policy.split('#').next().unwrap_or(policy);
        let words = policy
            .split_once('/')
            .map_or(policy.to_owned(), |(project, name)| format!("-p {project} {name}"));
        return failure.suggest(format!("ask an admin, who can read it: blixard policy show {words}"));
    }
    if principal.is_vm() {
        let only_reads = principal.rights.iter().all(|rights| rights.role == Role::Viewer);
        return if only_reads {
            failure.suggest("to allow changes, mount the socket without :ro")
        } else {
            failure
        };
    }
    let (role, project) = needed(action, resource);
    // Projects in which the role of the caller would be enough.
    let enough = principal.rights.iter().filter(|rights| rights.role >= role);
    let possible: Vec<&str> = enough.flat_map(|rights| &rights.projects).map(|it| it.as_str()).collect();
    let is_elsewhere = !possible.is_empty() && (project.is_some() || action.group() == Group::Manage);
    failure.suggest(match project {
        _ if is_elsewhere => {
            let owner = if principal.is_token { "of the token" } else { "that you may use" };
            format!("name a project {owner}: -p {}, or BLIXARD_PROJECT", possible.join(" or -p "))
        }
        _ if !principal.is_token => {
            "ask an admin to do it, or to change socket-access in the settings of this node".into()
        }
        Some(project) => format!(
            "ask an admin for another token: blixard token create NAME --role {} --project {project}",
            shown(role)
        ),
        None => {
            "ask an admin to do it, or for a token without --project: blixard token create NAME --role ROLE"
                .into()
        }
    })
}
