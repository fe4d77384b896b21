//! What a VM is connected to: ports, names and volumes, and how much traffic it may have there.

mod nics;
mod scopes;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::str::FromStr;

pub use blixard_vmm_api::guest::stack::{AnonymousOptions, DiskCopy, DockerSocket, Tmpfs};
use serde::{Deserialize, Serialize};

use crate::limits::Limits;
use crate::nic::{MacAddr, Nic};
use crate::outbound::Rule;
use crate::port_scope::PortScope;
use crate::secret::SecretUse;
use crate::share::ShareMount;
use crate::tolerant::{UnknownName, open_enum};

/// Ports, names, volumes and limits of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Attachments {
    /// Ports of the host that lead to the VM.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// Publish each port that the image exposes, on a free port of the host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub publish_exposed: bool,
    /// The scope that those ports get. Absent in a request: as before, or `cluster` if they are new.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exposed_scope: Option<PortScope>,
    /// Volumes and where the guest sees them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
    /// Folders in the guest's memory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<Tmpfs>,
    /// Copies of a client's folders and files on the VM's disk.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub copies: Vec<DiskCopy>,
    /// Absolute paths of anonymous volumes: folders on the VM's disk that start with the image's content.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub anonymous: Vec<String>,
    /// The options of anonymous volumes, by their paths.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub anonymous_options: BTreeMap<String, AnonymousOptions>,
    /// Sockets in the guest at which Docker's API answers, for the VM's project. They need the action
    /// `vm:docker-socket`, and all actions that they give. Either all are read-only or none is.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub docker_sockets: Vec<DockerSocket>,
    /// Size of `/dev/shm`. Absent: half of the VM's memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shm_bytes: Option<u64>,
    /// The workload can write only to its mounts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub read_only_root: bool,
    /// The IPv4 address that the VM gets in its first network. Absent: a free one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<IpAddr>,
    /// Host name of the guest. Absent: the name of the VM.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Further names by which other VMs of its first network find it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The hardware address in its first network. Absent: the cluster chooses it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub mac: Option<MacAddr>,
    /// Its nics in further networks, at most 7.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub more_nics: Vec<Nic>,
    /// Names that only this VM resolves. Each stands for the name or alias of other VMs.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, String>,
    /// Domain of the guest's host name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domainname: Option<String>,
    /// Search domains of the guest; `.` stands for none. Empty: those of the host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns_search: Vec<String>,
    /// Options of the guest's resolver, such as `ndots:2`. Empty: those of the host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dns_options: Vec<String>,
    /// Name servers of the guest, at most 3. Empty: those of the host, and the names of other VMs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub dns: Vec<IpAddr>,
    /// Names in the guest's `/etc/hosts`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, String>))]
    pub hosts: BTreeMap<String, HostAddress>,
    /// Further addresses of the names in `hosts`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, Vec<String>>))]
    pub more_hosts: BTreeMap<String, Vec<HostAddress>>,
    /// Where it may connect, apart from other VMs: at most 256 rules, such as `10.0.0.0/8` or
    /// `*.example.com:443`. Empty: nowhere. The rules of its project apply too.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<String>>))]
    pub outbound: Option<Vec<Rule>>,
    /// It opens no connections to other VMs and to services, except at published ports, and does not resolve
    /// their names. Others can still connect to it. Hosts, the LAN and private ranges need an outbound rule.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
    /// Limits for its disk and network traffic.
    #[serde(skip_serializing_if = "Limits::is_empty")]
    pub limits: Limits,
    /// The VM sleeps after so many milliseconds without network traffic, `exec` or console: its memory goes
    /// to the host's disk. A packet or a request for the guest wakes it. Absent: it never sleeps.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1000))]
    pub idle_suspend_ms: Option<u64>,
    /// Folders of the host, and where the guest sees them. The VM stays on that host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shares: Vec<ShareMount>,
    /// Secrets of the project that the workload gets. Responses have them beside the attachments.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<SecretUse>,
}

impl Attachments {
    /// Whether nothing is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Adds a line to the guest's `/etc/hosts`.
    pub fn add_host(&mut self, name: String, address: HostAddress) {
        if *self.hosts.entry(name.clone()).or_insert(address) != address {
            self.more_hosts.entry(name).or_default().push(address);
        }
    }

    /// Whether it has volumes or shares, whose data is only on its node.
    pub fn has_local_data(&self) -> bool {
        !self.mounts.is_empty() || !self.shares.is_empty()
    }

    /// The attachments for a response, which lists the secrets beside them.
    #[must_use]
    pub fn without_secrets(&self) -> Self {
        Self { secrets: Vec::new(), ..self.clone() }
    }

    /// The attachments of a response together with its secrets, as a request has them.
    #[must_use]
    pub fn with_secrets(&self, secrets: &[SecretUse]) -> Self {
        Self { secrets: secrets.to_vec(), ..self.clone() }
    }
}

/// The address of a name in the guest's `/etc/hosts`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum HostAddress {
    /// This one.
    Address(IpAddr),
    /// That of the host in the VM's network: `host-gateway`, as in Docker.
    Gateway,
}

/// What [`HostAddress::Gateway`] is written as.
const GATEWAY: &str = "host-gateway";

impl FromStr for HostAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == GATEWAY {
            return Ok(Self::Gateway);
        }
        // Addresses with a port often have brackets.
        let bare = text.strip_circumfix('[', ']').unwrap_or(text);
        let wrong = |_| format!("{text:?} is neither an IP address nor {GATEWAY}");
        bare.parse().map(Self::Address).map_err(wrong)
    }
}

impl TryFrom<String> for HostAddress {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<HostAddress> for String {
    fn from(address: HostAddress) -> Self {
        match address {
            HostAddress::Address(address) => address.to_string(),
            HostAddress::Gateway => GATEWAY.into(),
        }
    }
}

/// A range of ports of the host that lead to ports of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Port {
    /// Address of the host. `0.0.0.0` and `::` stand for all of their family. Absent: all addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<IpAddr>,
    /// First port of the host. 0: the cluster chooses free ones.
    #[serde(default)]
    pub host: u16,
    /// Number of ports, from `host` on, of which the cluster chooses a free one for a single port of the VM.
    /// 0: there is no choice.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub choice: u16,
    /// First port of the VM.
    pub vm: u16,
    /// Number of ports.
    #[serde(default = "one", skip_serializing_if = "is_one")]
    #[cfg_attr(feature = "openapi", schema(default = one))]
    pub count: u16,
    /// Protocol.
    #[serde(default)]
    pub protocol: Protocol,
    /// The nodes on which it answers. Absent in a request: as before, or `cluster` for a new port
    /// unless it has a loopback address. Absent in a response: `host`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scope: Option<PortScope>,
}

fn one() -> u16 {
    1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_one(count: &u16) -> bool {
    *count == 1
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(count: &u16) -> bool {
    *count == 0
}

/// Protocol of a published port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Protocol {
    /// TCP.
    #[default]
    Tcp,
    /// UDP.
    Udp,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Protocol);

impl std::fmt::Display for Protocol {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Unknown(name) => name.as_str(),
        })
    }
}

/// A volume that the guest mounts. A VM can mount one volume at several paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Mount {
    /// Name of the volume. It is created if it does not exist.
    pub volume: String,
    /// Absolute path in the guest.
    pub path: String,
    /// The guest cannot write to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub read_only: bool,
    /// Size in MiB of a volume that is created. Absent: that of the VM's disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_mib: Option<u64>,
    /// Storage of a volume that is created, or `local`. Absent: that of the VM's disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<String>,
    /// Relative path of the folder or file in the volume that is mounted. Absent: the whole volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subpath: Option<String>,
    /// A missing subpath becomes a folder. Otherwise the start fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub create_subpath: bool,
    /// An empty volume does not get what the image has at the path.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_copy: bool,
    /// Identifies files of a client. The workload waits until they are delivered to the subpath.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<String>,
    /// Absolute path in the guest. The volume or its subpath is filled once with what the VM has there,
    /// before the guest is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fill_from: Option<String>,
}
