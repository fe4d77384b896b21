//! VMs: list, read, start, stop, delete.

mod anonymous;
mod auto_remove;
mod check;
mod create;
pub(super) mod disk_image;
mod elsewhere;
mod expiry;
mod fork;
mod hooks;
mod image_settings;
mod inactive;
mod log_lines;
mod log_sequel;
mod log_source;
pub(crate) mod logs;
mod node_loss;
mod own_disk;
mod placement;
pub(super) mod port_scopes;
mod replicas;
pub(super) mod sizes;
mod steps;
pub(crate) mod streams;
mod update;
pub(super) mod validate;
pub(super) mod view;
pub(super) mod vm_network;

use std::sync::Arc;

use blixard_api::application::APP_LABEL;
use blixard_api::vm::{StartVm, StopVm, VmView};
use blixard_api::{Page, ProjectStr, endpoint};
use blixard_policy::Action;
use http::StatusCode;

use self::elsewhere::Memory;
use self::view::view;
use super::authz::Grant;
use super::options::{Condition, Labelled, Listing, ReadVm, RemoveVm};
use super::vm_admission::Admitted;
use super::{Api, Call, Failure, Input, Operation, Replied, Reply, items, lookup};
use crate::hooks::settings::Event;
use crate::state::{Answer, Command, Key, Outcome, Refusal, Resource, VmRecord, labels_match};

/// How often a patch is applied again to a VM that others change at the same time.
const TRIES_MAX: usize = 8;
/// Longest grace time of a stop in milliseconds (a day).
pub const GRACE_MS_MAX: u64 = 24 * 60 * 60 * 1000;

impl items::Item for VmView {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_readable(&self, grant: &Grant) -> bool {
        grant.reads(Action::VmRead, &self.project, &self.name, &self.spec.labels)
    }
}

impl Operation for endpoint::ListVms {
    type Options = Labelled;

    async fn run(cx: &Call<Self>, Labelled(listing): Labelled, (): ()) -> Replied<Page<VmView>> {
        let api = &cx.api;
        let next = |Listing { limit, after, labels, .. }: &Listing| {
            let host = api.local.host();
            let state = api.consensus.replica().state();
            let matching = state
                .vms_of(&cx.project, after.as_deref())
                .filter(|vm| labels_match(&vm.spec.labels, labels));
            let views = matching.map(|vm| {
                let image_differs = vm.spec.labels.contains_key(APP_LABEL) && view::image_differs(&state, vm);
                VmView { image_differs, ..view(api, &state, &host, vm) }
            });
            items::page(views, *limit, state.revision(), |vm: &VmView| &vm.name)
        };
        let mut reply = items::list(cx, listing, Resource::Vms, next).await?;
        api.add_ages(reply.value.items.iter_mut().map(|vm| (vm.id, &mut vm.standby)).collect()).await;
        Ok(reply)
    }
}

impl Operation for endpoint::GetVm {
    type Options = ReadVm;

    async fn run(cx: &Call<Self>, ReadVm { wait, hold, freshness }: ReadVm, (): ()) -> Replied<VmView> {
        let api = &cx.api;
        api.at_least(freshness).await?;
        let before = api.consensus.replica().state().revision();
        let found = api.find(&cx.project, &cx.name)?;
        let (id, mut removed) = (found.id, None);
        if hold {
            cx.caller.need_for(Action::VmDelete, &found.name, &found.spec.labels)?;
        }
        if let Some((states, time)) = wait {
            // Both futures are large, and most reads do not wait.
            tokio::select! {
                biased;
                waited = Box::pin(api.wait_for(id, &states, time)) => waited?,
                never = Box::pin(auto_remove::hold(api, id)), if hold => match never {},
            }
            let is_gone = api.consensus.replica().state().vm(id).is_none();
            if is_gone && found.spec.auto_remove.is_some() && !states.contains(&Condition::Gone) {
                let last = auto_remove::last_record(api, id, before);
                removed = last.filter(|vm| states.contains(&Condition::In(vm.observed.phase)));
            }
        }
        let mut reply = {
            let host = api.local.host();
            let state = api.consensus.replica().state();
            let vm = state.vm(id).or(removed.as_ref()).ok_or_else(|| lookup::no_vm(&cx.name))?;
            let shown =
                VmView { image_differs: view::image_differs(&state, vm), ..view(api, &state, &host, vm) };
            Reply::at(state.revision(), shown).tagged(Some(vm.generation))
        };
        api.add_ages(vec![(id, &mut reply.value.standby)]).await;
        Ok(reply)
    }
}

impl Operation for endpoint::StartVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<StartVm>) -> Replied<VmView> {
        let api = &cx.api;
        let wanted = body.or_default()?;
        let (key, kept) = cx.recall(body.bytes())?;
        let request_us = api.consensus.clock().monotonic_us();
        if let Some((revision, kept)) = kept {
            return api.vm_answer(revision, kept);
        }
        let if_generation = cx.if_generation()?;
        if wanted.from_standby {
            super::standbys::promote(cx).await?;
        }
        let mut start_before = None;
        let command = |vm: &Arc<VmRecord>| {
            start_before = Some(vm.start);
            Admitted::plain(if wanted.rescue {
                Command::RescueVm { id: vm.id, if_generation }
            } else {
                Command::StartVm { id: vm.id, if_generation }
            })
        };
        let memory = (!wanted.rescue).then_some(Memory::Own);
        let (revision, done) = elsewhere::change_vm(cx, key, &cx.name, memory, wanted.stay, command).await?;
        if let Answer::Vm { vm, .. } = &done
            && start_before.is_some_and(|before| vm.start > before)
        {
            api.local.requested(vm.id, vm.start, request_us);
        }
        api.vm_answer(revision, done)
    }
}

impl Operation for endpoint::StopVm {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<StopVm>) -> Replied<VmView> {
        let (api, name) = (&cx.api, &cx.name);
        let wanted = body.or_default()?;
        let (key, kept) = cx.recall(body.bytes())?;
        check_grace(wanted.grace_ms)?;
        if let Some((revision, kept)) = kept {
            return api.vm_answer(revision, kept);
        }
        let if_generation = cx.if_generation()?;
        let name = &api.before_change(Event::BeforeStop, key.as_ref(), &cx.project, name).await?;
        api.share_name(&cx.project, name).await;
        let command = |vm: &Arc<VmRecord>| {
            let grace_ms = vm.spec.grace_ms(wanted.grace_ms);
            elsewhere::check_stop(&api.consensus.replica().state(), vm, grace_ms)?;
            Admitted::plain(Command::StopVm { id: vm.id, grace_ms, if_generation })
        };
        let (revision, done) = api.change_vm_admitted(key, &cx.project, name, command).await?;
        api.vm_answer(revision, done)
    }
}

impl Operation for endpoint::DeleteVm {
    type Options = RemoveVm;

    async fn run(cx: &Call<Self>, RemoveVm { force, keep, volumes }: RemoveVm, (): ()) -> Replied<VmView> {
        let api = &cx.api;
        let (revision, done) = cx
            .once(async |key, if_generation| {
                let name =
                    api.before_change(Event::BeforeDelete, key.as_ref(), &cx.project, &cx.name).await?;
                let anonymous = |vm: &VmRecord| anonymous::keep(&api.consensus.replica().state(), vm);
                let command = |vm: &VmRecord| match keep.or_else(|| anonymous(vm).filter(|_| !volumes)) {
                    Some(keep) => Command::DeleteVmKeepingDisk { id: vm.id, force, keep, if_generation },
                    None => Command::DeleteVm { id: vm.id, force, if_generation },
                };
                api.change_vm(key, &cx.project, &name, command).await
            })
            .await?;
        Ok(api.vm_answer(revision, done)?.with_status(StatusCode::ACCEPTED))
    }
}

pub(super) fn check_grace(grace_ms: Option<u64>) -> Result<(), Failure> {
    if grace_ms.is_some_and(|ms| ms > GRACE_MS_MAX) {
        let text = format!("0 to {GRACE_MS_MAX} milliseconds are allowed");
        return Err(Failure::field("grace_ms", "out_of_range", text));
    }
    Ok(())
}

impl Api {
    /// The VM with this name, id, or prefix of an id.
    ///
    /// # Errors
    /// 404, or 409 if the prefix fits several VMs.
    pub fn find(&self, project: &ProjectStr, name: &str) -> Result<Arc<VmRecord>, Failure> {
        lookup::vm(&self.consensus.replica().state(), project, name)
    }

    /// Like [`Self::find`], but if this node does not know the VM, it first catches up with the leader. So a
    /// VM is found that was just created through another node.
    ///
    /// # Errors
    /// 404 if there is none, 409 if the prefix fits several VMs, 503 if no leader can be asked.
    pub async fn find_newest(&self, project: &ProjectStr, name: &str) -> Result<Arc<VmRecord>, Failure> {
        match self.find(project, name) {
            Err(failure) if failure.status == StatusCode::NOT_FOUND => {
                self.catch_up().await?;
                self.find(project, name)
            }
            found => found,
        }
    }

    /// Proposes a change of the VM with this name. If this node does not know the VM, it first catches up
    /// with the leader.
    ///
    /// # Errors
    /// As [`Self::find_newest`] and [`Self::propose`].
    async fn change_vm(
        &self,
        key: Option<Key>,
        project: &ProjectStr,
        name: &str,
        mut command: impl FnMut(&VmRecord) -> Command,
    ) -> Result<(u64, Answer), Failure> {
        self.change_vm_admitted(key, project, name, move |vm| Admitted::plain(command(vm))).await
    }

    /// Like [`Self::change_vm`], for a command with settings.
    async fn change_vm_admitted(
        &self,
        key: Option<Key>,
        project: &ProjectStr,
        name: &str,
        command: impl FnMut(&Arc<VmRecord>) -> Result<Admitted<Command>, Failure>,
    ) -> Result<(u64, Answer), Failure> {
        let (revision, outcome) = self.try_change_vm(key, project, name, command).await?;
        Ok((revision, outcome?))
    }

    /// Like [`Self::change_vm_admitted`], but returns a refusal of the state as it is.
    async fn try_change_vm(
        &self,
        key: Option<Key>,
        project: &ProjectStr,
        name: &str,
        mut command: impl FnMut(&Arc<VmRecord>) -> Result<Admitted<Command>, Failure>,
    ) -> Result<(u64, Outcome), Failure> {
        let mut caught_up = false;
        loop {
            match self.find(project, name) {
                Ok(vm) => match self.propose_admitted(key.clone(), command(&vm)?).await? {
                    // This node has applied the refused command, so by now it knows which VM has the name.
                    (_, Err(Refusal::NoVm)) if !caught_up => {}
                    applied => return Ok(applied),
                },
                Err(failure) if failure.status == StatusCode::NOT_FOUND && !caught_up => {
                    self.catch_up().await?;
                    // An earlier attempt of this request may have removed the VM.
                    if let Some((revision, kept)) = self.recall(key.as_ref())? {
                        return Ok((revision, Ok(kept)));
                    }
                }
                Err(failure) => return Err(failure),
            }
            caught_up = true;
        }
    }

    /// The answer to a change of a VM.
    ///
    /// # Errors
    /// 500 if the state returned something else.
    pub(super) fn vm_answer(&self, revision: u64, done: Answer) -> Replied<VmView> {
        let Answer::Vm { vm, created } = done else {
            return Err(Failure::internal("the state returned something other than a VM"));
        };
        let status = if created { StatusCode::CREATED } else { StatusCode::OK };
        let host = self.local.host();
        let seen = view(self, &self.consensus.replica().state(), &host, &vm);
        Ok(Reply::at(revision, seen).with_status(status).tagged(Some(vm.generation)))
    }
}
