//! Passes each command to the code of its kind.

use std::sync::Arc;

use crate::vm::apply::Place;
use crate::vm::fork::Forked;
use crate::{Answer, Command, Outcome, State};

impl State {
    pub(crate) fn run(&mut self, command: &Command, now_ms: u64) -> Outcome {
        self.now_ms = now_ms;
        match command {
            Command::InitCluster { feature_level, network, node, node_name, lease_ms, automatic_sizes } => {
                self.init(*feature_level, network, (*node, node_name), *lease_ms, *automatic_sizes, now_ms)
            }
            Command::RenameNode { node, name } => self.rename_node(*node, name),
            Command::CreateVm { id, project, name, spec, node, waits, attachments } => {
                let place = Place::to_run(*node, *waits);
                self.create_vm(*id, project, name, (spec, attachments), place, now_ms)
            }
            Command::CreateStoppedVm { id, project, name, spec, node, attachments } => {
                let place = Place { node: *node, waits: false, starts: false };
                self.create_vm(*id, project, name, (spec, attachments), place, now_ms)
            }
            Command::ForkVm { id, project, name, of, with, suspended, own } => {
                let wanted = Forked { of: *of, with: *with, suspended: *suspended, own, elsewhere: &[] };
                self.fork_vm(*id, project, name, wanted, now_ms)
            }
            Command::StartVm { id, if_generation } => self.start_vm(*id, *if_generation),
            Command::UpdateVm { id, update, if_generation } => {
                self.update_vm(*id, update, *if_generation, now_ms)
            }
            Command::RestartVm { id, grace_ms, if_generation } => {
                self.restart_by_user(*id, *grace_ms, *if_generation)
            }
            Command::RescueVm { id, if_generation } => self.rescue_vm(*id, *if_generation),
            Command::RestoreVm { id, snapshot, if_generation } => {
                self.restore_vm(*id, *snapshot, *if_generation, now_ms)
            }
            Command::StopVm { id, grace_ms, if_generation } => self.stop_vm(*id, *grace_ms, *if_generation),
            Command::DeleteVm { id, force, if_generation } => self.delete_vm(*id, *force, *if_generation),
            Command::DeleteVmKeepingDisk { id, force, keep, if_generation } => {
                self.begin_removal(*id, *force, Some(*keep), *if_generation)
            }
            Command::ForgetVm { id, epoch } => {
                self.forget_vm(*id, *epoch);
                Ok(Answer::Done)
            }
            Command::RecordReport { id, node, epoch, observed } => {
                self.record_report(*id, *node, *epoch, observed);
                Ok(Answer::Done)
            }
            Command::PutImage(image) => self.put_image(image.as_ref().clone()),
            Command::TagImage { image, name } => self.tag_image(image, name),
            Command::ConvertImage { digest, ext4 } => Ok(self.convert_image(*digest, *ext4)),
            Command::DeleteImage { name } => self.delete_image(name),
            Command::PutKernel(kernel) => Ok(self.put_kernel(kernel.as_ref().clone())),
            Command::DeleteKernel { name } => self.delete_kernel(name),
            Command::SetQuota { project, quota } => self.set_quota(project, quota),
            Command::SetOutbound { project, rules } => self.change_outbound(project, rules.as_ref()),
            Command::SetDefaults { project, sizes } => self.set_defaults(project.as_deref(), *sizes),
            Command::SetImageQuota { project, mib } => self.set_image_quota(project, *mib),
            Command::KeepRevision { project, application, revision } => {
                let done = self.keep_revision(project, application, revision.as_ref(), now_ms)?;
                self.yield_to_client(project, application);
                Ok(done)
            }
            Command::Rollout(command) => self.run_rollout(command, now_ms),
            Command::Recovery(command) => self.run_recovery(command, now_ms),
            Command::Member(command) => self.run_member(command, now_ms),
            Command::Mesh(command) => self.run_mesh(command),
            Command::Access(command) => self.run_access(command, now_ms),
            Command::Address(command) => self.run_address(command, now_ms),
            Command::Node { node, change } => self.change_node(*node, change, now_ms),
            Command::Vm { id, epoch, change } => self.change_vm(*id, *epoch, change, now_ms),
            Command::Volume(command) => self.run_volume(command, now_ms),
            Command::Secret(command) => self.run_secret_command(command, now_ms),
            Command::Network(command) => self.run_network(command),
            Command::Service(command) => self.run_service(command, now_ms),
            Command::Job(command) => self.run_job_command(command, now_ms),
            Command::Backup(command) => self.run_backup(command, now_ms),
            Command::BackupRestore(command) => self.run_backup_restore(command, now_ms),
            Command::Schedule(command) => self.run_schedule(command, now_ms),
            Command::StateBackup(command) => self.run_state_backup(command, now_ms),
            Command::Notify(command) => self.run_notify(command, now_ms),
            Command::Loss(command) => self.run_loss(command, now_ms),
            Command::Storage(command) => self.run_storage(command),
            Command::Move(command) => self.run_move(command),
            Command::Standby(command) => self.run_standby(command),
            Command::SetInactive { id, inactive } => self.set_inactive(*id, *inactive),
            Command::RenewVm { id, renewal, if_generation } => self.renew_vm(*id, *renewal, *if_generation),
            Command::If { resource, expected, command } => {
                self.check_version(resource, *expected)?;
                self.run(command, now_ms)
            }
            Command::Anywhere { nodes, command } => self.run_anywhere(nodes, command, now_ms),
            Command::KeepResponse(response) => Ok(Answer::Response(Arc::clone(response))),
            Command::Handover(entry) => crate::upgrade::handover::apply(self, entry),
        }
    }
}
