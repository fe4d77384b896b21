//! A copy that is better than its disks.

use blixard_api::vm::Phase;

use super::{B, C, new_vm, protected, three_hosts};
use crate::moves::{MoveRefusal, Subject};
use crate::standby::StandbyChange::{Assign, Behind, Current, Damaged};
use crate::standby::StandbyState;
use crate::testing::id;

#[test]
fn a_good_copy_of_damaged_disks_stays_until_a_user_turns_it_off() {
    let mut cluster = protected();
    let before = cluster.copy(1);
    cluster.change(1, Damaged).unwrap();
    assert!(cluster.run(before.change(Current { cut: 8 })).is_err());
    cluster.stop(1);
    cluster.change(1, Behind { reason: "slow".into() }).unwrap();
    cluster.update(1, |spec| spec.standby_ms = Some(9000)).unwrap();
    assert!(cluster.change(1, Current { cut: 8 }).is_err() && cluster.change(1, Assign { node: C }).is_err());
    let moved = cluster.state.group_of(Subject::Vm(id(1)), false);
    assert!(matches!(moved, Err(MoveRefusal::Damaged(_))), "{moved:?}");
    let copy = cluster.copy(1);
    assert_eq!((copy.id, copy.state, copy.is_usable()), (before.id, StandbyState::Behind, true));
    assert!(copy.knows_damage() && copy.reason.unwrap().contains("--standby off"));

    cluster.update(1, |spec| spec.standby_ms = None).unwrap();
    cluster.update(1, |spec| spec.standby_ms = Some(5000)).unwrap();
    cluster.change(1, Assign { node: C }).unwrap();
    cluster.change(1, Current { cut: 1 }).unwrap();
}

#[test]
fn damage_does_not_stop_a_first_copy() {
    let mut cluster = three_hosts();
    cluster.run(new_vm(1, Some(5000), &["data"])).unwrap();
    cluster.report(1, Phase::Running);
    cluster.change(1, Assign { node: B }).unwrap();
    cluster.change(1, Damaged).unwrap();
    assert!(cluster.copy(1).knows_damage());
    cluster.change(1, Current { cut: 1 }).unwrap();
    assert!(!cluster.copy(1).knows_damage() && !cluster.copy(1).is_last_good());
}
