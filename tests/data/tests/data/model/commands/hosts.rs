//! Moves, drains, preemption, reboots and crashes.

use super::outages::sync_guests;
use crate::harness::{stays, until};
use crate::model::expected::{PROJECTS, Project, Vm};
use crate::model::world::World;

const URGENT: &str = "run -d --wait ready --pull never --disk 64M --priority 900 --preempt lower-priority";

/// The VMs that the drain announces move with their data. Sometimes no node can take them.
pub fn drain(w: &mut World) -> Option<()> {
    let (c, host, has_targets) = (w.cluster, w.any_vm(|_| true)?.host?, w.dice.one_in(2));
    if !has_targets {
        c.good("blixard node cordon n1 n2 n3");
    }
    c.catch_up();
    let plan = c.list(format!("node drain --dry-run n{host}"));
    c.good(format!("blixard node drain n{host}"));
    for entry in plan.iter().filter(|entry| !entry["target"].is_null() && !entry["vm"].is_null()) {
        assert!(has_targets && entry["keeps_disk"] == true, "this VM must stay: {entry}");
        let (project, name) = entry["vm"].as_str().unwrap().split_once('/').unwrap();
        until(&format!("{name} has moved"), || c.in_project(project).vm(name)["node"] != format!("n{host}"));
    }
    let staying = w.model.vms(|vm| !has_targets && vm.host == Some(host) && vm.is_running);
    stays(1, "the others run", || {
        staying.iter().all(|vm| w.user(vm.project).vm(&vm.name)["phase"] == "running")
    });
    // The drain must end before the other nodes become targets.
    c.good(format!("blixard node uncordon n{host} n{} n{}", host % 3 + 1, (host + 1) % 3 + 1));
    if has_targets {
        expect_anywhere(w, host);
    } else {
        w.expect_unchanged(|vm| vm.host == Some(host));
    }
    Some(())
}

/// Moves a VM live, with a restart, or while it is stopped. Sometimes a first move is cancelled.
pub fn migrate(w: &mut World) -> Option<()> {
    let mut vm = w.any_vm(Vm::is_single)?;
    let (from, restarts) = (vm.host?, w.dice.one_in(3) && !vm.is_adopted);
    let to = (from + w.dice.below(2)) % 3 + 1;
    let words = format!("migrate {} --to n{to}{}", vm.name, if restarts { " --restart" } else { "" });
    let start = |w: &World| w.user(vm.project).vm(&vm.name)["start"].take();
    let before = start(w);
    // A member of a project may not choose nodes.
    let admin = w.cluster.in_project(vm.project);
    if w.dice.one_in(3) {
        // The cancellation may come too late.
        admin.shell(format!("blixard {words} -d; blixard migrate --cancel {}", vm.name));
        until_moves_end(w);
        if vm.is_running {
            w.user(vm.project).until(format!("blixard exec {} get /version", vm.name));
            w.user(vm.project).until_phase(&vm.name, "running");
        }
    }
    if w.user(vm.project).host_of(&vm.name) == from {
        admin.good(format!("blixard {words}"));
        until_moves_end(w);
    }
    assert!(restarts || start(w) == before, "{} was started again", vm.name);
    vm.move_to(to);
    w.expect(vm);
    Some(())
}

fn until_moves_end(w: &World) {
    for project in PROJECTS {
        w.catch_up();
        until("all moves have ended", || {
            let moves = w.user(project).get("moves")["items"].take();
            moves.as_array().unwrap().iter().all(|it| !it["ended_at_ms"].is_null())
        });
    }
    w.catch_up();
}

/// The VMs of a host have their data, on whichever host they are now.
fn expect_anywhere(w: &mut World, host: u32) {
    until_moves_end(w);
    for mut vm in w.model.vms(|vm| vm.host == Some(host)) {
        let now = w.user(vm.project).host_of(&vm.name);
        if now != host {
            vm.move_to(now);
        }
        w.expect(vm);
    }
}

/// The administrator runs a VM for which others must make room, and removes it.
pub fn preempt(w: &mut World) -> Option<()> {
    let is_victim = |vm: &Vm| vm.is_running && vm.may_move;
    let host = w.any_vm(is_victim)?.host?;
    let victims = w.model.vms(|vm| is_victim(vm) && vm.host == Some(host)).len() as u64;
    w.image(PROJECTS[0]);
    let (name, mib) = (w.new_name("urgent"), free_mib(w, host) + 64 * victims);
    w.cluster.good(format!("blixard {URGENT} --name {name} -m {mib}M --constraint node=n{host} app serve"));
    w.cluster.good(format!("blixard rm -f {name}"));
    expect_anywhere(w, host);
    Some(())
}

/// The user asks for a whole host, on which a VM of the other project runs.
pub fn preempt_without_permission(w: &mut World) -> Option<()> {
    let vm = w.any_vm(|vm| vm.is_running && vm.project == PROJECTS[0])?;
    w.image(PROJECTS[1]);
    w.user(PROJECTS[1])
        .fails(format!("blixard {URGENT} -m 4G --constraint node=n{} app serve", vm.host?), "memory");
    w.expect(vm);
    Some(())
}

fn free_mib(w: &World, host: u32) -> u64 {
    w.cluster.catch_up();
    let node = w.cluster.get(format!("/v1/nodes/n{host}"));
    node["room"]["memory_mib"].as_u64().unwrap() - node["used"]["memory_mib"].as_u64().unwrap()
}

pub fn reboot(w: &mut World) -> Option<()> {
    let (c, host) = (w.cluster, 1 + w.dice.below(3));
    c.good(format!("blixard node reboot n{host}"));
    boot_after(w, &[host], || c.shut_down(host));
    Some(())
}

pub fn power_failure(w: &mut World) -> Option<()> {
    let c = w.cluster;
    sync_guests(w, &[1, 2, 3]);
    boot_after(w, &[1, 2, 3], || c.power_off(&[1, 2, 3]));
    Some(())
}

pub fn boot_after(w: &mut World, hosts: &[u32], switch_off: impl FnOnce()) {
    let before = Before::of(w, hosts);
    switch_off();
    before.boot(w);
}

/// What runs on some hosts before they are switched off.
pub struct Before {
    hosts: Vec<u32>,
    /// Each VM with the number of its start.
    vms: Vec<(Option<u64>, Vm)>,
    attempts: Vec<(Project, String)>,
}

impl Before {
    pub fn of(w: &World, hosts: &[u32]) -> Self {
        let running = w.model.vms(|vm| hosts.contains(&vm.host.unwrap()) && vm.is_running);
        let mut attempts = w.running_attempts();
        attempts.retain(|(project, vm)| hosts.contains(&w.user(project).host_of(vm)));
        Self {
            hosts: hosts.into(),
            vms: running.into_iter().map(|vm| (start(w, &vm), vm)).collect(),
            attempts,
        }
    }

    /// VMs that ran on these hosts must start again by themselves.
    pub fn boot(self, w: &mut World) {
        w.cluster.boot(&self.hosts);
        w.cluster.until_formed(3);
        for (earlier, vm) in self.vms {
            until(&format!("{} starts again", vm.name), || start(w, &vm) > earlier);
        }
        for (project, vm) in self.attempts {
            until(&format!("the end of {vm} is known"), || w.user(project).vm(&vm)["phase"] != "running");
        }
        w.expect_unchanged(|vm| self.hosts.contains(&vm.host.unwrap()));
    }
}

fn start(w: &World, vm: &Vm) -> Option<u64> {
    w.user(vm.project).vm(&vm.name)["start"].as_u64()
}

pub fn crash_service(w: &mut World) -> Option<()> {
    let (service, host) = (w.dice.pick(["node", "agent", "netd"])?, 1 + w.dice.below(3));
    w.cluster.kill(service, host);
    w.cluster.start(service, host);
    w.cluster.until_formed(3);
    w.expect_unchanged(|vm| vm.host == Some(host));
    Some(())
}
