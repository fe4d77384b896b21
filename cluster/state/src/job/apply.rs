//! Applies commands about jobs.

use std::sync::Arc;

use blixard_api::job::{JOB_LABEL, JobRun, Overlap, RUN_LABEL, RunPhase};
use blixard_api::vm::{Desired, VmSpec};
use blixard_api::{JobId, ProjectStr, VmId};

use crate::job::attempt::End;
use crate::job::{ACTIVE_RUNS_MAX, JOBS_MAX, OutputRecord, PROJECT_JOBS_MAX, RunRecord, WAIT_MS_MAX, waits};
use crate::table::Record;
use crate::vm::apply::Place;
use crate::{Answer, JobCommand, JobRecord, JobRefusal, NewJob, Outcome, Refusal, Resource, State, VmRecord};

/// Pause before the second attempt of a run, in milliseconds. It doubles with each further one.
const RETRY_MS: u64 = 10_000;
/// Longest pause between two attempts, in milliseconds.
const RETRY_MS_MAX: u64 = 360_000;
/// The same for a VM that could not be created.
const REFUSED_MS: u64 = 1_000;
const REFUSED_MS_MAX: u64 = 60_000;

impl State {
    pub(crate) fn run_job_command(&mut self, command: &JobCommand, now_ms: u64) -> Outcome {
        match command {
            JobCommand::Put(new) => self.put_new_job(new, true, now_ms),
            JobCommand::Delete { id } => self.delete_job(*id),
            JobCommand::Pause { id, paused, next_ms } => {
                let mut job = self.known_job(*id)?;
                if job.paused == *paused {
                    return Ok(Answer::Job(Arc::new(job)));
                }
                job.paused = *paused;
                job.next_ms = next_ms.filter(|_| !paused && job.settings.schedule.is_some());
                Ok(self.put_job(job))
            }
            JobCommand::Plan { id, planned_ms, next_ms, schedule } => {
                self.plan_run(*id, (*planned_ms, *next_ms), schedule, now_ms)
            }
            JobCommand::Move { id, planned_ms, next_ms, schedule } => {
                let mut job = self.known_job(*id)?;
                if job.next_ms != Some(*planned_ms) || job.schedule() != *schedule {
                    return Ok(Answer::Job(Arc::new(job)));
                }
                job.next_ms = Some(*next_ms);
                Ok(self.put_job(job))
            }
            JobCommand::Run { id } => {
                let mut job = self.known_job(*id)?;
                if let Some(active) = job.active().last()
                    && (job.settings.overlap == Overlap::Skip || job.active().count() >= ACTIVE_RUNS_MAX)
                {
                    return Err(JobRefusal::Runs { name: job.name.clone(), run: active.run.number }.into());
                }
                self.replace_active(&mut job, now_ms);
                self.add_run(&mut job, now_ms, now_ms);
                Ok(self.put_job(job))
            }
            JobCommand::Begin { id, run, attempt, node, waits } => {
                let place = Place::to_run(*node, *waits);
                Ok(self.begin_run(*id, (*run, *attempt), now_ms, |state, job, vm, spec| {
                    let created = state.create_attempt(job, vm, spec, place, now_ms);
                    created.map_err(|refusal| state.reason_to_wait(job, refusal))
                }))
            }
            JobCommand::Stop { id, run, reason } => {
                let mut job = self.known_job(*id)?;
                self.stop_run(&mut job, *run, reason, now_ms);
                Ok(self.put_job(job))
            }
            JobCommand::End { id, run, attempt, output } => {
                self.end_run(*id, (*run, *attempt), output.as_deref(), now_ms)
            }
        }
    }

    fn known_job(&self, id: JobId) -> Result<JobRecord, Refusal> {
        let job = self.jobs.get(&id).ok_or(JobRefusal::Unknown)?;
        Ok(job.as_ref().clone())
    }

    /// With `runs`, a new job without a schedule gets its run.
    pub(crate) fn put_new_job(&mut self, new: &NewJob, runs: bool, now_ms: u64) -> Outcome {
        self.nodes_to_serve(&new.project, &new.attachments, None)?;
        self.check_secrets_of_job(new)?;
        self.check_init_of_job(&new.project, &new.spec, &new.attachments)?;
        if let Some(known) = self.job_named(&new.project, &new.name).cloned() {
            let same = known.spec == new.spec
                && known.attachments == new.attachments
                && known.settings == new.settings;
            if same && (new.replace || known.id == new.id) {
                return Ok(Answer::Job(known));
            }
            if !new.replace {
                return Err(JobRefusal::NameTaken(new.name.clone()).into());
            }
            let mut job = known.as_ref().clone();
            job.paused &= new.settings.schedule.is_some();
            job.spec.clone_from(&new.spec);
            job.attachments.clone_from(&new.attachments);
            job.settings.clone_from(&new.settings);
            if job.schedule() != known.schedule() {
                job.next_ms = new.next_ms.filter(|_| !job.paused);
            }
            if job.settings.schedule.is_none() && job.active().next().is_none() {
                self.add_run(&mut job, now_ms, now_ms);
            }
            self.forget_runs(&mut job);
            return Ok(self.put_job(job));
        }
        if self.jobs.contains_key(&new.id) {
            return Err(JobRefusal::IdTaken(new.id).into());
        }
        self.make_room_for_job(&new.project)?;
        let mut job = JobRecord {
            id: new.id,
            project: new.project.clone(),
            name: new.name.clone(),
            spec: new.spec.clone(),
            attachments: new.attachments.clone(),
            settings: new.settings.clone(),
            created_at_ms: now_ms,
            paused: false,
            next_ms: new.next_ms,
            last_run: 0,
            succeeded: 0,
            failed: 0,
            skipped: 0,
            runs: Vec::new(),
        };
        if runs && job.settings.schedule.is_none() {
            self.add_run(&mut job, now_ms, now_ms);
        }
        Ok(self.put_job(job))
    }

    /// Checks whether the project may have another job. If it has too many, the oldest one is removed that
    /// will never run again.
    fn make_room_for_job(&mut self, project: &ProjectStr) -> Result<(), Refusal> {
        let of_project = self.jobs_of(project, None).count();
        let most = if of_project >= PROJECT_JOBS_MAX {
            PROJECT_JOBS_MAX
        } else if self.jobs.len() >= JOBS_MAX {
            JOBS_MAX
        } else {
            return Ok(());
        };
        let done = self.jobs_of(project, None).filter(|job| !job.creates_vms());
        let oldest = done.min_by_key(|job| (job.created_at_ms, job.id)).cloned();
        let oldest = oldest.ok_or(JobRefusal::TooMany(most))?;
        self.remove_job(&oldest);
        Ok(())
    }

    fn delete_job(&mut self, id: JobId) -> Outcome {
        let job = self.known_job(id)?;
        let vms: Vec<VmId> = job.active().filter_map(|run| run.vm).collect();
        for vm in vms.iter().filter_map(|id| self.vms.get(id)) {
            self.check_copied(vm)?;
        }
        for vm in vms {
            // It may be gone already.
            let _ = self.delete_vm(vm, true, None);
        }
        self.remove_job(&job);
        Ok(Answer::Job(Arc::new(job)))
    }

    fn remove_job(&mut self, job: &JobRecord) {
        for run in &job.runs {
            self.forget_output(job.id, run.run.number);
        }
        self.jobs.remove(&job.id);
        self.job_index.remove(job);
        self.forget_version(Resource::Job(job.project.clone(), job.name.clone()));
    }

    fn put_job(&mut self, job: JobRecord) -> Answer {
        if let Some(before) = self.jobs.get(&job.id) {
            self.job_index.remove(before);
        }
        let job = self.jobs.put(job);
        job.index(self);
        Answer::Job(job)
    }

    fn plan_run(
        &mut self,
        id: JobId,
        (planned_ms, next_ms): (u64, Option<u64>),
        schedule: &(Option<String>, Option<String>),
        now_ms: u64,
    ) -> Outcome {
        let mut job = self.known_job(id)?;
        if job.next_ms != Some(planned_ms) || job.schedule() != *schedule {
            return Ok(Answer::Job(Arc::new(job)));
        }
        job.next_ms = next_ms;
        let active = job.active().count();
        if job.runs.iter().any(|run| run.run.planned_ms == planned_ms) {
            // The schedule was changed by a node that evaluated it before this run was added.
        } else if self.was_due_in_recovery(planned_ms)
            || (active > 0 && job.settings.overlap == Overlap::Skip)
            || active >= ACTIVE_RUNS_MAX
        {
            job.skipped = job.skipped.saturating_add(1);
        } else {
            self.replace_active(&mut job, now_ms);
            self.add_run(&mut job, planned_ms, now_ms);
        }
        Ok(self.put_job(job))
    }

    /// Stops the runs that a new one replaces.
    fn replace_active(&mut self, job: &mut JobRecord, now_ms: u64) {
        if job.settings.overlap == Overlap::Replace {
            let active: Vec<u64> = job.active().map(|run| run.run.number).collect();
            for run in active {
                self.stop_run(job, run, "a newer run replaced it", now_ms);
            }
        }
    }

    fn add_run(&mut self, job: &mut JobRecord, planned_ms: u64, now_ms: u64) {
        job.last_run = job.last_run.saturating_add(1);
        let run = JobRun {
            number: job.last_run,
            planned_ms,
            added_ms: now_ms,
            phase: RunPhase::Waiting,
            attempts: 0,
            vm: String::new(),
            started_at_ms: None,
            ended_at_ms: None,
            exit_code: None,
            reason: None,
        };
        job.runs.push(RunRecord {
            run,
            vm: None,
            next_ms: now_ms,
            due_ms: now_ms,
            refusals: 0,
            stopped: None,
        });
        self.forget_runs(job);
    }

    /// Forgets the oldest ended runs.
    fn forget_runs(&mut self, job: &mut JobRecord) {
        let ended = job.runs.iter().filter(|run| run.run.phase.has_ended()).count();
        let keep = usize::try_from(job.settings.keep_runs).unwrap_or(usize::MAX);
        let mut excess = ended.saturating_sub(keep);
        let mut gone = Vec::new();
        job.runs.retain(|run| {
            let goes = excess > 0 && run.run.phase.has_ended();
            if goes {
                excess -= 1;
                gone.push(run.run.number);
            }
            !goes
        });
        for run in gone {
            self.forget_output(job.id, run);
        }
    }

    /// Begins an attempt. `create` makes its VM with this id and name, or tells why the run must wait.
    pub(crate) fn begin_run(
        &mut self,
        id: JobId,
        (number, attempt): (u64, u32),
        now_ms: u64,
        create: impl FnOnce(&mut Self, &JobRecord, (VmId, &str), &VmSpec) -> Result<Answer, String>,
    ) -> Answer {
        let Some(mut job) = self.jobs.get(&id).map(|job| job.as_ref().clone()) else {
            return Answer::Done;
        };
        let is_next = |run: &&RunRecord| waits(run) && run.run.attempts.saturating_add(1) == attempt;
        let Some(run) = job.run(number).filter(is_next) else { return Answer::Done };
        let (vm, name) = (job.vm_id(&run.run, attempt), job.vm_name(number, attempt));
        let mut spec = job.spec.clone();
        spec.labels.insert(JOB_LABEL.into(), job.name.clone());
        spec.labels.insert(RUN_LABEL.into(), number.to_string());
        let created = create(self, &job, (vm, &name), &spec);
        let Some(run) = job.run_mut(number) else { return Answer::Done };
        match created {
            Ok(_) => {
                run.run.phase = RunPhase::Running;
                run.run.attempts = attempt;
                run.run.vm = name;
                (run.run.started_at_ms, run.run.ended_at_ms) = (Some(now_ms), None);
                (run.run.exit_code, run.run.reason) = (None, None);
                (run.vm, run.refusals) = (Some(vm), 0);
            }
            Err(reason) => {
                run.next_ms = now_ms.saturating_add(pause(REFUSED_MS, run.refusals, REFUSED_MS_MAX));
                run.refusals = run.refusals.saturating_add(1);
                run.run.reason = Some(reason);
                if now_ms.saturating_sub(run.due_ms) >= WAIT_MS_MAX {
                    run.run.phase = RunPhase::Failed;
                    run.run.ended_at_ms = Some(now_ms);
                    job.failed = job.failed.saturating_add(1);
                    self.forget_runs(&mut job);
                }
            }
        }
        self.put_job(job)
    }

    fn reason_to_wait(&self, job: &JobRecord, refusal: Refusal) -> String {
        let lacks_room = matches!(refusal, Refusal::OverQuota { .. } | Refusal::NoRoom { .. });
        match self.mounts_to_snapshot(job).first().filter(|_| lacks_room) {
            Some((mount, _)) => format!("{refusal}; the run includes a snapshot of {:?}", mount.volume),
            None => for_project(refusal).to_string(),
        }
    }

    fn stop_run(&mut self, job: &mut JobRecord, number: u64, reason: &str, now_ms: u64) {
        let Some(run) = job.run_mut(number).filter(|run| !run.run.phase.has_ended()) else { return };
        if waits(run) {
            run.run.phase = RunPhase::Failed;
            run.run.ended_at_ms.get_or_insert(now_ms);
            run.run.reason = Some(reason.to_owned());
            job.failed = job.failed.saturating_add(1);
            return self.forget_runs(job);
        }
        if run.stopped.is_none() {
            run.stopped = Some(reason.to_owned());
            // A VM that has ended is left as it is: its result may not be recorded yet.
            let vm = run.vm.and_then(|vm| self.vms.get(&vm));
            if let Some(vm) = vm.filter(|vm| !self.attempt_has_ended(vm)).cloned() {
                // It cannot fail: the VM exists and is not being deleted.
                let _ = self.stop_vm(vm.id, vm.spec.grace_ms(None), None);
            }
        }
    }

    fn end_run(
        &mut self,
        id: JobId,
        (number, attempt): (u64, u32),
        output: Option<&str>,
        now_ms: u64,
    ) -> Outcome {
        let Ok(mut job) = self.known_job(id) else { return Ok(Answer::Done) };
        let is_this = |run: &&RunRecord| run.run.phase == RunPhase::Running && run.run.attempts == attempt;
        let Some(run) = job.run(number).filter(is_this) else { return Ok(Answer::Done) };
        let vm = run.vm.and_then(|vm| self.vms.get(&vm)).cloned();
        let end = match vm.as_deref().filter(|vm| vm.desired != Desired::Gone) {
            Some(vm) => {
                let Some(end) = self.end_of_attempt(vm) else { return Ok(Answer::Done) };
                self.check_copied(vm)?;
                end
            }
            None => End { code: None, failure: Some("its VM was removed".into()), may_retry: false },
        };
        let (retries, mut failed) = (job.settings.retries, false);
        let Some(run) = job.run_mut(number) else { return Ok(Answer::Done) };
        let observed = vm.as_ref().map(|vm| &vm.observed);
        let started = observed.and_then(|observed| observed.started_at_ms);
        run.run.started_at_ms = started.or(run.run.started_at_ms);
        run.run.ended_at_ms = observed.and_then(|observed| observed.ended_at_ms).or(Some(now_ms));
        run.run.exit_code = end.code;
        let stopped = run.stopped.clone();
        let retries = if end.may_retry && stopped.is_none() { retries } else { 0 };
        // Work that was done before the run was stopped has succeeded.
        let failure = end.failure.map(|own| stopped.unwrap_or(own));
        run.run.phase = match &failure {
            None => RunPhase::Succeeded,
            Some(_) if attempt <= retries => {
                run.next_ms = now_ms.saturating_add(pause(RETRY_MS, attempt.saturating_sub(1), RETRY_MS_MAX));
                run.due_ms = run.next_ms;
                RunPhase::Waiting
            }
            Some(_) => {
                failed = true;
                RunPhase::Failed
            }
        };
        run.run.reason = failure;
        if failed {
            job.failed = job.failed.saturating_add(1);
        } else if job.run(number).is_some_and(|run| run.run.phase == RunPhase::Succeeded) {
            job.succeeded = job.succeeded.saturating_add(1);
        }
        if let Some(vm) = vm {
            self.delete_vm(vm.id, true, None)?;
            if self.runs_once(&vm) && self.is_lost_with_node(&vm) {
                // With an older plan, a node that returns would thaw the VM beside the next attempt.
                let without = self.touch_plan(vm.node);
                self.give_away(vm.node, without);
            }
        }
        self.forget_output(id, number);
        if let Some(text) = output.filter(|text| !text.is_empty()) {
            let revision = self.revision;
            self.keep_output(OutputRecord { job: id, run: number, revision, text: text.to_owned() });
        }
        self.forget_runs(&mut job);
        Ok(self.put_job(job))
    }

    fn keep_output(&mut self, output: OutputRecord) {
        self.job_outputs.put(output).index(self);
        while let Some((job, run)) = self.job_index.excess() {
            self.forget_output(job, run);
        }
    }

    fn forget_output(&mut self, job: JobId, run: u64) {
        if let Some(output) = self.job_outputs.remove(&(job, run)) {
            self.job_index.remove_output(&output);
        }
    }
}

impl VmRecord {
    /// Whether it has ended and nothing starts it again but a user.
    pub fn is_over(&self) -> bool {
        let moves = self.upkeep.leaving.is_some() && self.desired == Desired::Running;
        self.desired == Desired::Gone || (self.has_ended() && !moves && !self.restarts_by_itself())
    }
}

/// The refusal as all users of the project may see it: without the name of another project's VM.
pub(crate) fn for_project(mut refusal: Refusal) -> Refusal {
    if let Refusal::Network(network) = &mut refusal
        && let Some(owner) = network.owner_mut().filter(|owner| owner.project.is_some())
    {
        owner.vm = None;
    }
    refusal
}

/// The pause after a number of failures in a row.
fn pause(first_ms: u64, failures: u32, most_ms: u64) -> u64 {
    first_ms.saturating_mul(1_u64.checked_shl(failures).unwrap_or(u64::MAX)).min(most_ms)
}

#[cfg(test)]
#[path = "apply_test.rs"]
pub(crate) mod tests;
