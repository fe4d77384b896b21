//! Which commands wait while the disk of a node is full. Proposers ask, so these never reach the log.
//!
//! Nothing begins on a full host. Other hosts go on, because one guest must not stop a cluster, and the full
//! node stores their changes in its reserve. When that is low, only commands pass that free room, end work
//! that is under way, or keep the cluster running and in its operators' control.

use blixard_agent_api::Inactive;
use blixard_api::rollout::Goal;
use blixard_api::{VmId, VolumeId};

use crate::address::AddressCommand;
use crate::application::rollout::RolloutChange;
use crate::backup::BackupCommand;
use crate::backup_restore::RestoreChange;
use crate::schedule::{ScheduleChange, ScheduleCommand};
use crate::secret::SecretChange;
use crate::service::ServiceChange;
use crate::state_backup::StateBackupCommand;
use crate::{
    Command, DiskRoom, JobCommand, JobRecord, NetworkCommand, NodeId, NodeRecord, NodeStatus, State,
    VmChange, VmRecord, VolumeCommand,
};

/// A node whose full disk holds a command, by its name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FullDisk {
    /// The command would begin something on its host.
    #[error("the disk of node {0} is full")]
    Host(String),
    /// It has no room to store the command.
    #[error("the disk of node {0} is full, so the cluster accepts only changes that free room")]
    Cluster(String),
}

impl FullDisk {
    /// What a user can do.
    pub const SUGGESTION: &str = "remove VMs, volumes or snapshots on that node, or make its disk larger";
}

impl NodeRecord {
    /// What its disk holds, if it is full.
    pub fn full_disk(&self) -> Option<FullDisk> {
        match self.offer.disk {
            DiskRoom::Free => None,
            // A node that does not answer stores nothing, and cannot report that it has room again.
            DiskRoom::OnlyForRemovals if self.offer.status == NodeStatus::Up => {
                Some(FullDisk::Cluster(self.name.clone()))
            }
            DiskRoom::Full | DiskRoom::OnlyForRemovals => Some(FullDisk::Host(self.name.clone())),
        }
    }
}

impl State {
    /// Checks that no full disk holds a command.
    ///
    /// # Errors
    /// The disk that does.
    pub fn check_disks(&self, command: &Command) -> Result<(), FullDisk> {
        let command = command.unconditional();
        if !takes_room(command) || self.nodes().all(|node| node.offer.disk.is_free()) {
            return Ok(());
        }
        self.full_disk_for(self.host_of(command)).map_or(Ok(()), Err)
    }

    /// The full disk for which the restart of a VM by its policy waits.
    pub fn holds_restart(&self, vm: &VmRecord) -> Option<FullDisk> {
        let is_due = vm.restarts_by_itself() || vm.restarts_for_health();
        is_due.then(|| self.full_disk_for(self.host_of_vm(vm.id)))?
    }

    /// The full disk for which the next attempt of a job waits.
    pub fn holds_attempt(&self, job: &JobRecord) -> Option<FullDisk> {
        self.full_disk_for(self.only_host_of(job))
    }

    fn full_disk_for(&self, host: Option<NodeId>) -> Option<FullDisk> {
        let mut all = self.nodes().filter_map(|node| node.full_disk());
        all.find(|disk| matches!(disk, FullDisk::Cluster(_))).or_else(|| self.node(host?)?.full_disk())
    }

    fn host_of_vm(&self, id: VmId) -> Option<NodeId> {
        self.vm(id).filter(|vm| vm.has_node()).map(|vm| vm.node)
    }

    /// The node of a job's volumes, or any node if all are full.
    fn only_host_of(&self, job: &JobRecord) -> Option<NodeId> {
        let are_all_full = self.nodes().all(|node| !node.offer.disk.is_free());
        let any = self.nodes().next().filter(|_| are_all_full).map(|node| node.id);
        self.attempt_needs(job).ok().and_then(|needs| needs.node).or(any)
    }

    /// The node on whose host a command that takes room begins something.
    fn host_of(&self, command: &Command) -> Option<NodeId> {
        match command {
            Command::CreateVm { node, waits: false, .. }
            | Command::CreateStoppedVm { node, .. }
            | Command::Job(JobCommand::Begin { node, waits: false, .. }) => Some(*node),
            Command::Job(JobCommand::Begin { id, .. }) => self.only_host_of(self.jobs.get(id)?),
            Command::ForkVm { of: id, .. }
            | Command::StartVm { id, .. }
            | Command::RestartVm { id, .. }
            | Command::RescueVm { id, .. }
            | Command::RestoreVm { id, .. }
            | Command::UpdateVm { id, .. }
            | Command::SetInactive { id, .. }
            | Command::Vm { id, .. } => self.host_of_vm(*id),
            Command::Volume(VolumeCommand::Create(new)) => new.node.or_else(|| {
                let original = new.copy_of?;
                self.host_of_vm(original).or_else(|| self.volume(VolumeId::from_untyped(original))?.node)
            }),
            Command::Volume(VolumeCommand::Grow { id, .. }) => self.volume(*id)?.node,
            _ => None,
        }
    }
}

/// Whether a command creates or starts something. Moves do not count, because they free a host, and the
/// scheduler keeps them from a full target.
fn takes_room(command: &Command) -> bool {
    match command {
        Command::CreateVm { .. }
        | Command::CreateStoppedVm { .. }
        | Command::ForkVm { .. }
        | Command::StartVm { .. }
        | Command::RestartVm { .. }
        | Command::RescueVm { .. }
        | Command::RestoreVm { .. }
        | Command::SetInactive { inactive: Some(Inactive::Suspended), .. }
        | Command::Vm { change: VmChange::Restart { .. } | VmChange::Unhealthy { .. }, .. }
        | Command::PutImage(_)
        | Command::TagImage { .. }
        | Command::ConvertImage { .. }
        | Command::PutKernel(_)
        | Command::KeepRevision { revision: Some(_), .. }
        | Command::Volume(VolumeCommand::Create(_) | VolumeCommand::Grow { .. })
        | Command::Network(NetworkCommand::Create { .. } | NetworkCommand::AddSubnet { .. })
        | Command::Job(JobCommand::Put(_) | JobCommand::Run { .. } | JobCommand::Begin { .. }) => true,
        // A volume must be unmounted before it can be deleted.
        Command::UpdateVm { update, .. } => update.restart_grace_ms.is_some(),
        Command::Address(it) => matches!(**it, AddressCommand::PutPool(_) | AddressCommand::Add(_)),
        Command::Secret(it) => matches!(it.change, SecretChange::Set(_)),
        Command::Service(it) => matches!(it.change, ServiceChange::Create(_)),
        Command::Rollout(it) => {
            matches!(&it.change, RolloutChange::Begin { order, .. } if !matches!(order.goal, Goal::Remove | Goal::Scale))
        }
        Command::Backup(it) => matches!(**it, BackupCommand::Create(_)),
        Command::BackupRestore(it) => matches!(it.change, RestoreChange::Begin(_)),
        Command::StateBackup(it) => matches!(**it, StateBackupCommand::BeginImport(_)),
        Command::Schedule(it) => match &**it {
            ScheduleCommand::Put(_) => true,
            ScheduleCommand::Change { change, .. } => {
                matches!(change, ScheduleChange::Run | ScheduleChange::Due { .. })
            }
        },
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeChange;
    use crate::testing::{Cluster, create, id, image};

    fn report(cluster: &mut Cluster, node: u64, change: NodeChange) {
        cluster.run(Command::Node { node: NodeId(node), change }).unwrap();
    }

    #[test]
    fn a_full_host_holds_its_own_starts_and_a_low_reserve_all_that_takes_room() {
        let mut cluster = Cluster::with_nodes(16, 2);
        cluster.run(create(1, "a")).unwrap();
        let commands = [
            Command::RestartVm { id: id(1), grace_ms: 0, if_generation: None },
            Command::Vm { id: id(1), epoch: 1, change: VmChange::Restart { start: 1 } },
            Command::PutImage(Box::new(image("other"))),
            Command::StopVm { id: id(1), grace_ms: 0, if_generation: None },
            Command::DeleteVm { id: id(1), force: true, if_generation: None },
            Command::DeleteImage { name: "other".into() },
        ];
        let held = |cluster: &Cluster| {
            commands.iter().take_while(|command| cluster.state.check_disks(command).is_err()).count()
        };
        report(&mut cluster, 2, NodeChange::Disk(DiskRoom::Full));
        assert_eq!(held(&cluster), 0);
        report(&mut cluster, 2, NodeChange::Disk(DiskRoom::OnlyForRemovals));
        assert_eq!(held(&cluster), 3);
        assert!(commands.iter().skip(3).all(|command| cluster.state.check_disks(command).is_ok()));
        report(&mut cluster, 2, NodeChange::Suspect);
        assert_eq!(held(&cluster), 0, "a node that is switched off holds no other one");
        report(&mut cluster, 1, NodeChange::Disk(DiskRoom::Full));
        assert_eq!(held(&cluster), 2);
        report(&mut cluster, 1, NodeChange::Disk(DiskRoom::Free));
        assert_eq!(held(&cluster), 0);
    }
}
