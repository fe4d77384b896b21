//! Snapshots, restores and kept disks.

use crate::model::expected::Vm;
use crate::model::world::World;

pub fn snapshot(w: &mut World) -> Option<()> {
    let mut vm = w.any_vm(Vm::is_single)?;
    let (name, has_memory) = (w.new_name("snap"), vm.is_running && w.dice.one_in(3));
    w.blixard(
        vm.project,
        format!("snapshot {} {name}{}", vm.name, if has_memory { " --memory" } else { "" }),
    );
    vm.take_snapshot(name, has_memory);
    w.expect(vm);
    Some(())
}

pub fn restore(w: &mut World) -> Option<()> {
    let mut vm = w.any_vm(|vm| vm.snapshot.is_some())?;
    let snapshot = vm.snapshot.clone()?;
    w.blixard(vm.project, format!("restore --stop {} {}", vm.name, snapshot.name));
    w.expect_kept(&vm);
    vm.restore(snapshot);
    w.expect(vm);
    Some(())
}

pub fn undo_restore(w: &mut World) -> Option<()> {
    let mut vm = w.any_vm(|vm| vm.replaced.is_some())?;
    let kept = w.user(vm.project).list("volume ls --kept");
    let newest =
        kept.iter().filter(|disk| disk["vm_name"] == vm.name).max_by_key(|disk| disk["kept_at_ms"].as_u64());
    let attach = format!("volume attach {} {}", newest.unwrap()["id"], vm.name);
    let disk = vm.replaced.take()?;
    vm.attach(disk);
    while_stopped(w, vm, &attach);
    Some(())
}

pub fn snapshot_volume(w: &mut World) -> Option<()> {
    let mut vm = w.any_vm(|vm| vm.volume.is_some())?;
    let (volume, name) = (vm.volume.as_mut()?, w.new_name("snap"));
    w.blixard(vm.project, format!("volume snapshot {} {name}", volume.name));
    volume.snapshot = Some((name, volume.word.clone()));
    w.expect(vm);
    Some(())
}

pub fn restore_volume(w: &mut World) -> Option<()> {
    let mut vm = w.any_vm(|vm| vm.volume.as_ref().is_some_and(|volume| volume.snapshot.is_some()))?;
    let volume = vm.volume.as_mut()?;
    let (snapshot, word) = volume.snapshot.clone()?;
    let restore = format!("volume restore {} {snapshot}", volume.name);
    volume.word = word;
    while_stopped(w, vm, &restore);
    Some(())
}

#[track_caller]
fn while_stopped(w: &mut World, vm: Vm, words: &str) {
    w.user(vm.project).good(format!("blixard stop {0}; blixard {words}; blixard start {0}", vm.name));
    w.expect(Vm { is_running: true, ..vm });
}
