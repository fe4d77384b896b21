//! What users and operators do. Each command acts on the cluster, and tells the model what it expects.

mod applications;
mod backups;
mod copies;
mod hosts;
mod jobs;
mod outages;
mod schedules;
mod standbys;
mod vms;

use std::iter;

use super::expected::{EMPTY, PROJECTS, Volume};
use super::world::World;

/// Returns `None`, and changes nothing, if the model has nothing for it to act on.
type Command = fn(&mut World) -> Option<()>;

/// The commands with their weights.
const ALL: &[(Command, usize)] = &[
    (vms::run, 2),
    (vms::stop, 2),
    (vms::start, 4),
    (vms::restart, 2),
    (vms::update, 5),
    (vms::replace, 2),
    (vms::prune, 3),
    (copies::snapshot, 5),
    (copies::restore, 6),
    (copies::undo_restore, 3),
    (copies::snapshot_volume, 3),
    (copies::restore_volume, 4),
    (applications::apply, 3),
    (applications::compose_up, 2),
    (applications::compose_recreate, 3),
    (applications::compose_down, 2),
    (applications::fork_service, 5),
    (jobs::begin, 2),
    (jobs::schedule, 2),
    (jobs::trigger, 3),
    (jobs::end_attempt, 1),
    (jobs::read_volume, 2),
    (hosts::migrate, 5),
    (hosts::drain, 4),
    (hosts::preempt, 5),
    (hosts::preempt_without_permission, 2),
    (hosts::reboot, 2),
    (hosts::power_failure, 1),
    (hosts::crash_service, 1),
    (outages::short_absence, 2),
    (outages::long_absence, 4),
    (outages::lost_majority, 1),
    (outages::full_disk, 3),
    (standbys::protect, 6),
    (standbys::short_partition, 2),
    (standbys::long_partition, 1),
    (schedules::become_due, 1),
    (backups::back_up, 2),
    (backups::restore, 3),
];

pub fn populate(world: &mut World) {
    crate::backups::add_target(world.cluster);
    vms::run(world);
    // After a restore of this backup, the two nodes without VMs must join again.
    if world.dice.one_in(6) {
        backups::back_up(world);
    }
    vms::run(world);
    vms::run(world);
    jobs::begin(world);
}

/// The commands that a short run must not miss, in an order in which each has something to destroy.
pub fn troubles(world: &mut World) {
    crate::backups::add_target(world.cluster);
    let vm = vms::create(world, PROJECTS[0], None, false);
    copies::snapshot(world).and_then(|()| copies::restore(world)).unwrap();
    outages::fill_host(world, world.model.vms[&vm].host.unwrap());
    outages::lose_host_of(world, &vm);
    let disposable = vms::create(world, PROJECTS[1], None, true);
    outages::lose_host_of(world, &disposable);
    outages::lost_majority(world);
}

/// The same for a VM with a standby.
pub fn troubles_of_standbys(world: &mut World) {
    let volume = Volume { name: "data".into(), word: EMPTY.into(), snapshot: None };
    let vm = vms::create(world, PROJECTS[1], Some(volume), false);
    standbys::protect(world).unwrap();
    standbys::short_partition(world).unwrap();
    copies::snapshot(world).and_then(|()| copies::restore(world)).unwrap();
    outages::lose_host_of(world, &vm);
    vms::start(world);
    hosts::migrate(world).unwrap();
    standbys::long_partition(world).unwrap();
}

pub fn any(world: &mut World) {
    let weighted = || ALL.iter().flat_map(|(command, weight)| iter::repeat_n(command, *weight));
    while world.dice.pick(weighted()).unwrap()(world).is_none() {}
}

/// Uses a backup that the sequence has not restored.
pub fn conclude(world: &mut World) {
    backups::restore(world);
}
