//! What a handler knows about the rights of its caller, once the request itself is permitted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_api::rights::Role;
use blixard_api::{ProjectStr, VmId};
use blixard_policy::{Action, Decision, Kind, Principal, Resource};
use blixard_util::locks::ignore_poison;

use super::Asked;
use super::claim::{Claim, Refused};
use super::folders::HostUser;
use super::refusal::{detail, refusal};
use super::rules::{Rules, RulesCache};
use crate::auth::access::{self, Basis};
use crate::clock;
use crate::operations::{Api, Failure, lookup};
use crate::raft::replica::Replica;
use crate::state::{ApiTokenRecord, State};

/// How often a stream checks whether it is still permitted.
const LOOK: Duration = Duration::from_millis(250);
/// Bytes of policies that a request evaluates before it lets other tasks run.
const STRETCH_BYTES: usize = 16 << 10;

/// The object of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The object with its real name and its labels, whatever the request calls it.
    pub resource: Resource,
    /// Its id, if it has one.
    pub id: Option<VmId>,
}

impl Target {
    /// Looks up the object like the handlers do. Returns `None` if it is of a kind with labels, and unknown.
    pub fn find(state: &State, action: Action, project: &ProjectStr, name: &str) -> Option<Self> {
        let of = |id, name: &str, labels: &BTreeMap<String, String>| {
            let mut resource = Resource::of(action, project, name);
            resource.labels.clone_from(labels);
            Self { resource, id: Some(id) }
        };
        match action.kind() {
            Kind::Vm => lookup::vm(state, project, name).ok().map(|vm| of(vm.id, &vm.name, &vm.spec.labels)),
            Kind::Volume => lookup::volume(state, project, name)
                .ok()
                .map(|one| of(one.id.untyped(), &one.name, &one.labels)),
            Kind::Service => state.service(project, name).map(|it| of(it.id, &it.name, &it.spec.labels)),
            Kind::Job => {
                state.job_named(project, name).map(|job| of(job.id.untyped(), &job.name, &job.spec.labels))
            }
            _ => Some(Self::named(action, project, name)),
        }
    }

    /// An object of which only the name is known.
    pub fn named(action: Action, project: &ProjectStr, name: &str) -> Self {
        Self { resource: Resource::of(action, project, name), id: None }
    }
}

/// The rights of the caller of a request. Its methods do not lock the state, unless they say so.
#[derive(Clone)]
pub struct Grant(Rights, HostUser);

#[derive(Clone)]
enum Rights {
    All,
    /// Those of the name server.
    Names,
    /// Those of a node that wants to join.
    None,
    Limited(Arc<Limits>, Arc<Rules>),
}

struct Limits {
    principal: Principal,
    /// The digest of the token's secret.
    token: Option<String>,
    /// The revision at which the first node has permitted the request.
    revision: u64,
    /// The name of the object as the caller gave it.
    name: String,
    action: Action,
    /// The names of the actions that [`Grant::need`] has permitted.
    further: Mutex<BTreeSet<String>>,
    /// What [`Grant::need_for`] has permitted.
    objects: Mutex<Vec<(Action, Resource)>>,
    target: Target,
    replica: Arc<Replica>,
    cache: Arc<RulesCache>,
    /// Bytes of policies that were evaluated since the request last let other tasks run.
    evaluated: AtomicUsize,
}

impl Limits {
    fn rules(&self) -> Arc<Rules> {
        self.cache.of(self.replica.state().policies())
    }

    fn decide(&self, rules: &Rules, action: Action, resource: &Resource) -> Result<(), Refused> {
        let decision = rules.decide(&self.principal, action, resource);
        if decision.permits() {
            return Ok(());
        }
        Err(Refused {
            detail: detail(&decision),
            failure: refusal(&self.principal, action, resource, &decision),
        })
    }
}

impl Grant {
    /// For unrestricted users of this host, and for other members.
    pub(in crate::operations) const ALL: Self = Self(Rights::All, HostUser::None);
    /// For a step of the node itself that follows from a permitted request.
    pub(in crate::operations) const NODE: Self = Self(Rights::All, HostUser::Node);
    /// For the name server, which reads names in all projects.
    pub(in crate::operations) const NAMES: Self = Self(Rights::Names, HostUser::None);
    /// For a node that wants to join.
    pub(super) const NONE: Self = Self(Rights::None, HostUser::None);

    /// Decides the request of a caller with limited rights. Corrects `asked` by what the state knows.
    pub(super) async fn decide(
        api: &Api,
        principal: Principal,
        token: Option<Arc<ApiTokenRecord>>,
        asked: &mut Asked,
    ) -> Result<Result<Self, (Decision, Failure)>, Failure> {
        let (replica, cache) = (Arc::clone(api.consensus.replica()), Arc::clone(&api.guard.rules));
        let look = || {
            let state = replica.state();
            let found = Target::find(&state, asked.action, &asked.project, &asked.name);
            (cache.of(state.policies()), found, state.revision())
        };
        let (mut rules, mut found, mut revision) = look();
        if found.is_none() && !rules.are_roles_in(&asked.project) {
            // The handler would ask the leader too, and might find an object whose labels a policy names.
            api.catch_up().await?;
            (rules, found, revision) = look();
        }
        if found.is_none() && asked.action == Action::JobUpdate {
            asked.action = Action::JobCreate;
        }
        let action = asked.action;
        let said = Target::named(action, &asked.project, &asked.name);
        let target = found.unwrap_or_else(|| said.clone());
        let decision = rules.decide(&principal, action, &target.resource);
        if !decision.permits() {
            // The refusal has the name as the caller gave it. The real one may be none of their business.
            let failure = refusal(&principal, action, &said.resource, &decision);
            return Ok(Err((decision, failure)));
        }
        let (token, name) = (token.map(|token| token.sha256.clone()), asked.name.clone());
        let (further, evaluated) = (Mutex::default(), AtomicUsize::new(0));
        let limits = Limits {
            principal,
            token,
            revision,
            name,
            action,
            further,
            objects: Mutex::default(),
            target,
            replica,
            cache,
            evaluated,
        };
        Ok(Ok(Self(Rights::Limited(Arc::new(limits), rules), HostUser::None)))
    }

    /// Decides a permitted request again, with the present state of this node. If this node is behind the
    /// claim, the first decision stands, because it was made with newer tokens and policies.
    pub(super) fn confirm(api: &Api, claim: Claim) -> Result<Self, Refused> {
        let (replica, cache) = (Arc::clone(api.consensus.replica()), Arc::clone(&api.guard.rules));
        let (rules, mut targets, is_current) = {
            let state = replica.state();
            let is_current = state.revision() >= claim.revision;
            let is_revoked = |token: &str| !access::holds(&state, token, clock::now_ms());
            if is_current && claim.token.as_deref().is_some_and(is_revoked) {
                return Err(Refused::revoked());
            }
            (cache.of(state.policies()), claim.targets(&state), is_current)
        };
        let (principal, action) = (claim.principal(), claim.action());
        let unknown = || Target { id: claim.id, ..Target::named(action, &claim.project, &claim.name) };
        let target = targets.pop().unwrap_or_else(unknown);
        if is_current {
            targets.iter().chain([&target]).try_for_each(|target| claim.decide(&rules, target))?;
            claim.decide_further(&rules)?;
        }
        let Claim { token, revision, name, further, .. } = claim;
        let (further, evaluated) = (Mutex::new(further.into_iter().collect()), AtomicUsize::new(0));
        let limits = Limits {
            principal,
            token,
            revision,
            name,
            action,
            further,
            objects: Mutex::default(),
            target,
            replica,
            cache,
            evaluated,
        };
        Ok(Self(Rights::Limited(Arc::new(limits), rules), HostUser::None))
    }

    /// The request for another node, if policies apply to its caller.
    pub(super) fn claim(&self) -> Option<Claim> {
        let Rights::Limited(limits, _) = &self.0 else { return None };
        Some(Claim {
            revision: limits.revision,
            token: limits.token.clone(),
            is_token: limits.principal.is_token,
            caller: limits.principal.name.clone(),
            rights: limits.principal.rights.clone(),
            address: limits.principal.address,
            action: limits.action.name().to_owned(),
            further: ignore_poison(limits.further.lock()).iter().cloned().collect(),
            project: limits.target.resource.project.clone(),
            name: limits.name.clone(),
            id: limits.target.id,
        })
    }

    /// What the decision has depended on, if policies apply to the caller.
    pub(super) fn basis(&self) -> Option<Basis> {
        let Rights::Limited(limits, rules) = &self.0 else { return None };
        let project = limits.target.resource.project.clone();
        let policies = rules.count_in(&project);
        Some(Basis { revision: limits.revision, token: limits.token.clone(), project, policies })
    }

    /// Whether the caller is an unrestricted user of this host.
    pub fn is_host(&self) -> bool {
        matches!(self.0, Rights::All)
    }

    pub(super) fn of_user(self, user: HostUser) -> Self {
        Self(self.0, user)
    }

    /// Whose offered folders the caller may use.
    pub fn user(&self) -> &HostUser {
        &self.1
    }

    /// Whether the caller is the name server.
    pub fn is_names(&self) -> bool {
        matches!(self.0, Rights::Names)
    }

    /// The caller, if policies apply to it.
    pub fn principal(&self) -> Option<&Principal> {
        match &self.0 {
            Rights::Limited(limits, _) => Some(&limits.principal),
            Rights::All | Rights::Names | Rights::None => None,
        }
    }

    /// Continues with the present policies. This locks the state.
    pub fn renew(&mut self) {
        if let Rights::Limited(limits, rules) = &mut self.0 {
            *rules = limits.rules();
        }
    }

    /// Lets other tasks run if this request has evaluated many policies. Loops that ask about each of their
    /// items call this, because they would occupy a thread of the runtime for seconds.
    pub async fn pace(&self) {
        if let Rights::Limited(limits, _) = &self.0
            && limits.evaluated.load(Ordering::Relaxed) >= STRETCH_BYTES
        {
            limits.evaluated.store(0, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    }

    /// Like [`Vec::retain`], for a `keep` that asks this grant. It calls [`Self::pace`] after each item.
    pub async fn retain<T>(&self, items: &mut Vec<T>, keep: impl Fn(&T) -> bool) {
        for item in std::mem::take(items) {
            if keep(&item) {
                items.push(item);
            }
            self.pace().await;
        }
    }

    /// Whether the caller may take an action of the group `read`.
    pub fn reads(
        &self,
        action: Action,
        project: &ProjectStr,
        name: &str,
        labels: &BTreeMap<String, String>,
    ) -> bool {
        match &self.0 {
            Rights::All | Rights::Names => true,
            Rights::None => false,
            // This is asked for each of up to 200,000 VMs, and the role viewer needs no Cedar.
            Rights::Limited(limits, rules) if rules.are_roles_in(project) => {
                limits.principal.rights.iter().any(|rights| rights.allow_in(project, Role::Viewer))
            }
            Rights::Limited(limits, rules) => {
                let mut resource = Resource::of(action, project, name);
                resource.labels.clone_from(labels);
                limits.evaluated.fetch_add(rules.bytes_in(project), Ordering::Relaxed);
                rules.decide(&limits.principal, action, &resource).permits()
            }
        }
    }

    /// Whether the caller may take an action of any group on an object without labels.
    pub fn may(&self, action: Action, project: &ProjectStr, name: &str) -> bool {
        self.may_on(action, &Resource::of(action, project, name))
    }

    /// Whether the caller may take an action of any group on an object.
    pub fn may_on(&self, action: Action, resource: &Resource) -> bool {
        let Rights::Limited(limits, rules) = &self.0 else { return self.is_host() };
        limits.evaluated.fetch_add(rules.bytes_in(&resource.project), Ordering::Relaxed);
        rules.decide(&limits.principal, action, resource).permits()
    }

    /// Whether the caller may read a VM, with the labels that it has now. This locks the state.
    pub fn reads_vm(&self, id: Option<VmId>, project: &ProjectStr, name: &str) -> bool {
        let vm = match (&self.0, id) {
            (Rights::Limited(limits, rules), Some(id)) if !rules.are_roles_in(project) => {
                limits.replica.state().vm(id).cloned()
            }
            _ => None,
        };
        match vm {
            Some(vm) => self.reads(Action::VmRead, project, &vm.name, &vm.spec.labels),
            None => self.reads(Action::VmRead, project, name, &BTreeMap::new()),
        }
    }

    /// Whether the caller may know which VMs a project has.
    pub fn sees(&self, project: &ProjectStr) -> bool {
        self.reads(Action::VmList, project, "", &BTreeMap::new())
    }

    /// Whether the caller may see nodes and what they do.
    pub fn sees_nodes(&self) -> bool {
        !self.is_names() && self.reads(Action::NodeRead, ProjectStr::NONE, "", &BTreeMap::new())
    }

    /// Checks a further action in the project of the request, which only its body shows. A second decision
    /// about the request includes it.
    ///
    /// # Errors
    /// 403.
    pub fn need(&self, action: Action) -> Result<(), Failure> {
        let (limits, rules) = match &self.0 {
            Rights::All => return Ok(()),
            Rights::Names | Rights::None => return Err(Failure::denied(format!("{action} needs a token"))),
            Rights::Limited(limits, rules) => (limits, rules),
        };
        let resource = Resource::of(action, &limits.target.resource.project, "");
        let decision = rules.decide(&limits.principal, action, &resource);
        if decision.permits() {
            ignore_poison(limits.further.lock()).insert(action.name().to_owned());
            Ok(())
        } else {
            Err(refusal(&limits.principal, action, &resource, &decision))
        }
    }

    /// Like [`Self::need`], for an object with this name and these labels. It need not exist yet.
    ///
    /// # Errors
    /// 403.
    pub fn need_for(
        &self,
        action: Action,
        name: &str,
        labels: &BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        self.need_on(action, |project| {
            let mut resource = Resource::of(action, project, name);
            resource.labels.clone_from(labels);
            resource
        })
    }

    /// Like [`Self::need`], for every object that has these labels, now or later.
    ///
    /// # Errors
    /// 403.
    pub fn need_for_any(&self, action: Action, labels: &BTreeMap<String, String>) -> Result<(), Failure> {
        self.need_on(action, |project| Resource::any(action, project, labels))
    }

    fn need_on(
        &self,
        action: Action,
        in_project: impl FnOnce(&ProjectStr) -> Resource,
    ) -> Result<(), Failure> {
        let Rights::Limited(limits, rules) = &self.0 else { return self.need(action) };
        let resource = in_project(&limits.target.resource.project);
        limits.decide(rules, action, &resource).map_err(|refused| refused.failure)?;
        ignore_poison(limits.objects.lock()).push((action, resource));
        Ok(())
    }

    /// Repeats the decisions of [`Self::need_for`] with the present policies. This locks the state.
    pub(super) fn confirm_objects(&self) -> Result<(), Refused> {
        let Rights::Limited(limits, _) = &self.0 else { return Ok(()) };
        let rules = limits.rules();
        let objects = ignore_poison(limits.objects.lock());
        objects.iter().try_for_each(|(action, resource)| limits.decide(&rules, *action, resource))
    }

    /// Completes when the request is no longer permitted: its token is revoked, replaced or expired, or
    /// policies or labels have changed.
    pub async fn over(self) {
        let Rights::Limited(limits, mut rules) = self.0 else { return std::future::pending().await };
        let (mut target, wanted) = (limits.target.clone(), limits.revision);
        // A node that is behind the first one may not know the token or the policy yet.
        let mut revisions = limits.replica.revisions();
        revisions.wait_for(|revision| *revision >= wanted).await.ok();
        loop {
            let now = {
                let state = limits.replica.state();
                if limits.token.as_ref().is_some_and(|token| !access::holds(&state, token, clock::now_ms())) {
                    return;
                }
                // By id, because the object may have another name by now.
                let by_id =
                    |id: VmId| Target::find(&state, limits.action, &target.resource.project, &id.to_string());
                (
                    limits.cache.of(state.policies()),
                    target.id.and_then(by_id).unwrap_or_else(|| target.clone()),
                )
            };
            if !Arc::ptr_eq(&now.0, &rules) || now.1 != target {
                (rules, target) = now;
                if !rules.decide(&limits.principal, limits.action, &target.resource).permits() {
                    return;
                }
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::clock::Clock;
    use crate::raft::state_store::StateStore;
    use crate::raft::storage::Folder;

    #[tokio::test]
    async fn a_list_lets_other_tasks_run_the_more_often_the_larger_the_policies_are() {
        let folder = tempfile::tempdir().unwrap();
        let (store, _closed) =
            StateStore::open(&Folder::make(folder.path()).unwrap(), Clock::default()).unwrap();
        let pauses = |padding: usize, ask: fn(&Grant, &str) -> bool| {
            let text =
                r#"forbid (principal, action, resource == Vm::"shop/3");"#.to_owned() + &" ".repeat(padding);
            let rights = vec![blixard_api::rights::Rights { role: Role::Viewer, projects: Vec::new() }];
            let limits = Limits {
                principal: Principal { is_token: true, name: "ci".into(), rights, address: None },
                token: None,
                revision: 0,
                name: String::new(),
                action: Action::VmList,
                further: Mutex::default(),
                objects: Mutex::default(),
                target: Target::named(Action::VmList, "shop".into(), ""),
                replica: store.replica(),
                cache: Arc::default(),
                evaluated: AtomicUsize::new(0),
            };
            let rules = Rules::default().with("shop".into(), "own", &text);
            let grant = Grant(Rights::Limited(Arc::new(limits), Arc::new(rules)), HostUser::None);
            let mut names: Vec<String> = (0..10).map(|number| number.to_string()).collect();
            let reads = |name: &String| ask(&grant, name);
            let mut list = Box::pin(grant.retain(&mut names, reads));
            let pauses =
                std::iter::repeat_with(|| list.as_mut().now_or_never()).take_while(Option::is_none).count();
            drop(list);
            assert_eq!(names.concat(), "012456789");
            pauses
        };
        let questions: [fn(&Grant, &str) -> bool; 2] = [
            |grant, name| grant.reads(Action::VmRead, "shop".into(), name, &BTreeMap::new()),
            |grant, name| grant.may(Action::VmRead, "shop".into(), name),
        ];
        for ask in questions {
            assert_eq!((pauses(0, ask), pauses(8_000, ask), pauses(16_000, ask)), (0, 5, 10));
        }
    }
}
