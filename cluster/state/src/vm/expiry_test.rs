//! Expiries that meet a renewal or a restore.

use blixard_api::expiry::Expiry;
use blixard_api::restore::FinishRestore;

use super::*;
use crate::recovery::RecoveryCommand;
use crate::recovery::tests::hear;
use crate::testing::{Cluster, create, id};
use crate::{Command, NodeId, VmChange};

fn with_vm() -> Cluster {
    let (mut cluster, mut command) = (Cluster::new(16), create(1, "a"));
    let Command::CreateVm { spec, .. } = &mut command else { panic!() };
    spec.expiry = Some(Expiry { ttl_ms: 1000, action: ExpiryAction::Remove });
    cluster.run(command).unwrap();
    cluster
}

/// What the leader proposes when it sees this state.
fn expire(cluster: &Cluster) -> Command {
    let seen = cluster.state.vm(id(1)).unwrap().deadline.unwrap();
    Command::Vm { id: id(1), epoch: 1, change: VmChange::Expire(seen) }
}

fn renew() -> Command {
    Command::RenewVm { id: id(1), renewal: RenewVm::default(), if_generation: None }
}

#[test]
fn a_renewal_wins_over_an_expiry_that_was_decided_before_it_or_is_refused() {
    let mut cluster = with_vm();
    let late = expire(&cluster);
    // The clock stands still, so only the revision tells the two deadlines apart.
    cluster.run(renew()).unwrap();
    assert_eq!(cluster.vm(late).desired, Desired::Running);
    assert_eq!(cluster.vm(expire(&cluster)).desired, Desired::Gone);
    assert_eq!(cluster.run(renew()), Err(Refusal::Leaving("a".into())));
}

#[test]
fn a_restored_state_removes_a_vm_only_after_another_renewal() {
    let mut cluster = with_vm();
    let backup = cluster.state.clone();
    cluster.recover(&backup);
    hear(&mut cluster, NodeId(1), &backup);
    cluster.run(Command::Recovery(Box::new(RecoveryCommand::Finish(FinishRestore::default())))).unwrap();
    let vm = cluster.vm(expire(&cluster));
    assert_eq!((vm.desired, cluster.state.expires_at_ms(&vm)), (Desired::Running, None));
    cluster.run(renew()).unwrap();
    assert_eq!(cluster.vm(expire(&cluster)).desired, Desired::Gone);
}
