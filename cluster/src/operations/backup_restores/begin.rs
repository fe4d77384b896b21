//! Checks a request for a restore, and makes its record.

use std::collections::BTreeMap;

use blixard_api::VmId;
use blixard_api::backup_restore::{OnExisting, RestoreBackup, RestorePhase};
use blixard_api::vm::VmSpec;
use blixard_policy::Action;

use super::contents::Contents;
use super::draft::{Draft, Rehearsal};
use super::place::place;
use super::search;
use super::select::{Selection, configuration, select};
use crate::hooks::notice::Subject;
use crate::hooks::settings::Event;
use crate::operations::vm_admission::Admitted;
use crate::operations::{Context, Failure};
use crate::state::backup::BackupRefusal;
use crate::state::backup_restore::{BackupRestoreRecord, ITEMS_MAX, RestoreChange, Swap};
use crate::state::service::ServiceChange;
use crate::state::{Command, State, VmChange, VolumeCommand};

fn check(request: &RestoreBackup) -> Result<(), Failure> {
    if request.copy_as.is_some() && request.existing != OnExisting::Refuse {
        return Err(Failure::field("existing", "bad_format", "must be `refuse` for a copy"));
    }
    if request.only.len() > ITEMS_MAX {
        return Err(Failure::field("only", "out_of_range", format!("at most {ITEMS_MAX} are allowed")));
    }
    Ok(())
}

/// The record of a restore of which nothing is expected to be refused.
pub(super) async fn record(
    cx: &Context,
    request: RestoreBackup,
    cluster: Option<&str>,
) -> Result<BackupRestoreRecord, Failure> {
    let (api, project) = (&cx.api, cx.project.borrowed());
    check(&request)?;
    let backup = search::find(api, project, &request, cluster).await?;
    if !backup.has_data() {
        return Err(BackupRefusal::NoData(backup.phase.to_string()).into());
    }
    let contents = Contents::load(cx, &backup, &request).await?;
    if !contents.description.vms.is_empty() && cx.caller.need(Action::KernelImport).is_err() {
        // The VMs may need it instead of their own. Otherwise its lack does not matter.
        api.ensure_kernel(project, &VmSpec::of_image("")).await.ok();
    }
    let (state, now_ms) = (State::clone(&api.consensus.replica().state()), api.consensus.clock().now_ms());
    let selection =
        select(&state, project, &request, &contents, || VmId::from_parts(now_ms, rand::random()))?;
    let Selection { mut items, problems, mut notes } = selection;
    notes.extend_from_slice(&contents.notes);
    notes.extend(backup.cluster.as_ref().map(|id| format!("the backup is from another cluster ({id})")));
    let mut vms = BTreeMap::new();
    for item in items.iter().filter(|item| item.is_vm()) {
        let described = contents.description.vms.get(&item.subject.name);
        vms.extend(
            described
                .map(|vm| (item.id, configuration(&state, project, &request, (item, vm), &mut Vec::new()))),
        );
    }
    let nodes = place(&state, project, &items, &contents.description, &vms)?;
    for item in &mut items {
        let undescribed = || Failure::conflict(format!("the backup does not describe {}", item.subject));
        item.node = *nodes.get(&item.id).ok_or_else(undescribed)?;
    }
    let record = BackupRestoreRecord {
        project: project.to_owned(),
        request,
        author: cx.sender.author(api).await?,
        backup: backup.id,
        subject: backup.subject.clone(),
        backup_at_ms: backup.created_at_ms,
        revision: 0,
        phase: RestorePhase::Preparing,
        created_at_ms: now_ms,
        ended_at_ms: None,
        items: items.into(),
        progress: BTreeMap::new(),
        damaged: Default::default(),
        services: Vec::new(),
        restored: Vec::new(),
        problems,
        notes,
    };
    let draft = Draft { cx, state: &state, record: &record, contents: &contents };
    let mut swap = draft.swap()?;
    rehearse(&draft, &mut swap, now_ms).await?;
    ask_hooks(&draft, &swap).await?;
    Ok(record)
}

/// Applies all commands of the restore to a copy of the state.
async fn rehearse(draft: &Draft<'_>, swap: &mut Admitted<Swap>, now_ms: u64) -> Result<(), Failure> {
    let (record, mut rehearsal) = (draft.record, Rehearsal::new(draft.state, now_ms));
    rehearsal.add(RestoreChange::Begin(Box::new(record.clone())).of(record))?;
    let preparation = draft.preparation()?;
    for command in preparation.commands() {
        rehearsal.add(command)?;
    }
    rehearsal.add(RestoreChange::Stage(preparation.stage).of(record))?;
    for item in record.items.iter().filter(|item| item.disk.is_some()) {
        let node = item.node;
        rehearsal.add(match item.volume() {
            Some(id) => Command::Volume(VolumeCommand::Report { id, node, exists: true, problem: None }),
            None => Command::Vm { id: item.id, epoch: 1, change: VmChange::GivenDisk },
        })?;
    }
    draft.surround(swap, None, &mut rehearsal).await?;
    rehearsal.add(swap.clone().command(record).into_inner())?;
    for service in &swap.services {
        rehearsal.add(ServiceChange::Create(service.spec.clone()).of(&record.project, &service.name))?;
    }
    for item in record.items.iter().filter(|item| item.starts) {
        rehearsal.add(Command::StartVm { id: item.id, if_generation: None })?;
    }
    Ok(())
}

pub(super) async fn ask_hooks(draft: &Draft<'_>, swap: &Swap) -> Result<(), Failure> {
    let (hooks, project) = (&draft.cx.api.hooks, draft.record.project.borrowed());
    for item in draft.record.items.iter() {
        let Some(vm) = swap.vms.get(&item.id) else { continue };
        if let Some(old) = item.replaces.and_then(|id| draft.state.vm(id)) {
            hooks.before(Event::BeforeDelete, || Subject::vm(old), project).await?;
        }
        let subject = || Subject::new_vm(project, &item.name, item.id, &vm.spec, &vm.attachments);
        hooks.before(Event::BeforeCreate, subject, project).await?;
    }
    for restored in &swap.jobs {
        let job = &restored.job;
        let subject = || Subject::job(project, &job.name, job.id, &job.spec, &job.attachments);
        hooks.before(Event::BeforeCreate, subject, project).await?;
    }
    Ok(())
}
