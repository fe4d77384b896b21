//! Asks the hooks that have to agree to a request.

use blixard_api::attachments::Attachments;
use blixard_api::vm::{Desired, VmSpec, grace_default};
use blixard_api::{ProjectStr, VmId};

use crate::hooks::Stopped;
use crate::hooks::notice::Subject;
use crate::hooks::settings::Event;
use crate::operations::vm_admission::spec_of_fork;
use crate::operations::{Api, Failure};
use crate::state::{Key, Refusal, VmRecord, VmUpdate};

impl Api {
    /// Runs the hooks of a request that creates a VM, unless it is a repetition.
    ///
    /// # Errors
    /// 403 or 503.
    pub(in crate::operations) async fn before_create(
        &self,
        project: &ProjectStr,
        id: VmId,
        subject: impl FnOnce() -> Subject,
    ) -> Result<(), Failure> {
        if !self.hooks.any(Event::BeforeCreate, project) {
            return Ok(());
        }
        let wanted = subject();
        // The id alone is not enough: its VM may be gone when the command is applied, which then creates one.
        let is_repeated = self.consensus.replica().state().vm(id).is_some_and(|vm| {
            Subject::new_vm(&vm.project, &vm.name, vm.id, &vm.spec, &vm.shown_attachments()) == wanted
        });
        if !is_repeated {
            self.hooks.before(Event::BeforeCreate, || wanted, project).await?;
        }
        Ok(())
    }

    /// The same for a fork. Returns what the request must call the parent, as [`Self::before_change`] does.
    ///
    /// # Errors
    /// 403, 404, 409 or 503.
    pub(in crate::operations) async fn before_fork(
        &self,
        project: &ProjectStr,
        parent: &str,
        id: VmId,
        name: &str,
    ) -> Result<String, Failure> {
        if !self.hooks.any(Event::BeforeCreate, project) {
            return Ok(parent.to_owned());
        }
        let parent = self.find_newest(project, parent).await?;
        let fork_of = |parent: &VmRecord| {
            let spec = spec_of_fork(parent.config().spec);
            let more_nics = parent.attachments.more_nics.clone();
            Subject::new_vm(project, name, id, &spec, &Attachments { more_nics, ..Attachments::default() })
        };
        let (shown, parent) = (fork_of(&parent), parent.id.to_string());
        self.before_create(project, id, || shown.clone()).await?;
        // The fork gets the configuration that its parent has when the command is applied.
        self.catch_up().await?;
        let now = self.find(project, &parent)?;
        if fork_of(&now) != shown {
            return Err(Refusal::Changed(format!("the VM {:?}", now.name)).into());
        }
        Ok(parent)
    }

    /// Runs the hooks of `before-create` for each configuration that an update gives a VM, and that it does
    /// not have yet. The command must require `generation`.
    ///
    /// # Errors
    /// 403, 412 or 503.
    pub(in crate::operations) async fn before_update(
        &self,
        vm: &VmRecord,
        update: &VmUpdate,
        generation: Option<u64>,
    ) -> Result<(), Failure> {
        if !self.hooks.any(Event::BeforeCreate, &vm.project) {
            return Ok(());
        }
        // The client could name a later generation, to which this comparison does not apply.
        if generation != Some(vm.generation) {
            return Err(Refusal::Generation { now: vm.generation }.into());
        }
        let present = Subject::vm(vm);
        let wanted = Subject::changed(vm, &update.name, &update.spec, &update.attachments);
        if wanted != present || update.renew_image || update.renew_kernel {
            self.hooks.before(Event::BeforeCreate, || wanted.clone(), &vm.project).await?;
        }
        // The cluster may start the VM again while the hooks run, and that does not change its generation.
        let may_run = !vm.has_ended() || vm.restarts_by_itself();
        // Name, labels and ports change at once, while the guest continues with its image and its size.
        let continues = vm.never_forked() || (may_run && !restarts_soon(vm, update));
        let newest = continues.then(|| vm.config().spec.clone());
        let earlier = earlier_guest(vm).filter(|spec| Some(spec) != newest.as_ref());
        for booted in newest.into_iter().chain(earlier) {
            let meanwhile = wanted.booted_with(&booted);
            if meanwhile != wanted && meanwhile != present.booted_with(&booted) {
                self.hooks.before(Event::BeforeCreate, || meanwhile, &vm.project).await?;
            }
        }
        Ok(())
    }

    /// Runs the hooks of `before-create` if a VM gets another image or size back from a snapshot. Returns
    /// what the request must call the VM, and the generation that the command must require.
    ///
    /// # Errors
    /// 403, 404, 412 or 503.
    pub(in crate::operations) async fn before_restore(
        &self,
        key: Option<&Key>,
        name: &str,
        snapshot: &VmRecord,
        if_generation: Option<u64>,
    ) -> Result<(String, Option<u64>), Failure> {
        let project = &snapshot.project;
        if !self.hooks.any(Event::BeforeCreate, project) {
            return Ok((name.to_owned(), if_generation));
        }
        self.catch_up().await?;
        if self.recall(key)?.is_some() {
            return Ok((name.to_owned(), if_generation));
        }
        let vm = self.find(project, name)?;
        if if_generation.is_some_and(|generation| generation != vm.generation) {
            return Err(Refusal::Generation { now: vm.generation }.into());
        }
        let present = Subject::vm(&vm);
        let restored = present.booted_with(snapshot.config().spec);
        if restored != present {
            self.hooks.before(Event::BeforeCreate, || restored, project).await?;
        }
        Ok((vm.id.to_string(), Some(vm.generation)))
    }

    /// Runs the hooks of a request that stops or removes a VM. Returns what the request must call the VM: if
    /// there are hooks its id, because another VM may get its name while they run.
    ///
    /// # Errors
    /// 403, 404 or 503.
    pub(in crate::operations) async fn before_change(
        &self,
        event: Event,
        key: Option<&Key>,
        project: &ProjectStr,
        name: &str,
    ) -> Result<String, Failure> {
        if !self.hooks.any(event, project) {
            return Ok(name.to_owned());
        }
        // A stale state could show a VM as stopped that runs again.
        self.catch_up().await?;
        if self.recall(key)?.is_some() {
            return Ok(name.to_owned());
        }
        let vm = self.find(project, name)?;
        let has_no_effect = vm.desired == Desired::Gone || (event == Event::BeforeStop && vm.has_ended());
        if !has_no_effect {
            self.hooks.before(event, || Subject::vm(&vm), project).await?;
        }
        Ok(vm.id.to_string())
    }
}

/// Whether an update ends the present guest within the default grace time. A guest can ignore the request to
/// shut down, and a longer grace time lets it run for up to a day.
fn restarts_soon(vm: &VmRecord, update: &VmUpdate) -> bool {
    let is_short = |grace_ms: u64| grace_ms <= grace_default();
    // A guest that was already asked to shut down keeps the grace time that it has.
    update.restart_grace_ms.is_some_and(is_short)
        && vm.desired == Desired::Running
        && !is_restarting(vm)
        && vm.upkeep.leaving.is_none_or(|leaving| is_short(leaving.grace_ms))
}

/// Whether the guest of an earlier start may still run.
fn is_restarting(vm: &VmRecord) -> bool {
    (1..vm.start).contains(&vm.observed.start) && !vm.has_ended()
}

/// What such a guest has booted with, if that differs from the wanted configuration.
fn earlier_guest(vm: &VmRecord) -> Option<VmSpec> {
    let running = vm.running.as_deref().filter(|_| is_restarting(vm))?;
    // A further update replaces the specification in this record, but not the size.
    Some(VmSpec { vcpus: running.vcpus, memory_mib: running.memory_mib, ..running.spec.clone() })
}

impl From<Stopped> for Failure {
    fn from(stopped: Stopped) -> Self {
        let text = stopped.to_string();
        match stopped {
            Stopped::Veto { .. } => Self::denied(text).suggest("an operator has set up this hook"),
            Stopped::Unchecked { .. } => {
                Self::denied(text).suggest("ask an operator to add a hook for the event before-publish")
            }
            Stopped::Busy => Self::unavailable(text).suggest("try again"),
            Stopped::Failed { .. } => {
                let mut failure = Self::unavailable(text).suggest("try again, or ask an operator");
                // The node has tried already, and clients would repeat the request at once.
                failure.body.retryable = false;
                failure
            }
        }
    }
}
