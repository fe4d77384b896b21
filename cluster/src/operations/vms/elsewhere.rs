//! Lets saved memory continue on another node if its own has no room.

use std::sync::Arc;

use blixard_agent_api::report::ReasonKind;
use blixard_api::vm::Desired;

use crate::operations::vm_admission::Admitted;
use crate::operations::{Context, Failure};
use crate::state::{Answer, Command, Key, NodeId, Refusal, State, VmRecord, upgrade};

/// What a request lets continue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Memory {
    /// That of the VM, if it has any.
    Own,
    /// That of a snapshot of the VM.
    Snapshot,
    /// A copy for a new fork.
    Fork,
}

/// Proposes a command about the VM with this name. Without `memory` or with `stay` it stays on its node.
pub(super) async fn change_vm(
    cx: &Context,
    key: Option<Key>,
    name: &str,
    memory: Option<Memory>,
    stay: bool,
    mut command: impl FnMut(&Arc<VmRecord>) -> Result<Admitted<Command>, Failure>,
) -> Result<(u64, Answer), Failure> {
    let api = &cx.api;
    let mut command = |vm: &Arc<VmRecord>| {
        let admitted = command(vm)?;
        if matches!(memory, Some(Memory::Own | Memory::Fork)) {
            check_processor(&api.consensus.replica().state(), vm)?;
        }
        Ok(admitted)
    };
    let (revision, outcome) = api.try_change_vm(key.clone(), &cx.project, name, &mut command).await?;
    let (Some(memory), Err(full @ Refusal::NoRoom { .. })) = (memory.filter(|_| !stay), &outcome) else {
        return Ok((revision, outcome?));
    };
    let anywhere = |vm: &Arc<VmRecord>| {
        let nodes = hosts(&api.consensus.replica().state(), vm, memory, full)?;
        Ok(command(vm)?.anywhere(nodes))
    };
    Box::pin(api.change_vm_admitted(key, &cx.project, name, anywhere)).await
}

/// Why its agent has found the memory of a suspended VM unfit for the processor.
fn why_unfit<'a>(state: &State, vm: &'a VmRecord) -> Option<&'a str> {
    // Until its move has ended, the record has what the source has found.
    let is_unfit = vm.observed.cause() == Some(ReasonKind::UnfitProcessor) && state.moving(vm.id).is_none();
    is_unfit.then(|| vm.observed.reason.as_deref().unwrap_or_default())
}

/// Refuses a stop for which a guest would have to continue from unfit memory, because that memory would be
/// lost. A fork that has not started stays suspended.
pub(super) fn check_stop(state: &State, vm: &VmRecord, grace_ms: u64) -> Result<(), Failure> {
    let shuts_down = grace_ms > 0 && vm.start > 0 && vm.desired == Desired::Running;
    let Some(why) = why_unfit(state, vm).filter(|_| shuts_down) else { return Ok(()) };
    let name = &vm.name;
    Err(Failure::conflict(format!("{name:?} cannot shut down on node {}: {why}", state.node_name(vm.node)))
        .suggest(format!("blixard migrate --to NODE {name}; or discard it: blixard kill {name}")))
}

/// Refuses to continue saved memory that is unfit for the processor.
pub(super) fn check_processor(state: &State, vm: &VmRecord) -> Result<(), Failure> {
    let Some(why) = why_unfit(state, vm) else { return Ok(()) };
    let name = &vm.name;
    let text = format!("{name:?} cannot continue on node {}: {why}", state.node_name(vm.node));
    let discard = match vm.start {
        0 => format!("blixard rm {name}"),
        _ => format!("blixard kill {name}; blixard start {name}"),
    };
    Err(Failure::conflict(text)
        .suggest(format!("blixard migrate --to NODE {name}; or discard it: {discard}")))
}

/// The start of a VM for a copy of the state. It is refused only if a request would be.
pub(super) fn rehearsed_start(state: &State, vm: &VmRecord) -> Command {
    let start = Command::StartVm { id: vm.id, if_generation: None };
    let may_leave = vm.waits_with_memory() && upgrade::is_finished(state);
    match may_leave.then(|| state.hosts_to_resume(vm)) {
        Some(Ok(nodes)) => Command::Anywhere { nodes, command: Box::new(start) },
        _ => start,
    }
}

fn hosts(state: &State, vm: &VmRecord, memory: Memory, full: &Refusal) -> Result<Vec<NodeId>, Failure> {
    let hosts = match memory {
        _ if state.nodes().nth(1).is_none() => return Err(full.clone().into()),
        Memory::Own if !vm.waits_with_memory() => return Err(full.clone().into()),
        _ if !upgrade::is_finished(state) => {
            let text = format!("{full}, and the cluster chooses another node only after its upgrade");
            return Err(Failure::no_capacity(text)
                .suggest("name a node: blixard resume --on NODE, or blixard fork --node NODE"));
        }
        Memory::Own | Memory::Snapshot => state.hosts_to_resume(vm),
        Memory::Fork => state.hosts_to_fork(vm),
    };
    hosts.map_err(|why| {
        Failure::no_capacity(format!("{full}, and {why}"))
            .suggest("remove, stop or suspend other VMs; blixard node ls shows the nodes and their room")
    })
}
