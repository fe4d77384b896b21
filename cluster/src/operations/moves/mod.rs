//! Shows and cancels moves between nodes. `begin` has the requests for new ones, and `crate::moves` carries
//! them out.

mod begin;

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::moves::{Migration, MoveCause, MoveFailure, MoveOutline, MoveSubject, MoveView};
use blixard_api::{MoveId, Page, ProjectStr, VmId, endpoint};
use blixard_policy::Action;

use super::authz::Grant;
use super::backups::by_suffix;
use super::options::{Freshness, Listing};
use super::{Api, Call, Context, Failure, Operation, Replied, Reply, conditions, items};
use crate::state::moves::{Group, MoveCommand, MoveRecord, MoveRefusal, Subject};
use crate::state::{Command, NodeId, State};

fn outline(state: &State, group: &Group, to: NodeId) -> MoveOutline {
    MoveOutline {
        from: state.node_name(group.node),
        to: state.node_name(to),
        method: group.method,
        method_reason: group.reason.clone(),
        vms: group.vms.iter().filter_map(|id| Some(state.vm(*id)?.name.clone())).collect(),
        volumes: group.volumes.iter().filter_map(|id| Some(state.volume(*id)?.name.clone())).collect(),
        size_bytes: group.size_bytes,
    }
}

/// What users see of a move.
pub(crate) fn view(state: &State, record: &MoveRecord) -> MoveView {
    let MoveOutline { from, to, method, method_reason, vms, volumes, size_bytes } =
        outline(state, &record.group, record.to);
    let (failure, reason) = record.failure.clone().unzip();
    MoveView {
        id: record.id.untyped(),
        project: record.project.clone(),
        subject: match record.subject {
            Subject::Vm(_) => MoveSubject::Vm,
            Subject::Volume(_) => MoveSubject::Volume,
        },
        name: record.name.clone(),
        from,
        to,
        method,
        method_reason,
        cause: record.cause,
        vms,
        volumes,
        size_bytes,
        phase: record.phase,
        progress: record.progress,
        failure,
        reason,
        created_at_ms: record.created_at_ms,
        ended_at_ms: record.ended_at_ms,
        pause_us: record.pause_us,
    }
}

/// The unfinished move that a VM takes part in.
pub(super) fn migration(state: &State, vm: VmId) -> Option<Migration> {
    let record = state.moving(vm)?;
    let (method, phase) = (record.group.method, record.phase);
    Some(Migration { id: record.id.untyped(), to: state.node_name(record.to), method, phase })
}

/// A VM or volume of a group, with its name, its labels, and the actions that read and move it.
type Member = (String, BTreeMap<String, String>, [Action; 2]);

fn members(state: &State, group: &Group) -> Vec<Member> {
    let vms = group.vms.iter().filter_map(|id| state.vm(*id));
    let vms = vms.map(|vm| (vm.name.clone(), vm.spec.labels.clone(), [Action::VmRead, Action::VmMigrate]));
    let volumes = group.volumes.iter().filter_map(|id| state.volume(*id));
    let volumes =
        volumes.map(|it| (it.name.clone(), it.labels.clone(), [Action::VolumeRead, Action::VolumeMove]));
    vms.chain(volumes).collect()
}

fn permit_members(caller: &Grant, members: &[Member]) -> Result<(), Failure> {
    members.iter().try_for_each(|(name, labels, [_, moves])| caller.need_for(*moves, name, labels))
}

/// A move with what decides who may read it. Policies are evaluated later, so that the state is not locked.
struct Listed {
    id: String,
    view: MoveView,
    members: Vec<Member>,
}

impl Listed {
    fn of(state: &State, record: &MoveRecord) -> Self {
        Self { id: record.id.to_string(), view: view(state, record), members: members(state, &record.group) }
    }
}

impl items::Item for Listed {
    fn name(&self) -> &str {
        &self.id
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        let project = &self.view.project;
        self.members.iter().all(|(name, labels, [reads, _])| grant.reads(*reads, project, name, labels))
    }
}

fn unknown(id: &str) -> Failure {
    Failure::not_found(format!("there is no move {id:?}")).suggest("blixard migrate --list lists the moves")
}

fn find(state: &State, project: &ProjectStr, id: &str) -> Result<Arc<MoveRecord>, Failure> {
    let found = match id.to_ascii_uppercase().parse() {
        Ok(whole) => state.move_record(whole).filter(|record| record.project == project),
        Err(_) => {
            by_suffix(id, state.moves().filter(|it| it.project == project).map(|it| (it.id.untyped(), it)))?
        }
    };
    found.cloned().ok_or_else(|| unknown(id))
}

/// Whether a move exists, and the caller may read it.
pub(super) fn is_readable(api: &Api, caller: &Grant, project: &ProjectStr, id: &str) -> bool {
    let found = {
        let state = api.consensus.replica().state();
        find(&state, project, id).map(|record| Listed::of(&state, &record))
    };
    caller.reads(Action::MoveRead, project, id, &BTreeMap::new())
        && found.is_ok_and(|it| items::Item::is_readable(&it, caller))
}

/// The move that the path names, if the caller may read it.
async fn find_readable(cx: &Context) -> Result<(u64, Listed), Failure> {
    let look =
        |state: &State| Ok((state.revision(), Listed::of(state, &*find(state, &cx.project, &cx.name)?)));
    let (revision, found) = cx.api.find_newest_in(look).await?;
    if items::Item::is_readable(&found, &cx.caller) { Ok((revision, found)) } else { Err(unknown(&cx.name)) }
}

impl Operation for endpoint::ListMoves {
    type Options = Listing;

    async fn run(cx: &Call<Self>, listing: Listing, (): ()) -> Replied<Page<MoveView>> {
        cx.api.at_least(listing.freshness).await?;
        let next = |Listing { limit, after, .. }: &Listing| {
            let state = cx.api.consensus.replica().state();
            let is_later = |id: MoveId| after.as_ref().is_none_or(|after| id.to_string() > *after);
            let own = state.moves().filter(|it| it.project == cx.project && is_later(it.id));
            items::page(own.map(|it| Listed::of(&state, it)), *limit, state.revision(), |it: &Listed| &it.id)
        };
        let Page { items, cursor, revision } = items::readable(&cx.caller, listing, next).await;
        Ok(Reply::at(
            revision,
            Page { items: items.into_iter().map(|it| it.view).collect(), cursor, revision },
        ))
    }
}

impl Operation for endpoint::GetMove {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<MoveView> {
        cx.api.at_least(freshness).await?;
        let (revision, found) = find_readable(cx).await?;
        Ok(Reply::at(revision, found.view).tagged(Some(conditions::CONSTANT)))
    }
}

impl Operation for endpoint::CancelMove {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<MoveView> {
        let (_, Listed { view: before, members, .. }) = find_readable(cx).await?;
        conditions::check_constant(cx.expected()?)?;
        permit_members(&cx.caller, &members)?;
        if !matches!(before.cause, MoveCause::User | MoveCause::Resume) {
            cx.caller.need(Action::NodeDrain)?;
        }
        let (id, kind, reason) = (before.id, MoveFailure::Cancelled, "a user has cancelled it".to_owned());
        let command = Command::Move(MoveCommand::Fail { id: MoveId::from_untyped(id), reason, kind });
        let (revision, _) = cx.api.propose(cx.key(&[])?, command).await?;
        let state = cx.api.consensus.replica().state();
        let now = view(&state, &*find(&state, &cx.project, &id.to_string())?);
        Ok(Reply::at(revision, now).tagged(Some(conditions::CONSTANT)))
    }
}

impl From<MoveRefusal> for Failure {
    fn from(refusal: MoveRefusal) -> Self {
        let text = refusal.to_string();
        let failure = match &refusal {
            _ if refusal.is_not_found() => Self::not_found(text),
            MoveRefusal::Target { .. } | MoveRefusal::TooMany(_) => Self::no_capacity(text),
            _ if refusal.passes() => Self::conflict(text).retryable(),
            _ => Self::conflict(text),
        };
        match refusal.next_step() {
            Some(next) => failure.suggest(next),
            None => failure,
        }
    }
}
