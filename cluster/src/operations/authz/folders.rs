//! Who may use a folder that a user of a host has offered. The host serves it with that user's rights, so
//! whoever decides what runs in the VM has these rights too. No role or policy gives them: the caller must be
//! that user or root, at the socket of that host's node.
//!
//! The check of each request asks about the object in its path. Admission asks about all settings. An
//! operation whose body names a VM, and the node that opens a stream, ask about that VM.

use std::sync::Arc;

use blixard_api::ProjectStr;
use blixard_api::application_spec::ApplicationSpec;
use blixard_api::attachments::Attachments;
use blixard_api::share::ShareMount;
use blixard_policy::{Action, Kind};

use super::asked::Asked;
use crate::operations::{Failure, lookup};
use crate::state::{State, VmRecord};

/// Whether an action lets its caller into the VM or job of its path, or lets it change or copy that. A new
/// action does, until it is listed here.
pub(crate) fn lends_folders(action: Action) -> bool {
    use Action as A;
    let reads = matches!(action, A::VmRead | A::VmLogs | A::JobRead | A::JobLogs);
    let controls = matches!(action, A::VmStart | A::VmStop | A::VmRestart | A::VmDelete)
        || matches!(action, A::JobRun | A::JobPause | A::JobResume | A::JobDelete);
    let moves = matches!(action, A::VmMigrate | A::VmMoveDisk);
    matches!(action.kind(), Kind::Vm | Kind::Job) && !(reads || controls || moves)
}

/// The caller as a user of a host.
#[derive(Debug, Clone)]
pub enum HostUser {
    /// It calls over the network, or through another node.
    None,
    /// The kernel of this node's host has named it.
    Known {
        /// Its number there.
        uid: u32,
        /// The name of the node.
        node: Arc<str>,
    },
    /// The node itself.
    Node,
}

impl HostUser {
    /// Whether a mount is no offer, or one that this caller may use.
    pub fn may_use(&self, mount: &ShareMount) -> bool {
        mount.offer.as_ref().is_none_or(|offer| match self {
            Self::None => false,
            Self::Known { uid, node } => {
                mount.node.as_deref() == Some(&**node) && [0, offer.uid].contains(uid)
            }
            Self::Node => true,
        })
    }

    /// Checks the mounts that the VM or job with this name has or would get.
    ///
    /// # Errors
    /// 403.
    pub fn check_mounts(&self, name: &str, attachments: &Attachments) -> Result<(), Failure> {
        let Some(mount) = attachments.shares.iter().find(|mount| !self.may_use(mount)) else { return Ok(()) };
        let text = format!(
            "{} of {name:?} is a folder of the user {} on node {}, so only that user or root on that host may \
             enter, copy or change it",
            mount.path,
            mount.offer.as_ref().map_or(0, |offer| offer.uid),
            mount.node.as_deref().unwrap_or_default()
        );
        Err(Failure::denied(text).suggest(
            "run the command on that host, as that user or with sudo; for a team, use a share: \
             sudo blixard share add FOLDER",
        ))
    }

    /// Checks what a VM runs with, and what it gets at its next start.
    ///
    /// # Errors
    /// 403.
    pub fn check_vm(&self, vm: &VmRecord) -> Result<(), Failure> {
        self.check_mounts(&vm.name, &vm.attachments)?;
        self.check_mounts(&vm.name, vm.config().attachments)
    }

    /// Checks a wanted state before it is stored, because the owner of a folder may later scale it or roll
    /// back to it. A VM that is changed in place keeps its folders, so those count too.
    ///
    /// # Errors
    /// 403.
    pub fn check_application(
        &self,
        state: &State,
        project: &ProjectStr,
        application: &ApplicationSpec,
    ) -> Result<(), Failure> {
        let mut entries = application.services.iter().chain(&application.jobs);
        entries.try_for_each(|entry| self.check_mounts(&entry.name, &entry.attachments))?;
        application
            .vms()
            .filter_map(|name| state.vm_named(project, name))
            .try_for_each(|vm| self.check_vm(vm))
    }

    /// Checks the object in the path of a request. Returns `None` for a VM that the state lacks.
    pub(super) fn check_object(&self, state: &State, asked: &Asked) -> Option<Result<(), Failure>> {
        if asked.action.kind() == Kind::Job {
            let job = state.job_named(&asked.project, &asked.name);
            return Some(job.map_or(Ok(()), |job| self.check_mounts(&job.name, &job.attachments)));
        }
        lookup::vm(state, &asked.project, &asked.name).ok().map(|vm| self.check_vm(&vm))
    }
}
