//! Checks the request for a move, chooses its target, and begins it.

use std::sync::Arc;

use blixard_api::MoveId;
use blixard_api::endpoint;
use blixard_api::endpoint::body::OrDryRun;
use blixard_api::moves::{Migrate, MoveCause, MoveMethod, MoveOutline, MoveRestart, MoveView};
use blixard_api::vm::Phase;
use blixard_policy::Action;
use http::StatusCode;

use super::{members, outline, permit_members, view};
use crate::hooks::notice;
use crate::hooks::settings::Event;
use crate::operations::options::DryRun;
use crate::operations::vms::check_grace;
use crate::operations::{Call, Context, Failure, Input, Operation, Replied, Reply, conditions};
use crate::state::moves::{Group, MoveCommand, MoveRecord, MoveRefusal, NewMove, Subject};
use crate::state::{Answer, NodeId, Refusal, Resource, State, VmRecord};

/// How often a target is chosen, if others fill it meanwhile.
const TRIES_MAX: usize = 3;

type Begun = OrDryRun<MoveView, MoveOutline>;

impl Operation for endpoint::MigrateVm {
    type Options = DryRun;

    async fn run(cx: &Call<Self>, DryRun(dry_run): DryRun, body: Input<Migrate>) -> Replied<Begun> {
        let find = async || Ok(Subject::Vm(cx.api.find(&cx.project, &cx.name)?.id));
        Box::pin(begin(cx, &body, dry_run, find())).await
    }
}

impl Operation for endpoint::MigrateVolume {
    type Options = DryRun;

    async fn run(cx: &Call<Self>, DryRun(dry_run): DryRun, body: Input<Migrate>) -> Replied<Begun> {
        let find = async || Ok(Subject::Volume(cx.api.find_volume(&cx.project, &cx.name).await?.id));
        Box::pin(begin(cx, &body, dry_run, find())).await
    }
}

async fn begin(
    cx: &Context,
    body: &Input<Migrate>,
    dry_run: bool,
    subject: impl Future<Output = Result<Subject, Failure>>,
) -> Replied<Begun> {
    let (api, wanted) = (&cx.api, body.value()?);
    check_grace(wanted.grace_ms)?;
    api.catch_up().await?;
    let (key, kept) = cx.recall(body.bytes())?;
    if let Some((revision, kept)) = kept {
        return answer(cx, revision, kept);
    }
    let subject = subject.await?;
    let resource = match subject {
        Subject::Vm(id) => Resource::Vm(id),
        Subject::Volume(id) => Resource::Volume(id),
    };
    let is_suspended = api
        .consensus
        .replica()
        .state()
        .vm(subject.id())
        .is_some_and(|vm| vm.observed.phase == Phase::Suspended);
    // The owner of a suspended VM could also cause this move by resuming it on a full node.
    if wanted.to.is_some() || !is_suspended {
        cx.caller.need(Action::NodeRead)?;
    }
    if wanted.rebalances {
        cx.caller.need(Action::NodeDrain)?;
    }
    let named = match &wanted.to {
        Some(name) => Some(api.node_id(name).await?),
        None => None,
    };
    {
        let state = api.consensus.replica().state();
        conditions::check(&state, cx.expected()?, &resource)?;
        if let Some(known) = earlier(&state, subject, &wanted, named).filter(|_| !dry_run) {
            return Ok(Reply::at(state.revision(), OrDryRun::Done(view(&state, known))));
        }
    }
    let mut tries = 0;
    loop {
        tries += 1;
        let (group, to) = choose(&api.consensus.replica().state(), subject, &wanted, named)?;
        let restarted = permit(cx, &group, &wanted)?;
        let new = NewMove {
            may_restart: wanted.restart != MoveRestart::Never,
            force_restart: wanted.restart == MoveRestart::Always,
            grace_ms: wanted.grace_ms,
            verify: wanted.verify,
            with: group.tied.clone(),
            cause: if wanted.rebalances { MoveCause::Rebalance } else { MoveCause::User },
            ..NewMove::new(MoveId::from_untyped(wanted.id), &cx.project, subject, to)
        };
        {
            let state = api.consensus.replica().state();
            let group = state.check_move(&new).map_err(|it| state.name_cause(it, &group, to))?;
            if dry_run {
                return Ok(Reply::at(state.revision(), OrDryRun::DryRun(outline(&state, &group, to))));
            }
        }
        let command = MoveCommand::Begin(new).into();
        for vm in &restarted {
            api.hooks.before(Event::BeforeStop, || notice::Subject::vm(vm), &cx.project).await?;
        }
        match api.propose_raw(key.clone(), cx.guarded(resource.clone(), command)?).await? {
            (_, Err(Refusal::Move(MoveRefusal::Target { .. }))) if named.is_none() && tries < TRIES_MAX => {}
            (revision, outcome) => return answer(cx, revision, outcome?),
        }
    }
}

/// The move with the id of the request, or an unfinished one that does what it asks for. A client can so wait
/// for its move again after an interruption.
fn earlier<'a>(
    state: &'a State,
    subject: Subject,
    wanted: &Migrate,
    to: Option<NodeId>,
) -> Option<&'a Arc<MoveRecord>> {
    let fits = |known: &&Arc<MoveRecord>| {
        let is_live = known.group.method == MoveMethod::Live;
        to.is_none_or(|to| to == known.to)
            && (known.verify || !wanted.verify)
            && !(is_live && wanted.restart == MoveRestart::Always)
    };
    let repeated =
        state.move_record(MoveId::from_untyped(wanted.id)).filter(|known| known.subject == subject);
    repeated.or_else(|| state.moving(subject.id())).filter(fits)
}

/// What moves, and where to.
fn choose(
    state: &State,
    subject: Subject,
    wanted: &Migrate,
    named: Option<NodeId>,
) -> Result<(Group, NodeId), Failure> {
    let group = state.group_of(subject, wanted.restart == MoveRestart::Always)?;
    let to = named.or_else(|| state.targets(&group).first().copied()).ok_or_else(|| {
        Failure::no_capacity(format!("no other node can take it: {}", state.why_no_target(&group)))
            .suggest("blixard node ls shows the nodes and their room")
    })?;
    if let Some(why) = state.strands(&group, to) {
        return Err(MoveRefusal::Target { node: state.node_name(to), why }.into());
    }
    Ok((group, to))
}

/// Checks the rights for all that moves. Returns the VMs that the move restarts.
fn permit(cx: &Context, group: &Group, wanted: &Migrate) -> Result<Vec<Arc<VmRecord>>, Failure> {
    let restarts = group.method == MoveMethod::Restart && wanted.restart != MoveRestart::Never;
    let (all, restarted) = {
        let state = cx.api.consensus.replica().state();
        let vms = group.vms.iter().filter_map(|id| state.vm(*id));
        let running = vms.filter(|vm| restarts && !vm.has_ended() && vm.observed.phase != Phase::Suspended);
        (members(&state, group), running.cloned().collect::<Vec<_>>())
    };
    permit_members(&cx.caller, &all)?;
    restarted.iter().try_for_each(|vm| cx.caller.need_for(Action::VmRestart, &vm.name, &vm.spec.labels))?;
    Ok(restarted)
}

fn answer(cx: &Context, revision: u64, done: Answer) -> Replied<Begun> {
    let Answer::Move(record) = done else {
        return Err(Failure::internal("the state returned something other than a move"));
    };
    let shown = view(&cx.api.consensus.replica().state(), &record);
    Ok(Reply::at(revision, OrDryRun::Done(shown)).with_status(StatusCode::CREATED))
}
