//! Jobs with one run each. An attempt works until a command ends it or interrupts it.

use crate::harness::until;
use crate::model::expected::{Job, Project};
use crate::model::world::World;

fn create(w: &mut World, project: Project, options: &str) -> Job {
    let name = w.new_name("job");
    w.image(project);
    w.blixard(project, format!("run -d --pull never -m 64M --disk 64M --name {name} {options} app serve"));
    Job { project, name, waits_in: None, starts_max: 0 }
}

fn expect_running(w: &mut World, job: Job, starts_max: usize) {
    let (user, name) = (w.user(job.project), &job.attempts()[0]);
    user.until_phase(name, "running");
    let vm = user.vm(name);
    w.cluster.note_name(&vm);
    until("its start is logged", || w.cluster.started_ids().iter().any(|id| vm["id"] == *id));
    w.model.jobs.insert(job.name.clone(), Job { starts_max, waits_in: None, ..job });
}

pub fn begin(w: &mut World) -> Option<()> {
    let (project, retries) = (w.any_project(), usize::from(w.dice.one_in(3)));
    let job = create(w, project, &format!("--retries {retries}"));
    expect_running(w, job, retries + 1);
    Some(())
}

/// Creates a job that is never due during a test.
pub fn schedule(w: &mut World) -> Option<()> {
    let (project, network) = (w.any_project(), w.new_name("net"));
    w.blixard(project, format!("network create {network}"));
    let job =
        create(w, project, &format!("--network {network} --schedule \"0 0 1 $(date -d '90 days' +%-m) *\""));
    w.model.jobs.insert(job.name.clone(), Job { waits_in: Some(network), ..job });
    Some(())
}

pub fn trigger(w: &mut World) -> Option<()> {
    let job = w.dice.pick(w.model.jobs.values().filter(|job| job.waits_in.is_some()))?.clone();
    w.blixard(job.project, format!("job run {}", job.name));
    expect_running(w, job, 1);
    Some(())
}

/// Ends the attempt of a job, if one runs. No attempt may follow a success.
pub fn end_attempt(w: &mut World) -> Option<()> {
    let job = w.dice.pick(w.model.jobs.values().filter(|job| job.starts_max > 0))?.clone();
    let (code, starts) = (w.dice.below(2), w.starts(&job));
    let (user, vm) = (w.user(job.project), &job.attempts()[starts.clamp(1, job.starts_max) - 1]);
    if user.vm(vm)["phase"] == "running" {
        user.good(format!("blixard exec {vm} exit {code}"));
        until("the attempt has ended", || user.vm(vm)["phase"] != "running");
        if code == 0 {
            w.model.jobs.get_mut(&job.name)?.starts_max = starts.min(job.starts_max);
        }
    }
    Some(())
}

/// A job reads a volume as it was at the job's start, while its VM continues to write.
pub fn read_volume(w: &mut World) -> Option<()> {
    let vm = w.any_vm(|vm| vm.volume.is_some())?;
    let volume = vm.volume.clone()?;
    let path = if vm.is_single() { "/data/file" } else { "/data/files/file" };
    let job = create(w, vm.project, &format!("--retries 0 -v {}:/data:ro", volume.name));
    expect_running(w, job.clone(), 1);
    w.expect(vm);
    w.user(job.project).has(&job.attempts()[0], path, &volume.word);
    w.blixard(job.project, format!("job rm {}", job.name));
    until("its VM is gone", || w.user(job.project).vm(&job.attempts()[0])["id"].is_null());
    Some(())
}
