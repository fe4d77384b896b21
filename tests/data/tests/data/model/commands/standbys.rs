//! Standby copies, and hosts that are cut off.

use super::outages::{Way, lose_host, sync_guests};
use crate::harness::{User, until};
use crate::model::expected::Vm;
use crate::model::world::World;

/// A VM gets a copy, through its own setting or that of its volume.
pub fn protect(w: &mut World) -> Option<()> {
    let vm = w.any_vm(|vm| vm.is_single() && !vm.is_disposable && !vm.has_standby)?;
    let words = match vm.volume.as_ref().filter(|_| w.dice.one_in(2)) {
        Some(volume) => format!("volume update --standby 30s {}", volume.name),
        None => format!("update --standby 30s {}", vm.name),
    };
    w.repeatable(vm.project, words);
    w.expect(Vm { has_standby: true, ..vm });
    Some(())
}

/// The VMs of a host that have a copy, once that lacks nothing. Their guests must have synced.
pub fn with_whole_copies(w: &World, host: u32) -> Vec<Vm> {
    let mut vms = w.model.vms(|vm| vm.host == Some(host));
    // A VM also has the copy that an earlier one has left to its volume.
    vms.retain(|vm| {
        let copy = || w.user(vm.project).vm(&vm.name)["standby"].take();
        let has_copy = vm.has_standby || copy().is_object();
        until(&format!("the copy of {} lacks nothing", vm.name), || {
            let copy = copy();
            !has_copy || (copy["state"] == "current" && copy["age_ms"] == 0)
        });
        has_copy
    });
    vms
}

/// These VMs of a lost host come to another one, running or not, with all their words.
pub fn follow_failover(w: &mut World, admin: &User, vms: &[Vm]) {
    for mut vm in vms.iter().cloned() {
        let user = admin.in_project(vm.project);
        until(&format!("{} has left with its copy", vm.name), || Some(user.host_of(&vm.name)) != vm.host);
        user.until_phase(&vm.name, if vm.is_running { "running" } else { "stopped" });
        vm.fail_over_with_copy(user.host_of(&vm.name));
        w.model.vms.insert(vm.name.clone(), vm);
    }
}

/// The returned host keeps the disks that these VMs have left.
pub fn expect_diverged(w: &World, host: u32, vms: &[Vm]) {
    for vm in vms {
        let names = [Some(&vm.name), vm.volume.as_ref().map(|volume| &volume.name)];
        until(&format!("n{host} keeps the disks of {}", vm.name), || {
            let kept = w.cluster.in_project(vm.project).list(format!("volume ls --kept --node n{host}"));
            let is_kept =
                |name: &String| kept.iter().any(|it| it["vm_name"] == **name && it["diverged"] == true);
            names.into_iter().flatten().all(is_kept)
        });
    }
}

/// A host is cut off until the others miss it, but not for as long as its lease. Nothing starts again.
pub fn short_partition(w: &mut World) -> Option<()> {
    let (c, host) = (w.cluster, w.any_vm(|vm| vm.has_standby).or_else(|| w.any_vm(|_| true))?.host?);
    // The host of the disks, that of a copy, or the third.
    let cut = if w.dice.one_in(2) { host } else { 1 + w.dice.below(3) };
    let starts = |w: &World| -> Vec<_> {
        w.model.vms(|_| true).iter().map(|vm| w.user(vm.project).vm(&vm.name)["start"].take()).collect()
    };
    let before = starts(w);
    c.cut_off(cut);
    c.on(cut % 3 + 1).until(format!("blixard node ls | grep -E '^n{cut} .*suspected'"));
    if cut != host {
        // Its guests write what no copy may get for a while.
        for vm in w.model.vms(|vm| vm.is_running && vm.host == Some(host)) {
            c.on(host).in_project(vm.project).good(format!("blixard exec {} sync", vm.name));
        }
    }
    c.reconnect();
    c.until_formed(3);
    w.expect_unchanged(|_| true);
    assert_eq!(starts(w), before);
    sync_guests(w, &[host]);
    with_whole_copies(w, host);
    Some(())
}

/// The host of a VM with a copy is cut off for longer than its lease.
pub fn long_partition(w: &mut World) -> Option<()> {
    let vm = w.any_vm(|vm| vm.has_standby && vm.is_running)?;
    // The model does not follow an attempt that continues on a host which counts as lost.
    w.running_attempts().is_empty().then(|| lose_host(w, &vm.name, Way::Partition))
}
