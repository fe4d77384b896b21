//! Says what a drain does with each VM of a node.

use std::collections::BTreeSet;

use blixard_api::drain::DrainedVm;
use blixard_api::endpoint;
use blixard_policy::Action;

use crate::drain::{Drain, drained};
use crate::service::options::OtherNodes;
use crate::service::{Call, Operation, Replied, Reply};

impl Operation for endpoint::GetDrainPlan {
    type Options = OtherNodes;

    async fn run(cx: &Call<Self>, OtherNodes(others): OtherNodes, (): ()) -> Replied<Vec<DrainedVm>> {
        let api = &cx.api;
        api.catch_up().await?;
        let mut asked = BTreeSet::from([api.node_id(&cx.name).await?]);
        for name in &others {
            asked.insert(api.node_id(name).await?);
        }
        let state = api.consensus.replica().state();
        let name = |node| state.node(node).map(|node| node.name.clone());
        let (mut drain, vms) = Drain::of(&state, &drained(&state).chain(asked.iter().copied()).collect());
        drain.renewed.clone_from(&asked);
        let mut plan = Vec::new();
        for vm in vms {
            // The VMs of all drained nodes compete for the same room.
            let target = drain.target(vm);
            if asked.contains(&vm.node) && vm.has_node() {
                let is_visible = cx.caller.reads(Action::VmRead, &vm.project, &vm.name, &vm.spec.labels);
                plan.push(DrainedVm {
                    vm: is_visible.then(|| format!("{}/{}", vm.project, vm.name)),
                    node: name(vm.node).unwrap_or_default(),
                    target: target.ok().and_then(name),
                    keeps_disk: vm.is_portable(),
                    reason: target.err().map(|stay| stay.to_string()),
                });
            }
        }
        Ok(Reply::at(state.revision(), plan))
    }
}
