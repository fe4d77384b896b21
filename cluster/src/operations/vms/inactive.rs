//! Pauses, suspends and resumes VMs.

use std::sync::Arc;

use blixard_agent_api::plan::Inactive;
use blixard_api::attachments::Attachments;
use blixard_api::moves::{self, IDLE_MS};
use blixard_api::vm::VmView;
use blixard_api::{Detail, endpoint};

use super::elsewhere::{self, Memory};
use crate::operations::error::detail;
use crate::operations::vm_admission::Admitted;
use crate::operations::{Call, Context, Failure, Operation, Replied, conditions};
use crate::state::{Answer, Command, NodeStatus, Resource, State, VmRecord};

impl Operation for endpoint::PauseVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<VmView> {
        set(cx, Some(Inactive::Paused)).await
    }
}

impl Operation for endpoint::SuspendVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<VmView> {
        set(cx, Some(Inactive::Suspended)).await
    }
}

impl Operation for endpoint::UnpauseVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<VmView> {
        set(cx, None).await
    }
}

impl Operation for endpoint::ResumeVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<VmView> {
        set(cx, None).await
    }
}

async fn set(cx: &Context, inactive: Option<Inactive>) -> Replied<VmView> {
    let (api, expected) = (&cx.api, cx.expected()?);
    let change = async |key, if_generation| {
        api.catch_up().await?;
        let found = api.find(&cx.project, &cx.name)?;
        if inactive == Some(Inactive::Suspended) && found.is_suspended_fork() && found.resumes_on().is_none()
        {
            let state = api.consensus.replica().state();
            conditions::check(&state, expected, &Resource::Vm(found.id))?;
            return Ok((state.revision(), Answer::Vm { vm: found, created: false }));
        }
        if inactive.is_none() {
            check_memory_in_reach(&api.consensus.replica().state(), &found)?;
        }
        let command = |vm: &Arc<VmRecord>| {
            Admitted::plain(match inactive {
                None if vm.start == 0 && vm.waits_with_memory() => {
                    Command::StartVm { id: vm.id, if_generation }
                }
                _ => conditions::only_if(
                    expected,
                    Resource::Vm(vm.id),
                    Command::SetInactive { id: vm.id, inactive },
                ),
            })
        };
        let memory = inactive.is_none().then_some(Memory::Own);
        elsewhere::change_vm(cx, key, &cx.name, memory, false, command).await
    };
    let (revision, done) = cx.once(change).await?;
    api.vm_answer(revision, done)
}

/// The VM would otherwise resume long after its client has given up, and then expire with its data.
fn check_memory_in_reach(state: &State, vm: &VmRecord) -> Result<(), Failure> {
    let is_saved = vm.inactive == Some(Inactive::Suspended) || vm.is_suspended_fork();
    let lost = state.node(vm.node).filter(|node| is_saved && node.offer.status == NodeStatus::Down);
    let Some(node) = lost else { return Ok(()) };
    let text = format!("the memory of the VM {:?} is on node {}, which is down", vm.name, node.name);
    Err(Failure::conflict(text).suggest("wait for that node; see blixard node ls"))
}

/// How a user keeps a VM from running.
pub(super) fn shown(vm: &VmRecord) -> Option<moves::Inactive> {
    vm.inactive.filter(|_| vm.resumes_on().is_none()).map(|inactive| match inactive {
        Inactive::Paused => moves::Inactive::Paused,
        Inactive::Suspended => moves::Inactive::Suspended,
    })
}

/// Refuses what needs a running guest, if a user has paused or suspended the VM. Its agent wakes a VM that
/// only sleeps.
pub(super) fn check_active(vm: &VmRecord) -> Result<(), Failure> {
    let (state, verb) = match vm.inactive {
        Some(_) if vm.resumes_on().is_some() => ("being resumed on another node", "wait --for ready"),
        Some(Inactive::Paused) => ("paused", "unpause"),
        Some(Inactive::Suspended) => ("suspended", "resume"),
        None => return Ok(()),
    };
    Err(Failure::conflict(format!("the VM {:?} is {state}", vm.name))
        .suggest(format!("blixard {verb} {}", vm.name)))
}

/// Checks the time after which an idle VM sleeps.
pub(super) fn check_idle_time(attachments: &Attachments, found: &mut Vec<Detail>) {
    if attachments.idle_suspend_ms.is_some_and(|ms| !(IDLE_MS.0..=IDLE_MS.1).contains(&ms)) {
        found.push(detail("attachments.idle_suspend_ms", "out_of_range", "a second to a year is allowed"));
    }
}
