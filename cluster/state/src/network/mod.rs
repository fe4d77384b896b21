//! Networks: their records, the commands that change them, and why networks and ports are refused.
//!
//! The record of a network has its full name ([`blixard_api::network::full_name`]): `shop/db` is the network
//! `db` of the project `shop`, and `db` that of the project `default`.

pub(crate) mod access;
pub(crate) mod address;
pub(crate) mod apply;
pub(crate) mod nics;
pub(crate) mod ports;
mod remote_ports;
pub(crate) mod subnets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use blixard_api::network::{Cidr, full_name, split_name};
use blixard_api::outbound::Ports;
use blixard_api::{DEFAULT_PROJECT, ProjectName, ProjectStr, port};
use blixard_netd_api::Subnet;
use blixard_vmm_api::config::MacAddr;
use serde::{Deserialize, Serialize};

use crate::changes::Item;
use crate::table::{Record, owns, private_index};
use crate::{NodeId, Refusal, Resource, State, VmRecord, list_version};

pub use access::PORT_RANGES_MAX;
pub use apply::{FIRST_HOST, MTU, overlap, show};
pub use blixard_api::nic::{DEFAULT_NETWORK, NO_NETWORK};

owns!(NetworkRecord);

private_index! {
    /// The host numbers of services, by network.
    Reserved(BTreeMap<String, BTreeSet<u32>>);
}

/// Maximum number of networks in the cluster: as many as one plan may list.
pub const NETWORKS_MAX: usize = 1000;
/// Maximum number of networks of a project, so that no project takes the subnets of all.
pub const PROJECT_NETWORKS_MAX: usize = 32;
/// Most characters of a network's name in a plan.
const SHORT_NAME_MAX: usize = 12;

/// A network with its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    /// Name. In other projects than `default` it begins with the project: `shop/db`.
    pub name: String,
    /// Gateway and prefix of IPv4.
    pub v4: Subnet,
    /// Gateway and prefix of IPv6.
    pub v6: Subnet,
    /// Whether nics can reach, by NAT, what the node reaches.
    pub nat: bool,
    /// Largest packet in bytes.
    pub mtu: u16,
    /// Host number after the one assigned last. Numbers are assigned in order, so that each is reused as late
    /// as possible.
    pub next_host: u32,
    /// Its name in plans, if that differs.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub short_name: String,
    /// Names of other networks whose VMs may reach those of this one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub allowed: BTreeSet<String>,
    /// Further networks, whose VMs may reach only these ports. No list is empty.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub allowed_ports: BTreeMap<String, Vec<Ports>>,
    /// The names of its VMs do not resolve to their IPv6 addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ipv4_names_only: bool,
    /// The addresses for VMs that ask for none. Absent: the whole subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_range: Option<Cidr>,
    /// Further IPv4 subnets, in the order of their host numbers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_v4: Vec<Subnet>,
    /// The cluster has chosen its subnet, and adds another one when it is full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub grows: bool,
    /// Its labels.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Its annotations.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

impl Record for NetworkRecord {
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        vec![Item::Network(Arc::clone(self))]
    }
}

/// A VM's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NicRecord {
    /// Name of the network.
    pub network: String,
    /// Its number in the network: the host part of its addresses.
    pub host: u32,
    /// IPv4 address.
    pub v4: Ipv4Addr,
    /// IPv6 address.
    pub v6: Ipv6Addr,
}

impl NicRecord {
    /// The addresses, IPv4 first.
    pub fn addresses(&self) -> Vec<IpAddr> {
        vec![self.v4.into(), self.v6.into()]
    }

    /// Hardware address: locally administered and derived from the host number. So it is unique in its
    /// network, and a reused IP address keeps its hardware address, so that neighbours' caches stay valid.
    pub fn mac(&self) -> MacAddr {
        let [a, b, c, d] = self.host.to_be_bytes();
        MacAddr([0x02, 0x62, a, b, c, d])
    }
}

/// Changes networks. They have their full names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkCommand {
    /// Creates a network. Legal if its name is free and its subnets overlap with no other network. Repeating
    /// it with the same subnets returns the network.
    Create {
        /// Name.
        name: String,
        /// Gateway and prefix of IPv4. The proposer has compared them with the routes of its host.
        v4: Subnet,
        /// Gateway and prefix of IPv6.
        v6: Subnet,
        /// See [`NetworkRecord::ipv4_names_only`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        ipv4_names_only: bool,
        /// The opposite of [`NetworkRecord::nat`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        internal: bool,
        /// See [`NetworkRecord::ip_range`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ip_range: Option<Cidr>,
        /// See [`NetworkRecord::grows`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        grows: bool,
        /// See [`NetworkRecord::labels`].
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        labels: BTreeMap<String, String>,
        /// See [`NetworkRecord::annotations`].
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        annotations: BTreeMap<String, String>,
    },
    /// Gives a network a further IPv4 subnet. Repeating it returns the network.
    AddSubnet {
        /// Name.
        name: String,
        /// Gateway and prefix. The proposer has compared them with the routes of the hosts.
        subnet: Subnet,
        /// Do nothing if the network has a free address.
        if_full: bool,
    },
    /// Changes those settings of a network that are present.
    Update {
        /// Name.
        name: String,
        /// See [`NetworkRecord::ipv4_names_only`].
        ipv4_names_only: Option<bool>,
        /// The opposite of [`NetworkRecord::nat`].
        internal: Option<bool>,
    },
    /// Removes a network. Legal if it has no VMs and is not the default network of the cluster.
    Delete {
        /// Name.
        name: String,
    },
    /// Lets the VMs of another network reach those of this one, or no longer.
    Allow {
        /// Name.
        name: String,
        /// Name of the other network.
        from: String,
        /// Whether they may.
        allowed: bool,
    },
    /// Adds to the ports that the VMs of another network may reach, or removes some.
    AllowPorts {
        /// Name.
        name: String,
        /// Name of the other network.
        from: String,
        /// The ports.
        ports: Vec<Ports>,
        /// Whether they are added.
        allowed: bool,
    },
}

impl NetworkCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Create { .. } => "create_network",
            Self::AddSubnet { .. } => "add_subnet",
            Self::Update { .. } => "update_network",
            Self::Delete { .. } => "delete_network",
            Self::Allow { .. } => "allow_network",
            Self::AllowPorts { .. } => "allow_ports",
        }
    }

    /// See [`Command::may_be_repeated`](crate::Command::may_be_repeated).
    pub fn may_be_repeated(&self) -> bool {
        matches!(self, Self::Create { .. } | Self::AddSubnet { .. })
    }

    /// See [`Command::configures`](crate::Command::configures).
    pub(crate) fn configures(&self) -> Option<Resource> {
        let (Self::Create { name, .. }
        | Self::AddSubnet { name, .. }
        | Self::Update { name, .. }
        | Self::Delete { name }
        | Self::AllowPorts { name, .. }
        | Self::Allow { name, .. }) = self;
        Some(Resource::Network(name.clone()))
    }
}

/// The VM that already has the port or address that another VM asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{}", self.text())]
pub struct Owner {
    /// Name of the VM. Absent: the caller may not know it.
    pub vm: Option<String>,
    /// Its project, if that is another one.
    pub project: Option<ProjectName>,
    /// The name is that of a service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_service: bool,
}

impl Owner {
    /// The owner as a VM of `project` sees it.
    pub(crate) fn seen_from(project: &ProjectStr, vm: &VmRecord) -> Self {
        let other = (vm.project != project).then(|| vm.project.clone());
        Self { vm: Some(vm.name.clone()), project: other, is_service: false }
    }

    fn text(&self) -> String {
        let kind = if self.is_service { "service" } else { "VM" };
        match (&self.vm, &self.project) {
            (Some(vm), None) => format!("the {kind} {vm:?}"),
            (Some(vm), Some(project)) => format!("the {kind} {vm:?} of the project {project:?}"),
            (None, _) => format!("a {kind} of another project"),
        }
    }
}

/// Why a network, a port or an address is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum NetworkRefusal {
    /// The project has a network with this name.
    #[error("there is a network {0:?} already")]
    NameTaken(String),
    /// Another network has some of the addresses.
    #[error("the subnet {subnet} overlaps with {other} of the network {network:?}")]
    Overlap {
        /// The requested subnet.
        subnet: String,
        /// The subnet of the other network.
        other: String,
        /// Name of the other network.
        network: String,
    },
    /// The subnet has no room for VMs, or is not one for hosts.
    #[error("{0}")]
    Subnet(String),
    /// A guest reaches other subnets than its own only by its default route.
    #[error(
        "the VM {vm:?} would reach only one subnet of {network:?}, because its default route is in another network"
    )]
    OneSubnetOnly {
        /// Name of the VM.
        vm: String,
        /// Name of the network.
        network: String,
    },
    /// A service has the address.
    #[error("the address {0} belongs to a service")]
    AddressReserved(IpAddr),
    /// There are as many networks as possible.
    #[error("the limit of {0} networks is reached")]
    TooMany(usize),
    /// Ports cannot be limited inside a network.
    #[error("VMs of one network reach each other at all ports; put them into two networks")]
    OwnPorts,
    /// A permission for some ports would have no effect.
    #[error("the network {0:?} may reach all ports; first run `blixard network deny` without --port")]
    AllPorts(String),
    /// The permissions of a network would have too many ranges of ports.
    #[error("a network can allow {0} ranges of ports; join some of them, as in 8000-8100")]
    TooManyRanges(usize),
    /// The project `default` always has its network.
    #[error("the default network of the cluster cannot be removed")]
    IsDefault,
    /// Another VM has the port.
    #[error("the port {port} belongs to {owner}")]
    PortTaken {
        /// The port, for example `127.0.0.1:8080/tcp`.
        port: String,
        /// Who has it.
        owner: Owner,
    },
    /// The VM itself asks for the port twice.
    #[error("the port {0} is published twice")]
    PortTwice(String),
    /// All ports from which the cluster chooses are taken.
    #[error("there are not {count} free ports in a row from {} to {}", range.0, range.1)]
    NoFreePort {
        /// The number of ports.
        count: u16,
        /// The first and the last port from which the cluster chooses.
        range: (u16, u16),
    },
    /// The VMs of the project would have more ports than a project can have.
    #[error("a project can publish {limit} ports from {} to {}, and this would be more", range.0, range.1)]
    TooManyPorts {
        /// The limit.
        limit: u32,
        /// The first and the last port that it applies to.
        range: (u16, u16),
    },
    /// Another VM has the address.
    #[error("the address {address} belongs to {owner}")]
    AddressTaken {
        /// The address.
        address: IpAddr,
        /// Who has it.
        owner: Owner,
    },
    /// The address is not one for VMs of the network.
    #[error(
        "the address {address} is not one for VMs of the network {network:?}: they have {first} to {last}"
    )]
    AddressOutside {
        /// The address.
        address: IpAddr,
        /// Name of the network.
        network: String,
        /// The first address for VMs.
        first: IpAddr,
        /// The last one.
        last: IpAddr,
    },
}

impl From<NetworkRefusal> for Refusal {
    fn from(refusal: NetworkRefusal) -> Self {
        Self::Network(refusal)
    }
}

impl NetworkRefusal {
    /// The VM that has the port or the address, if that is the reason.
    pub fn owner_mut(&mut self) -> Option<&mut Owner> {
        match self {
            Self::PortTaken { owner, .. } | Self::AddressTaken { owner, .. } => Some(owner),
            _ => None,
        }
    }
}

impl NetworkRecord {
    /// Its project.
    pub fn project(&self) -> &ProjectStr {
        split_name(DEFAULT_PROJECT, &self.name).0
    }

    /// Its name in its project.
    pub fn own_name(&self) -> &str {
        split_name(DEFAULT_PROJECT, &self.name).1
    }

    /// Its name in plans, which never changes.
    pub fn plan_name(&self) -> &str {
        if self.short_name.is_empty() { &self.name } else { &self.short_name }
    }
}

/// A name for plans. The revision in it makes it unique, the rest is for operators who see it on a host.
pub(crate) fn short_name(name: &str, revision: u64) -> String {
    let (project, own) = split_name(DEFAULT_PROJECT, name);
    let (mut rest, mut code) = (revision, String::new());
    while rest > 0 || code.is_empty() {
        let digit = u32::try_from(rest % 36).ok().and_then(|digit| char::from_digit(digit, 36));
        code.insert(0, digit.unwrap_or('0'));
        rest /= 36;
    }
    let word = if own == DEFAULT_NETWORK { project.as_str() } else { own };
    let word = word.to_ascii_lowercase().replace(['_', '.'], "-");
    let word = word.trim_start_matches(|letter: char| !letter.is_ascii_lowercase());
    let room = SHORT_NAME_MAX.saturating_sub(code.len() + 1);
    let word: String = word.chars().take(room).collect();
    match word.trim_end_matches('-') {
        "" => format!("n{code}"),
        word => format!("{word}-{code}"),
    }
}

/// The port as people name it: `8080/tcp`, or `127.0.0.1:8080/tcp`.
pub(crate) fn show_port(wanted: &blixard_api::attachments::Port, first: u16, last: u16) -> String {
    let ports = port::range(first, last);
    match wanted.address {
        None => format!("{ports}/{}", wanted.protocol),
        Some(IpAddr::V4(address)) => format!("{address}:{ports}/{}", wanted.protocol),
        Some(IpAddr::V6(address)) => format!("[{address}]:{ports}/{}", wanted.protocol),
    }
}

impl State {
    /// The full name of the network that a new VM of this project gets when it asks for `name`.
    pub fn network_name(&self, project: &ProjectStr, name: &str) -> String {
        full_name(project, name)
    }

    /// Networks of a project in order of name.
    pub fn networks_of<'a>(&'a self, project: &'a ProjectStr) -> impl Iterator<Item = &'a NetworkRecord> {
        self.networks().map(AsRef::as_ref).filter(move |network| network.project() == project)
    }

    /// Whether the names in the VM's first network resolve to IPv4 addresses only.
    pub fn has_ipv4_names_only(&self, vm: &VmRecord) -> bool {
        let network = vm.nic.as_ref().and_then(|nic| self.networks.get(&nic.network));
        network.is_some_and(|network| network.ipv4_names_only)
    }

    /// Number of VMs in a network.
    pub fn vms_in(&self, network: &str) -> usize {
        self.hosts_in(network).map_or(0, std::collections::BTreeMap::len)
    }

    /// The networks that a node needs, in order of name: those of its VMs, and those whose VMs may reach
    /// them. A VM counts until its node has confirmed that nothing of it is left.
    pub fn networks_on(&self, node: NodeId) -> Vec<&NetworkRecord> {
        self.networks_for(self.vms_on(node).chain(self.incoming_vms(node)))
    }

    /// The networks that a node with these VMs needs.
    pub(crate) fn networks_for<'a>(
        &'a self,
        vms: impl Iterator<Item = &'a Arc<VmRecord>>,
    ) -> Vec<&'a NetworkRecord> {
        // `collect` would sort a list with an entry for each nic.
        let mut names = std::collections::BTreeSet::new();
        names.extend(vms.flat_map(|vm| vm.nics()).map(|nic| nic.network.as_str()));
        let own: Vec<&NetworkRecord> =
            names.iter().filter_map(|name| self.networks.get(*name)).map(AsRef::as_ref).collect();
        names.extend(own.iter().flat_map(|network| network.callers()).map(String::as_str));
        names.into_iter().filter_map(|name| self.networks.get(name)).map(AsRef::as_ref).collect()
    }

    /// Networks in order of name.
    pub fn networks(&self) -> impl Iterator<Item = &Arc<NetworkRecord>> {
        self.networks.values()
    }

    /// A network.
    pub fn network(&self, name: &str) -> Option<&Arc<NetworkRecord>> {
        self.networks.get(name)
    }

    /// The version of the networks of a project.
    pub(crate) fn networks_version(&self, project: &ProjectStr) -> u64 {
        let names = self.networks_of(project).map(|network| &network.name);
        list_version::hash(names.map(|name| (name, self.configured_at(&Resource::Network(name.clone())))))
    }
}
