//! Derives the commands of a restore from its record and the descriptions, and checks the caller's rights.
//!
//! The request tries all commands on a copy of the state, so that it is refused before anything changes. The
//! leader derives them again when they are due, with the rights that the caller has by then.

use std::borrow::Cow;
use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use blixard_api::JobId;
use blixard_api::application::{APP_LABEL, JOB_APP_LABEL};
use blixard_api::attachments::Attachments;
use blixard_api::backup::SubjectKind;
use blixard_api::backup_restore::OnExisting;
use blixard_api::service::CreateService;
use blixard_api::vm::VmSpec;
use blixard_policy::Action;

use super::contents::Contents;
use super::format::{Job, Vm, Volume};
use super::owners::disown;
use super::select::configuration;
use super::storages;
use crate::auth::secret_keys::SecretKey;
use crate::operations::vm_admission::{Admitted, admit};
use crate::operations::{Context, Failure};
use crate::schedule::Schedule;
use crate::state::application::rollout::Baseline;
use crate::state::backup_restore::{
    BackupRestoreRecord, RestoreChange, RestoreItem, RestoredJob, RestoredVolume, Swap,
};
use crate::state::secret::{Sealed, SecretChange, SecretCommand};
use crate::state::{Command, NewJob, Proposal, Refusal, State, upgrade};

/// Most bytes of the command that puts everything in place.
const SWAP_BYTES_MAX: usize = 8 << 20;
/// The nonce and the tag of an encrypted secret, in Base64.
const SEAL_CHARS: usize = 40;

/// Commands that a copy of the state has accepted. The first one makes that copy.
pub(super) struct Rehearsal<'a> {
    state: Cow<'a, State>,
    now_ms: u64,
    pub commands: Vec<Command>,
}

impl<'a> Rehearsal<'a> {
    pub(super) fn new(state: &'a State, now_ms: u64) -> Self {
        Self { state: Cow::Borrowed(state), now_ms, commands: Vec::new() }
    }

    pub(super) fn add(&mut self, command: Command) -> Result<(), Failure> {
        let (state, proposal) =
            (self.state.to_mut(), Proposal { now_ms: self.now_ms, key: None, by: None, command });
        let outcome = match &proposal.command {
            // `apply` would copy the state again, but a refusal of these ends the rehearsal anyway.
            Command::BackupRestore(it)
                if matches!(it.change, RestoreChange::Stage(_) | RestoreChange::Swap(_)) =>
            {
                state.rehearse_backup_restore(it, self.now_ms)
            }
            _ => state.apply(state.revision().saturating_add(1), &proposal),
        };
        outcome.map_err(shown)?;
        self.commands.push(proposal.command);
        Ok(())
    }
}

/// All members of the project can read why a restore has failed, so that names no VM of another project.
pub(super) fn shown(mut refusal: Refusal) -> Failure {
    if let Refusal::Network(network) = &mut refusal
        && let Some(owner) = network.owner_mut().filter(|owner| owner.project.is_some())
    {
        owner.vm = None;
    }
    refusal.into()
}

/// What the commands of a restore follow from.
pub(super) struct Draft<'a> {
    pub cx: &'a Context,
    pub state: &'a State,
    pub record: &'a BackupRestoreRecord,
    pub contents: &'a Contents,
}

impl Draft<'_> {
    pub(super) fn vms(&self) -> impl Iterator<Item = (&RestoreItem, &Vm)> {
        let items = self.record.items.iter().filter(|item| item.is_vm());
        items.filter_map(|item| Some((item, self.contents.description.vms.get(&item.subject.name)?)))
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = (&RestoreItem, &Volume)> {
        let items = self.record.items.iter().filter(|item| !item.is_vm());
        items.filter_map(|item| Some((item, self.contents.description.volumes.get(&item.subject.name)?)))
    }

    /// The jobs in the scope, also those that exist.
    pub(super) fn jobs(&self) -> impl Iterator<Item = (&String, &Job)> {
        self.contents
            .description
            .jobs
            .iter()
            .filter(|(_, job)| self.includes(job.spec.labels.get(JOB_APP_LABEL)))
    }

    /// Whether the scope has what belongs to this application, or to none.
    fn includes(&self, application: Option<&String>) -> bool {
        self.contents.scope.iter().any(|subject| {
            subject.kind == SubjectKind::Project
                || (subject.kind == SubjectKind::Application && application == Some(&subject.name))
        })
    }

    /// The command that puts everything in place.
    pub(super) fn swap(&self) -> Result<Admitted<Swap>, Failure> {
        let (state, caller, project) = (self.state, &self.cx.caller, self.record.project.borrowed());
        let (request, mut swap) = (&self.record.request, Swap::default());
        for (item, vm) in self.vms() {
            let restored = configuration(state, project, request, (item, vm), &mut swap.notes);
            let old = item.replaces.and_then(|id| state.vm(id));
            caller.need(Action::VmCreate)?;
            if let Some(old) = old {
                for action in [Action::VmRestore, Action::VmUpdate, Action::VmDelete] {
                    caller.need_for(action, &old.name, &old.spec.labels)?;
                }
            }
            if item.starts {
                caller.need_for(Action::VmStart, &item.name, &restored.spec.labels)?;
            }
            swap.vms.insert(item.id, restored);
        }
        for (item, volume) in self.volumes() {
            caller.need(Action::VolumeCreate)?;
            if let Some(old) = item.replaces.and(state.volume_named(project, &item.name)) {
                caller.need_for(Action::VolumeRestore, &old.name, &old.labels)?;
            }
            let mut labels = volume.labels.clone();
            if request.copy_as.is_some() {
                disown(&mut labels);
            }
            let root_image =
                volume.root.as_ref().filter(|_| item.disk.is_some()).map(|(image, _)| image.clone());
            let Volume { size_mib, grows, shared, .. } = *volume;
            swap.volumes.insert(item.id, RestoredVolume { size_mib, labels, grows, shared, root_image });
        }
        for (name, job) in self.jobs().filter(|(name, _)| state.job_named(project, name).is_none()) {
            let job = storages::of_job(state, project, request, (name, job), &mut swap.notes);
            let job = self.job(name, &job, &mut swap.notes)?;
            swap.jobs.push(job);
        }
        self.add_applications(&mut swap)?;
        if serde_json::to_vec(&swap).is_ok_and(|json| json.len() > SWAP_BYTES_MAX) {
            return Err(Failure::too_large(format!(
                "the restored settings have more than {SWAP_BYTES_MAX} bytes"
            ))
            .suggest("restore parts of the backup with --only, and then the rest with --skip-existing"));
        }
        admit(caller, state, swap, (state, self.record))
    }

    fn job(&self, name: &str, job: &Job, notes: &mut Vec<String>) -> Result<RestoredJob, Failure> {
        self.cx.caller.need(Action::JobCreate)?;
        let (spec, settings) = (job.spec.clone(), job.settings.clone());
        let now_ms = self.cx.api.consensus.clock().now_ms();
        let schedule =
            settings.schedule.as_ref().map(|text| Schedule::new(text, settings.timezone.as_deref()));
        let next_ms = schedule.and_then(|schedule| schedule.ok()?.next(now_ms));
        // A run could change data that the user wants to look at first.
        let must_wait = self.record.request.no_start || !self.record.problems.is_empty() || next_ms.is_none();
        let pauses = settings.schedule.is_some() && !job.paused && must_wait;
        if pauses {
            notes.push(format!("the schedule of the job {name} is paused: blixard job resume {name}"));
        }
        let new = NewJob {
            id: JobId::from_parts(now_ms, rand::random()),
            project: self.record.project.clone(),
            name: name.to_owned(),
            spec,
            attachments: job.attachments.clone(),
            settings,
            next_ms,
            replace: false,
        };
        Ok(RestoredJob { job: new, paused: job.paused || pauses })
    }

    fn add_applications(&self, swap: &mut Swap) -> Result<(), Failure> {
        let (caller, project, description) =
            (&self.cx.caller, &self.record.project, &self.contents.description);
        for (name, spec) in &description.services {
            if self.includes(spec.labels.get(APP_LABEL)) && self.state.service(project, name).is_none() {
                caller.need(Action::ServiceCreate)?;
                swap.services.push(CreateService {
                    name: name.clone(),
                    spec: spec.clone(),
                    vm_ports: [].into(),
                });
            }
        }
        for (name, revisions) in description.applications.iter().filter(|(name, _)| self.includes(Some(name)))
        {
            // Revisions that exist stay, so that a rollback can undo the restore of the settings.
            let count = match self.state.applied(project, name).next() {
                None => revisions.len(),
                Some(_) if self.record.request.existing == OnExisting::Keep => continue,
                Some(newest) if revisions.first().is_some_and(|it| it.content == newest.content) => continue,
                Some(_) => 1,
            };
            caller.need_for(Action::ApplicationUpdate, name, &Default::default())?;
            swap.add_revisions(name, revisions.get(..count).unwrap_or_default());
        }
        for (name, baseline) in description.baselines.iter().filter(|(name, _)| self.includes(Some(name))) {
            let stays = self.record.request.existing == OnExisting::Keep
                && self.state.applied(project, name).next().is_some();
            let may = caller.need_for(Action::ApplicationUpdate, name, &Default::default()).is_ok();
            if may && !stays && upgrade::is_finished(self.state) {
                swap.baselines.push(Baseline { author: self.record.author.clone(), ..baseline.clone() });
            }
        }
        Ok(())
    }

    /// The secrets that the swap needs and the project lacks, with their values in Base64.
    pub(super) fn secrets(&self, swap: &Swap) -> Result<Vec<(&String, &String)>, Failure> {
        let used = attached(swap).flat_map(|(_, attachments)| &attachments.secrets);
        let needed: BTreeSet<&String> = used.map(|used| &used.name).collect();
        let mut missing = Vec::new();
        for (name, value) in &self.contents.description.secrets {
            let is_wanted = needed.contains(name) || (self.includes(None) && value.is_some());
            if !is_wanted || self.state.secret(&self.record.project, name).is_some() {
                continue;
            }
            self.cx.caller.need_for(Action::SecretSet, name, &Default::default())?;
            let value = value.as_ref().ok_or_else(|| {
                Failure::conflict(format!("the backup lacks the value of the secret {name:?}"))
                    .suggest(format!("set it first: blixard secret set {name}"))
            })?;
            missing.push((name, value));
        }
        Ok(missing)
    }

    /// Adds the commands for the networks and secrets that the swap needs. Without a key they can only be
    /// rehearsed.
    pub(super) async fn surround(
        &self,
        swap: &mut Admitted<Swap>,
        key: Option<&SecretKey>,
        rehearsal: &mut Rehearsal<'_>,
    ) -> Result<(), Failure> {
        let project = &self.record.project;
        for (name, value) in self.secrets(swap)? {
            let sealed = match key {
                Some(key) => BASE64.decode(value).ok().and_then(|value| key.seal(project, name, &value)),
                None => Some(Sealed { key: String::new(), data: "x".repeat(value.len() + SEAL_CHARS) }),
            };
            let sealed =
                sealed.ok_or_else(|| Failure::internal(format!("cannot encrypt the secret {name:?}")))?;
            let (project, name, change) = (project.clone(), name.clone(), SecretChange::Set(sealed));
            rehearsal.add(Command::Secret(Box::new(SecretCommand {
                project,
                name,
                if_generation: Some(0),
                change,
            })))?;
        }
        let missing = self.missing_networks(swap);
        self.create_networks(missing, rehearsal, swap.notes()).await
    }

    fn missing_networks(&self, swap: &Swap) -> Vec<&crate::state::NetworkRecord> {
        let nics = attached(swap).flat_map(|(spec, attachments)| attachments.nics(spec));
        let of_services = swap.services.iter().map(|service| service.spec.network.clone());
        let needed: BTreeSet<String> = nics.map(|nic| nic.network).chain(of_services).collect();
        let all = self.contents.description.networks.iter();
        let wanted = all.filter(|(name, _)| needed.contains(*name) || self.includes(None)).map(|(_, it)| it);
        // A VM may be in a network of the default project.
        wanted
            .filter(|it| it.project() == self.record.project && self.state.network(&it.name).is_none())
            .collect()
    }
}

/// The configurations of the VMs and jobs of a swap.
fn attached(swap: &Swap) -> impl Iterator<Item = (&VmSpec, &Attachments)> {
    let vms = swap.vms.values().map(|vm| (&vm.spec, &vm.attachments));
    vms.chain(swap.jobs.iter().map(|it| (&it.job.spec, &it.job.attachments)))
}
