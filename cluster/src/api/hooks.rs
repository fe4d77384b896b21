//! Asks the hooks that have to agree to a request.

use blixard_api::VmId;
use blixard_api::attachments::Attachments;
use blixard_api::vm::Desired;

use super::Api;
use super::error::Failure;
use crate::hooks::Stopped;
use crate::hooks::notice::Subject;
use crate::hooks::settings::Event;
use crate::state::Key;

impl Api {
    /// Runs the hooks of a request that creates a VM, unless it is a repetition.
    ///
    /// # Errors
    /// 403 or 503.
    pub(super) async fn before_create(
        &self,
        project: &str,
        id: VmId,
        subject: impl FnOnce() -> Subject,
    ) -> Result<(), Failure> {
        if !self.hooks.any(Event::BeforeCreate, project) {
            return Ok(());
        }
        let wanted = subject();
        // The id alone is not enough: its VM may be gone when the command is applied, which then creates one.
        let is_repeated = self.consensus.replica().state().vm(id).is_some_and(|vm| {
            Subject::new_vm(&vm.project, &vm.name, vm.id, &vm.spec, &vm.attachments) == wanted
        });
        if !is_repeated {
            self.hooks.before(Event::BeforeCreate, || wanted, project).await?;
        }
        Ok(())
    }

    /// The same for a fork. Returns what the request must call the parent, as [`Self::before_change`] does.
    ///
    /// # Errors
    /// 403, 404 or 503.
    pub(super) async fn before_fork(
        &self,
        project: &str,
        parent: &str,
        id: VmId,
        name: &str,
    ) -> Result<String, Failure> {
        if !self.hooks.any(Event::BeforeCreate, project) {
            return Ok(parent.to_owned());
        }
        let parent = self.find_newest(project, parent).await?;
        let subject = || Subject::new_vm(project, name, id, parent.config().spec, &Attachments::default());
        self.before_create(project, id, subject).await?;
        Ok(parent.id.to_string())
    }

    /// Runs the hooks of a request that stops or removes a VM. Returns what the request must call the VM: if
    /// there are hooks its id, because another VM may get its name while they run.
    ///
    /// # Errors
    /// 403, 404 or 503.
    pub(super) async fn before_change(
        &self,
        event: Event,
        key: Option<&Key>,
        project: &str,
        name: &str,
    ) -> Result<String, Failure> {
        if !self.hooks.any(event, project) {
            return Ok(name.to_owned());
        }
        // An older state could show a VM as stopped that runs again.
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

impl From<Stopped> for Failure {
    fn from(stopped: Stopped) -> Self {
        let text = stopped.to_string();
        match stopped {
            Stopped::Veto { .. } => Self::denied(text).suggest("an operator has set up this hook"),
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
