//! Proposes moves that even out the load of the nodes. A client makes them like any other move.

use blixard_api::endpoint;
use blixard_api::moves::MoveSubject;
use blixard_api::rebalance::ProposedMove;
use blixard_policy::Action;

use crate::drain::rebalance::{Proposed, plan};
use crate::operations::{Call, Failure, Operation, Replied, Reply};
use crate::state::State;
use crate::state::moves::Subject;

impl Operation for endpoint::GetRebalancePlan {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Vec<ProposedMove>> {
        let consensus = &cx.api.consensus;
        cx.api.catch_up().await?;
        // A lock on the state would hold up all changes while a large cluster is planned.
        let (state, now_ms) = (State::clone(&consensus.replica().state()), consensus.clock().now_ms());
        let planned = tokio::task::spawn_blocking(move || (plan(&state, now_ms), state)).await;
        let (moves, state) = planned.map_err(|_| Failure::internal("cannot plan the moves"))?;
        let shown = moves.into_iter().map(|Proposed { subject, from, to, method, size_bytes }| {
            let (subject, action, names) = match subject {
                Subject::Vm(id) => {
                    let names = state.vm(id).map(|vm| (&vm.project, &vm.name, &vm.spec.labels));
                    (MoveSubject::Vm, Action::VmRead, names)
                }
                Subject::Volume(id) => {
                    let names = state.volume(id).map(|it| (&it.project, &it.name, &it.labels));
                    (MoveSubject::Volume, Action::VolumeRead, names)
                }
            };
            let visible =
                names.filter(|(project, name, labels)| cx.caller.reads(action, project, name, labels));
            let (project, own_name) =
                visible.map(|(project, name, _)| (project.clone(), name.clone())).unzip();
            ProposedMove {
                subject,
                project,
                name: own_name,
                from: state.node_name(from),
                to: state.node_name(to),
                method,
                size_bytes,
            }
        });
        Ok(Reply::at(state.revision(), shown.collect()))
    }
}
