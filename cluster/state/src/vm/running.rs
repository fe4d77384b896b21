//! What the newest start of a VM runs with, if the VM was changed since.
//!
//! A start has one configuration from beginning to end, because the agent may begin it at any moment. The
//! fields of [`VmRecord`] are what the user wants. If a change cannot take effect at once, the record keeps
//! the configuration of the newest start beside them. The next start has a higher number, so it runs with
//! what the user wants.

use std::borrow::Cow;

use blixard_api::attachments::Attachments;
use blixard_api::placement::{OnNodeLoss, Placement};
use blixard_api::vm::VmSpec;
use blixard_vmm_api::cmdline::parameters_not_in;
use blixard_vmm_api::guest::Command as Workload;
use blixard_vmm_api::health::HealthCheck;
use serde::{Deserialize, Serialize};

use crate::{Pins, State, VmRecord};

/// The configuration of the newest start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Running {
    /// The start.
    pub start: u64,
    /// See [`VmRecord::spec`].
    pub spec: VmSpec,
    /// See [`VmRecord::attachments`].
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attachments: Attachments,
    /// See [`VmRecord::pins`].
    pub pins: Pins,
    /// See [`VmRecord::workload`].
    #[serde(default)]
    pub workload: Option<Workload>,
    /// See [`VmRecord::health`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthCheck>,
    /// The most vCPUs of a start whose VMM may still run: that of an earlier start ends before the next one.
    pub vcpus: u8,
    /// The most memory of such a start, in MiB.
    pub memory_mib: u32,
    /// Such a VMM may have a plan that lets it keep running when the lease of its host ends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub runs_on: bool,
}

/// How one start differs from others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpecialStart {
    /// The start.
    pub start: u64,
    /// It has no workload and no health check.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rescue: bool,
    /// Time that the guest of the start before has to shut down, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
}

/// A configuration of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Config<'a> {
    /// The specification.
    pub spec: &'a VmSpec,
    /// Ports, names and volumes.
    pub attachments: &'a Attachments,
    /// The content.
    pub pins: &'a Pins,
    /// The workload.
    pub workload: Option<&'a Workload>,
    /// The health check.
    pub health: Option<&'a HealthCheck>,
}

impl Config<'_> {
    /// The parameters of the kernel that the specification does not replace.
    pub fn kernel_parameters(&self) -> Vec<String> {
        parameters_not_in(&self.pins.parameters, &self.spec.cmdline)
    }
}

impl Running {
    /// The configuration alone.
    pub fn config(&self) -> Config<'_> {
        Config {
            spec: &self.spec,
            attachments: &self.attachments,
            pins: &self.pins,
            workload: self.workload.as_ref(),
            health: self.health.as_ref(),
        }
    }
}

impl VmRecord {
    /// What the next start runs with.
    pub fn wanted(&self) -> Config<'_> {
        Config {
            spec: &self.spec,
            attachments: &self.attachments,
            pins: &self.pins,
            workload: self.workload.as_ref(),
            health: self.health.as_ref(),
        }
    }

    /// Whether some change takes effect only at the next start.
    pub fn needs_start(&self) -> bool {
        self.config() != self.wanted()
    }

    /// What the newest start runs with.
    pub fn config(&self) -> Config<'_> {
        match self.running.as_deref().filter(|running| running.start == self.start) {
            Some(running) => running.config(),
            None => self.wanted(),
        }
    }

    /// The specification with the most vCPUs and memory that this VM has now or after its next start. The
    /// disk of a snapshot includes its copies of named volumes. A disk that is a volume counts as that.
    pub fn largest(&self) -> Cow<'_, VmSpec> {
        if self.running.is_none() && self.saved_volumes.is_empty() && !self.has_own_volume {
            return Cow::Borrowed(&self.spec);
        }
        let now = self.running.as_ref().map_or((0, 0), |running| (running.vcpus, running.memory_mib));
        Cow::Owned(VmSpec {
            vcpus: self.spec.vcpus.max(now.0),
            memory_mib: self.spec.memory_mib.max(now.1),
            disk_mib: self.local_disk_mib().saturating_add(self.saved_mib()),
            ..VmSpec::clone(&self.spec)
        })
    }

    /// The content that it needs now and after its next start.
    pub fn all_pins(&self) -> impl Iterator<Item = &Pins> {
        std::iter::once(&*self.pins).chain(self.running.as_ref().map(|running| &running.pins))
    }

    /// The settings of its newest start, if it differs from others.
    pub fn special(&self) -> Option<SpecialStart> {
        self.special.filter(|special| special.start == self.start)
    }

    /// Whether its newest start has no workload, so that users can repair it. It counts as a stopped VM: the
    /// cluster neither moves it nor starts it again.
    pub fn is_rescue(&self) -> bool {
        self.special().is_some_and(|special| special.rescue)
    }

    /// Whether its VMM may run with a plan by which it continues when the lease of its host ends. It must not
    /// be started elsewhere then, even if the user wants that by now.
    pub fn may_run_on(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.runs_on)
    }

    /// Whether a start with another configuration than the wanted one may run.
    fn may_run_otherwise(&self) -> bool {
        let has_next_start =
            self.running.as_ref().is_some_and(|running| self.start.min(self.observed.start) > running.start);
        // A fork continues with the configuration of its snapshot until its guest has run.
        self.never_forked() || !(self.halted_since() > 0 || has_next_start || self.has_ended())
    }

    /// Keeps what the planned start of the VM `before` runs with, as far as that differs from this record.
    /// Changes that take effect at once are applied to the running configuration too. A start that waits for
    /// the end of a withdrawal is in no plan yet, so it gets all changes.
    pub(crate) fn keep_running(&mut self, before: &Self) {
        let config = before.planned_config();
        let earlier = before.running.as_deref();
        let running = Running {
            start: before.planned_start(),
            spec: taken_over(config.spec, &self.spec),
            attachments: Attachments {
                ports: self.attachments.ports.clone(),
                publish_exposed: self.attachments.publish_exposed,
                exposed_scope: self.attachments.exposed_scope,
                aliases: self.attachments.aliases.clone(),
                more_nics: self.attachments.more_nics.clone(),
                links: self.attachments.links.clone(),
                outbound: self.attachments.outbound.clone(),
                isolated: self.attachments.isolated,
                idle_suspend_ms: self.attachments.idle_suspend_ms,
                ..config.attachments.clone()
            },
            pins: config.pins.clone(),
            workload: config.workload.cloned(),
            health: config.health.cloned(),
            vcpus: config.spec.vcpus.max(earlier.map_or(0, |earlier| earlier.vcpus)),
            memory_mib: config.spec.memory_mib.max(earlier.map_or(0, |earlier| earlier.memory_mib)),
            runs_on: config.spec.placement.on_node_loss == OnNodeLoss::Wait || before.may_run_on(),
        };
        self.running = None;
        let as_wanted = running.config() == self.config();
        let is_larger = running.vcpus > self.spec.vcpus || running.memory_mib > self.spec.memory_mib;
        let may_move = self.spec.placement.on_node_loss == OnNodeLoss::Restart;
        let differs = !as_wanted || is_larger || (running.runs_on && may_move);
        self.running = differs.then(|| Box::new(running));
        if !self.may_run_otherwise() {
            self.running = None;
        }
    }
}

/// The specification of a running VM after a change: the fields that are listed here apply at
/// once. The agent may not know yet that it has to freeze a VM that may be started elsewhere, so permission
/// to do that needs a new start.
fn taken_over(running: &VmSpec, wanted: &VmSpec) -> VmSpec {
    let on_node_loss = match running.placement.on_node_loss {
        OnNodeLoss::Wait | OnNodeLoss::Unknown(_) => OnNodeLoss::Wait,
        OnNodeLoss::Restart => wanted.placement.on_node_loss,
    };
    VmSpec {
        labels: wanted.labels.clone(),
        disk_mib: wanted.disk_mib,
        standby_ms: wanted.standby_ms,
        default_sizes: wanted.default_sizes,
        stop_grace_ms: wanted.stop_grace_ms,
        restart: wanted.restart.clone(),
        auto_remove: wanted.auto_remove,
        expiry: wanted.expiry,
        annotations: wanted.annotations.clone(),
        placement: Placement { on_node_loss, ..wanted.placement.clone() },
        ..running.clone()
    }
}

impl State {
    /// Drops what a record keeps about starts that have ended. Called for each record that is stored.
    pub(crate) fn forget_ended(&mut self, vm: &mut VmRecord) {
        vm.special = vm.special();
        if vm.running.is_none() {
            return;
        }
        if vm.may_run_otherwise() {
            let (start, continues) = (vm.start, vm.never_forked());
            if let Some(running) = vm.running.as_mut().filter(|_| continues) {
                running.start = start;
            }
            return;
        }
        self.unindex(vm);
        vm.running = None;
        self.index(vm);
        // The plan lists what the next start needs.
        self.touch_plan(vm.node);
    }
}
