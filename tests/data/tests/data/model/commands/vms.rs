//! Single VMs and their images.

use crate::model::expected::{EMPTY, Project, Vm, Volume};
use crate::model::world::World;

pub fn run(w: &mut World) -> Option<()> {
    let project = w.any_project();
    let volume =
        w.dice.one_in(2).then(|| Volume { name: w.new_name("data"), word: EMPTY.into(), snapshot: None });
    let is_disposable = volume.is_none() && w.dice.one_in(2);
    create(w, project, volume, is_disposable);
    Some(())
}

/// Returns the name of the VM.
pub fn create(w: &mut World, project: Project, volume: Option<Volume>, is_disposable: bool) -> String {
    let mut vm = Vm { volume, is_disposable, ..Vm::new(project, w.new_name("vm"), w.image(project)) };
    let mut words = format!("--name {}", vm.name);
    if w.dice.one_in(2) {
        let network = w.new_name("net");
        w.blixard(project, format!("network create {network}"));
        words += &format!(" --network {network}");
    }
    match &vm.volume {
        Some(volume) => words += &format!(" -v {}:/data", volume.name),
        None if is_disposable => words += " --on-node-loss restart",
        None => {}
    }
    vm.may_move = vm.volume.is_none();
    w.user(project).run(format!("{words} app serve"));
    w.expect(vm.clone());
    vm.name
}

pub fn stop(w: &mut World) -> Option<()> {
    let vm = w.any_vm(|vm| vm.is_running)?;
    let seconds = w.dice.pick([0, 60])?;
    w.repeatable(vm.project, format!("stop -t {seconds} {}", vm.name));
    w.expect(Vm { is_running: false, ..vm });
    Some(())
}

pub fn start(w: &mut World) -> Option<()> {
    let vm = w.any_vm(|vm| !vm.is_running)?;
    w.repeatable(vm.project, format!("start {}", vm.name));
    w.expect(Vm { is_running: true, ..vm });
    Some(())
}

pub fn restart(w: &mut World) -> Option<()> {
    let vm = w.any_vm(|_| true)?;
    w.repeatable(vm.project, format!("restart {}", vm.name));
    w.expect(Vm { is_running: true, ..vm });
    Some(())
}

/// Prefers a VM with a snapshot, which then is of another image.
pub fn update(w: &mut World) -> Option<()> {
    let mut vm = w.any_vm(|vm| vm.snapshot.is_some()).or_else(|| w.any_vm(Vm::is_single))?;
    vm.next_image = Some(w.new_image(vm.project));
    w.repeatable(vm.project, format!("update --now --pull never --image app {}", vm.name));
    w.expect(vm);
    Some(())
}

/// Removes a VM by force, and gives its volume to a new one.
pub fn replace(w: &mut World) -> Option<()> {
    let vm = w.any_vm(Vm::is_single)?;
    w.blixard(vm.project, format!("rm -f {}", vm.name));
    w.model.vms.remove(&vm.name);
    create(w, vm.project, vm.volume, vm.is_disposable);
    Some(())
}

/// Removes unused images, and tries to remove what VMs and jobs need.
pub fn prune(w: &mut World) -> Option<()> {
    let project = w.any_project();
    w.repeatable(project, "image prune -af");
    w.model.images.remove(project);
    if let Some(vm) = w.any_vm(|vm| vm.volume.is_some()) {
        w.user(vm.project).fails(format!("blixard volume rm {}", vm.volume?.name), &vm.name);
    }
    for job in w.model.jobs.values() {
        if let Some(network) = &job.waits_in {
            w.user(job.project).fails(format!("blixard network rm {network}"), &job.name);
        }
    }
    Some(())
}
