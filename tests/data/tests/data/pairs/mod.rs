//! Each feature that holds or moves state meets each event that can touch it.
//!
//! * `table`: the features, the events, and the test for each pair
//! * `look`: what the tests look at
//! * `scene`: a project with every feature, and a check for each
//! * `hosts`, `objects`, `releases`: one test for each event

mod hosts;
mod look;
mod objects;
mod releases;
mod scene;
pub mod table;

use self::hosts::{
    an_application_is_not_split_by_a_preemption_and_heals_after_a_move,
    everything_but_a_share_leaves_a_drained_host, everything_but_a_share_moves_on_request,
    everything_waits_for_a_lost_host_and_returns_with_it,
};
use self::objects::{
    a_copy_has_the_data_and_takes_nothing_from_its_original, a_renamed_vm_keeps_all_that_it_has,
    a_restore_in_place_keeps_what_refers_to_its_vms,
};
use self::releases::{
    a_rollback_changes_the_program_and_keeps_the_data, scaling_touches_only_the_replicas_that_come_and_go,
};
use crate::harness::{Case, case};

pub const ALL: &[Case] = &[
    case!(2, an_application_is_not_split_by_a_preemption_and_heals_after_a_move),
    case!(0, everything_but_a_share_leaves_a_drained_host).long(),
    case!(0, everything_but_a_share_moves_on_request).long(),
    case!(0, a_rollback_changes_the_program_and_keeps_the_data).long(),
    case!(0, scaling_touches_only_the_replicas_that_come_and_go).long(),
    case!(0, a_restore_in_place_keeps_what_refers_to_its_vms).long(),
    case!(0, a_copy_has_the_data_and_takes_nothing_from_its_original).long(),
    case!(0, a_renamed_vm_keeps_all_that_it_has).long(),
    case!(0, everything_waits_for_a_lost_host_and_returns_with_it).long(),
];
