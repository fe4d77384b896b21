//! What must wait after a recovery, and what the commands of users decide meanwhile.

use std::sync::Arc;

use blixard_api::vm::Desired;
use blixard_api::{VmId, VolumeId};

use super::{Note, Order, RecoveryRefusal, Subject, UnheardRecord};
use crate::address::{AddressCommand, Claim};
use crate::secret::SecretRecord;
use crate::storage::StorageCommand;
use crate::{
    Answer, Command, JobCommand, MemberCommand, NetworkCommand, NodeChange, NodeId, State, VmChange,
    VmRecord, VolumeCommand,
};

impl State {
    /// Whether a recovery has begun, and the operator has not ended it. Automatic work is paused.
    pub fn is_recovering(&self) -> bool {
        self.recovery.one().is_some_and(|recovery| recovery.finished_at_ms.is_none())
    }

    /// Whether the operator has yet to finish a recovery, or to accept the differences of a host that has
    /// answered after that. Meanwhile nothing is deleted without a request.
    pub fn awaits_operator(&self) -> bool {
        let has_content = self.recovery.one().is_some_and(|recovery| !recovery.content.is_empty());
        self.is_recovering() || has_content || !self.differences.is_empty()
    }

    /// When the last recovery began, in milliseconds of Unix time.
    pub fn recovered_at_ms(&self) -> Option<u64> {
        self.recovery.one().map(|_| self.incarnation())
    }

    /// Whether the host of this node must be compared with the state before it gets a plan.
    pub fn is_unheard(&self, node: NodeId) -> bool {
        self.unheard.contains_key(&node)
    }

    /// Whether this revision belongs to the older state of a recovery.
    pub fn is_before_recovery(&self, revision: u64) -> bool {
        self.recovery.one().is_some_and(|recovery| revision < recovery.revision)
    }

    /// Whether a run of a schedule was due before the end of a recovery. It may have taken place.
    pub(crate) fn was_due_in_recovery(&self, planned_ms: u64) -> bool {
        self.recovery
            .one()
            .is_some_and(|recovery| recovery.finished_at_ms.is_none_or(|end| planned_ms <= end))
    }

    /// The secrets of which a running guest may have newer values. It gets none while there are any.
    pub fn withheld_secrets<'a>(&'a self, vm: &'a VmRecord) -> impl Iterator<Item = &'a Arc<SecretRecord>> {
        let is_older =
            self.recovery.one().is_some_and(|recovery| recovery.guests.get(&vm.id) == Some(&vm.start));
        let withholds = self.is_unheard(vm.node) || (is_older && self.awaits_operator() && !vm.has_ended());
        let used = vm.secrets().iter().filter(move |_| withholds);
        let secrets = used.filter_map(|used| self.secret(&vm.project, &used.name));
        secrets.filter(|secret| self.is_before_recovery(secret.revision))
    }

    /// Whether a VM must not get another node now. A failover needs an operator who vouches for the host.
    pub(crate) fn stays_for_recovery(&self, vm: &VmRecord) -> bool {
        let is_vouched = || self.node(vm.node).is_some_and(|node| node.offer.vouched);
        self.is_recovering() && (self.other_host_of(vm).is_some() || !(vm.is_released() || is_vouched()))
    }

    /// The hosts for which the operator still waits.
    pub(super) fn awaited_hosts(&self) -> impl Iterator<Item = &Arc<UnheardRecord>> {
        self.unheard.values().filter(|host| !host.is_given_up)
    }

    /// Whether a host that has not answered may have newer claims to stored volumes than the state.
    pub(crate) fn awaits_hosts(&self) -> bool {
        self.is_recovering() && self.awaited_hosts().next().is_some()
    }

    /// A host to which this VM may have moved since the older state.
    fn other_host_of(&self, vm: &VmRecord) -> Option<&Arc<UnheardRecord>> {
        self.awaited_hosts().next().filter(|_| self.is_recovering() && vm.created_at_ms < self.incarnation())
    }

    /// Whether this VM or volume is from the older state, and its host has not answered.
    pub(super) fn is_awaited(&self, node: NodeId, id: VmId) -> bool {
        self.unheard.get(&node).is_some_and(|host| host.awaited.contains(&id))
    }

    /// Whether no host is known to have this VM or volume.
    pub(super) fn is_unconfirmed(&self, id: VmId) -> bool {
        let volume = VolumeId::from_untyped(id);
        let node = self.vm(id).map(|vm| vm.node).or_else(|| self.volume(volume)?.node);
        node.is_some_and(|node| self.is_awaited(node, id))
            || self.is_missing_vm(id)
            || self.is_missing_volume(volume)
    }

    /// Whether the host of this VM no longer has it.
    pub(crate) fn is_missing_vm(&self, id: VmId) -> bool {
        self.has_note(&Subject::Vm(id), &Note::Missing)
    }

    /// Whether the host of this volume no longer has it, and no VM of its plan mounts it.
    pub(crate) fn is_missing_volume(&self, id: VolumeId) -> bool {
        let is_off_plan = |vm: &Arc<VmRecord>| vm.desired == Desired::Gone || self.is_missing_vm(vm.id);
        self.has_note(&Subject::Volume(id), &Note::Missing)
            && self
                .volume(id)
                .is_some_and(|volume| self.users_of(&volume.project, &volume.name).all(is_off_plan))
    }

    /// Whether the next start of a VM would lack a part of its configuration.
    pub(crate) fn is_incomplete(&self, id: VmId) -> bool {
        [Note::UnknownSecrets, Note::UnknownWorkload].iter().any(|note| self.has_note(&Subject::Vm(id), note))
    }

    /// Checks that a command does not act on a record that may be outdated.
    ///
    /// # Errors
    /// Why the command must wait.
    pub fn check_recovery(&self, command: &Command) -> Result<(), RecoveryRefusal> {
        if self.recovery.one().is_none() {
            return Ok(());
        }
        if self.disturbs_import(command.unconditional()) {
            return Err(RecoveryRefusal::Importing);
        }
        let pause = |is_paused: bool| if is_paused { Err(RecoveryRefusal::Paused) } else { Ok(()) };
        match command.unconditional() {
            Command::StartVm { id, .. } | Command::RestartVm { id, .. } => self.check_start(*id),
            Command::UpdateVm { id, update, .. } => {
                let lacks_secrets = update.attachments.secrets.is_empty()
                    && self.has_note(&Subject::Vm(*id), &Note::UnknownSecrets);
                if lacks_secrets && update.restart_grace_ms.is_some() {
                    self.check_start(*id)?;
                }
                self.check_confirmed(*id)
            }
            Command::Service(it) => it.vms.keys().try_for_each(|id| self.check_confirmed(*id)),
            Command::RescueVm { id, .. }
            | Command::RestoreVm { id, .. }
            | Command::SetInactive { id, .. }
            | Command::ForkVm { of: id, .. } => self.check_confirmed(*id),
            Command::Volume(VolumeCommand::Create(new)) => {
                new.copy_of.map_or(Ok(()), |id| self.check_confirmed(id))
            }
            // The original is deleted in the end, and a host may have a newer one.
            Command::Storage(it) if matches!(**it, StorageCommand::Move(_)) => pause(self.is_recovering()),
            Command::Vm { id, change: VmChange::Restart { .. } | VmChange::Unhealthy { .. }, .. } => {
                pause(self.is_unconfirmed(*id) || self.is_incomplete(*id))
            }
            Command::Vm { id, change: VmChange::Remove(_) | VmChange::Expire(_), .. } => {
                pause(self.is_unconfirmed(*id) || self.is_held(*id))
            }
            Command::Vm { id, change: VmChange::Evict { .. } | VmChange::Preempt { .. }, .. } => {
                pause(self.is_incomplete(*id) || self.vm(*id).and_then(|vm| self.other_host_of(vm)).is_some())
            }
            // A host may have another subnet with the same host numbers.
            Command::Network(NetworkCommand::AddSubnet { .. }) => pause(self.awaits_hosts()),
            Command::Address(it) if matches!(**it, AddressCommand::Add(Claim { address: None, .. })) => {
                if self.awaits_hosts() {
                    Err(RecoveryRefusal::UnsureAddress)
                } else {
                    Ok(())
                }
            }
            Command::Job(JobCommand::Begin { attempt, .. }) => pause(self.is_recovering() && *attempt > 1),
            Command::Job(JobCommand::End { id, run, .. }) => {
                let vm = self.jobs.get(id).and_then(|job| self.vm(job.run(*run)?.vm?));
                pause(
                    self.is_recovering()
                        && vm.is_some_and(|vm| self.is_awaited(vm.node, vm.id) || self.is_held(vm.id)),
                )
            }
            _ => Ok(()),
        }
    }

    fn check_start(&self, id: VmId) -> Result<(), RecoveryRefusal> {
        let Some(vm) = self.vm(id) else { return Ok(()) };
        match self.other_host_of(vm).filter(|_| self.is_missing_vm(id)) {
            Some(host) => {
                Err(RecoveryRefusal::MayRunElsewhere { vm: vm.name.clone(), host: host.name.clone() })
            }
            None if self.is_incomplete(id) => Err(RecoveryRefusal::Incomplete(vm.name.clone())),
            None => Ok(()),
        }
    }

    fn check_confirmed(&self, id: VmId) -> Result<(), RecoveryRefusal> {
        let of_volume = || Some(&self.volume(VolumeId::from_untyped(id))?.name);
        let name = self.vm(id).map(|vm| &vm.name).or_else(of_volume).filter(|_| self.is_unconfirmed(id));
        name.map_or(Ok(()), |name| Err(RecoveryRefusal::Unconfirmed(name.clone())))
    }

    /// Records what a command that was applied means for a recovery.
    pub(crate) fn follow_recovery(&mut self, command: &Command, answer: &Answer) {
        if self.recovery.one().is_none() {
            return;
        }
        self.overrule_hosts(command.unconditional(), answer);
        match (command.unconditional(), answer) {
            (Command::StartVm { .. }, Answer::Vm { vm, .. }) => self.order(vm, Order::Start),
            (Command::RestartVm { .. }, Answer::Vm { vm, .. }) => self.order(vm, Order::Restart),
            (Command::StopVm { .. }, Answer::Vm { vm, .. }) => self.order(vm, Order::Stop),
            (Command::UpdateVm { .. }, Answer::Vm { vm, .. }) => self.settle(&Subject::Vm(vm.id), |note| {
                (*note == Note::UnknownWorkload && vm.workload.is_some())
                    || (*note == Note::UnknownSecrets && !vm.attachments.secrets.is_empty())
            }),
            // A client may give its id to another VM.
            (Command::ForgetVm { id, .. }, _) if self.vm(*id).is_none() => {
                self.settle(&Subject::Vm(*id), |_| true)
            }
            (Command::Node { node, change: NodeChange::ForceDown }, _) => self.give_up_host(*node),
            (Command::Member(command), Answer::Node(node)) => match command.as_ref() {
                MemberCommand::Join { .. } if !self.is_unheard(node.id) => {
                    let name = node.name.clone();
                    self.unheard.put(UnheardRecord { node: node.id, name, ..UnheardRecord::default() });
                }
                // The recovery itself removes nodes, whose hosts may have newer VMs.
                MemberCommand::Remove { .. } if !self.is_before_recovery(self.revision.saturating_sub(1)) => {
                    self.give_up_host(node.id);
                }
                _ => {}
            },
            _ => {}
        }
        self.release_moves();
    }

    fn order(&mut self, vm: &VmRecord, order: Order) {
        self.end_wait_for_finish(vm.id);
        self.order_held(vm.node, vm.id, order);
        if let Some(host) = self.unheard.edit_if(&vm.node, |host| host.awaited.contains(&vm.id)) {
            host.orders.insert(vm.id, order);
        }
        if order != Order::Stop {
            self.settle(&Subject::Vm(vm.id), |note| matches!(note, Note::Missing | Note::Stopped(_)));
        }
    }

    fn give_up_host(&mut self, node: NodeId) {
        if let Some(host) = self.unheard.edit(node) {
            host.is_given_up = true;
        }
    }

    /// Notes that a host has this VM or volume, whose record is on `node`. Returns the order of a user.
    pub(super) fn confirm(&mut self, node: NodeId, id: VmId) -> Option<Order> {
        let host = self.unheard.edit(node)?;
        host.awaited.remove(&id);
        host.orders.remove(&id)
    }
}
