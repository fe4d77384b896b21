//! Applies commands about schedules, and begins and ends their runs.

use blixard_api::BackupId;
use blixard_api::backup::BackupPhase;
use blixard_api::schedule::{ScheduleKind, ScheduleRun, ScheduleSpec};

use super::{
    History, NewSchedule, PROJECT_SCHEDULES_MAX, SCHEDULES_MAX, ScheduleChange, ScheduleCommand,
    ScheduleRecord, ScheduleRefusal, Times, derived_id,
};
use crate::backup::{NewBackup, OfSchedule};
use crate::recovery::RecoveryRefusal;
use crate::{Answer, Outcome, Refusal, State, VmRecord};

impl ScheduleRecord {
    fn plans(&self, planned_ms: u64, times: &Times) -> bool {
        self.next_ms == Some(planned_ms) && self.times() == *times
    }
}

impl History {
    /// Ends the newest run. It has failed if it has a problem.
    fn end_run(&mut self, problem: Option<String>, now_ms: u64) {
        let Some(run) = &mut self.last_run else { return };
        run.ended_at_ms = Some(now_ms);
        run.problem = run.problem.take().or(problem);
        self.problem.clone_from(&run.problem);
        self.expiry = Some(run.number);
        if run.problem.is_some() {
            self.failed = self.failed.saturating_add(1);
        } else {
            self.succeeded = self.succeeded.saturating_add(1);
            (self.succeeded_at_ms, self.owed_since_ms) = (Some(run.began_at_ms), None);
        }
    }
}

impl State {
    pub(crate) fn run_schedule(&mut self, command: &ScheduleCommand, now_ms: u64) -> Outcome {
        match command {
            ScheduleCommand::Put(new) => self.put_schedule(new, now_ms)?,
            ScheduleCommand::Change { project, name, id, change } => {
                let known = self.schedule(project, name).filter(|known| known.id == *id);
                let known = known.ok_or_else(|| ScheduleRefusal::Unknown(name.clone()))?;
                self.change_schedule(ScheduleRecord::clone(known), change, now_ms)?;
            }
        }
        Ok(Answer::Done)
    }

    fn put_schedule(&mut self, new: &NewSchedule, now_ms: u64) -> Result<(), Refusal> {
        let known = self.schedule(&new.project, &new.name);
        match known {
            Some(_) if !new.replace => return Err(ScheduleRefusal::NameTaken(new.name.clone()).into()),
            Some(known) if (known.spec.kind, &known.spec.subject) != (new.spec.kind, &new.spec.subject) => {
                let (name, kind, subject) = (new.name.clone(), known.spec.kind, known.spec.subject.clone());
                return Err(ScheduleRefusal::OtherSubject { name, kind, subject }.into());
            }
            Some(_) => {}
            None => self.check_new_schedule(new)?,
        }
        let target = if new.spec.kind == ScheduleKind::Backup {
            let name = new.spec.target.as_deref().or_else(|| known?.spec.target.as_deref());
            Some(self.writable_target(name)?.name.clone())
        } else {
            self.check_frequency(new)?;
            None
        };
        let spec = ScheduleSpec { target, ..new.spec.clone() };
        let mut schedule =
            known.map(|known| ScheduleRecord::clone(known)).unwrap_or_else(|| ScheduleRecord {
                id: derived_id(now_ms, self.revision.into()),
                project: new.project.clone(),
                name: new.name.clone(),
                spec: spec.clone(),
                frequent: new.frequent,
                created_at_ms: now_ms,
                paused: false,
                next_ms: Some(new.next_ms),
                history: History::default(),
                snapshots: Vec::new(),
                holds: Vec::new(),
                disk_history: None,
            });
        if schedule.times() != (spec.cron.clone(), spec.timezone.clone()) && !schedule.paused {
            schedule.next_ms = Some(new.next_ms);
        }
        if schedule.spec != spec {
            // The leader may have chosen runs by the old rules. This also gives users time to correct a typo.
            schedule.history.expiry = None;
        }
        self.schedules.put(ScheduleRecord { spec, frequent: new.frequent, ..schedule });
        Ok(())
    }

    pub(crate) fn rename_in_schedules(&mut self, vm: &VmRecord, name: &str) {
        let all: Vec<_> = self.schedules_of_vm(vm).map(|it| ScheduleRecord::clone(it)).collect();
        for mut schedule in all {
            name.clone_into(&mut schedule.spec.subject.name);
            self.schedules.put(schedule);
        }
    }

    fn check_new_schedule(&self, new: &NewSchedule) -> Result<(), Refusal> {
        self.backup_members(&new.project, &new.spec.subject)?;
        for (count, limit, what) in [
            (self.schedules_of(&new.project, None).count(), PROJECT_SCHEDULES_MAX, "schedules in a project"),
            (self.schedules.len(), SCHEDULES_MAX, "schedules in the cluster"),
        ] {
            if count >= limit {
                return Err(ScheduleRefusal::TooMany { limit, what: what.into() }.into());
            }
        }
        Ok(())
    }

    fn change_schedule(
        &mut self,
        mut schedule: ScheduleRecord,
        change: &ScheduleChange,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        match change {
            ScheduleChange::Delete => {
                self.schedules.remove(&(schedule.project, schedule.name));
                return Ok(());
            }
            ScheduleChange::Pause => {
                (schedule.paused, schedule.next_ms) = (true, None);
                (schedule.history.owed_since_ms, schedule.history.expiry) = (None, None);
            }
            ScheduleChange::Resume { next_ms } if schedule.paused => {
                (schedule.paused, schedule.next_ms) = (false, *next_ms);
            }
            ScheduleChange::Resume { .. } => return Ok(()),
            ScheduleChange::Hold { vm, snapshot } => {
                self.begin_hold(&mut schedule, (*vm, *snapshot), now_ms)?
            }
            ScheduleChange::Release(vm) => self.end_hold(&mut schedule, *vm, now_ms),
            ScheduleChange::FollowDisks => self.begin_disk_history(&mut schedule),
            _ if self.awaits_operator() => return Err(RecoveryRefusal::Paused.into()),
            ScheduleChange::Run if schedule.active_run().is_some() => {
                return Err(ScheduleRefusal::Runs(schedule.name).into());
            }
            ScheduleChange::Due { .. } | ScheduleChange::Expire { .. } if self.waits_for_move(&schedule) => {
                return Ok(());
            }
            ScheduleChange::Run => self.begin_schedule_run(&mut schedule, now_ms),
            ScheduleChange::Due { planned_ms, next_ms, times } if schedule.plans(*planned_ms, times) => {
                schedule.next_ms = *next_ms;
                self.handle_due_time(&mut schedule, *planned_ms, now_ms);
            }
            ScheduleChange::Move { planned_ms, next_ms, times } if schedule.plans(*planned_ms, times) => {
                schedule.next_ms = Some(*next_ms);
            }
            ScheduleChange::End => self.end_schedule_run(&mut schedule, now_ms),
            ScheduleChange::Expire { expiry, runs, more }
                if schedule.history.expiry == Some(*expiry) && !schedule.paused =>
            {
                let is_done = self.expire_runs(&mut schedule, runs, now_ms) && !more;
                schedule.history.expiry.take_if(|_| is_done);
            }
            _ => return Ok(()),
        }
        self.schedules.put(schedule);
        Ok(())
    }

    fn handle_due_time(&mut self, schedule: &mut ScheduleRecord, planned_ms: u64, now_ms: u64) {
        // A node whose clock is behind may have planned this time again, for a change or a resume.
        if std::mem::replace(&mut schedule.history.handled_ms, planned_ms) == planned_ms {
            return;
        }
        self.end_schedule_run(schedule, now_ms);
        schedule.history.owed_since_ms.get_or_insert(planned_ms);
        if schedule.active_run().is_some() {
            schedule.history.skipped = schedule.history.skipped.saturating_add(1);
        } else {
            self.begin_schedule_run(schedule, now_ms);
        }
    }

    /// A run that cannot begin ends at once, with the reason as its problem.
    fn begin_schedule_run(&mut self, schedule: &mut ScheduleRecord, now_ms: u64) {
        let history = &mut schedule.history;
        history.id_ms = now_ms.max(history.id_ms.saturating_add(1));
        let id = derived_id(history.id_ms, schedule.id.to_u128() ^ u128::from(self.revision));
        let mut run = ScheduleRun {
            number: history.last_run.as_ref().map_or(0, |run| run.number).saturating_add(1),
            began_at_ms: now_ms,
            ended_at_ms: None,
            backup: None,
            snapshot: None,
            problem: None,
        };
        self.extend_disk_history(schedule, id);
        let begun = if schedule.spec.kind == ScheduleKind::Backup {
            let new = NewBackup {
                id: BackupId::from_untyped(id),
                project: schedule.project.clone(),
                subject: schedule.spec.subject.clone(),
                target: schedule.spec.target.clone(),
                schedule: Some(OfSchedule { id: schedule.id, name: schedule.name.clone() }),
            };
            self.create_backup(&new, now_ms).map(|()| run.backup = Some(new.id)).map_err(|it| it.to_string())
        } else {
            self.begin_snapshots(schedule, &mut run, id)
        };
        schedule.history.last_run = Some(run);
        if let Err(problem) = begun {
            schedule.history.end_run(Some(problem), now_ms);
        }
    }

    /// Whether [`ScheduleChange::End`] would end a run.
    pub fn can_end_run(&self, schedule: &ScheduleRecord) -> bool {
        schedule.active_run().is_some_and(|run| match run.backup {
            Some(id) => self.backup(id).is_none_or(|backup| backup.phase != BackupPhase::Running),
            None => !self.takes_snapshots(schedule),
        })
    }

    fn end_schedule_run(&mut self, schedule: &mut ScheduleRecord, now_ms: u64) {
        if !self.can_end_run(schedule) {
            return;
        }
        let problem = match schedule.active_run().and_then(|run| run.backup).map(|id| self.backup(id)) {
            Some(Some(backup)) if backup.phase == BackupPhase::Complete => None,
            Some(backup) => {
                let known = backup.and_then(|backup| backup.problem.clone());
                known.or_else(|| Some("its backup was removed".to_owned()))
            }
            None => self.end_snapshots(schedule),
        };
        schedule.history.end_run(problem, now_ms);
    }

    /// Adds a schedule of another cluster.
    pub(crate) fn import_schedule(&mut self, schedule: &ScheduleRecord) {
        // An unfinished run was lost with the hosts. Snapshots that are adopted expire as usual.
        let mut schedule = ScheduleRecord { holds: Vec::new(), ..schedule.clone() };
        schedule.history.last_run.take_if(|run| run.ended_at_ms.is_none());
        schedule.history.expiry = None;
        self.schedules.put(schedule);
    }
}
