//! The requests that give settings to VMs and jobs, each with what it replaces.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_api::VmId;
use blixard_api::application::OWNER_LABELS;
use blixard_api::attachments::Attachments;
use blixard_api::expiry::RenewVm;
use blixard_api::vm::{CreateVm, VmSpec};

use super::{Origin, Settings, Wanted};
use crate::state::backup_restore::{BackupRestoreRecord, Swap};
use crate::state::vm::fork::OwnSettings;
use crate::state::{NewJob, State, VmRecord, VmUpdate};

fn change_of(vm: &VmRecord) -> Origin<'_> {
    Origin::Changed { name: &vm.name, spec: &vm.spec, attachments: Some(&*vm.attachments) }
}

impl Wanted<()> for CreateVm {
    fn settings<'a>(&'a mut self, (): &'a ()) -> Vec<Settings<'a>> {
        let Self { id, name, spec, attachments, .. } = self;
        let name = name.get_or_insert_with(|| default_name("vm", *id));
        vec![Settings { name, spec, attachments, origin: Origin::New }]
    }
}

/// The kind of object and the last 8 characters of its id, which are random.
pub(in crate::operations) fn default_name(kind: &str, id: VmId) -> String {
    let text = id.to_string().to_ascii_lowercase();
    let end: String = text.chars().skip(text.len().saturating_sub(8)).collect();
    format!("{kind}-{end}")
}

impl Wanted<&VmRecord> for VmUpdate {
    fn settings<'a>(&'a mut self, vm: &'a &VmRecord) -> Vec<Settings<'a>> {
        let Self { name, spec, attachments, .. } = self;
        vec![Settings { name, spec, attachments, origin: change_of(vm) }]
    }
}

/// A job replaces the one of its name in this state. Only the placement of that one needs no permission.
impl Wanted<&State> for NewJob {
    fn settings<'a>(&'a mut self, state: &'a &State) -> Vec<Settings<'a>> {
        let Self { project, name, spec, attachments, settings, replace, .. } = self;
        // These settings decide how many VMs with the job's privileges run at once.
        let same = state.job_named(project, name).filter(|job| {
            *replace && job.settings.overlap == settings.overlap && job.settings.schedule == settings.schedule
        });
        let origin = same.map_or(Origin::New, |job| Origin::Changed {
            name: &job.name,
            spec: &job.spec,
            attachments: None,
        });
        vec![Settings { name, spec, attachments, origin }]
    }
}

/// The VMs of a restore replace those that its record names in this state.
impl Wanted<(&State, &BackupRestoreRecord)> for Swap {
    fn settings<'a>(&'a mut self, (state, record): &'a (&State, &BackupRestoreRecord)) -> Vec<Settings<'a>> {
        let items: BTreeMap<_, _> = record.items.iter().map(|item| (item.id, item)).collect();
        let mut all = Vec::new();
        for (id, vm) in &mut self.vms {
            let item = items.get(id).copied();
            let old = item.and_then(|item| state.vm(item.replaces?));
            all.push(Settings {
                name: item.map_or("", |item| item.name.as_str()),
                spec: &mut vm.spec,
                attachments: &vm.attachments,
                origin: old.map_or(Origin::New, |old| change_of(old)),
            });
        }
        for restored in &mut self.jobs {
            let NewJob { name, spec, attachments, .. } = &mut restored.job;
            all.push(Settings { name, spec, attachments, origin: Origin::New });
        }
        all
    }
}

/// A fork, with what the state will copy from its parent.
pub(in crate::operations) struct Fork {
    pub(super) parent: Arc<VmRecord>,
    pub(super) name: String,
    pub(super) own: OwnSettings,
    spec: VmSpec,
    attachments: Attachments,
}

impl Fork {
    /// A fork of `parent` with this name and these settings of its own.
    pub(in crate::operations) fn of(parent: &Arc<VmRecord>, name: &str, own: &OwnSettings) -> Self {
        let spec = VmSpec { auto_remove: None, expiry: own.expiry, ..spec_of_fork(parent.config().spec) };
        // It gets neither shares nor ports.
        let attachments = Attachments::default();
        Self { parent: Arc::clone(parent), name: name.to_owned(), own: own.clone(), spec, attachments }
    }
}

/// The specification by which policies judge a fork. It belongs to no application or job of its parent.
pub(in crate::operations) fn spec_of_fork(parent: &VmSpec) -> VmSpec {
    let mut spec = parent.clone();
    spec.labels.retain(|label, _| !label.starts_with(OWNER_LABELS));
    spec
}

impl Wanted<()> for Fork {
    fn settings<'a>(&'a mut self, (): &'a ()) -> Vec<Settings<'a>> {
        let Self { name, spec, attachments, .. } = self;
        vec![Settings { name, spec, attachments, origin: Origin::Copied }]
    }
}

/// Another time to live for a VM.
pub(in crate::operations) struct Renewal {
    pub(super) vm: Arc<VmRecord>,
    pub(super) request: RenewVm,
    spec: VmSpec,
}

impl Renewal {
    /// What `request` makes of this VM.
    pub(in crate::operations) fn of(vm: &Arc<VmRecord>, request: RenewVm) -> Self {
        let spec = VmSpec { expiry: request.applied_to(vm.spec.expiry), ..VmSpec::clone(&vm.spec) };
        Self { vm: Arc::clone(vm), request, spec }
    }
}

impl Wanted<()> for Renewal {
    fn settings<'a>(&'a mut self, (): &'a ()) -> Vec<Settings<'a>> {
        let vm = &*self.vm;
        let origin = change_of(vm);
        vec![Settings { name: &vm.name, spec: &mut self.spec, attachments: &vm.attachments, origin }]
    }
}
