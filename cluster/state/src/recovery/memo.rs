//! What a plan tells a recovered cluster beyond what the agent needs. See [`HostPlan::memo`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use blixard_agent_api::HostPlan;
use blixard_api::attachments::{Attachments, Mount};
use blixard_api::port_scope::PortScope;
use blixard_api::service::ServiceConfig;
use blixard_api::{ProjectName, ProjectStr, VmId};
use serde::{Deserialize, Serialize};

use crate::address::{AddressPoolRecord, Target};
use crate::mesh::MeshRecord;
use crate::{NodeId, State, VmRecord};

/// Most bytes of labels, services, pools and addresses. Each start of a VM waits until the plan is stored.
const RECORDS_BYTES_MAX: u64 = 2 << 20;

/// The records of the state that concern one host.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Memo {
    /// The generation of the plan less its revision. The revision itself would make the agent write the memo
    /// again with each plan.
    base: u64,
    /// The VMs with ports that answer on every node.
    pub wide: BTreeMap<VmId, WidePorts>,
    /// The mounts of stopped VMs whose volumes are on other nodes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub far: BTreeMap<VmId, Vec<Mount>>,
    /// The names of the other nodes. A VM may have moved to any of them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub hosts: BTreeSet<String>,
    /// Each record comes after those that it needs.
    pub records: Vec<HostRecord>,
    /// The plan had no room for further records.
    pub is_partial: bool,
}

/// The ports of a VM that have the scope `cluster`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WidePorts {
    /// Their places among the planned ports.
    ports: BTreeSet<usize>,
    /// Further exposed ports of the image get that scope.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    exposed: bool,
}

/// A record as a host has stored it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostRecord {
    /// The settings of the mesh.
    Mesh(MeshRecord),
    /// The labels of one of its VMs that a service selects.
    Labels(VmId, BTreeMap<String, String>),
    /// A service that selects one of its VMs.
    Service(HostService),
    /// The pool of one of these addresses.
    Pool(AddressPoolRecord),
    /// An address that leads to one of its VMs, or to one of these services.
    Address(HostAddress),
}

/// A service as a host has stored it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostService {
    pub(super) id: VmId,
    pub(super) project: ProjectName,
    pub(super) name: String,
    pub(super) spec: Arc<ServiceConfig>,
    /// The name of its network in plans.
    pub(super) network: String,
    pub(super) address: Ipv4Addr,
}

/// An address of a pool as a host has stored it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostAddress {
    pub(super) address: IpAddr,
    pub(super) project: ProjectName,
    pub(super) target: Target,
}

impl Memo {
    /// `None` if the stored plan has none.
    pub(super) fn of(plan: &HostPlan) -> Option<Self> {
        serde_json::from_str(&plan.memo).ok()
    }

    /// The revision of the lost state at which the records were true. It orders the memos of all hosts.
    pub(super) fn revision(&self, plan: &HostPlan) -> u64 {
        plan.generation.0.saturating_sub(self.base)
    }
}

impl WidePorts {
    fn of(attachments: &Attachments) -> Option<Self> {
        let ports = attachments.ports.iter().enumerate();
        let ports = ports.filter(|(_, port)| port.scope == Some(PortScope::Cluster)).map(|(at, _)| at);
        let exposed = attachments.exposed_scope == Some(PortScope::Cluster);
        Some(Self { ports: ports.collect(), exposed }).filter(|wide| *wide != Self::default())
    }

    /// Gives the planned ports their scopes. A record has no scope for `host`.
    pub(super) fn put_into(&self, attachments: &mut Attachments) {
        for (at, port) in attachments.ports.iter_mut().enumerate() {
            port.scope = self.ports.contains(&at).then_some(PortScope::Cluster);
        }
        attachments.exposed_scope =
            (self.exposed && attachments.publish_exposed).then_some(PortScope::Cluster);
    }
}

impl State {
    /// The memo for the plan of a node with these VMs.
    pub(crate) fn memo_for<'a>(
        &'a self,
        node: NodeId,
        vms: impl Iterator<Item = &'a Arc<VmRecord>>,
    ) -> String {
        let vms: BTreeMap<VmId, &VmRecord> = vms.map(|vm| (vm.id, vm.as_ref())).collect();
        let far = vms.values().filter(|vm| self.is_far_from_volumes(vm));
        let mut memo = Memo {
            far: far.map(|vm| (vm.id, vm.attachments.mounts.clone())).collect(),
            base: self.plan_base_of(node),
            hosts: self.nodes().filter(|it| it.id != node).map(|it| it.name.clone()).collect(),
            wide: vms.values().filter_map(|vm| Some((vm.id, WidePorts::of(&vm.attachments)?))).collect(),
            records: self.mesh().map(|mesh| HostRecord::Mesh(**mesh)).into_iter().collect(),
            is_partial: false,
        };
        // A memo must not keep a VM from its host, so it takes only room that is left.
        let mut room = self.check_plan_room(node, RECORDS_BYTES_MAX).map_or(0, |()| RECORDS_BYTES_MAX);
        for record in self.records_about(&vms) {
            let Some(left) = room.checked_sub(plan_bytes(&record)) else {
                memo.is_partial = true;
                break;
            };
            room = left;
            memo.records.push(record);
        }
        serde_json::to_string(&memo).unwrap_or_default()
    }

    /// Whether a memo says anything about a VM that mounts no volume.
    pub(crate) fn is_in_memo(&self, vm: &VmRecord) -> bool {
        WidePorts::of(&vm.attachments).is_some() || !self.records_about(&[(vm.id, vm)].into()).is_empty()
    }

    fn records_about(&self, vms: &BTreeMap<VmId, &VmRecord>) -> Vec<HostRecord> {
        let (mut records, mut services) = (Vec::new(), BTreeMap::new());
        for vm in vms.values() {
            let selecting = self.services_of(vm);
            records.extend(selecting.first().map(|_| HostRecord::Labels(vm.id, vm.spec.labels.clone())));
            services.extend(selecting.into_iter().map(|it| ((it.project.borrowed(), it.name.as_str()), it)));
        }
        records.extend(services.values().filter_map(|service| {
            Some(HostRecord::Service(HostService {
                id: service.id,
                project: service.project.clone(),
                name: service.name.clone(),
                spec: Arc::clone(&service.spec),
                network: self.network(&service.nic.network)?.plan_name().to_owned(),
                address: service.nic.v4,
            }))
        }));
        let mut pools = BTreeSet::new();
        if self.addresses.is_empty() {
            return records;
        }
        let targets = vms.values().map(|vm| (&vm.project, Target::Vm(vm.name.clone())));
        let targets =
            targets.chain(services.values().map(|it| (&it.project, Target::Service(it.name.clone()))));
        let found =
            targets.flat_map(|(project, to)| [false, true].map(|ipv6| self.address_to(project, &to, ipv6)));
        for given in found.flatten() {
            let pool = self.address_pools.get(&given.pool).filter(|_| pools.insert(&given.pool));
            records.extend(pool.map(|pool| HostRecord::Pool(AddressPoolRecord::clone(pool))));
            let (address, project, target) = (given.address, given.project.clone(), given.target.clone());
            records.push(HostRecord::Address(HostAddress { address, project, target }));
        }
        records
    }

    /// Changes the plans of all other nodes, because their memos have the name of this one.
    pub(crate) fn node_name_changed(&mut self, node: NodeId) {
        let others: Vec<NodeId> = self.nodes.keys().copied().filter(|other| *other != node).collect();
        for other in others {
            self.touch_plan(other);
        }
    }

    /// Changes the plans whose memos have the addresses of this target.
    pub(crate) fn touch_memos_of(&mut self, project: &ProjectStr, target: &Target) {
        let nodes: BTreeSet<NodeId> = self.vms_behind(project, target).iter().map(|vm| vm.node).collect();
        for node in nodes {
            self.touch_plan(node);
        }
    }

    /// The VMs to which an address with this target leads.
    pub(super) fn vms_behind(&self, project: &ProjectStr, target: &Target) -> Vec<&Arc<VmRecord>> {
        match target {
            Target::Vm(name) => self.vm_named(project, name).into_iter().collect(),
            Target::Service(name) => {
                self.service(project, name).into_iter().flat_map(|it| self.members_of(it)).collect()
            }
        }
    }
}

/// What a record adds to a plan, which has the memo as a JSON string.
fn plan_bytes(record: &HostRecord) -> u64 {
    let text = serde_json::to_string(record).and_then(|text| serde_json::to_string(&text));
    text.ok().and_then(|text| u64::try_from(text.len()).ok()).unwrap_or(u64::MAX)
}
