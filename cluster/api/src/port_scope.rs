//! The nodes on which a published port answers.
//!
//! An absent scope has two meanings. In a request, the port keeps the scope that it has, and a new port
//! gets the default. In a stored VM or job it means `host`.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::tolerant::{UnknownName, open_enum};

/// The nodes on which a published port answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "snake_case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum PortScope {
    /// Only the node of the VM.
    Host,
    /// Every node that reaches the VM.
    Cluster,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(PortScope);

impl FromStr for PortScope {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "host" => Ok(Self::Host),
            "cluster" => Ok(Self::Cluster),
            _ => Err("use host for the node of the VM, or cluster for every node"),
        }
    }
}
