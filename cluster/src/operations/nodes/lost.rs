//! What the loss of a host costs, and the request that removes a lost node. `background/lost_nodes.rs` does
//! the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blixard_api::backup::SubjectKind;
use blixard_api::loss::{Fallback, Loss, LostNodeRemoval, RemoveLostNode};
use blixard_api::standby::StandbyView;
use blixard_api::{StandbyId, VmId, VolumeId, endpoint};
use blixard_policy::Action;

use super::removal;
use crate::hooks::notice::Subject;
use crate::hooks::settings::Event;
use crate::operations::authz::Target;
use crate::operations::options::Freshness;
use crate::operations::{Call, Context, Failure, Input, Operation, Replied, Reply};
use crate::state::loss::{Exposed, LossCommand, LossRefusal, NewRemoval, Step};
use crate::state::{NodeId, Resource, State};

/// Whether the caller may do this with a VM, or that with a volume.
fn may(cx: &Context, state: &State, exposed: &Exposed, (of_vm, of_volume): (Action, Action)) -> bool {
    let (action, labels) = match state.vm(exposed.id) {
        Some(vm) => (of_vm, Some(&vm.spec.labels)),
        None => (of_volume, state.volume(VolumeId::from_untyped(exposed.id)).map(|volume| &volume.labels)),
    };
    let mut resource = Target::named(action, &exposed.project, &exposed.subject.name).resource;
    resource.labels = labels.cloned().unwrap_or_default();
    cx.caller.may_on(action, &resource)
}

impl Operation for endpoint::ListNodeLosses {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Vec<Loss>> {
        let api = &cx.api;
        api.at_least(freshness).await?;
        let node = api.node_id(&cx.name).await?;
        let (all, copies, revision) = {
            let state = api.consensus.replica().state();
            let copies: Vec<_> = state.standbys_on(node).filter(|it| it.source == node).cloned().collect();
            (state.exposed_on(node), copies, state.revision())
        };
        let copies = api.standby_views(&copies).await;
        let (state, now_ms) = (api.consensus.replica().state(), api.consensus.clock().now_ms());
        let outdated = outdated_copies(&all, &copies);
        let losses = all.iter().map(|exposed| {
            let mut loss = loss(exposed, &cx.name, (&copies, &outdated), now_ms);
            if may(cx, &state, exposed, (Action::VmRead, Action::VolumeRead)) {
                loss.name = Some(format!("{}/{}", exposed.project, exposed.subject.name));
            }
            loss.backup.take_if(|_| !cx.caller.may(Action::BackupRead, &exposed.project, ""));
            loss
        });
        Ok(Reply::at(revision, losses.collect()))
    }
}

type Copies = BTreeMap<StandbyId, StandbyView>;

/// The copies that are behind, and all of whose VMs and volumes have newer backups.
fn outdated_copies(all: &[Exposed], copies: &Copies) -> BTreeSet<StandbyId> {
    let mut verdicts = BTreeMap::new();
    for (exposed, copy) in all.iter().filter_map(|it| Some((it, it.copy?))) {
        let times = copies.get(&copy.id).and_then(|view| view.copy_at_ms).zip(exposed.backup);
        let is_older = copy.is_behind && times.is_some_and(|(at_ms, backup)| at_ms < backup.at_ms);
        *verdicts.entry(copy.id).or_insert(true) &= is_older;
    }
    verdicts.into_iter().filter_map(|(id, is_older)| is_older.then_some(id)).collect()
}

fn loss(
    exposed: &Exposed,
    node: &str,
    (copies, outdated): (&Copies, &BTreeSet<StandbyId>),
    now_ms: u64,
) -> Loss {
    let is_outdated = exposed.copy.is_some_and(|copy| outdated.contains(&copy.id));
    let fallback = if is_outdated { Fallback::Backup } else { exposed.fallback };
    let copy = exposed.copy.filter(|_| fallback == Fallback::Copy).and_then(|copy| copies.get(&copy.id));
    let backup = exposed.backup.filter(|_| fallback == Fallback::Backup);
    let at_ms = copy.and_then(|copy| copy.copy_at_ms).or(backup.map(|backup| backup.at_ms));
    let note = if is_outdated { Some("its copy is older than the backup") } else { exposed.note };
    Loss {
        id: exposed.id,
        kind: exposed.subject.kind,
        name: None,
        node: node.to_owned(),
        fallback,
        automatic: exposed.automatic,
        age_ms: copy.and_then(|copy| copy.age_ms).or(at_ms.map(|at_ms| now_ms.saturating_sub(at_ms))),
        copy_node: exposed.copy.and_then(|copy| copies.get(&copy.id)?.node.clone()),
        backup: backup.map(|backup| backup.id),
        note: note.map(str::to_owned),
    }
}

impl Operation for endpoint::RemoveLostNode {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<RemoveLostNode>) -> Replied<LostNodeRemoval> {
        let (api, request) = (&cx.api, body.value()?);
        api.catch_up().await?;
        let (key, kept) = cx.recall(body.bytes())?;
        if kept.is_none() {
            let node = api.node_id(&cx.name).await?;
            api.consensus.replica().state().lost_node(node)?;
            // A node whose agent is lost counts as down, and a suspicion can be wrong.
            if removal::answers(api, node).await {
                return Err(LossRefusal::Answers(cx.name.clone()).into());
            }
            if request.dry_run {
                return Ok(Reply::new(LostNodeRemoval {
                    node: cx.name.clone(),
                    ..LostNodeRemoval::default()
                }));
            }
            let new = Box::pin(new_removal(cx, node, request)).await?;
            api.propose(key, cx.guarded(Resource::Node(node), LossCommand::Begin(new).into())?).await?;
        }
        view(&api.consensus.replica().state(), &cx.name)
    }
}

async fn new_removal(cx: &Context, node: NodeId, request: RemoveLostNode) -> Result<NewRemoval, Failure> {
    let api = &cx.api;
    let (restore, give_up) = (BTreeSet::from_iter(request.restore), BTreeSet::from_iter(request.give_up));
    let mut removed = Vec::new();
    {
        let state = api.consensus.replica().state();
        for exposed in state.exposed_on(node) {
            let (is_restored, is_removed) = (restore.contains(&exposed.id), give_up.contains(&exposed.id));
            let may_restore = !is_restored || cx.caller.may(Action::BackupRestore, &exposed.project, "");
            let may_remove = || may(cx, &state, &exposed, (Action::VmDelete, Action::VolumeDelete));
            if !may_restore || ((is_restored || is_removed) && !may_remove()) {
                let kind = if exposed.subject.kind == SubjectKind::Vm { "VM" } else { "volume" };
                return Err(Failure::denied(format!(
                    "you may not remove or restore the {kind} {}",
                    exposed.id
                )));
            }
            removed.extend(state.vm(exposed.id).filter(|_| is_removed).map(Arc::clone));
        }
    }
    for vm in &removed {
        api.hooks.before(Event::BeforeDelete, || Subject::vm(vm), &vm.project).await?;
    }
    let content = removal::only_there(api, node).await;
    let notes =
        Vec::from_iter((!content.is_empty()).then(|| format!("no other node has {}", content.join(", "))));
    let first_id = VmId::from_parts(api.consensus.clock().now_ms(), rand::random());
    Ok(NewRemoval { node, author: cx.sender.author(api).await?, restore, give_up, first_id, notes })
}

fn view(state: &State, name: &str) -> Replied<LostNodeRemoval> {
    let unknown = || Failure::not_found(format!("no node {name:?} was removed as lost"));
    let record = state.removal_named(name).ok_or_else(unknown)?;
    let waits_for = match record.ended_at_ms.is_none().then(|| state.removal_step(record)) {
        Some(Step::AwaitLease) => Some("the end of the node's lease".to_owned()),
        Some(Step::Wait(what)) => Some(what),
        _ => None,
    };
    let removal = LostNodeRemoval {
        node: name.to_owned(),
        began_at_ms: record.began_at_ms,
        ended_at_ms: record.ended_at_ms,
        waits_for,
        removed: state.node(record.node).is_none(),
        problems: record.problems.clone(),
        notes: record.notes.clone(),
    };
    Ok(Reply::at(state.revision(), removal))
}

impl Operation for endpoint::GetLostNodeRemoval {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<LostNodeRemoval> {
        cx.api.at_least(freshness).await?;
        let mut reply = cx.api.find_newest_in(|state| view(state, &cx.name)).await?;
        // These texts name VMs and jobs of all projects.
        if !cx.caller.may(Action::NodeDelete, blixard_api::ProjectStr::NONE, &cx.name) {
            reply =
                reply.map(|it| LostNodeRemoval { waits_for: None, problems: vec![], notes: vec![], ..it });
        }
        Ok(reply)
    }
}

impl From<LossRefusal> for Failure {
    fn from(refusal: LossRefusal) -> Self {
        let failure = Self::conflict(refusal.to_string());
        match refusal {
            LossRefusal::Answers(name) => failure.suggest(format!(
                "if its host is off, try again in some seconds; if it runs: blixard node rm {name}"
            )),
            LossRefusal::Unagreed(_) | LossRefusal::Changed => {
                failure.suggest("repeat blixard node rm --lost")
            }
        }
    }
}
