//! The invariants of the state, as named predicates. They are checked after commands in debug builds, tests
//! and simulation.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::ProjectStr;
use blixard_api::placement::Scope;
use blixard_api::project::Usage;
use blixard_api::vm::Desired;

use crate::job::JOBS_MAX;
use crate::network::address::HostRange;
use crate::network::apply::overlap;
use crate::scheduler::Size;
use crate::service::index::members_are_selected;
use crate::vm::store::{addresses_are_unique, attention_is_indexed, names_are_unique};
use crate::volume::apply::disk_usage;
use crate::volume::kept;
use crate::{ANSWERS_MAX, State, VMS_MAX, moves, project, scheduling, storage};

/// A property of the state.
pub struct Invariant {
    /// The property, as a sentence.
    pub name: &'static str,
    /// Whether the state has it.
    pub holds: fn(&State) -> bool,
}

/// All invariants.
pub const INVARIANTS: &[Invariant] = &[
    Invariant { name: "no two VMs of a project share a name", holds: names_are_unique },
    Invariant { name: "no two VMs share an address", holds: addresses_are_unique },
    Invariant { name: "the leader finds each VM that needs its attention", holds: attention_is_indexed },
    Invariant { name: "every address is in its network and none is special", holds: addresses_are_in_range },
    Invariant { name: "no two networks share an address", holds: networks_are_apart },
    Invariant { name: "no two VMs share a port of a host", holds: ports_are_unique },
    Invariant { name: "each service has the VMs that it selects", holds: members_are_selected },
    Invariant { name: "no project has more than its quota", holds: quotas_are_kept },
    Invariant { name: "kept disks are on known nodes, and are counted", holds: kept::are_counted },
    Invariant { name: "every VM is on a known node", holds: nodes_are_known },
    Invariant { name: "placements, starts and generations are counted from 1", holds: counters_have_begun },
    Invariant {
        name: "a VM is off the plan only if it is being deleted or leaves its node",
        holds: unlisted_means_gone,
    },
    Invariant { name: "a fork that has not begun is on the node of its parent", holds: forks_begin_once },
    Invariant { name: "a VM that waits for a node is parked or on no plan", holds: released_means_unlisted },
    Invariant {
        name: "every placed VM is in the scheduler's view, on its node and where it is going",
        holds: view_is_the_records,
    },
    Invariant { name: "the used room of a node is the sum of its VMs", holds: sums_are_right },
    Invariant {
        name: "no two members of a group are closer than either of them allows",
        holds: groups_keep_apart,
    },
    Invariant { name: "no lease requires a plan that does not exist", holds: leases_have_plans },
    Invariant {
        name: "the volumes of a VM exist, and are on its node unless they are stored and it does not run",
        holds: volumes_are_with_their_vms,
    },
    Invariant {
        name: "stored volumes have a known storage and a claim",
        holds: storage::invariants::are_known,
    },
    Invariant { name: "each VM knows its storages", holds: storage::invariants::are_noted_in_vms },
    Invariant { name: "no other VM uses a volume to which a VM writes", holds: volumes_have_one_writer },
    Invariant { name: "moves are indexed, and share no VM or volume", holds: moves::invariants::are_indexed },
    Invariant {
        name: "a group is on its source until the handover, and what the source deletes is not",
        holds: moves::invariants::leave_groups_on_one_node,
    },
    Invariant {
        name: "a VM that is stopped for a move has that move",
        holds: moves::invariants::own_their_stopped_vms,
    },
    Invariant {
        name: "each group that wants a standby has one, which is behind unless it is usable",
        holds: crate::standby::follow::are_derived,
    },
    Invariant { name: "numbers of records are bounded", holds: numbers_are_bounded },
];

/// The names of the invariants that do not hold.
pub fn broken(state: &State) -> Vec<&'static str> {
    INVARIANTS.iter().filter(|i| !(i.holds)(state)).map(|i| i.name).collect()
}

/// Panics in debug builds if the state is broken. With many VMs it checks only some revisions, because
/// checking all VMs after each command would take quadratic time.
#[cfg(debug_assertions)]
pub(crate) fn assert_all(state: &State) {
    if state.vms.len() > 100 && !state.revision.is_multiple_of(997) {
        return;
    }
    let broken = broken(state);
    debug_assert!(broken.is_empty(), "broken at revision {}: {broken:?}", state.revision);
}

fn quotas_are_kept(state: &State) -> bool {
    let mut usage: BTreeMap<&ProjectStr, Usage> = BTreeMap::new();
    for vm in state.vms.values() {
        let entry = usage.entry(&vm.project).or_default();
        *entry = entry.plus(project::usage(&vm.largest()));
    }
    for volume in state.volumes.values() {
        let entry = usage.entry(&volume.project).or_default();
        *entry = entry.plus(disk_usage(volume.quota_mib()));
    }
    state.usage.len() == usage.len()
        && usage.iter().all(|(project, usage)| state.usage(project) == *usage)
        && state.projects.values().all(|p| p.quota.passed_by(&state.usage(&p.name)).is_none())
}

fn addresses_are_in_range(state: &State) -> bool {
    state.vms.values().flat_map(|vm| vm.nics()).all(|nic| {
        state.networks.get(&nic.network).is_some_and(|network| {
            HostRange::of(network).is_some_and(|range| range.holds(nic.host))
                && network.subnet_of(nic).contains(nic.v4.into())
                && network.v6.contains(nic.v6.into())
        })
    })
}

fn networks_are_apart(state: &State) -> bool {
    let networks: Vec<_> = state.networks().collect();
    let names: BTreeSet<&str> = networks.iter().map(|network| network.plan_name()).collect();
    let overlaps = |at: usize| {
        let others = networks.iter().skip(at + 1);
        networks.get(at).is_some_and(|one| {
            others.flat_map(|other| other.subnets()).any(|other| one.subnets().any(|own| overlap(own, other)))
        })
    };
    names.len() == networks.len() && !(0..networks.len()).any(overlaps)
}

fn ports_are_unique(state: &State) -> bool {
    let mut count = 0;
    let ports = state.vms.values().flat_map(|vm| vm.attachments.ports.iter().map(move |port| (vm.id, port)));
    let of_services = state.services().flat_map(|it| it.spec.ports.iter().map(move |port| (it.id, port)));
    ports.chain(of_services).all(|(vm, port)| {
        count += 1;
        port.host > 0 && port.check().is_ok() && state.ports.taken(port, vm).is_none()
    }) && state.ports.len() == count
}

fn nodes_are_known(state: &State) -> bool {
    state.vms.values().all(|vm| state.nodes.contains_key(&vm.node))
}

fn counters_have_begun(state: &State) -> bool {
    // A suspended fork and a VM that was created stopped have no start until a user asks for one.
    let rests = |vm: &crate::VmRecord| vm.desired != Desired::Running && vm.has_ended();
    let begun = |vm: &crate::VmRecord| vm.start >= 1 || vm.never_forked() || rests(vm);
    state.vms.values().all(|vm| begun(vm) && vm.epoch >= 1 && vm.generation >= 1)
}

fn unlisted_means_gone(state: &State) -> bool {
    state.vms.values().all(|vm| {
        let gone = vm.desired == Desired::Gone;
        let off = vm.unlisted_since > 0;
        (!gone || off) && (!off || gone || vm.upkeep.leaving.is_some())
    })
}

/// On another node, a fork would begin with an empty disk.
fn forks_begin_once(state: &State) -> bool {
    let is_first = |vm: &crate::VmRecord| vm.fork.is_none_or(|fork| fork.epoch == vm.epoch);
    state.vms.values().all(|vm| !vm.never_forked() || is_first(vm))
}

fn released_means_unlisted(state: &State) -> bool {
    state.vms.values().all(|vm| {
        let waits_here =
            vm.unlisted_since == 0 && vm.upkeep.leaving.is_some() && vm.desired == Desired::Running;
        if vm.is_parked() { waits_here } else { !vm.is_released() || vm.unlisted_since > 0 }
    })
}

fn view_is_the_records(state: &State) -> bool {
    let placed = state.vms.values().filter_map(|vm| Some((vm.node, scheduling::placed(vm)?)));
    let placed = placed.chain(state.volumes.values().filter_map(|volume| scheduling::placed_volume(volume)));
    let awaited = state.vms.values().filter_map(|vm| scheduling::awaited(vm));
    let placed = placed.chain(awaited.filter(|(node, _)| state.nodes.contains_key(node)));
    let mut count = 0;
    for (node, placed) in
        placed.chain(moves::invariants::reservations(state)).chain(state.standby_reservations())
    {
        count += 1;
        if state.view.node(node).and_then(|n| n.vms.get(&placed.id)).is_none_or(|known| **known != placed) {
            return false;
        }
    }
    let has_mesh = state.nodes.values().filter(|node| state.is_in_mesh(node.id)).count() > 1;
    state.view.nodes().map(|node| node.vms.len()).sum::<usize>() == count
        && state.view.has_mesh() == has_mesh
        && state.nodes.values().all(|node| {
            state.view.node(node.id).is_some_and(|known| known.info == scheduling::node_info(node))
                && state.view.is_outside_mesh(node.id) == (has_mesh && !state.is_in_mesh(node.id))
        })
}

/// Whether the sum fits into the node is not checked here, since an operator may reduce the node's room.
/// `vm/place_test.rs` checks it over time.
fn sums_are_right(state: &State) -> bool {
    state.view.nodes().all(|node| {
        let sum = node.vms.values().fold(Size::default(), |sum, vm| sum.plus(vm.size));
        sum == node.used
    })
}

fn groups_keep_apart(state: &State) -> bool {
    let mut seen: BTreeMap<(&ProjectStr, &str, usize, u32), (usize, bool)> = BTreeMap::new();
    for node in state.view.nodes() {
        for vm in node.vms.values() {
            for wanted in &vm.groups {
                for (at, (scope, domain)) in Scope::ALL.into_iter().zip(node.domains).enumerate() {
                    let hard = !wanted.soft && wanted.scope == scope;
                    let key = (vm.project.borrowed(), wanted.group.as_str(), at, domain);
                    let entry = seen.entry(key).or_default();
                    *entry = (entry.0 + 1, entry.1 | hard);
                }
            }
        }
    }
    // Labels may change while VMs are placed, so only the scope `node` depends on placement alone.
    seen.iter().filter(|((_, _, at, _), _)| *at == 0).all(|(_, (members, hard))| *members <= 1 || !hard)
}

fn leases_have_plans(state: &State) -> bool {
    state.nodes.values().all(|node| node.lease_generation <= node.plan_generation)
}

fn volumes_are_with_their_vms(state: &State) -> bool {
    state.vms.values().filter(|vm| !storage::invariants::may_lack_volumes(state, vm)).all(|vm| {
        vm.attachments.mounts.iter().all(|mount| {
            state.volume_named(&vm.project, &mount.volume).is_some_and(|volume| {
                volume.node == Some(vm.node) || storage::invariants::may_be_far(vm, volume)
            })
        })
    })
}

fn volumes_have_one_writer(state: &State) -> bool {
    let mut users: BTreeMap<(&ProjectStr, String), (usize, usize)> = BTreeMap::new();
    for vm in state.vms.values().filter(|vm| vm.holds_volumes()) {
        for mount in vm.attachments.disks() {
            // A lost node may not have confirmed the end of a VM whose volume has left.
            let is_stored =
                state.volume_named(&vm.project, &mount.volume).is_some_and(|it| it.storage.is_some());
            if is_stored && vm.desired != Desired::Running {
                continue;
            }
            let (all, writers) = users.entry((&vm.project, mount.volume)).or_default();
            *all += 1;
            *writers += usize::from(!mount.read_only);
        }
    }
    users
        .iter()
        .all(|((project, name), (all, writers))| *writers == 0 || *all == 1 || state.is_shared(project, name))
}

fn numbers_are_bounded(state: &State) -> bool {
    state.vms.len() <= VMS_MAX
        && state.jobs.len() <= JOBS_MAX
        && state.job_index.excess().is_none()
        && state.answers.len() <= ANSWERS_MAX
        && state.answer_ages.len() == state.answers.len()
}
