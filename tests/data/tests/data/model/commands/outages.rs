//! Hosts that go away, and disks that fill up.

use std::thread;
use std::time::Duration;

use super::{hosts, schedules, standbys};
use crate::harness::{User, stays, until};
use crate::model::expected::Vm;
use crate::model::world::World;

/// A host is off until the others miss it, but not for as long as its lease.
pub fn short_absence(w: &mut World) -> Option<()> {
    let host = w.any_vm(|_| true)?.host?;
    let c = w.cluster;
    sync_guests(w, &[host]);
    let vms = w.model.vms(|_| true);
    hosts::boot_after(w, &[host], || {
        c.power_off(&[host]);
        expect_unknown(&c.on(host % 3 + 1), &vms, host);
    });
    Some(())
}

pub fn long_absence(w: &mut World) -> Option<()> {
    let vm = w.any_vm(|vm| vm.is_running)?;
    lose_host_of(w, &vm.name);
    Some(())
}

/// How a host is lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Power,
    Partition,
}

pub fn lose_host_of(w: &mut World, name: &str) {
    lose_host(w, name, Way::Power);
}

/// The host of this VM counts as down, and a schedule continues to back the VM up meanwhile.
pub fn lose_host(w: &mut World, name: &str, way: Way) {
    let (c, subject) = (w.cluster, w.model.vms[name].clone());
    let host = subject.host.unwrap();
    let other = c.on(host % 3 + 1);
    sync_guests(w, &[host]);
    let copied = standbys::with_whole_copies(w, host);
    let has_copy = |vm: &Vm| copied.iter().any(|it| it.name == vm.name);
    let waits = !has_copy(&subject) && schedules::can_back_up(&subject);
    let nightly = waits.then(|| schedules::Nightly::begin(w, &subject));
    let before = hosts::Before::of(w, &[host]);
    // A restored cluster lets some disposable VMs wait.
    let leaves = |vm: &Vm| {
        let placement = w.user(vm.project).vm(&vm.name)["spec"]["placement"].take();
        vm.is_disposable && vm.is_running && placement["on_node_loss"] != "wait"
    };
    let (leaving, staying): (Vec<_>, Vec<_>) =
        w.model.vms(|vm| vm.host == Some(host) && !has_copy(vm)).into_iter().partition(leaves);

    match way {
        Way::Power => c.power_off(&[host]),
        Way::Partition => c.cut_off(host),
    }
    expect_unknown(&other, &w.model.vms(|_| true), host);
    if way == Way::Partition {
        // An operator must not vouch for a host whose guests still run.
        thread::sleep(Duration::from_millis(crate::model::LEASE_MS));
    }
    other.declare_down(host);
    standbys::follow_failover(w, &other, &copied);
    for mut vm in leaving {
        let user = other.in_project(vm.project);
        until(&format!("{} runs elsewhere", vm.name), || {
            let found = user.vm(&vm.name);
            found["phase"] == "running" && found["node"] != format!("n{host}")
        });
        vm.fail_over_to(user.host_of(&vm.name));
        w.model.vms.insert(vm.name.clone(), vm);
    }
    stays(2, "VMs with disks wait for their host", || {
        staying.iter().all(|vm| other.in_project(vm.project).host_of(&vm.name) == host)
    });
    expect_unknown(&other, &w.model.vms(|_| true), host);
    if let Some(nightly) = &nightly {
        nightly.run_twice(&other);
    }

    if way == Way::Power {
        before.boot(w);
    } else {
        c.reconnect();
        c.until_formed(3);
        w.expect_unchanged(|vm| vm.host == Some(host));
    }
    standbys::expect_diverged(w, host, &copied);
    w.expect_unchanged(|vm| vm.is_disposable || has_copy(vm));
    if let Some(nightly) = nightly {
        nightly.end(w);
    }
}

/// Two hosts are off. The third must not say that the cluster works.
pub fn lost_majority(w: &mut World) -> Option<()> {
    let (c, last) = (w.cluster, 1 + w.dice.below(3));
    let (off, user) = ([last % 3 + 1, (last + 1) % 3 + 1], c.on(last));
    sync_guests(w, &off);
    hosts::boot_after(w, &off, || {
        c.power_off(&off);
        until("the node says that it has no majority", || {
            user.get("/v1/health")["ready"] == false && user.get("/v1/cluster")["leader"].is_null()
        });
    });
    Some(())
}

pub fn full_disk(w: &mut World) -> Option<()> {
    let vm = w.any_vm(|vm| vm.replaced.is_some()).or_else(|| w.any_vm(|_| true))?;
    fill_host(w, vm.host?);
    Some(())
}

/// Other data leaves a twentieth of the host's disk. An agent looks for things to delete when it starts.
pub fn fill_host(w: &mut World, host: u32) {
    let c = w.cluster;
    // Shrinking the file system takes less memory than filling it.
    c.good(format!(
        "cd {host}/agent; fallocate -l 200M other-data
        mount -o remount,size=$(($(df --output=used . | tail -n 1) * 20 / 19))k ."
    ));
    c.restart("agent", host);
    let kept = w.model.vms(|vm| vm.host == Some(host)).into_iter().filter_map(|vm| vm.replaced);
    let words: Vec<_> =
        kept.map(|disk| disk.word).filter(|word| word != crate::model::expected::EMPTY).collect();
    stays(3, "kept disks stay on a full host", || words.iter().all(|word| c.is_stored(word)));
    c.good(format!("cd {host}/agent; mount -o remount,size={} .; rm other-data", crate::model::HOST_DISK));
    c.restart("agent", host);
    c.until_formed(3);
    w.expect_unchanged(|vm| vm.host == Some(host));
}

/// Only what guests have synced must survive the loss of power.
pub fn sync_guests(w: &World, hosts: &[u32]) {
    for vm in w.model.vms(|vm| vm.is_running && hosts.contains(&vm.host.unwrap())) {
        w.blixard(vm.project, format!("exec {} sync", vm.name));
    }
}

/// No status says that a VM of the silent host runs, and no other VM is affected.
fn expect_unknown(admin: &User, vms: &[Vm], silent: u32) {
    for vm in vms.iter().filter(|vm| vm.is_running) {
        let (user, name, is_there) = (admin.in_project(vm.project), &vm.name, vm.host == Some(silent));
        let found = || user.vm(name);
        // A disposable VM may have left already.
        let has_left = || vm.is_disposable && found()["node"] != format!("n{silent}");
        until(&format!("{name} is unknown: {is_there}"), || {
            found()["unknown"].is_object() == is_there || (is_there && has_left())
        });
        if is_there && !vm.is_disposable {
            let row = user.good(format!("blixard ps -a | grep -E '(^| ){name} '"));
            assert!(row.contains("unknown"), "{row}");
        }
    }
    if let Some(vm) = vms.iter().find(|vm| vm.is_running && !vm.is_disposable && vm.host == Some(silent)) {
        let waited =
            admin.in_project(vm.project).shell(format!("blixard wait --for ready --timeout 1s {}", vm.name));
        assert!(!waited.is_good, "{} cannot be ready", vm.name);
    }
}
