//! What a hook is told. Only the fields that are listed here leave the node: commands, environment variables
//! and the kernel's command line may contain passwords.

use std::collections::BTreeMap;
use std::net::IpAddr;

use blixard_api::attachments::{Attachments, DockerSocket, Mount, Port};
use blixard_api::service::ServiceConfig;
use blixard_api::share::ShareMount;
use blixard_api::vm::VmSpec;
use blixard_api::{JobId, ProjectName, ProjectStr, VmId};
use serde::Serialize;

use super::settings::Event;
use crate::state::address::Claim;
use crate::state::{NicRecord, VmRecord};

/// The JSON document that a hook gets.
#[derive(Debug, Serialize)]
pub(super) struct Notice<'a> {
    /// The same for all hooks and tries of one event.
    pub id: String,
    pub event: Event,
    pub at_ms: u64,
    /// The node that runs the hook.
    pub node: &'a str,
    #[serde(flatten)]
    pub topic: Topic<'a>,
}

/// What a notice is about.
#[derive(Debug, Clone, Copy, Serialize)]
#[serde(untagged)]
pub(super) enum Topic<'a> {
    Vm(&'a Subject),
    Publication(&'a Publication),
}

impl<'a> Topic<'a> {
    /// Its project and its name.
    pub fn place(self) -> (&'a ProjectStr, &'a str) {
        match self {
            Self::Vm(Subject { project, name, .. })
            | Self::Publication(Publication { project, name, .. }) => (project, name),
        }
    }
}

/// A service or a VM, with what clients outside the cluster would reach of it.
#[derive(Debug, Clone, Serialize)]
pub struct Publication {
    kind: &'static str,
    project: ProjectName,
    name: String,
    labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    selector: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    network: Option<String>,
    ports: Vec<Port>,
    /// It has or gets an address of a pool.
    all_ports: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pool: Option<String>,
}

impl Publication {
    /// A service with these settings.
    pub fn service(project: &ProjectStr, name: &str, spec: &ServiceConfig, has_address: bool) -> Self {
        Self {
            kind: "service",
            project: project.to_owned(),
            name: name.to_owned(),
            labels: spec.labels.clone(),
            selector: Some(spec.selector.clone()),
            network: Some(spec.network.clone()),
            ports: spec.ports.clone(),
            all_ports: has_address,
            address: None,
            pool: None,
        }
    }

    /// A VM as it is.
    pub fn vm(vm: &VmRecord) -> Self {
        Self {
            kind: "vm",
            project: vm.project.clone(),
            name: vm.name.clone(),
            labels: vm.spec.labels.clone(),
            selector: None,
            network: vm.spec.network.clone(),
            ports: vm.attachments.ports.clone(),
            all_ports: false,
            address: None,
            pool: None,
        }
    }

    /// The same with the address that a user asks for.
    #[must_use]
    pub fn with_address(self, claim: &Claim) -> Self {
        Self { all_ports: true, address: claim.address, pool: claim.pool.clone(), ..self }
    }
}

/// The VM or job that an event is about.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Subject {
    kind: &'static str,
    pub(super) project: ProjectName,
    pub(super) name: String,
    /// Id of the VM or job.
    pub(super) vm_id: VmId,
    image: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    kernel: Option<String>,
    vcpus: u8,
    memory_mib: u32,
    disk_mib: u64,
    labels: BTreeMap<String, String>,
    mounts: Vec<Mount>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    shares: Vec<ShareMount>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    docker_sockets: Vec<DockerSocket>,
    #[serde(skip_serializing_if = "Option::is_none")]
    network: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    more_networks: Vec<String>,
    ports: Vec<Port>,
    publish_exposed: bool,
    addresses: Vec<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) start: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) exit_code: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) failure: Option<&'static str>,
}

impl Subject {
    /// A VM that a user asks for.
    pub fn new_vm(
        project: &ProjectStr,
        name: &str,
        id: VmId,
        spec: &VmSpec,
        attachments: &Attachments,
    ) -> Self {
        Self {
            kind: "vm",
            project: project.to_owned(),
            name: name.to_owned(),
            vm_id: id,
            image: spec.image.clone(),
            kernel: spec.kernel.clone(),
            vcpus: spec.vcpus,
            memory_mib: spec.memory_mib,
            disk_mib: spec.disk_mib,
            labels: spec.labels.clone(),
            mounts: attachments.mounts.clone(),
            shares: attachments.shares.clone(),
            docker_sockets: attachments.docker_sockets.clone(),
            network: spec.network.clone(),
            more_networks: attachments.more_nics.iter().map(|nic| nic.network.clone()).collect(),
            ports: attachments.ports.clone(),
            publish_exposed: attachments.publish_exposed,
            addresses: Vec::new(),
            start: None,
            exit_code: None,
            failure: None,
        }
    }

    /// A job.
    pub fn job(
        project: &ProjectStr,
        name: &str,
        id: JobId,
        spec: &VmSpec,
        attachments: &Attachments,
    ) -> Self {
        Self { kind: "job", ..Self::new_vm(project, name, id.untyped(), spec, attachments) }
    }

    /// A VM that exists.
    pub fn vm(vm: &VmRecord) -> Self {
        Self::changed(vm, &vm.name, &vm.spec, &vm.shown_attachments())
    }

    /// A VM that exists, with another configuration.
    pub fn changed(vm: &VmRecord, name: &str, spec: &VmSpec, attachments: &Attachments) -> Self {
        Self {
            addresses: vm.nics().flat_map(NicRecord::addresses).collect(),
            start: Some(vm.start),
            ..Self::new_vm(&vm.project, name, vm.id, spec, attachments)
        }
    }

    /// The same VM with a guest that has booted with `spec`. It keeps these fields until its next start.
    #[must_use]
    pub fn booted_with(&self, spec: &VmSpec) -> Self {
        Self {
            image: spec.image.clone(),
            kernel: spec.kernel.clone(),
            vcpus: spec.vcpus,
            memory_mib: spec.memory_mib,
            ..self.clone()
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_hook_sees_the_folders_of_the_host_that_a_vm_mounts() {
        let share = json!({"share": "site", "subpath": "pages", "path": "/site", "read_only": true});
        let attachments = serde_json::from_value(json!({"shares": [share]})).unwrap();
        let subject =
            Subject::new_vm("p".into(), "web", VmId::from_u128(1), &VmSpec::of_image("i"), &attachments);
        assert_eq!(json!(subject)["shares"][0]["subpath"], "pages");
    }
}
