//! The newest rollout of each application, and the replicas that the leader maintains after it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use blixard_api::application::{APP_LABEL, KeepRevision};
use blixard_api::application_spec::ApplicationSpec;
use blixard_api::rights::Rights;
use blixard_api::rollout::progress::{Advance, HistoryChange, Order, Progress};
use blixard_api::rollout::{AcknowledgeRollout, Goal, RolloutError};
use blixard_api::watch::Kind;
use blixard_api::{ApiError, ProjectName, ProjectStr};
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::{Record, owns};
use crate::{Answer, Command, Outcome, Refusal, Resource, State, VmRecord};

owns!(RolloutRecord);

/// Most bytes of the rollouts of one project.
const PROJECT_BYTES_MAX: usize = 32 << 20;
/// Most bytes of all projects.
const BYTES_MAX: usize = 256 << 20;
/// Most bytes of a wanted state with its baseline, and of the steps with their trials. At the end the
/// baseline takes in the wanted state, and snapshots allow 16 MiB for a record.
const PART_BYTES_MAX: usize = 4 << 20;
/// Bytes that each record and each VM count in addition to the wanted state.
const OVERHEAD: usize = 1024;
/// Most rollouts of one project that have not ended.
const ACTIVE_MAX: usize = 128;

/// Who has begun a rollout. Its steps are checked and logged as requests of this caller.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    /// The digest of the secret of its token.
    pub token: Option<String>,
    /// The number and name of a user on the host that has accepted the rollout, or [`Self::NO_UID`] and the
    /// name of the token.
    pub user: Option<(u32, String)>,
    /// The name of the node at whose socket that user has called.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The rights of the token, or those of the user if the settings of the node limit them. A stored token
    /// may have none.
    pub rights: Option<Vec<Rights>>,
    /// Its address, if it has called over the network.
    pub address: Option<IpAddr>,
    /// The id of its request.
    pub request_id: String,
}

impl Author {
    /// No user of a host has this number.
    pub const NO_UID: u32 = u32::MAX;
}

/// The services whose lost replicas are replaced, as they were last rolled out with success.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Baseline {
    /// The services.
    pub application: ApplicationSpec,
    /// With whose rights they are replaced.
    pub author: Author,
    /// The services that were rolled out without replicas. Others have none if users have removed them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub scaled_to_zero: BTreeSet<String>,
}

/// The newest rollout of an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutRecord {
    /// The project.
    pub project: ProjectName,
    /// What was asked for.
    pub order: Arc<Order>,
    /// The digest of the wanted state.
    pub digest: String,
    /// Who has asked for it.
    pub author: Author,
    /// The revision at which it began.
    pub id: u64,
    /// The revision of its newest change.
    pub version: u64,
    /// The version of [`Resource::Rollout`]. All commands of a step depend on it, so that late ones of an
    /// earlier step, rollout or leader are refused.
    pub fence: u64,
    /// How far it is.
    pub progress: Progress,
    /// The number of steps that the client has acknowledged.
    pub acknowledged: usize,
    /// A client has acknowledged its end.
    pub reported: bool,
    /// When it began, in milliseconds of Unix time.
    pub started_at_ms: u64,
    /// When it ended.
    pub ended_at_ms: Option<u64>,
    /// What the leader maintains once the rollout has ended.
    pub baseline: Option<Arc<Baseline>>,
    /// Why a lost replica could not be replaced.
    pub repair_error: Option<RolloutError>,
    /// What the record counts towards the limits.
    bytes: usize,
    /// The size of its steps, which count too.
    step_bytes: usize,
}

impl Record for RolloutRecord {
    type Key = (ProjectName, String);

    fn key(&self) -> Self::Key {
        (self.project.clone(), self.name().to_owned())
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Item::named(Kind::Rollout, &self.project, &self.name())
    }
}

impl RolloutRecord {
    /// The name of the application.
    pub fn name(&self) -> &str {
        &self.order.application.name
    }

    /// Whether it cannot continue until the client acknowledges its current steps.
    pub fn awaits_client(&self) -> bool {
        self.progress.needs_client() && self.acknowledged <= self.progress.results.len()
    }

    /// The size of its steps after an advance, if they and the trials fit. A failure always fits.
    fn step_bytes_after(&self, advance: &Advance) -> Result<usize, Refusal> {
        let bytes = advance.steps.as_ref().map_or(self.step_bytes, json_bytes);
        let grows = advance.steps.is_some() || advance.trials.iter().any(|(_, trial)| trial.is_some());
        if grows && advance.error.is_none() {
            check_part(bytes + json_bytes(&self.progress.trials) + json_bytes(&advance.trials))?;
        }
        Ok(bytes)
    }

    fn end(&mut self, now_ms: u64) {
        self.ended_at_ms = Some(now_ms);
        if self.progress.error.is_some() || self.order.goal == Goal::Remove {
            return;
        }
        let mut application = self.order.application.clone();
        let empty = application.services.iter().filter(|service| service.vms.is_empty());
        let before = self.baseline.iter().flat_map(|baseline| &baseline.scaled_to_zero);
        let still = before.filter(|name| application.inactive.contains_key(*name));
        let scaled_to_zero = empty.map(|service| &service.name).chain(still).cloned().collect();
        let earlier = self.baseline.iter().flat_map(|baseline| &baseline.application.services);
        let inactive = earlier.filter(|service| application.inactive.contains_key(&service.name));
        application.services.extend(inactive.cloned());
        self.baseline = Some(Arc::new(Baseline { application, author: self.author.clone(), scaled_to_zero }));
    }
}

/// Changes the rollout of an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutCommand {
    /// The project.
    pub project: ProjectName,
    /// The name of the application.
    pub name: String,
    /// The change.
    pub change: RolloutChange,
}

/// A change of a rollout. The leader proposes its own ones with the fence as their condition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutChange {
    /// A new rollout replaces the present one.
    Begin {
        /// What is asked for.
        order: Arc<Order>,
        /// The digest of the wanted state.
        digest: String,
        /// Who asks.
        author: Author,
        /// The revision that a rollback goes to.
        target: Option<KeepRevision>,
    },
    /// The client follows it.
    Acknowledge(AcknowledgeRollout),
    /// The leader has advanced it. A new leader begins with an empty advance, which moves the fence.
    Advance(Box<Advance>),
    /// The leader has tried to replace lost replicas.
    Repaired(Option<RolloutError>),
    /// The leader removes the record.
    Forget,
}

impl RolloutChange {
    /// The command that makes this change to the rollout of an application.
    pub fn of(self, project: &ProjectStr, name: &str) -> Command {
        Command::Rollout(Box::new(RolloutCommand {
            project: project.into(),
            name: name.into(),
            change: self,
        }))
    }
}

impl RolloutCommand {
    /// Name of the change, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self.change {
            RolloutChange::Begin { .. } => "begin_rollout",
            RolloutChange::Acknowledge(_) => "acknowledge_rollout",
            RolloutChange::Advance(_) | RolloutChange::Repaired(_) => "advance_rollout",
            RolloutChange::Forget => "forget_rollout",
        }
    }
}

impl State {
    /// The newest rollout of each application.
    pub fn rollouts(&self) -> impl Iterator<Item = &Arc<RolloutRecord>> {
        self.rollouts.values()
    }

    /// The newest rollout of an application.
    pub fn rollout(&self, project: &ProjectStr, name: &str) -> Option<&Arc<RolloutRecord>> {
        self.rollouts.get(&(project.to_owned(), name.to_owned()))
    }

    pub(crate) fn run_rollout(&mut self, command: &RolloutCommand, now_ms: u64) -> Outcome {
        let RolloutCommand { project, name, change } = command;
        let (key, revision) = ((project.clone(), name.clone()), self.revision);
        let replaced = || Refusal::Changed(format!("the rollout of {name:?}"));
        match change {
            RolloutChange::Begin { order, digest, author, target } => {
                self.begin_rollout(project, order, digest, author, now_ms)?;
                if let Some(target) = target {
                    self.change_history(project, name, &HistoryChange::Keep(target.clone()), now_ms);
                }
            }
            RolloutChange::Acknowledge(AcknowledgeRollout { id, steps }) => {
                let record = self.rollouts.edit_if(&key, |record| record.id == *id).ok_or_else(replaced)?;
                record.acknowledged = record.acknowledged.max(*steps);
                (record.reported, record.version) = (record.ended_at_ms.is_some(), revision);
            }
            RolloutChange::Advance(advance) => {
                let known = self.rollouts.get(&key).filter(|record| record.ended_at_ms.is_none());
                let step_bytes = known.ok_or_else(replaced)?.step_bytes_after(advance)?;
                let record = self.rollouts.edit(key).ok_or_else(replaced)?;
                record.step_bytes = step_bytes;
                record.progress.apply(advance);
                (record.fence, record.version) = (revision, revision);
                if advance.has_ended {
                    record.end(now_ms);
                }
                if let Some(change) = &advance.history {
                    self.change_history(project, name, change, now_ms);
                }
            }
            RolloutChange::Repaired(error) => {
                let record = self.rollouts.edit(key).ok_or_else(replaced)?;
                (record.repair_error, record.version) = (error.clone(), revision);
            }
            RolloutChange::Forget => drop(self.rollouts.remove(&key)),
        }
        Ok(Answer::Done)
    }

    /// Leaves an application to a client that changes it itself. A rollout that is under way fails, so that
    /// the leader takes back what it has not checked.
    pub(crate) fn yield_to_client(&mut self, project: &ProjectStr, name: &str) {
        let key = (project.to_owned(), name.to_owned());
        let Some(record) = self.rollouts.edit_if(&key, |record| record.ended_at_ms.is_none()) else {
            self.rollouts.remove(&key);
            return;
        };
        let body = ApiError {
            error: "conflict".into(),
            message: format!("an older client has changed {name:?} during its rollout"),
            details: vec![],
            request_id: String::new(),
            suggestion: Some("blixard diff -f FILE".into()),
            retryable: false,
        };
        record.progress.error.get_or_insert(RolloutError { status: 409, body });
        (record.baseline, record.reported) = (None, true);
        (record.fence, record.version) = (self.revision, self.revision);
    }

    /// Stops maintaining a replica, because a user gives it up. It has not been lost.
    pub(crate) fn give_up_replica(&mut self, vm: &VmRecord) {
        let Some(application) = vm.spec.labels.get(APP_LABEL) else { return };
        let has_it = |record: &RolloutRecord| {
            record.baseline.iter().any(|it| it.application.vms().any(|name| *name == vm.name))
        };
        let record = self.rollouts.edit_if(&(vm.project.clone(), application.clone()), has_it);
        if let Some(baseline) = record.and_then(|record| record.baseline.as_mut()) {
            for service in &mut Arc::make_mut(baseline).application.services {
                service.vms.retain(|name| *name != vm.name);
            }
        }
    }

    fn begin_rollout(
        &mut self,
        project: &ProjectStr,
        order: &Arc<Order>,
        digest: &str,
        author: &Author,
        now_ms: u64,
    ) -> Result<(), Refusal> {
        let earlier = self.rollout(project, &order.application.name);
        let baseline = earlier.and_then(|earlier| without_surplus(earlier.baseline.as_ref()?, order));
        let trials = earlier.map(|earlier| earlier.progress.trials.clone()).unwrap_or_default();
        let bytes = check_part(json_bytes(order) + json_bytes(&baseline))?
            + OVERHEAD * (order.application.vms().count() + 1);
        self.check_room_for_rollout(project, &order.application.name, bytes)?;
        self.rollouts.put(RolloutRecord {
            project: project.to_owned(),
            order: Arc::clone(order),
            digest: digest.to_owned(),
            author: author.clone(),
            id: self.revision,
            version: self.revision,
            fence: self.revision,
            progress: Progress { trials, ..Progress::default() },
            acknowledged: 0,
            reported: false,
            started_at_ms: now_ms,
            ended_at_ms: None,
            baseline,
            repair_error: None,
            bytes,
            step_bytes: 0,
        });
        Ok(())
    }

    fn check_room_for_rollout(&self, project: &ProjectStr, name: &str, bytes: usize) -> Result<(), Refusal> {
        let (mut all, mut own, mut active) = (bytes, bytes, 1);
        for other in self.rollouts().filter(|other| other.project != project || other.name() != name) {
            all += other.bytes + other.step_bytes;
            if other.project == project {
                own += other.bytes + other.step_bytes;
                active += usize::from(other.ended_at_ms.is_none());
            }
        }
        let limits = [
            (all, BYTES_MAX, "bytes in the cluster"),
            (own, PROJECT_BYTES_MAX, "bytes in the project"),
            (active, ACTIVE_MAX, "at the same time in the project"),
        ];
        match limits.into_iter().find(|(used, most, _)| used > most) {
            Some((_, most, what)) => Err(Refusal::TooManyRollouts(format!("{most} {what}"))),
            None => Ok(()),
        }
    }

    fn change_history(&mut self, project: &ProjectStr, name: &str, change: &HistoryChange, now_ms: u64) {
        let is_kept = match change {
            HistoryChange::Keep(revision) => {
                self.keep_revision(project, name, Some(revision), now_ms).is_ok()
            }
            HistoryChange::Forget => false,
        };
        if !is_kept {
            // With a gap in the revisions, a rollback would go back too far.
            self.keep_revision(project, name, None, now_ms).ok();
        }
        self.note_version(Resource::Application(project.to_owned(), name.to_owned()));
    }

    /// The leader would replace the missing VMs of an application with empty ones, so it maintains a restored
    /// one only if all are back.
    fn has_all_of(&self, project: &ProjectStr, application: &ApplicationSpec) -> bool {
        let is_back = |name: &String| {
            let vm = self.vm_named(project, name);
            vm.is_some_and(|vm| vm.spec.labels.get(APP_LABEL) == Some(&application.name))
        };
        let mut services = application.services.iter();
        application.vms().all(is_back)
            && services.all(|it| it.vms.is_empty() || self.lacks_volume(project, &it.attachments).is_none())
    }

    /// Maintains the replicas of an application from a backup, unless the leader looks after it already.
    pub(crate) fn restore_baseline(&mut self, project: &ProjectStr, baseline: &Baseline, now_ms: u64) {
        let application = &baseline.application;
        let known = self.rollout(project, &application.name);
        let is_left = known.is_none_or(|record| record.ended_at_ms.is_some() && record.baseline.is_none());
        let order =
            Order { goal: Goal::Apply, application: application.clone(), options: Default::default() };
        // Without a digest, no client takes the restore for the success of its own file.
        if is_left
            && self.has_all_of(project, application)
            && self.begin_rollout(project, &Arc::new(order), "", &baseline.author, now_ms).is_ok()
            && let Some(record) = self.rollouts.edit((project.to_owned(), application.name.clone()))
        {
            (record.ended_at_ms, record.reported) = (Some(now_ms), true);
            record.baseline = Some(Arc::new(baseline.clone()));
        }
    }

    /// Adds a rollout of another cluster.
    pub(crate) fn import_rollout(&mut self, record: &RolloutRecord) {
        let is_whole = record.baseline.iter().all(|it| self.has_all_of(&record.project, &it.application));
        if is_whole && record.ended_at_ms.is_some() {
            let mut record = record.clone();
            (record.id, record.version, record.fence) = (self.revision, self.revision, self.revision);
            // They name VMs by their ids in the other cluster.
            record.progress.trials.clear();
            self.rollouts.put(record);
        }
    }

    pub(crate) fn forget_rollout(&mut self, project: &ProjectStr, name: &str) {
        self.rollouts.remove(&(project.to_owned(), name.to_owned()));
    }
}

fn check_part(bytes: usize) -> Result<usize, Refusal> {
    if bytes > PART_BYTES_MAX {
        return Err(Refusal::TooManyRollouts(format!("{PART_BYTES_MAX} bytes for one application")));
    }
    Ok(bytes)
}

fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

/// The baseline without the replicas that an order gives up. They must not come back if the rollout fails.
fn without_surplus(baseline: &Baseline, order: &Order) -> Option<Arc<Baseline>> {
    if order.goal == Goal::Remove && order.options.services.is_empty() {
        return None;
    }
    let wanted: BTreeSet<&String> = order.application.vms().collect();
    let mut baseline = baseline.clone();
    for service in &mut baseline.application.services {
        if order.goal == Goal::Remove {
            service.vms.retain(|_| !order.options.selects(&service.name));
        } else if !order.application.inactive.contains_key(&service.name) {
            service.vms.retain(|vm| wanted.contains(vm));
        }
    }
    Some(Arc::new(baseline))
}

#[cfg(test)]
#[path = "rollout_test.rs"]
pub(crate) mod tests;
