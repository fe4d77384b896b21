//! Requests about the policies of the cluster and of projects. For the cluster, the project of a call is
//! empty.

use blixard_api::endpoint::body::Empty;
use blixard_api::policy::{PolicyView, PutPolicy, TestPolicies, Verdict};
use blixard_api::{Page, ProjectStr, check_name, endpoint};
use blixard_policy::{Action, Kind, Principal, ROLES, ROLES_NAME, Resource};
use http::StatusCode;
use tokio::sync::Semaphore;

use super::authz::{Target, refusal};
use super::error::detail;
use super::options::Freshness;
use super::{Api, Call, Context, Failure, Input, Operation, Replied, Reply, conditions};
use crate::state::access::{AccessCommand, AccessRefusal, PolicyRecord};
use crate::state::{Command, Key, Resource as Versioned, State as ClusterState};

/// Places for texts that are being checked. Each takes a thread with a large stack.
static CHECKING: Semaphore = Semaphore::const_new(2);

impl From<AccessRefusal> for Failure {
    fn from(refusal: AccessRefusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            AccessRefusal::NoPolicy(_) => {
                Self::not_found(text).suggest("blixard policy ls lists the policies")
            }
            AccessRefusal::ProjectTooLarge(_) => {
                Self::no_capacity(text).suggest("remove or shorten policies")
            }
            AccessRefusal::TooMany(_) | AccessRefusal::TooLarge(_) => {
                Self::no_capacity(text).suggest("remove policies, or put their statements into one")
            }
        }
    }
}

fn view(project: &ProjectStr, name: &str, text: &str, changed_at_ms: Option<u64>) -> PolicyView {
    let project = Some(project.to_owned()).filter(|project| !project.is_empty());
    PolicyView { name: name.to_owned(), project, text: text.to_owned(), changed_at_ms }
}

/// The built-in roles, and the policies of a project or of the cluster.
fn views(state: &ClusterState, project: &ProjectStr) -> Vec<PolicyView> {
    let own = state.policies().get(project).into_iter().flat_map(|record| &record.policies);
    let own = own
        .map(|(name, PolicyRecord { text, changed_at_ms })| view(project, name, text, Some(*changed_at_ms)));
    [view(ProjectStr::NONE, ROLES_NAME, ROLES, None)].into_iter().chain(own).collect()
}

impl Operation for endpoint::ListClusterPolicies {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Page<PolicyView>> {
        list(cx, freshness).await
    }
}

impl Operation for endpoint::ListProjectPolicies {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Page<PolicyView>> {
        list(cx, freshness).await
    }
}

async fn list(cx: &Context, freshness: Freshness) -> Replied<Page<PolicyView>> {
    cx.api.at_least(freshness).await?;
    let state = cx.api.consensus.replica().state();
    let page = Page { items: views(&state, &cx.project), cursor: None, revision: state.revision() };
    Ok(Reply::at(page.revision, page))
}

impl Operation for endpoint::GetClusterPolicy {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<PolicyView> {
        read(cx, freshness).await
    }
}

impl Operation for endpoint::GetProjectPolicy {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<PolicyView> {
        read(cx, freshness).await
    }
}

async fn read(cx: &Context, freshness: Freshness) -> Replied<PolicyView> {
    cx.api.at_least(freshness).await?;
    let find = |state: &ClusterState| {
        let found = views(state, &cx.project).into_iter().find(|policy| policy.name == cx.name);
        let policy = found.ok_or_else(|| AccessRefusal::NoPolicy(cx.name.clone()))?;
        let resource = Versioned::Policy(cx.project.clone(), cx.name.clone());
        let version = (cx.name != ROLES_NAME).then(|| state.version(&resource));
        Ok((state.revision(), policy, version))
    };
    let (revision, policy, version) = cx.api.find_newest_in(find).await?;
    Ok(Reply::at(revision, policy).tagged(version))
}

fn check_place(project: &ProjectStr, name: &str) -> Result<(), Failure> {
    if !project.is_empty() {
        check_name(project, false).map_err(|form| Failure::field("project", "bad_format", form))?;
    }
    check_name(name, false).map_err(|form| Failure::field("name", "bad_format", form))?;
    if name == ROLES_NAME {
        return Err(Failure::conflict(format!("the policy {name:?} is built in and cannot be changed"))
            .suggest("write one with another name: its forbid statements win over the roles"));
    }
    Ok(())
}

async fn check_text(field: &'static str, name: &str, text: &str) -> Result<(), Failure> {
    let place = CHECKING.acquire().await;
    let (name, text) = (name.to_owned(), text.to_owned());
    let checked = tokio::task::spawn_blocking(move || {
        let _place = place;
        blixard_policy::check(&name, &text)
    });
    let checked =
        checked.await.map_err(|error| Failure::internal(format!("cannot check the policy: {error}")))?;
    checked.map_err(|problems| {
        let mut failure = Failure::unprocessable(format!("the policy is not valid: {problems}"));
        failure.body.details = problems.0.into_iter().map(|text| detail(field, "bad_format", text)).collect();
        failure
    })
}

impl Operation for endpoint::PutClusterPolicy {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<PutPolicy>) -> Replied<PolicyView> {
        put(cx, body).await
    }
}

impl Operation for endpoint::PutProjectPolicy {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<PutPolicy>) -> Replied<PolicyView> {
        put(cx, body).await
    }
}

async fn put(cx: &Context, body: Input<PutPolicy>) -> Replied<PolicyView> {
    let PutPolicy { text } = body.value()?;
    // The state recognises a repetition by its key.
    let (key, _) = cx.recall(body.bytes())?;
    let (project, name) = (cx.project.clone(), cx.name.clone());
    check_place(&project, &name)?;
    check_text("text", &name, &text).await?;
    if let Some(principal) = cx.caller.principal() {
        refuse_lockout(&cx.api, principal, &project, &name, &text)?;
    }
    let policy = view(&project, &name, &text, Some(cx.api.consensus.clock().now_ms()));
    let resource = Versioned::Policy(project.clone(), name.clone());
    let command = AccessCommand::PutPolicy { project, name, text };
    change(cx, key, resource, command, policy).await
}

async fn change<T>(
    cx: &Context,
    key: Option<Key>,
    policy: Versioned,
    command: AccessCommand,
    view: T,
) -> Replied<T> {
    let command = cx.guarded(policy.clone(), Command::Access(command))?;
    let (revision, _) = cx.api.propose(key, command).await?;
    let state = cx.api.consensus.replica().state();
    Ok(conditions::change_answer(&state, &policy, StatusCode::OK, revision, view))
}

/// Refuses a policy that its author could not take back.
fn refuse_lockout(
    api: &Api,
    author: &Principal,
    project: &ProjectStr,
    name: &str,
    text: &str,
) -> Result<(), Failure> {
    let rules = api.guard.rules.of(api.consensus.replica().state().policies()).with(project, name, text);
    let (action, resource) = (Action::PolicyPut, Resource::of(Action::PolicyPut, project, ""));
    let decision = rules.decide(author, action, &resource);
    if decision.permits() {
        return Ok(());
    }
    let reason = refusal::explain(author, action, &resource, &decision);
    Err(Failure::conflict(format!("with this policy you could no longer change policies: {reason}"))
        .suggest("add an exception for yourself with `unless`, or store it as root on a node"))
}

impl Operation for endpoint::DeleteClusterPolicy {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        delete(cx).await
    }
}

impl Operation for endpoint::DeleteProjectPolicy {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        delete(cx).await
    }
}

async fn delete(cx: &Context) -> Replied<Empty> {
    let (project, name) = (cx.project.clone(), cx.name.clone());
    check_place(&project, &name)?;
    let (key, resource) = (cx.key(&[])?, Versioned::Policy(project.clone(), name.clone()));
    let command = AccessCommand::DeletePolicy { project, name };
    change(cx, key, resource, command, Empty {}).await
}

impl Operation for endpoint::TestClusterPolicies {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<TestPolicies>) -> Replied<Verdict> {
        test(cx, body).await
    }
}

impl Operation for endpoint::TestProjectPolicies {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<TestPolicies>) -> Replied<Verdict> {
        test(cx, body).await
    }
}

async fn test(cx: &Context, body: Input<TestPolicies>) -> Replied<Verdict> {
    let wanted: TestPolicies = body.value()?;
    let action = Action::named(&wanted.action).ok_or_else(|| {
        let all: Vec<&str> = Action::ALL.iter().map(|action| action.name()).collect();
        Failure::field("action", "bad_format", format!("use one of {}", all.join(", ")))
    })?;
    let (project, name) = resource(action, &cx.project, &wanted.resource)?;
    if let Some(draft) = &wanted.draft {
        check_place(&cx.project, &draft.name)?;
        check_text("draft.text", &draft.name, &draft.text).await?;
    }
    let (token, target, mut rules) = {
        let state = cx.api.consensus.replica().state();
        let token = state.api_tokens().find(|token| token.name == wanted.token).cloned();
        (token, Target::find(&state, action, project, name), cx.api.guard.rules.of(state.policies()))
    };
    let unknown =
        || Failure::field("token", "not_found", "the name of a token is needed, as in blixard token ls");
    let token = token.ok_or_else(unknown)?;
    if let Some(draft) = &wanted.draft {
        rules = rules.with(&cx.project, &draft.name, &draft.text).into();
    }
    let (rights, address) = (vec![token.rights.clone()], wanted.address);
    let principal = Principal { is_token: true, name: token.name.clone(), rights, address };
    let resource = target.unwrap_or_else(|| Target::named(action, project, name)).resource;
    let decision = rules.decide(&principal, action, &resource);
    let verdict = Verdict {
        permitted: decision.permits(),
        policy: refusal::policy(&decision).map(str::to_owned),
        message: refusal::explain(&principal, action, &resource, &decision),
    };
    Ok(Reply::new(verdict))
}

/// Project and name of the resource of a test. `scope` is the project whose policies are tested, or empty.
fn resource<'a>(
    action: Action,
    scope: &ProjectStr,
    text: &'a str,
) -> Result<(&'a ProjectStr, &'a str), Failure> {
    let (project, name) = text.split_once('/').unwrap_or((text, ""));
    let project = ProjectStr::new(project);
    let (fits, form) = match action.kind() {
        Kind::Cluster => (text.is_empty(), "is about the cluster and takes no resource"),
        Kind::Scope => (name.is_empty(), "needs PROJECT, or no resource"),
        Kind::Project => (!project.is_empty() && name.is_empty(), "needs PROJECT"),
        _ => (!project.is_empty() && !name.is_empty(), "needs PROJECT/NAME"),
    };
    if !fits {
        return Err(Failure::field("resource", "bad_format", format!("{action} {form}")));
    }
    if !scope.is_empty() && project != scope {
        return Err(Failure::field("resource", "bad_format", format!("must be in the project {scope:?}")));
    }
    Ok((project, name))
}
