//! The only place that makes commands with settings of VMs and jobs.

use blixard_api::vm::CreateVm;
use blixard_api::{ProjectStr, VmId};

use super::{Admitted, Fork, Renewal};
use crate::operations::{Failure, conditions};
use crate::state::backup_restore::{BackupRestoreRecord, RestoreChange, Swap};
use crate::state::{Command, Expected, JobCommand, NewJob, NodeId, Resource, VmUpdate};

fn has_settings(command: &Command) -> bool {
    match command {
        Command::If { command, .. } | Command::Anywhere { command, .. } => has_settings(command),
        Command::BackupRestore(restore) => matches!(restore.change, RestoreChange::Swap(_)),
        other => matches!(
            other,
            Command::CreateVm { .. }
                | Command::CreateStoppedVm { .. }
                | Command::UpdateVm { .. }
                | Command::ForkVm { .. }
                | Command::RenewVm { .. }
                | Command::Job(JobCommand::Put(_))
        ),
    }
}

impl Admitted<Command> {
    /// A command that needs no admission.
    ///
    /// # Errors
    /// 500 if it has settings of a VM or job.
    pub(in crate::operations) fn plain(command: Command) -> Result<Self, Failure> {
        if has_settings(&command) {
            return Err(Failure::internal(format!("the settings of {} were not admitted", command.kind())));
        }
        Ok(Self(command))
    }

    pub(in crate::operations) fn into_inner(self) -> Command {
        self.0
    }

    /// See [`Command::Anywhere`].
    pub(in crate::operations) fn anywhere(self, nodes: Vec<NodeId>) -> Self {
        Self(Command::Anywhere { nodes, command: Box::new(self.0) })
    }

    /// See [`conditions::only_if`].
    pub(in crate::operations) fn only_if(self, expected: Option<Expected>, resource: Resource) -> Self {
        Self(conditions::only_if(expected, resource, self.0))
    }
}

/// When a new VM starts.
#[derive(Clone, Copy)]
pub(in crate::operations) enum Begin {
    /// At once.
    Now,
    /// When others have been preempted.
    AfterVictims,
    /// When a user asks for it.
    Stopped,
}

impl Admitted<CreateVm> {
    pub(in crate::operations) fn command(
        &self,
        project: &ProjectStr,
        node: NodeId,
        begin: Begin,
    ) -> Admitted<Command> {
        let CreateVm { id, name, spec, attachments, .. } = self.0.clone();
        let (project, name) = (project.to_owned(), name.unwrap_or_default());
        let (spec, attachments) = (Box::new(spec), Box::new(attachments));
        let waits = matches!(begin, Begin::AfterVictims);
        Admitted(match begin {
            Begin::Stopped => Command::CreateStoppedVm { id, project, name, spec, node, attachments },
            _ => Command::CreateVm { id, project, name, spec, node, waits, attachments },
        })
    }
}

impl Admitted<VmUpdate> {
    pub(in crate::operations) fn command(self, id: VmId, if_generation: Option<u64>) -> Admitted<Command> {
        Admitted(Command::UpdateVm { id, update: Box::new(self.0), if_generation })
    }
}

impl Admitted<Fork> {
    /// `with` is the fork whose snapshot it shares.
    pub(in crate::operations) fn command(self, id: VmId, with: VmId, suspended: bool) -> Admitted<Command> {
        let Fork { parent, name, own, .. } = self.0;
        let (project, own) = (parent.project.clone(), Box::new(own));
        Admitted(Command::ForkVm { id, project, name, of: parent.id, with, suspended, own })
    }
}

impl Admitted<Renewal> {
    pub(in crate::operations) fn command(self, if_generation: Option<u64>) -> Admitted<Command> {
        let Renewal { vm, request, .. } = self.0;
        let if_generation = if_generation.or(Some(vm.generation));
        Admitted(Command::RenewVm { id: vm.id, renewal: request, if_generation })
    }
}

impl Admitted<NewJob> {
    /// `next_ms` is the next time of its schedule.
    pub(in crate::operations) fn command(self, next_ms: Option<u64>) -> Admitted<Command> {
        Admitted(Command::Job(JobCommand::Put(Box::new(NewJob { next_ms, ..self.0 }))))
    }
}

impl Admitted<Swap> {
    pub(in crate::operations) fn notes(&mut self) -> &mut Vec<String> {
        &mut self.0.notes
    }

    pub(in crate::operations) fn command(self, record: &BackupRestoreRecord) -> Admitted<Command> {
        Admitted(RestoreChange::Swap(Box::new(self.0)).of(record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::testing::{create, id, stopped};

    #[test]
    fn a_command_with_settings_cannot_pass_as_a_plain_one() {
        let guarded = |command| conditions::only_if(Some(Expected::Version(1)), Resource::Vm(id(1)), command);
        for command in [create(1, "a"), stopped(create(1, "a")), guarded(create(1, "a"))] {
            assert!(Admitted::plain(command).is_err());
        }
        assert!(Admitted::plain(guarded(Command::StartVm { id: id(1), if_generation: None })).is_ok());
    }
}
