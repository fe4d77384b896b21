//! Address pools, and the addresses of the LAN that VMs and services get from them.
//!
//! * `range`: ranges of addresses
//! * `apply`: what administrators and users change
//! * `holder`: which host may have an address, and why it is never two
//! * `steps`: what the leader and the holders propose
//! * `view`: what users see

mod apply;
mod holder;
mod range;
mod steps;
#[cfg(test)]
pub(crate) mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use blixard_api::ProjectName;
use serde::{Deserialize, Serialize};

pub(crate) use self::holder::Held;
pub use self::holder::{HolderChange, HolderRecord};
pub use self::range::AddressRange;
pub use self::steps::{Delay, Step};
use crate::changes::Item;
use crate::table::{KeyPart, Record, owns, private_index};
use crate::{NodeId, Refusal, Resource, State};

owns!(AddressPoolRecord, AddressRecord);

private_index! {
    /// The addresses of pools by project, target, and whether they are IPv6.
    Targets(BTreeMap<(ProjectName, Target, bool), IpAddr>);
}

impl KeyPart for IpAddr {}

/// An address pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressPoolRecord {
    /// Name.
    pub name: String,
    /// Its addresses.
    pub ranges: Vec<AddressRange>,
    /// The projects that may use it. Empty: all.
    pub projects: BTreeSet<ProjectName>,
}

impl Record for AddressPoolRecord {
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }
}

/// An address that a project has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRecord {
    /// The address.
    pub address: IpAddr,
    /// Name of its pool.
    pub pool: String,
    /// The project.
    pub project: ProjectName,
    /// Where it leads.
    pub target: Target,
    /// The revision at which it got its target.
    revision: u64,
    /// The nodes that could not take it since it last worked.
    failed_on: BTreeSet<NodeId>,
}

impl AddressRecord {
    fn index_key(&self) -> (ProjectName, Target, bool) {
        (self.project.clone(), self.target.clone(), self.address.is_ipv6())
    }
}

impl Record for AddressRecord {
    type Key = IpAddr;

    fn key(&self) -> IpAddr {
        self.address
    }

    fn items(self: &Arc<Self>, _: &State) -> Vec<Item> {
        Vec::new()
    }

    fn index(self: &Arc<Self>, state: &mut State) {
        state.address_targets.0.insert(self.index_key(), self.address);
    }
}

/// Where an address leads. It is a name, so the address outlives the replacement of a VM.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// A VM.
    Vm(String),
    /// A service.
    Service(String),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vm(name) => write!(f, "the VM {name:?}"),
            Self::Service(name) => write!(f, "the service {name:?}"),
        }
    }
}

/// The request for an address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The project.
    pub project: ProjectName,
    /// Where the address leads.
    pub target: Target,
    /// The address. Absent: a free one.
    pub address: Option<IpAddr>,
    /// The pool. Absent: any that the project may use.
    pub pool: Option<String>,
    /// A free address is one of IPv6.
    pub ipv6: bool,
    /// The target in the same project that may lose the address.
    pub from: Option<Target>,
}

/// Changes pools, addresses and their holders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AddressCommand {
    /// Creates or replaces a pool. Legal if it overlaps with nothing, and no project loses an address.
    PutPool(AddressPoolRecord),
    /// Removes the pool with this name. Legal if its addresses are free.
    DeletePool(String),
    /// Gives an address. Repeating it returns the same one.
    Add(Claim),
    /// Returns an address of a project to its pool.
    Release(ProjectName, IpAddr),
    /// Lets a node hold an address. It has no effect while the address has a holder.
    Grant(IpAddr, NodeId),
    /// Changes the holder of an address, if it is still the one that was granted at this revision.
    Holder(IpAddr, u64, HolderChange),
}

impl AddressCommand {
    /// Name of the variant, for logs and metrics.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::PutPool(_) => "put_address_pool",
            Self::DeletePool(_) => "delete_address_pool",
            Self::Add(_) => "add_address",
            Self::Release(..) => "release_address",
            Self::Grant(..) | Self::Holder(..) => "hold_address",
        }
    }

    /// See [`Command::configures`](crate::Command::configures).
    pub(crate) fn configures(&self) -> Option<Resource> {
        match self {
            Self::PutPool(AddressPoolRecord { name, .. }) | Self::DeletePool(name) => {
                Some(Resource::AddressPool(name.clone()))
            }
            _ => None,
        }
    }
}

impl From<AddressCommand> for crate::Command {
    fn from(command: AddressCommand) -> Self {
        Self::Address(Box::new(command))
    }
}

/// Why a pool or an address is refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AddressRefusal {
    /// The pool does not exist, or the project may not use it.
    #[error("there is no address pool {0:?}")]
    NoPool(String),
    /// No possible pool has addresses of this IP version.
    #[error("there is no pool of IPv{0} addresses for this request")]
    NoFamily(u8),
    /// The project does not have the address.
    #[error("the project does not have the address {0}")]
    NoAddress(IpAddr),
    /// The addresses, and what else has some of them.
    #[error("{0} overlaps with {1}")]
    Overlap(AddressRange, String),
    /// An address that the pool would lose, and its project.
    #[error("the project {1:?} has the address {0} of this pool")]
    InUse(IpAddr, ProjectName),
    /// The address is in none of the possible pools.
    #[error("the address {0} is outside the pools for this request")]
    Outside(IpAddr),
    /// The address, and who has it.
    #[error("the address {0} belongs to {1}")]
    Taken(IpAddr, String),
    /// Outbound connections can use only one address of a family.
    #[error("{0} has the address {1} already")]
    HasOne(Target, IpAddr),
    /// The names of the pools that were searched.
    #[error("no address is free in the pool {0}")]
    Exhausted(String),
    /// An address would connect it with the outside.
    #[error("{0} is in no network that reaches the outside")]
    Internal(Target),
    /// The limit, with what it counts.
    #[error("the limit of {0} is reached")]
    TooMany(String),
}

impl From<AddressRefusal> for Refusal {
    fn from(refusal: AddressRefusal) -> Self {
        Self::Address(refusal)
    }
}
