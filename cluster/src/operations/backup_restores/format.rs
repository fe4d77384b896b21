//! The stored form of what a backup has beside its disks. Later versions may only add fields with defaults.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use blixard_api::VmId;
use blixard_api::application::Revision;
use blixard_api::attachments::Attachments;
use blixard_api::job::JobSettings;
use blixard_api::service::ServiceConfig;
use blixard_api::vm::VmSpec;
use blixard_vmm_api::guest::Command as Workload;
use blixard_vmm_api::health::HealthCheck;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::operations::Failure;
use crate::state::application::rollout::Baseline;
use crate::state::content::disk_image::DiskImage;
use crate::state::{ImageRecord, KernelRecord, NetworkRecord, Pins};

/// A change that a reader of this number would misread needs a higher one.
pub(super) const VERSION: u64 = 1;

/// Objects of one project by their names. It has secrets, so it has no `Debug`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Description {
    pub version: u64,
    pub vms: BTreeMap<String, Vm>,
    pub volumes: BTreeMap<String, Volume>,
    pub networks: BTreeMap<String, NetworkRecord>,
    /// The values in Base64. `None`: the cluster could not decrypt it.
    pub secrets: BTreeMap<String, Option<String>>,
    pub services: BTreeMap<String, ServiceConfig>,
    pub jobs: BTreeMap<String, Job>,
    /// The revisions of applications, the newest first.
    pub applications: BTreeMap<String, Vec<Revision>>,
    /// The replicas that the cluster has maintained, without their author.
    pub baselines: BTreeMap<String, Baseline>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Vm {
    /// In the form of the state, with the image below the disk.
    pub spec: VmSpec,
    /// In the form of the state: a port without a scope answers only on its host. Its own disk is no mount.
    pub attachments: Attachments,
    pub workload: Option<Workload>,
    pub health: Option<HealthCheck>,
    pub pins: Pins,
    pub image: ImageRecord,
    /// `None`: the name had another kernel by then.
    pub kernel: Option<KernelRecord>,
    pub kernel_name: String,
    /// By the names of their networks.
    pub addresses: BTreeMap<String, Ipv4Addr>,
    /// Name of its node.
    pub node: String,
    pub ran: bool,
    /// Its time to live was passing.
    #[serde(default)]
    pub aged: bool,
    /// The id that it had, which its part has stored.
    #[serde(skip)]
    pub id: Option<VmId>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Volume {
    pub size_mib: u64,
    pub labels: BTreeMap<String, String>,
    pub grows: bool,
    pub shared: bool,
    /// Name of its node, or empty.
    pub node: String,
    #[serde(default)]
    pub storage: Option<String>,
    pub has_data: bool,
    /// The image to which it holds the changes.
    pub root: Option<(DiskImage, ImageRecord)>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Job {
    pub spec: VmSpec,
    pub attachments: Attachments,
    pub settings: JobSettings,
    pub paused: bool,
    pub image: Option<ImageRecord>,
    /// `None` for the default kernel.
    pub kernel: Option<KernelRecord>,
}

impl Description {
    /// The error has no part of the text, because that may be a secret.
    pub(super) fn read(value: serde_json::Result<Value>) -> Result<Self, Failure> {
        let is_known = |value: &Value| value.get("version").and_then(Value::as_u64) == Some(VERSION);
        value.ok().filter(is_known).and_then(|value| serde_json::from_value(value).ok()).ok_or_else(|| {
            Failure::conflict("cannot read the description of the backup")
                .suggest("install the version that has created the backup, or a newer one")
        })
    }

    /// Adds what this description lacks.
    pub(super) fn add(&mut self, other: Self) {
        fn add<T>(known: &mut BTreeMap<String, T>, more: BTreeMap<String, T>) {
            for (name, value) in more {
                known.entry(name).or_insert(value);
            }
        }
        let Self { version: _, vms, volumes, networks, secrets, services, jobs, applications, baselines } =
            other;
        add(&mut self.vms, vms);
        add(&mut self.volumes, volumes);
        add(&mut self.networks, networks);
        add(&mut self.secrets, secrets);
        add(&mut self.services, services);
        add(&mut self.jobs, jobs);
        add(&mut self.applications, applications);
        add(&mut self.baselines, baselines);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_description_of_another_version_is_refused_without_showing_its_secrets() {
        let read = |value| Description::read(Ok(value)).map(|it| it.secrets.len());
        assert_eq!(read(json!({ "version": 1, "secrets": { "db": "aHVudGVy" }, "later": 1 })).unwrap(), 1);
        for wrong in [json!({ "version": 2 }), json!({}), json!({ "version": 1, "secrets": "aHVudGVy" })] {
            assert_eq!(read(wrong).unwrap_err().body.message, "cannot read the description of the backup");
        }
    }
}
