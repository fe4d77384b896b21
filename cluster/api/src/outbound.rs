//! Outbound rules of projects. Those of a VM are among its attachments.

pub use blixard_vmm_api::outbound::{
    ADDRESSES_MAX, Admission, Outbound, Ports, RULES_MAX, Range, Rule, Target,
};
use serde::{Deserialize, Serialize};

/// Where the name server posts an [`Admission`], on its own socket.
pub const ADMIT_PATH: &str = "/names/admit";

/// Where the VMs of a project may connect, apart from other VMs. Their own rules can only narrow this.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProjectOutbound {
    /// At most 256 rules, such as `10.0.0.0/8` or `*.example.com:443`. Empty: nowhere. Absent: anywhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<String>>))]
    pub rules: Option<Vec<Rule>>,
}

/// The outbound rules of a fork, instead of those of its parent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ForkOutbound {
    /// The rules, as in the attachments of a VM. Empty: nowhere. Absent: anywhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<String>>))]
    pub rules: Option<Vec<Rule>>,
}
