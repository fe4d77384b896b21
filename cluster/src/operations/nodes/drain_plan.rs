//! Says what a drain does with each VM and volume of a node.

use std::collections::BTreeSet;

use blixard_api::drain::{DrainStatus, DrainedVm, DrainedVolume};
use blixard_api::endpoint;
use blixard_policy::Action;

use crate::drain::{Drain, Stay, Way, drained};
use crate::operations::options::OtherNodes;
use crate::operations::{Call, Context, Failure, Operation, Replied, Reply};
use crate::state::moves::{Group, Subject};
use crate::state::{NodeId, State};

impl Operation for endpoint::GetDrainPlan {
    type Options = OtherNodes;

    async fn run(cx: &Call<Self>, others: OtherNodes, (): ()) -> Replied<Vec<DrainedVm>> {
        let asked = nodes(cx, others).await?;
        let state = cx.api.consensus.replica().state();
        Ok(Reply::at(state.revision(), status(cx, &state, &asked, asked.clone()).vms))
    }
}

impl Operation for endpoint::GetDrainStatus {
    type Options = OtherNodes;

    async fn run(cx: &Call<Self>, others: OtherNodes, (): ()) -> Replied<DrainStatus> {
        let asked = nodes(cx, others).await?;
        let state = cx.api.consensus.replica().state();
        let undrained = asked.difference(&drained(&state).collect()).copied().collect();
        Ok(Reply::at(state.revision(), status(cx, &state, &asked, undrained)))
    }
}

async fn nodes(cx: &Context, OtherNodes(others): OtherNodes) -> Result<BTreeSet<NodeId>, Failure> {
    cx.api.catch_up().await?;
    let mut asked = BTreeSet::from([cx.api.node_id(&cx.name).await?]);
    for name in &others {
        asked.insert(cx.api.node_id(name).await?);
    }
    Ok(asked)
}

fn status(cx: &Context, state: &State, asked: &BTreeSet<NodeId>, renewed: BTreeSet<NodeId>) -> DrainStatus {
    let drained: BTreeSet<NodeId> = drained(state).collect();
    // The VMs of all drained nodes compete for the same room.
    let all = drained.union(asked).copied().collect();
    let (mut drain, vms) = Drain::of(state, &all, renewed);
    drain.explains = true;
    let moves: BTreeSet<_> = asked.iter().flat_map(|node| state.moves_on(*node)).map(|it| it.id).collect();
    let mut status = DrainStatus {
        draining: asked.is_subset(&drained),
        moves_data: true,
        unfinished_moves: moves.len(),
        ..DrainStatus::default()
    };
    for vm in vms {
        let fate = drain.vm(vm);
        if asked.contains(&vm.node) && vm.has_node() {
            let is_visible = cx.caller.reads(Action::VmRead, &vm.project, &vm.name, &vm.spec.labels);
            let entry = entry(state, vm.node, &fate, cx.caller.sees(&vm.project));
            status.vms.push(DrainedVm {
                vm: is_visible.then(|| format!("{}/{}", vm.project, vm.name)),
                keeps_disk: entry.method.is_some() || vm.is_portable(),
                ..entry
            });
        }
    }
    for (node, volume) in asked
        .iter()
        .flat_map(|node| drain.volumes(*node).into_iter().map(|it| (*node, it)))
        .collect::<Vec<_>>()
    {
        let fate = drain.volume(volume, node);
        let listed =
            fate.as_ref().ok().map(group).is_none_or(|(subject, _)| subject == Subject::Volume(volume.id));
        if listed {
            let is_visible =
                cx.caller.reads(Action::VolumeRead, &volume.project, &volume.name, &volume.labels);
            let DrainedVm { node, target, reason, waits, size_bytes, progress, last_failure, .. } =
                entry(state, node, &fate, cx.caller.sees(&volume.project));
            let volume = is_visible.then(|| format!("{}/{}", volume.project, volume.name));
            status.volumes.push(DrainedVolume {
                volume,
                node,
                target,
                reason,
                waits,
                size_bytes,
                progress,
                last_failure,
            });
        }
    }
    status
}

fn group(way: &Way) -> (Subject, &Group) {
    match way {
        Way::Moves(planned) => (planned.subject, &planned.group),
        Way::Begun(record) => (record.subject, &record.group),
    }
}

/// The fields that follow from a decision. Reasons can name other VMs and volumes of the project.
fn entry(state: &State, node: NodeId, fate: &Result<Way, Stay>, sees_project: bool) -> DrainedVm {
    let name = |node| state.node(node).map(|node| node.name.clone());
    let mut entry = DrainedVm { node: name(node).unwrap_or_default(), ..DrainedVm::default() };
    match fate {
        Ok(Way::Moves(planned)) => {
            entry.target = name(planned.to);
            entry.last_failure = planned.retry.as_ref().filter(|_| sees_project).map(|it| it.reason.clone());
        }
        Ok(Way::Begun(record)) => (entry.target, entry.progress) = (name(record.to), Some(record.progress)),
        Err(stay) => {
            let is_hidden =
                !sees_project && matches!(stay, Stay::Refused(_) | Stay::GivenUp(_) | Stay::NoRoom(_));
            entry.reason = Some(if is_hidden { "it cannot move now".into() } else { stay.to_string() });
            entry.waits = stay.passes();
        }
    }
    if let Ok((_, group)) = fate.as_ref().map(group) {
        (entry.method, entry.size_bytes) = (Some(group.method), Some(group.size_bytes));
        entry.method_reason = group.reason.clone().filter(|_| sees_project);
    }
    entry
}
