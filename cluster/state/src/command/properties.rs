//! What the node and the state must know of a command without running it.

use super::Command;
use crate::content::image::{image_key, split_image_key};
use crate::schedule::{ScheduleChange, ScheduleCommand};
use crate::table::Record;
use crate::{Resource, State};

impl Command {
    /// The command without its condition and its choice of nodes.
    pub fn unconditional(&self) -> &Self {
        match self {
            Self::If { command, .. } | Self::Anywhere { command, .. } => command.unconditional(),
            other => other,
        }
    }

    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::InitCluster { .. } => "init_cluster",
            Self::RenameNode { .. } => "rename_node",
            Self::CreateVm { .. } | Self::CreateStoppedVm { .. } => "create_vm",
            Self::ForkVm { .. } => "fork_vm",
            Self::StartVm { .. } => "start_vm",
            Self::UpdateVm { .. } => "update_vm",
            Self::RestartVm { .. } => "restart_vm",
            Self::RescueVm { .. } => "rescue_vm",
            Self::RestoreVm { .. } => "restore_vm",
            Self::StopVm { .. } => "stop_vm",
            Self::DeleteVm { .. } | Self::DeleteVmKeepingDisk { .. } => "delete_vm",
            Self::ForgetVm { .. } => "forget_vm",
            Self::RecordReport { .. } => "record_report",
            Self::PutImage(_) => "put_image",
            Self::TagImage { .. } => "tag_image",
            Self::ConvertImage { .. } => "convert_image",
            Self::DeleteImage { .. } => "delete_image",
            Self::PutKernel(_) => "put_kernel",
            Self::DeleteKernel { .. } => "delete_kernel",
            Self::SetQuota { .. } | Self::SetImageQuota { .. } => "set_quota",
            Self::SetDefaults { .. } => "set_defaults",
            Self::SetOutbound { .. } => "set_outbound",
            Self::KeepRevision { .. } => "keep_revision",
            Self::Node { .. } => "node",
            Self::Vm { .. } => "vm",
            Self::Member(command) => command.kind(),
            Self::Mesh(command) => command.kind(),
            Self::Access(command) => command.kind(),
            Self::Address(command) => command.kind(),
            Self::Volume(command) => command.kind(),
            Self::Secret(command) => command.kind(),
            Self::Network(command) => command.kind(),
            Self::Service(command) => command.kind(),
            Self::Job(command) => command.kind(),
            Self::Rollout(command) => command.kind(),
            Self::Recovery(command) => command.kind(),
            Self::Backup(command) => command.kind(),
            Self::BackupRestore(command) => command.kind(),
            Self::Schedule(command) => command.kind(),
            Self::StateBackup(command) => command.kind(),
            Self::Storage(command) => command.kind(),
            Self::Notify(command) => command.kind(),
            Self::Loss(command) => command.kind(),
            Self::Move(command) => command.kind(),
            Self::Standby(command) => command.kind(),
            Self::SetInactive { .. } => "set_inactive",
            Self::RenewVm { .. } => "renew_vm",
            Self::If { command, .. } | Self::Anywhere { command, .. } => command.kind(),
            Self::KeepResponse(_) => "keep_response",
            Self::Handover(_) => "handover",
        }
    }

    /// Whether the command may be proposed again when it is unknown if the first proposal was applied. These
    /// commands take effect only once, because they name what they create, or the placement, start or token
    /// that they are about.
    pub fn may_be_repeated(&self) -> bool {
        match self {
            Self::CreateVm { .. }
            | Self::CreateStoppedVm { .. }
            | Self::ForkVm { .. }
            | Self::ForgetVm { .. }
            | Self::RecordReport { .. }
            | Self::Vm { .. }
            | Self::Move(_)
            | Self::PutImage(_)
            | Self::TagImage { .. }
            | Self::ConvertImage { .. }
            | Self::PutKernel(_) => true,
            Self::Anywhere { command, .. } => command.may_be_repeated(),
            Self::Member(command) => command.may_be_repeated(),
            Self::Volume(command) => command.may_be_repeated(),
            Self::Network(command) => command.may_be_repeated(),
            Self::Job(command) => command.may_be_repeated(),
            Self::Backup(command) => command.may_be_repeated(),
            Self::BackupRestore(command) => command.may_be_repeated(),
            Self::Schedule(command) => command.may_be_repeated(),
            Self::StateBackup(command) => command.may_be_repeated(),
            Self::Storage(command) => command.may_be_repeated(),
            Self::Standby(command) => command.may_be_repeated(),
            _ => false,
        }
    }

    /// The resource without a generation that the command configures or removes. `state` is the state before
    /// the command.
    pub(crate) fn configures(&self, state: &State) -> Option<Resource> {
        match self {
            Self::PutImage(image) => Some(Resource::Image(image.key())),
            Self::TagImage { image, name } => {
                Some(Resource::Image(image_key(split_image_key(image).0, name)))
            }
            Self::DeleteImage { name } => Some(Resource::Image(state.image_at(name)?.key())),
            Self::PutKernel(kernel) => Some(Resource::Kernel(kernel.name.clone())),
            Self::SetQuota { project, .. }
            | Self::SetImageQuota { project, .. }
            | Self::SetOutbound { project, .. } => Some(Resource::Quota(project.clone())),
            Self::SetDefaults { project, .. } => {
                Some(project.clone().map_or(Resource::Cluster, Resource::Quota))
            }
            Self::KeepRevision { project, application, .. } => {
                Some(Resource::Application(project.clone(), application.clone()))
            }
            Self::Member(command) => command.configures(),
            Self::Mesh(command) => command.configures(),
            Self::Access(command) => command.configures(),
            Self::Address(command) => command.configures(),
            Self::Node { node, change } => change.configures(*node),
            Self::Network(command) => command.configures(),
            Self::Service(command) => Some(Resource::Service(command.project.clone(), command.name.clone())),
            Self::Recovery(command) => command.configures(),
            Self::Job(command) => command.configures(state),
            Self::Backup(command) => command.configures(),
            Self::Storage(command) => command.configures(),
            Self::Notify(command) => command.configures(),
            Self::Schedule(command) => match command.as_ref() {
                ScheduleCommand::Put(new) => Some(Resource::Schedule(new.project.clone(), new.name.clone())),
                ScheduleCommand::Change { project, name, change, .. } => matches!(
                    change,
                    ScheduleChange::Delete
                        | ScheduleChange::Run
                        | ScheduleChange::Pause
                        | ScheduleChange::Resume { .. }
                )
                .then(|| Resource::Schedule(project.clone(), name.clone())),
            },
            Self::If { command, .. } | Self::Anywhere { command, .. } => command.configures(state),
            Self::InitCluster { .. }
            | Self::RenameNode { .. }
            | Self::CreateVm { .. }
            | Self::CreateStoppedVm { .. }
            | Self::ForkVm { .. }
            | Self::StartVm { .. }
            | Self::UpdateVm { .. }
            | Self::RestartVm { .. }
            | Self::RescueVm { .. }
            | Self::RestoreVm { .. }
            | Self::StopVm { .. }
            | Self::DeleteVm { .. }
            | Self::DeleteVmKeepingDisk { .. }
            | Self::ForgetVm { .. }
            | Self::RecordReport { .. }
            | Self::ConvertImage { .. }
            | Self::DeleteKernel { .. }
            | Self::Vm { .. }
            | Self::Volume(_)
            | Self::Secret(_)
            | Self::Rollout(_)
            | Self::BackupRestore(_)
            | Self::StateBackup(_)
            | Self::Loss(_)
            | Self::Move(_)
            | Self::Standby(_)
            | Self::SetInactive { .. }
            | Self::RenewVm { .. }
            | Self::Handover(_)
            | Self::KeepResponse(_) => None,
        }
    }
}
