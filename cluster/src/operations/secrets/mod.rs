//! Secrets: set, list, read, remove, and the checks of the secrets that a VM asks for. No answer and no error
//! contains a value.

pub(crate) mod delivery;
pub(super) mod digest_key;
mod keys;
mod mask;
mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::endpoint::body::Empty;
use blixard_api::secret::{SECRETS_MAX, SecretUse, SecretView, VALUE_BYTES_MAX, check_secret_name};
use blixard_api::vm::{Phase, VmSpec};
use blixard_api::{Detail, Page, ProjectStr, check_name, endpoint};
use blixard_vmm_api::guest::secret::is_variable_name;
use blixard_vmm_api::signal;
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};

use super::error::detail;
use super::options::{Freshness, Listing};
use super::{Api, Call, Failure, Operation, Replied, Reply, conditions, items};
use crate::state::secret::{SecretChange, SecretCommand, SecretRecord, SecretRefusal};
use crate::state::{Command, Expected, NodeId, Resource, State as ClusterState, VmRecord};

/// Nodes that are asked at once which of their VMs have the secrets.
const NODES_AT_ONCE: usize = 64;
/// What helps a VM or a job whose environment values are lost.
const SET_VALUES_AGAIN: &str =
    "set them again: blixard update -e NAME=VALUE VM, or blixard apply -f FILE; create other jobs again";

/// What one node knows about a secret.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct OnNode {
    /// Number of its VMs that have the present value.
    current: u64,
    /// Why others have not got it.
    problem: Option<String>,
}

pub(crate) fn on_this_node(api: &Api, project: &ProjectStr) -> BTreeMap<String, OnNode> {
    let state = api.consensus.replica().state();
    let mut found = BTreeMap::<String, OnNode>::new();
    for vm in state.vms_on(api.consensus.node()).filter(|vm| vm.project == project) {
        for secret in in_use(vm).into_iter().filter_map(|name| state.secret(project, name)) {
            let known = found.entry(secret.name.clone()).or_default();
            known.current += u64::from(api.secrets.has(vm, secret));
            if let Some(problem) = api.secrets.problem(vm) {
                known.problem = Some(format!("{} {problem}", vm.name));
            }
        }
    }
    found
}

/// Names of the secrets that the workload of a VM needs at this moment.
fn in_use(vm: &VmRecord) -> BTreeSet<&str> {
    let runs = vm.observed.phase == Phase::Running && vm.observed.start == vm.start;
    vm.secrets().iter().filter(|_| runs).map(|used| used.name.as_str()).collect()
}

/// The views of secrets of a project as far as the state has them, and the nodes on which VMs use them.
pub(super) fn views(
    state: &ClusterState,
    project: &ProjectStr,
    secrets: &[Arc<SecretRecord>],
) -> (Vec<SecretView>, BTreeSet<NodeId>) {
    let view = |secret: &Arc<SecretRecord>| SecretView {
        name: secret.name.clone(),
        project: secret.project.clone(),
        generation: secret.generation,
        created_at_ms: secret.created_at_ms,
        updated_at_ms: secret.updated_at_ms,
        key: secret.sealed.key.clone(),
        vms: 0,
        running: 0,
        current: None,
        problem: None,
    };
    let mut views: BTreeMap<&str, _> =
        secrets.iter().map(|secret| (secret.name.as_str(), view(secret))).collect();
    let mut nodes = BTreeSet::new();
    for vm in state.vms_of(project, None) {
        let in_use = in_use(vm);
        for name in vm.needed_secrets() {
            let Some(view) = views.get_mut(name) else { continue };
            view.vms += 1;
            if in_use.contains(name) {
                view.running += 1;
                nodes.insert(vm.node);
            }
        }
    }
    (views.into_values().collect(), nodes)
}

/// The views of secrets of a project, with what the nodes of their VMs know.
async fn full_views(api: &Api, project: &ProjectStr, secrets: &[Arc<SecretRecord>]) -> Vec<SecretView> {
    let (mut views, nodes) = views(&api.consensus.replica().state(), project, secrets);
    let path = &format!("/v1/projects/{project}/secrets");
    let ask = |node| async move { api.ask_others::<BTreeMap<String, OnNode>>(Some(node), path).await.0 };
    let mut answers: Vec<_> = stream::iter(nodes).map(ask).buffer_unordered(NODES_AT_ONCE).concat().await;
    answers.push(on_this_node(api, project));
    let mut has_key = BTreeMap::new();
    for (view, secret) in views.iter_mut().zip(secrets) {
        let known: Vec<&OnNode> = answers.iter().filter_map(|answer| answer.get(&view.name)).collect();
        view.current = Some(known.iter().map(|known| known.current).sum());
        view.problem = known.iter().find_map(|known| known.problem.clone());
        if !has_key.contains_key(&view.key) {
            let is_here = api.stored_key(&view.key).await.is_some();
            has_key.insert(view.key.clone(), is_here);
        }
        if has_key.get(&view.key) == Some(&false) {
            view.problem = Some(keys::missing(api, secret));
        }
    }
    views
}

impl Operation for endpoint::ListSecrets {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<SecretView>> {
        let api = &cx.api;
        api.at_least(listing.freshness).await?;
        let (secrets, revision) = {
            let state = api.consensus.replica().state();
            let secrets = state.secrets_of(&cx.project, listing.after.as_deref());
            (secrets.take(listing.limit.saturating_add(1)).cloned().collect::<Vec<_>>(), state.revision())
        };
        let views = full_views(api, &cx.project, &secrets).await;
        let page = items::page(views.into_iter(), listing.limit, revision, |view: &SecretView| &view.name);
        Ok(Reply::at(revision, page))
    }
}

fn only(mut views: Vec<SecretView>) -> Result<SecretView, Failure> {
    views.pop().ok_or_else(|| Failure::internal("cannot describe the secret"))
}

fn find(state: &ClusterState, project: &ProjectStr, name: &str) -> Result<Arc<SecretRecord>, Failure> {
    state.secret(project, name).cloned().ok_or_else(|| SecretRefusal::Unknown(name.to_owned()).into())
}

impl Operation for endpoint::GetSecret {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<SecretView> {
        let api = &cx.api;
        api.at_least(freshness).await?;
        let secret = api.find_newest_in(|state| find(state, &cx.project, &cx.name)).await?;
        let version = Some(secret.generation);
        let views = full_views(api, &cx.project, &[secret]).await;
        Ok(Reply::new(only(views)?).tagged(version))
    }
}

impl Operation for endpoint::PutSecret {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), value: Vec<u8>) -> Replied<SecretView> {
        let (api, project, name) = (&cx.api, &cx.project, &cx.name);
        check_name(project, false).map_err(|form| Failure::field("project", "bad_format", form))?;
        check_secret_name(name).map_err(|form| Failure::field("name", "bad_format", form))?;
        let if_generation = cx.if_generation()?;
        // The command itself would create a secret that does not exist.
        let exists = cx.expected()?.filter(|expected| *expected == Expected::Exists);
        if !(1..=VALUE_BYTES_MAX).contains(&value.len()) {
            let text = format!("has {} bytes, 1 to {VALUE_BYTES_MAX} are allowed", value.len());
            return Err(Failure::field("value", "out_of_range", text));
        }
        // With an older state this node could use a key that was replaced, or create one needlessly.
        api.catch_up().await?;
        let secret_key = api.key_for_sealing().await?;
        // The fingerprint is in the log, where a plain digest would give away a short password.
        let key = cx.key(&secret_key.digest(&value))?;
        let change = SecretChange::Set(keys::seal(&secret_key, project, name, &value)?);
        let command = SecretCommand { project: project.clone(), name: name.clone(), if_generation, change };
        let resource = Resource::Secret(project.clone(), name.clone());
        let command = conditions::only_if(exists, resource, Command::Secret(Box::new(command)));
        let (revision, _) = api.propose(key, command).await?;
        let state = api.consensus.replica().state();
        let secret = find(&state, project, name)?;
        // With the `ETag` of a later value, the client's next change would overwrite that value unnoticed.
        let version = (secret.revision == revision).then_some(secret.generation);
        let (views, _) = views(&state, project, &[secret]);
        Ok(Reply::at(revision, only(views)?).tagged(version))
    }
}

impl Operation for endpoint::DeleteSecret {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        let (revision, _) = cx
            .once(async |key, if_generation| {
                let (project, name) = (cx.project.clone(), cx.name.clone());
                let command = SecretCommand { project, name, if_generation, change: SecretChange::Delete };
                cx.api.propose(key, Command::Secret(Box::new(command))).await
            })
            .await?;
        Ok(Reply::at(revision, Empty {}))
    }
}

/// Checks the secrets that a VM or a job asks for.
pub fn check(
    state: &ClusterState,
    project: &ProjectStr,
    spec: &VmSpec,
    uses: &[SecretUse],
    found: &mut Vec<Detail>,
) {
    let mut wrong = |code: &str, text: String| found.push(detail("attachments.secrets", code, text));
    if uses.len() > SECRETS_MAX {
        return wrong("out_of_range", format!("{} secrets, at most {SECRETS_MAX} are allowed", uses.len()));
    }
    let mut targets = BTreeSet::new();
    for used in uses {
        let SecretUse { name, file, env, signal, .. } = used;
        // A user may have given the value instead of the name, so a name of another form is not repeated.
        if let Err(form) = check_secret_name(name) {
            wrong("bad_format", format!("the name of a secret {form}"));
            continue;
        }
        if state.secret(project, name).is_none() {
            wrong("not_found", format!("there is no secret {name:?}; create it: blixard secret set {name}"));
        }
        if let Some(Err(form)) = file.as_deref().map(check_secret_name) {
            wrong("bad_format", format!("the name of the file for {name:?} {form}"));
        }
        if let Some(env) = env {
            if !is_variable_name(env) {
                wrong("bad_format", format!("the variable for {name:?} needs a name without spaces and ="));
            }
            if spec.env.contains_key(env) {
                wrong("bad_format", format!("the variable {env} has both a value and the secret {name:?}"));
            }
            if file.is_some() || signal.is_some() || used.has_file_options() {
                wrong(
                    "bad_format",
                    format!("{name:?} is passed as a variable, so it has no file and no signal"),
                );
            }
        }
        if let Some(text) = signal.as_deref().filter(|text| signal::number(text).is_none()) {
            wrong("bad_format", format!("{text:?} is not the name or the number of a signal, such as HUP"));
        }
        if !targets.insert((env.is_some(), used.target())) {
            wrong("bad_format", format!("two secrets are passed as {:?}", used.target()));
        }
    }
}

impl From<SecretRefusal> for Failure {
    fn from(refusal: SecretRefusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            SecretRefusal::Unknown(_) => Self::not_found(text).suggest("blixard secret ls lists the secrets"),
            SecretRefusal::Generation(_) => Self::generation(text),
            SecretRefusal::Full(_) => Self::no_capacity(text).suggest("blixard secret rm NAME"),
            SecretRefusal::OldKernel => {
                Self::conflict(text).suggest(crate::state::upgrade::Unfinished::SUGGESTION)
            }
            SecretRefusal::LostValues(_) => Self::conflict(text).suggest(SET_VALUES_AGAIN),
            SecretRefusal::Fork(_) => {
                Self::conflict(text).suggest("fork a VM without secrets, or take a snapshot of the disk only")
            }
        }
    }
}
