//! The services and jobs that have to be on one node because of a folder of a host.
//!
//! The cluster keeps volumes together by itself, and can move them. Several hosts may offer a share under one
//! name, so its users need a constraint, and so do the services that share a volume with them.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::{ApplicationSpec, SERVICE, ServiceSpec};
use blixard_api::attachments::Attachments;
use blixard_api::port_scope::PortScope;
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;

use super::anonymous;

/// Files that are on one node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Store {
    Volume(String),
    Share(String),
}

/// What the file lets all VMs of a service mount.
fn mounted(service: &ServiceSpec) -> BTreeSet<Store> {
    let volumes = service.attachments.mounts.iter().map(|it| Store::Volume(it.volume.clone()));
    volumes.chain(service.attachments.shares.iter().map(|it| Store::Share(it.share.clone()))).collect()
}

/// The same with its anonymous volumes, which others can get through `volumes_from`.
fn stores(service: &ServiceSpec) -> BTreeSet<Store> {
    let vms = service.vms.iter().filter(|_| service.fresh_root);
    vms.map(|vm| Store::Volume(anonymous::volume_of(vm))).chain(mounted(service)).collect()
}

fn node_of(stores: &BTreeSet<Store>, volumes: &[NamedVolume]) -> Option<String> {
    let mut used = volumes.iter().filter(|it| stores.contains(&Store::Volume(it.name.clone())));
    used.find_map(|it| it.node.clone())
}

/// Whether the volumes or shares of a service decide its node. A constraint could only contradict them.
pub fn has_node(service: &ServiceSpec, volumes: &[NamedVolume]) -> bool {
    node_of(&stores(service), volumes).is_some()
        || service.attachments.shares.iter().any(|it| it.node.is_some())
}

/// Whether a volume or a share of a service is on another node than this one.
pub fn has_data_off(node: &str, service: &ServiceSpec, volumes: &[NamedVolume]) -> bool {
    let stores = stores(service);
    let used = volumes.iter().filter(|it| stores.contains(&Store::Volume(it.name.clone())));
    let shares = service.attachments.shares.iter().map(|it| &it.node);
    used.map(|it| &it.node).chain(shares).flatten().any(|other| other != node)
}

/// Whether a VM has a port that only the processes of its own host reach.
pub fn has_local_port(attachments: &Attachments) -> bool {
    attachments.ports.iter().any(|port| port.is_loopback() && port.scope != Some(PortScope::Cluster))
}

/// The node on which users expect those ports: where the whole application would be without the mesh.
pub fn home(application: &str, volumes: &[NamedVolume], vms: &[&VmView]) -> Option<String> {
    let first = vms.iter().min_by_key(|vm| (!has_local_port(&vm.attachments), vm.created_at_ms));
    let mut own =
        volumes.iter().filter(|it| it.labels.get(APP_LABEL).is_some_and(|name| name == application));
    let of_volumes = own.find_map(|it| it.node.clone());
    first
        .filter(|vm| has_local_port(&vm.attachments) || of_volumes.is_none())
        .map_or(of_volumes, |vm| vm.node.clone())
}

type Users<'a> = BTreeMap<Store, Vec<&'a ServiceSpec>>;

fn users(wanted: &ApplicationSpec) -> Users<'_> {
    let mut users = Users::new();
    for user in wanted.services.iter().chain(&wanted.jobs) {
        for store in stores(user) {
            users.entry(store).or_default().push(user);
        }
    }
    users
}

/// A number for each service. It is equal for those that share volumes or shares, directly or through others.
pub fn groups(wanted: &ApplicationSpec) -> HashMap<&String, usize> {
    let (mut users, mut groups) = (users(wanted), HashMap::new());
    for (number, service) in wanted.services.iter().enumerate() {
        if !groups.contains_key(&service.name) {
            groups.extend(Sharers::take(&mut users, service).members.into_keys().map(|name| (name, number)));
        }
    }
    groups
}

/// Services and jobs that share files, directly or through others.
pub struct Sharers<'a> {
    members: BTreeMap<&'a String, &'a ServiceSpec>,
    stores: BTreeSet<Store>,
}

impl<'a> Sharers<'a> {
    /// Those around a service. `None` if none of them has a share.
    pub fn of(wanted: &'a ApplicationSpec, service: &'a ServiceSpec) -> Option<Self> {
        wanted.services.iter().chain(&wanted.jobs).find(|entry| !entry.attachments.shares.is_empty())?;
        let found = Self::take(&mut users(wanted), service);
        found.stores.iter().any(|store| matches!(store, Store::Share(_))).then_some(found)
    }

    /// Takes the stores around a service out of `users`.
    fn take(users: &mut Users<'a>, service: &'a ServiceSpec) -> Self {
        let mut found = Self { members: BTreeMap::new(), stores: BTreeSet::new() };
        let mut waiting = vec![service];
        while let Some(next) = waiting.pop() {
            if found.members.insert(&next.name, next).is_none() {
                let own = stores(next);
                waiting.extend(own.iter().filter_map(|store| users.remove(store)).flatten());
                found.stores.extend(own);
            }
        }
        found
    }

    /// Their names.
    pub fn names(&self) -> Vec<String> {
        self.members.keys().map(|name| (*name).clone()).collect()
    }

    /// Their node, if the volumes of the project or the VMs of the application have decided it.
    pub fn node(&self, volumes: &[NamedVolume], vms: &[&VmView]) -> Option<String> {
        let mut shares = self.members.values().flat_map(|member| &member.attachments.shares);
        let stays = |vm: &&VmView| {
            let member = vm.spec.labels.get(SERVICE).and_then(|name| self.members.get(name));
            member.is_some_and(|member| !member.fresh_root)
                || vm
                    .attachments
                    .shares
                    .iter()
                    .any(|it| self.stores.contains(&Store::Share(it.share.clone())))
        };
        node_of(&self.stores, volumes)
            .or_else(|| shares.find_map(|share| share.node.clone()))
            .or_else(|| vms.iter().copied().filter(stays).find_map(|vm| vm.node.clone()))
    }

    /// The member with the most demands on their node, if following the volumes cannot keep them together.
    pub fn most_demanding(&self) -> Option<&'a ServiceSpec> {
        let members = || self.members.values().copied();
        let can_part = self.members.len() > 1 && members().any(|member| mounted(member).len() > 1);
        members()
            .max_by_key(|it| (it.spec.placement.constraints.len(), mounted(it).len()))
            .filter(|_| can_part)
    }
}
