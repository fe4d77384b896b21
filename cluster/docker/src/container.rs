//! A VM as a container: how clients name it, and what they see of its state.

use axum::http::StatusCode;
use blixard_api::attachments::{Mount, Tmpfs};
use blixard_api::endpoint;
use blixard_api::update::UpdateOptions;
use blixard_api::vm::{Desired, Phase, Stdio, VmView};
use blixard_workflow::error::unless;
use blixard_workflow::exit::{ended, exit_code};
use blixard_workflow::wait::VmRef;
use serde_json::{Value, json};

use crate::error::{Error, Result};
use crate::filters::Labels;
use crate::gateway::Gateway;
use crate::record::{Record, Run};
use crate::{compose, ids};

/// The exit code of a container whose workload has reported none.
const NO_EXIT_CODE: u8 = 255;

#[derive(Debug, Clone)]
pub struct Container {
    /// Docker's id.
    pub id: String,
    /// The id of the VM as text, for requests to the node.
    pub key: String,
    pub vm: VmView,
    pub record: Record,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Created,
    Running,
    Paused,
    Restarting,
    Removing,
    Exited,
    /// Nobody can tell what the VM does.
    Dead,
}

impl State {
    pub fn word(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Restarting => "restarting",
            Self::Removing => "removing",
            Self::Exited => "exited",
            Self::Dead => "dead",
        }
    }

    /// Docker's `State.Running`.
    pub fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::Paused | Self::Restarting)
    }
}

impl From<VmView> for Container {
    fn from(vm: VmView) -> Self {
        Self { id: ids::of_vm(vm.id), key: vm.id.to_string(), record: Record::of(&vm), vm }
    }
}

impl Container {
    /// Whether the gateway removes it after its end. An attached `blixard run --rm` removes its own VM.
    pub fn is_removed_at_end(&self) -> bool {
        self.record.is_own && self.vm.spec.auto_remove.is_some()
    }

    /// The container with this id, name or beginning of an id.
    pub async fn find(gateway: &Gateway, name: &str) -> Result<Self> {
        let plain = name.trim_prefix('/');
        let id = ids::vm_of(plain);
        let key = id.map_or_else(|| plain.to_owned(), |id| id.to_string());
        if id.is_some() || blixard_api::docker_names::check(plain).is_ok() {
            let found = gateway.client().call(endpoint::GetVm.at((gateway.project(), &key))).await;
            // The node also takes a name for the beginning of its own ids.
            let found = unless(409, unless(404, found))?.flatten();
            if let Some(vm) = found.filter(|vm| id.is_some() || vm.name == plain) {
                return Ok(vm.into());
            }
        }
        if id.is_some() || !ids::is_prefix(plain) {
            return Err(Error::no_container(name));
        }
        let mut fitting = Self::all(gateway).await?.into_iter().filter(|it| it.id.starts_with(plain));
        match (fitting.next(), fitting.next()) {
            (Some(one), None) => Ok(one),
            (None, _) => Err(Error::no_container(name)),
            _ => Err(Error::invalid(format!("multiple IDs found with provided prefix: {name}"))),
        }
    }

    /// All VMs of the project.
    pub async fn all(gateway: &Gateway) -> Result<Vec<Self>> {
        let list = gateway.client().call(endpoint::ListVms.at([gateway.project()])).await?;
        Ok(list.items.into_iter().map(Self::from).collect())
    }

    /// Its VM, for waits.
    pub fn at<'a>(&'a self, gateway: &'a Gateway) -> VmRef<'a> {
        gateway.context.vm(&self.key)
    }

    /// A boot without the workload does not count.
    pub fn state(&self) -> State {
        let vm = &self.vm;
        match vm.phase {
            _ if vm.desired == Desired::Gone => State::Removing,
            _ if vm.rescue || vm.is_unstarted() => {
                let was_never_run = self.record.last_run.is_none() && (vm.start <= 1 || self.record.is_own);
                if was_never_run { State::Created } else { State::Exited }
            }
            _ if vm.restarting => State::Restarting,
            _ if ended(vm) => State::Exited,
            _ if vm.unknown.is_some() => State::Dead,
            Phase::Paused | Phase::Suspended => State::Paused,
            _ => State::Running,
        }
    }

    /// The newest run of the workload, if there was one. Its exit code is 0 until it has ended.
    pub fn run(&self) -> Option<Run> {
        let vm = &self.vm;
        if vm.rescue || vm.is_unstarted() {
            return self.record.last_run;
        }
        let exit_code = if ended(vm) { exit_code(vm).unwrap_or(NO_EXIT_CODE) } else { 0 };
        Some(Run { started_at_ms: vm.started_at_ms, ended_at_ms: vm.ended_at_ms, exit_code })
    }

    /// Docker's `Tty`: the output has no frames.
    pub fn has_terminal(&self) -> bool {
        self.vm.spec.process.terminal.is_some() || self.vm.spec.stdio == Stdio::Console
    }

    /// Its labels, with those of Docker Compose if it belongs to an application.
    pub fn labels(&self) -> Labels {
        compose::labels(&self.vm)
    }

    /// Applies a merge patch of `name`, `spec` and `attachments`.
    pub async fn patch(&self, gateway: &Gateway, patch: &Value) -> Result<Self> {
        let options = UpdateOptions::default();
        Ok(gateway.client().update_vm(gateway.project(), &self.key, patch, options).await?.into())
    }

    /// Its volumes, also those that it gets at its first boot.
    pub fn mounts(&self) -> impl Iterator<Item = &Mount> {
        self.vm.attachments.mounts.iter().chain(&self.record.waiting_mounts)
    }

    /// The folders in memory that its workload gets.
    pub fn tmpfs(&self) -> &[Tmpfs] {
        self.record.tmpfs.as_ref().unwrap_or(&self.vm.attachments.tmpfs)
    }

    /// Gives it the mounts that wait for its start.
    pub async fn with_mounts(self, gateway: &Gateway) -> Result<Self> {
        if self.record.waiting_mounts.is_empty() && self.record.tmpfs.is_none() {
            return Ok(self);
        }
        self.mount(gateway, Record { tmpfs: None, ..self.record.clone() }, self.tmpfs()).await
    }

    /// Gives it the volumes that wait, and these folders in memory.
    async fn mount(&self, gateway: &Gateway, mut record: Record, tmpfs: &[Tmpfs]) -> Result<Self> {
        let mut patch = json!({ "attachments": { "tmpfs": tmpfs } });
        let mounts = std::mem::take(&mut record.waiting_mounts);
        if !mounts.is_empty() {
            // The constraint has only brought the VM to the node of its volumes.
            let spec = json!({ "placement": { "constraints": null } });
            join(&mut patch, json!({ "spec": spec, "attachments": { "mounts": mounts } }));
        }
        join(&mut patch, record.patch());
        self.patch(gateway, &patch).await
    }

    /// Prepares a stopped VM for a boot without its workload. Clients must still see its last run afterwards.
    pub async fn prepare_for_files(&self, gateway: &Gateway) -> Result<Self> {
        let mut record = Record { id: Some(self.vm.id), last_run: self.run(), ..self.record.clone() };
        let waiting = &self.record.waiting_mounts;
        if !record.is_own || record.last_run.is_some() || (waiting.is_empty() && self.tmpfs().is_empty()) {
            let is_known = self.vm.rescue || self.vm.is_unstarted();
            return if is_known { Ok(self.clone()) } else { self.patch(gateway, &record.patch()).await };
        }
        // A tmpfs takes the mode of a folder that an earlier boot has made for it.
        record.tmpfs = Some(self.tmpfs().to_vec());
        match self.mount(gateway, record.clone(), &[]).await {
            // Compose copies secrets into a replacement while the old container has the volumes. Read-only
            // folders take their places, so that no file lands where a volume would hide it.
            Err(error) if error.status == StatusCode::CONFLICT => {
                let stand_in =
                    |it: &Mount| Tmpfs { path: it.path.clone(), read_only: true, ..Tmpfs::default() };
                let mut patch =
                    json!({ "attachments": { "tmpfs": Vec::from_iter(waiting.iter().map(stand_in)) } });
                join(&mut patch, record.patch());
                self.patch(gateway, &patch).await
            }
            other => other,
        }
    }
}

/// Joins two merge patches. A merge would drop the members of the second one that are `null`.
pub fn join(patch: &mut Value, more: Value) {
    match (patch, more) {
        (Value::Object(members), Value::Object(more)) => {
            more.into_iter()
                .for_each(|(name, value)| join(members.entry(name).or_insert(Value::Null), value));
        }
        (patch, more) => *patch = more,
    }
}
