//! The policies of the state, parsed when they are first needed.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex, OnceLock};

use blixard_api::{ProjectName, ProjectStr};
use blixard_policy::{Action, Decision, Policies, Principal, Resource};
use blixard_util::locks::ignore_poison;

use crate::auth::access::policies_in;
use crate::state::access::{AllPolicies, PoliciesRecord, PolicyRecord};

static ROLES: LazyLock<Policies> = LazyLock::new(|| Policies::of_cluster([]));

/// The policies of the cluster or of a project.
struct Scope {
    record: Arc<PoliciesRecord>,
    parsed: OnceLock<Policies>,
}

impl Scope {
    fn new(record: Arc<PoliciesRecord>) -> Arc<Self> {
        Arc::new(Self { record, parsed: OnceLock::new() })
    }

    fn policies(&self) -> &Policies {
        self.parsed.get_or_init(|| {
            let texts = self.record.policies.iter().map(|(name, one)| (name.as_str(), one.text.as_str()));
            let project = &self.record.project;
            if project.is_empty() {
                Policies::of_cluster(texts)
            } else {
                Policies::of_project(project, texts)
            }
        })
    }
}

/// All policies at one revision.
#[derive(Clone, Default)]
pub struct Rules {
    records: AllPolicies,
    scopes: BTreeMap<ProjectName, Arc<Scope>>,
}

impl Rules {
    /// Whether only the built-in roles apply in this project.
    pub fn are_roles_in(&self, project: &ProjectStr) -> bool {
        !self.scopes.contains_key("") && !self.scopes.contains_key(project)
    }

    /// The size in bytes of the policies that apply in this project, with the roles. The time of a decision
    /// grows with it.
    pub fn bytes_in(&self, project: &ProjectStr) -> usize {
        let of = |project: &ProjectStr| self.scopes.get(project).map_or(0, |scope| scope.record.bytes());
        blixard_policy::ROLES.len() + of(ProjectStr::NONE) + if project.is_empty() { 0 } else { of(project) }
    }

    /// The number of stored policies that apply in this project.
    pub fn count_in(&self, project: &ProjectStr) -> usize {
        policies_in(&self.records, project).count()
    }

    /// Decides a request.
    pub fn decide(&self, principal: &Principal, action: Action, resource: &Resource) -> Decision {
        let of = |project: &ProjectStr| self.scopes.get(project).map(|scope| scope.policies());
        let project = if resource.project.is_empty() { None } else { of(&resource.project) };
        blixard_policy::decide(
            of(ProjectStr::NONE).unwrap_or_else(|| &ROLES),
            project,
            principal,
            action,
            resource,
        )
    }

    /// The rules as they would be with this policy of a project, or of the cluster if `project` is empty.
    pub fn with(&self, project: &ProjectStr, name: &str, text: &str) -> Self {
        let mut record = self.records.get(project).map(|known| known.as_ref().clone()).unwrap_or_default();
        project.clone_into(&mut record.project);
        record.policies.insert(name.to_owned(), PolicyRecord { text: text.to_owned(), changed_at_ms: 0 });
        let mut next = self.clone();
        next.scopes.insert(project.to_owned(), Scope::new(Arc::new(record)));
        next
    }
}

/// The newest rules that a request has used.
#[derive(Default)]
pub struct RulesCache(Mutex<Arc<Rules>>);

impl RulesCache {
    /// The rules for these policies. Those of projects that have not changed stay parsed.
    pub fn of(&self, records: &AllPolicies) -> Arc<Rules> {
        let mut known = ignore_poison(self.0.lock());
        if !Arc::ptr_eq(&known.records, records) {
            let scopes = records.iter().map(|(project, record)| {
                let same = known.scopes.get(project).filter(|scope| Arc::ptr_eq(&scope.record, record));
                (project.clone(), same.cloned().unwrap_or_else(|| Scope::new(Arc::clone(record))))
            });
            let next = Rules { records: Arc::clone(records), scopes: scopes.collect() };
            *known = Arc::new(next);
        }
        Arc::clone(&known)
    }
}
