//! Forks VMs, and lets them continue from such a snapshot.

use std::sync::Arc;

use blixard_api::endpoint;
use blixard_api::vm::{ForkVm, RestoreVm, VmView};
use http::StatusCode;

use super::elsewhere::{self, Memory};
use super::{expiry, inactive, validate};
use crate::operations::vm_admission::{Admitted, Fork, admit, default_name};
use crate::operations::{Call, Input, Operation, Replied};
use crate::state::vm::fork::OwnSettings;
use crate::state::{Answer, Command, Resource, VmRecord, upgrade};

impl Operation for endpoint::ForkVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<ForkVm>) -> Replied<VmView> {
        let (api, project, name) = (&cx.api, &cx.project, &cx.name);
        let mut parsed = body.parse()?;
        let own = parsed.value.as_ref().and_then(|fork| fork.name.as_deref());
        validate::names(project, own, &mut parsed.details);
        if let Some(fork) = &parsed.value {
            expiry::check_fork(fork, &mut parsed.details);
        }
        let ForkVm {
            id,
            name: own,
            with,
            suspended,
            expiry,
            annotations,
            outbound,
            isolated,
            waits_for_node,
            stay,
        } = parsed.complete()?;
        let needs_only_disk = suspended && upgrade::is_finished(&api.consensus.replica().state());
        let settings =
            OwnSettings { expiry, annotations, outbound, isolated, waits_for_node, needs_only_disk };
        let (key, kept) = cx.recall(body.bytes())?;
        let request_us = api.consensus.clock().monotonic_us();
        if let Some((revision, kept)) = kept {
            return api.vm_answer(revision, kept);
        }
        let own = own.unwrap_or_else(|| default_name("vm", id));
        let expected = cx.expected()?;
        let name = &api.before_fork(project, name, id, &own).await?;
        // A missing parent is reported below, unless the request is a repetition.
        let parent = api.find_newest(project, name).await.ok();
        api.check_not_kept(id, parent.map(|parent| parent.node)).await?;
        let command = |parent: &Arc<VmRecord>| {
            if let Some(outbound) = &settings.outbound {
                crate::operations::outbound::check_fork(cx, id, &own, parent, outbound)?;
            }
            let fork = Fork::of(parent, &own, &settings);
            let fork = admit(&cx.caller, &api.consensus.replica().state(), fork, ())?;
            Ok(fork.command(id, with.unwrap_or(id), suspended).only_if(expected, Resource::Vm(parent.id)))
        };
        let memory = (!suspended).then_some(Memory::Fork);
        let (revision, done) = match elsewhere::change_vm(cx, key, name, memory, stay, command).await {
            Err(failure) if failure.status == StatusCode::CONFLICT => {
                let parent = api.find(project, name).ok().filter(|parent| !parent.can_be_forked());
                parent.map_or(Ok(()), |parent| inactive::check_active(&parent))?;
                return Err(failure);
            }
            other => other?,
        };
        if let Answer::Vm { vm, created: true } = &done {
            api.local.requested(vm.id, vm.start, request_us);
        }
        api.vm_answer(revision, done)
    }
}

impl Operation for endpoint::RestoreVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<RestoreVm>) -> Replied<VmView> {
        let api = &cx.api;
        let wanted = body.value()?;
        let (key, kept) = cx.recall(body.bytes())?;
        let request_us = api.consensus.clock().monotonic_us();
        if let Some((revision, kept)) = kept {
            return api.vm_answer(revision, kept);
        }
        let if_generation = cx.if_generation()?;
        let snapshot = api.find_newest(&cx.project, &wanted.snapshot).await?;
        elsewhere::check_processor(&api.consensus.replica().state(), &snapshot)?;
        let (name, if_generation) =
            api.before_restore(key.as_ref(), &cx.name, &snapshot, if_generation).await?;
        let command = |vm: &Arc<VmRecord>| {
            Admitted::plain(Command::RestoreVm { id: vm.id, snapshot: snapshot.id, if_generation })
        };
        let memory = Some(Memory::Snapshot);
        let (revision, done) = elsewhere::change_vm(cx, key, &name, memory, false, command).await?;
        if let Answer::Vm { vm, .. } = &done
            && vm.resumes_on().is_none()
        {
            api.local.requested(vm.id, vm.start, request_us);
        }
        api.vm_answer(revision, done)
    }
}
