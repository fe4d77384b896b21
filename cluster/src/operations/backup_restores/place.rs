//! Chooses the nodes of a restore. VMs and their volumes get one node together. Pure.
//!
//! What was on one node stays together if there is room, because a later VM may need several of its volumes.
//! Volumes that are known to be used together always do.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::application::APP_LABEL;
use blixard_api::attachments::Attachments;
use blixard_api::placement::Placement;
use blixard_api::{ProjectStr, VmId};

use super::format::{Description, Volume};
use crate::operations::Failure;
use crate::scheduler::{self, Data, Explanation, Member, Placed, Reason, Request, Size, View};
use crate::state::backup_restore::{RestoreItem, RestoredVm};
use crate::state::volume::ties::{Partner, Partners};
use crate::state::{MountNeeds, NodeId, State, scheduling};

/// An item with what the choice depends on.
struct Unplaced<'a> {
    item: &'a RestoreItem,
    vm: Option<&'a RestoredVm>,
    /// The room that it takes on its node, in MiB.
    disk_mib: u64,
    /// Name of its node at the time of the backup.
    home: &'a str,
    /// Items with a common tie need the same node.
    ties: Vec<String>,
}

/// Returns the node for the id of each item.
pub(super) fn place(
    state: &State,
    project: &ProjectStr,
    items: &[RestoreItem],
    description: &Description,
    vms: &BTreeMap<VmId, RestoredVm>,
) -> Result<BTreeMap<VmId, NodeId>, Failure> {
    let replaced: BTreeSet<VmId> = items.iter().filter_map(|item| item.replaces).collect();
    let restored: BTreeSet<&str> = items.iter().filter(|it| !it.is_vm()).map(|it| it.name.as_str()).collect();
    let mut view = state.view().clone();
    for vm in state.waiting_for_finish() {
        view.put(vm.node, scheduling::placed_whole(vm));
    }
    for vm in replaced.iter().filter_map(|id| state.vm(*id)) {
        // Only its disk stays.
        let size = Size { disk_mib: if vm.has_own_volume { 0 } else { vm.spec.disk_mib }, ..Size::default() };
        view.put(vm.node, placed(project, vm.id, size));
    }
    let mut spreads = BTreeMap::new();
    let unplaced = items.iter().filter_map(|item| {
        let local = |disk_mib| if storage_of(item).is_some() { 0 } else { disk_mib };
        let Some(vm) = vms.get(&item.id) else {
            let volume = description.volumes.get(&item.subject.name)?;
            let mut ties = vec![item.name.clone()];
            if item.storage.is_none() {
                let (unplaced, placed) = partners(state, project, item);
                ties.extend(unplaced.into_iter().chain(placed.into_iter().map(|it| it.volume.name.clone())));
                ties.extend(users_in_backup(state, project, description, (&item.name, volume)));
            }
            return Some(Unplaced {
                item,
                vm: None,
                disk_mib: local(volume.size_mib),
                home: &volume.node,
                ties,
            });
        };
        let home = description.vms.get(&item.subject.name)?.node.as_str();
        let application = vm.spec.labels.get(APP_LABEL);
        let together =
            application.filter(|app| !*spreads.entry(*app).or_insert_with(|| state.spreads(project, app)));
        let volumes = vm.attachments.mounts.iter().map(|mount| mount.volume.clone());
        let ties = volumes.chain(together.map(|app| format!("{app}/{home}"))).collect();
        Some(Unplaced { item, vm: Some(vm), disk_mib: local(vm.spec.disk_mib), home, ties })
    });
    let (mut nodes, mut new_homes) = (BTreeMap::new(), BTreeMap::new());
    for group in groups(unplaced.collect()) {
        let Some(first) = group.first() else { continue };
        let original = group.iter().find_map(|it| node_of(state, it.item.replaces?));
        let home = state.nodes().find(|node| node.name == first.home).map(|node| node.id);
        let preferred = [original, home, new_homes.get(first.home).copied(), best(&view, project, &group)];
        let required = required(state, project, &group, &replaced, &restored)?;
        let all = preferred.into_iter().flatten().chain(state.nodes().map(|node| node.id));
        let mut refusals = Vec::new();
        let found =
            all.filter(|node| required.as_ref().is_none_or(|only| only.contains(node))).find_map(|node| {
                let tried = with_group(&view, project, &group, node, required.is_some());
                tried.map_err(|why| refusals.push((node, why))).ok().map(|view| (node, view))
            });
        let (node, filled) = found.ok_or_else(|| no_room(state, first.item, refusals))?;
        view = filled;
        new_homes.insert(first.home, node);
        nodes.extend(group.iter().map(|it| (it.item.id, node)));
    }
    Ok(nodes)
}

/// The volumes that the cluster uses with a restored one: the names of those without a node, and the others.
/// A restore need not join what is apart, or wait for a lost node.
fn partners<'a>(
    state: &'a State,
    project: &'a ProjectStr,
    item: &RestoreItem,
) -> (Vec<String>, Vec<Partner<'a>>) {
    let Partners { mut placed, unplaced, .. } = state.partners(project, &[item.name.as_str()]);
    placed.retain(|it| state.node(it.node).is_some_and(|node| node.works()));
    let home = item.replaces.and_then(|id| node_of(state, id)).or(placed.first().map(|it| it.node));
    placed.retain(|it| Some(it.node) == home);
    (unplaced, placed)
}

/// The ties of a volume through the jobs of the backup, or through an application that was down.
fn users_in_backup(
    state: &State,
    project: &ProjectStr,
    description: &Description,
    (name, volume): (&str, &Volume),
) -> Vec<String> {
    let has_it = |attachments: &Attachments| attachments.mounts.iter().any(|mount| mount.volume == name);
    let jobs = description.jobs.iter().filter(|(_, job)| has_it(&job.attachments));
    let mut ties: Vec<String> = jobs.map(|(job, _)| format!("job/{job}/{}", volume.node)).collect();
    let is_unknown = ties.is_empty() && !description.vms.values().any(|vm| has_it(&vm.attachments));
    let application = volume.labels.get(APP_LABEL).filter(|it| state.rollout(project, it).is_none());
    ties.extend(application.filter(|_| is_unknown).map(|it| format!("{it}/{}", volume.node)));
    ties
}

/// The storage that the node of an item must be able to use.
fn storage_of(item: &RestoreItem) -> Option<&String> {
    item.storage.as_ref().filter(|_| item.volume().is_some())
}

fn node_of(state: &State, id: VmId) -> Option<NodeId> {
    state.vm(id).map(|vm| vm.node).or_else(|| state.volume(blixard_api::VolumeId::from_untyped(id))?.node)
}

/// Divides the items by their ties.
fn groups(items: Vec<Unplaced<'_>>) -> Vec<Vec<Unplaced<'_>>> {
    let mut tied = BTreeMap::<String, Vec<usize>>::new();
    for (position, item) in items.iter().enumerate() {
        for tie in &item.ties {
            tied.entry(tie.clone()).or_default().push(position);
        }
    }
    let (mut left, mut groups) = (BTreeMap::from_iter(items.into_iter().enumerate()), Vec::new());
    while let Some(first) = left.keys().next().copied() {
        let (mut next, mut group) = (vec![first], Vec::new());
        while let Some(position) = next.pop() {
            let Some(item) = left.remove(&position) else { continue };
            next.extend(item.ties.iter().filter_map(|tie| tied.remove(tie)).flatten());
            group.push(item);
        }
        groups.push(group);
    }
    groups
}

/// The only possible nodes, if the group has shares, or has to join VMs or volumes that stay.
fn required(
    state: &State,
    project: &ProjectStr,
    group: &[Unplaced<'_>],
    replaced: &BTreeSet<VmId>,
    restored: &BTreeSet<&str>,
) -> Result<Option<BTreeSet<NodeId>>, Failure> {
    let mut limits: Vec<BTreeSet<NodeId>> = Vec::new();
    for Unplaced { item, vm, .. } in group {
        let Some(vm) = vm else {
            let users = state.users_of(project, &item.name).filter(|user| !replaced.contains(&user.id));
            limits.extend(users.filter(|_| item.storage.is_none()).map(|user| BTreeSet::from([user.node])));
            let (_, mut staying) = partners(state, project, item);
            staying.retain(|it| item.storage.is_none() && !restored.contains(it.volume.name.as_str()));
            limits.extend(staying.first().map(|it| BTreeSet::from([it.node])));
            continue;
        };
        let staying = vm.attachments.mounts.iter().filter(|mount| !restored.contains(mount.volume.as_str()));
        for volume in staying.filter_map(|mount| state.volume_named(project, &mount.volume)) {
            let is_held = || {
                state
                    .users_of(project, &volume.name)
                    .any(|vm| vm.holds_volumes() && !replaced.contains(&vm.id))
            };
            match &volume.storage {
                Some(storage) if !is_held() => {
                    limits.push(
                        state.nodes().filter(|node| node.has_storage(storage)).map(|node| node.id).collect(),
                    );
                }
                _ => limits.extend(volume.node.map(|node| BTreeSet::from([node]))),
            }
        }
        if !vm.attachments.shares.is_empty() {
            let shares = Attachments { shares: vm.attachments.shares.clone(), ..Attachments::default() };
            limits.push(state.mount_needs(item.id, project, &shares, 0)?.serving.into_iter().collect());
        }
    }
    Ok(limits.into_iter().reduce(|one, other| &one & &other))
}

fn placed(project: &ProjectStr, id: VmId, size: Size) -> Placed {
    let (accelerators, groups) = (BTreeMap::new(), Vec::new());
    Placed { id, project: project.to_owned(), size, accelerators, groups, priority: 0, stays: true }
}

/// The room that an item takes when the restore has ended.
fn size_of(unplaced: &Unplaced<'_>) -> Size {
    let running = unplaced.vm.filter(|_| unplaced.item.starts).map(|vm| scheduling::size(&vm.spec));
    Size { disk_mib: unplaced.disk_mib, ..running.unwrap_or_default() }
}

/// The scheduler's choice for all of a group, by the wishes of its first VM.
fn best(view: &View, project: &ProjectStr, group: &[Unplaced<'_>]) -> Option<NodeId> {
    let (size, usual) = (group.iter().map(size_of).fold(Size::default(), Size::plus), Placement::default());
    let placement = group.iter().find_map(|it| it.vm).map_or(&usual, |vm| &vm.spec.placement);
    let (data, member) = (Data::Anywhere, Member::default());
    scheduler::find_free(view, &Request { project, size, placement, image: None, data, avoid: &[], member })
}

/// The view with a group on this node, or why the node refuses it.
fn with_group(
    view: &View,
    project: &ProjectStr,
    group: &[Unplaced<'_>],
    node: NodeId,
    is_required: bool,
) -> Result<View, String> {
    let (mut view, no_volumes) = (view.clone(), MountNeeds::default());
    for unplaced in group {
        let has = |storage: &&String| view.node(node).is_some_and(|it| it.info.storages.contains(storage));
        if let Some(storage) = storage_of(unplaced.item).filter(|storage| !has(storage)) {
            return Err(format!(
                "it cannot use the storage {storage}, so repair that or choose one with --storage"
            ));
        }
        let mut taken = placed(project, unplaced.item.id, size_of(unplaced));
        if let Some(RestoredVm { spec, .. }) = unplaced.vm {
            let mut request = scheduling::new_request(project, spec, None, &no_volumes);
            request.size.disk_mib = unplaced.disk_mib;
            if let Some(reason) = scheduler::refuses(&view, &request, node) {
                return Err(Explanation::words(reason, &spec.placement));
            }
            taken.groups =
                spec.placement.anti_affinity.iter().cloned().chain(request.member.group()).collect();
            taken.accelerators.extend(
                scheduler::counted_for(&spec.placement)
                    .into_owned()
                    .into_iter()
                    .filter(|_| unplaced.item.starts),
            );
        } else {
            let there = view.node(node).filter(|it| it.info.up).ok_or("the node is down")?;
            if (there.info.cordoned || there.info.agentless) && !is_required {
                return Err("the node takes no new volumes".to_owned());
            }
            if let Some(resource) = there.short_of(taken.size, Size::default()) {
                return Err(Explanation::words(Reason::Room(resource), &Placement::default()));
            }
        }
        view.put(node, taken);
    }
    Ok(view)
}

fn no_room(state: &State, item: &RestoreItem, refusals: Vec<(NodeId, String)>) -> Failure {
    let subject = item.restored_as();
    let Some((node, why)) = refusals.first() else {
        return Failure::conflict(format!(
            "{subject} needs VMs, volumes or shares that are on different nodes"
        ))
        .suggest("restore all of them with --replace, or a copy with --as NAME");
    };
    let name = state.node(*node).map_or("", |node| node.name.as_str());
    let text = if refusals.iter().all(|(other, _)| other == node) {
        format!("{subject} must go to node {name}, which cannot take it: {why}")
    } else {
        format!("no node can take {subject} and what belongs to it; for example {name}: {why}")
    };
    Failure::no_capacity(text).suggest("make room, or restore less with --only; --no-start needs less memory")
}
