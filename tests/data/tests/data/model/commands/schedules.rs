//! Schedules of backups. Each exists only during one command, because its runs would refuse some others.

use std::time::Duration;

use serde_json::Value;

use super::outages::sync_guests;
use crate::harness::{User, stays, within};
use crate::model::expected::Vm;
use crate::model::world::World;

/// A schedule that keeps one backup of a VM, and has made one.
pub struct Nightly {
    name: String,
    /// The VM at the time of that backup.
    saved: Vm,
}

/// A copy of another VM would need its volumes and its application.
pub fn can_back_up(vm: &Vm) -> bool {
    vm.is_running && vm.is_single() && vm.volume.is_none()
}

/// The time of a schedule comes, and its backup replaces the one before.
pub fn become_due(w: &mut World) -> Option<()> {
    let vm = w.any_vm(can_back_up)?;
    sync_guests(w, &[vm.host?]);
    let mut nightly = Nightly::begin(w, &vm);
    w.expect(vm.clone());
    sync_guests(w, &[vm.host?]);
    nightly.saved = w.model.vms[&vm.name].clone();
    let (admin, name) = (w.cluster.in_project(vm.project), &nightly.name);
    admin.good(format!("blixard schedule update {name} --cron '* * * * *'"));
    within(Duration::from_secs(120), "the schedule has been due", || {
        admin.get(format!("schedules/{name}"))["succeeded"].as_u64() > Some(1)
    });
    nightly.end(w);
    Some(())
}

impl Nightly {
    /// The guest must have synced its disk.
    pub fn begin(w: &mut World, vm: &Vm) -> Self {
        let name = w.new_name("nightly");
        let admin = w.cluster.in_project(vm.project);
        admin.catch_up();
        admin.good(format!(
            "blixard schedule create {name} --backup vm:{} --cron '0 0 29 2 *' --keep-last 1
            blixard schedule run {name}",
            vm.name
        ));
        Self { name, saved: vm.clone() }
    }

    /// The runs fail if the host is away, and otherwise save whichever disk the VM has.
    pub fn run_twice(&self, admin: &User) {
        for _ in 0..2 {
            admin.in_project(self.saved.project).shell(format!("blixard schedule run {}", self.name));
        }
    }

    /// Checks that a backup still has the saved word, and removes the schedule with its backups.
    pub fn end(self, w: &mut World) {
        let Self { name, saved } = self;
        let admin = w.cluster.in_project(saved.project);
        admin.catch_up();
        stays(1, "retention has had its time", || admin.get(format!("schedules/{name}"))["name"] == name);
        admin.good(format!("blixard schedule rm {name}"));
        let backups = admin.list("backup ls");
        let id = |backup: &Value| backup["id"].as_str().unwrap().to_owned();
        let has_word = backups.iter().filter(|backup| backup["phase"] == "complete").map(id).any(|id| {
            let copy = w.new_name("copy");
            admin.good(format!("blixard backup restore {id} --as {copy}"));
            admin.until_phase(&copy, "running");
            let word = admin.good(format!("blixard exec {copy} get /file"));
            admin.good(format!("blixard rm -f {copy}"));
            word == saved.disk.word
        });
        assert!(has_word, "no backup of {} has {}", saved.name, saved.disk.word);
        for id in backups.iter().map(id) {
            admin.until(format!("blixard backup rm {id} || ! blixard backup inspect {id}"));
        }
        w.catch_up();
    }
}
