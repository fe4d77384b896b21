//! Policies, which permit or forbid more than the roles do.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::ProjectName;

/// Longest text of a policy in bytes.
pub const TEXT_BYTES_MAX: usize = 16 << 10;
/// Most `permit` and `forbid` statements of a policy.
pub const STATEMENTS_MAX: usize = 32;
/// Most policies of the cluster, and of each project.
pub const POLICIES_MAX: usize = 32;
/// Most bytes of all policies of one project. Admins of projects are not trusted, and the time of a decision
/// grows with the size of the policies.
pub const PROJECT_BYTES_MAX: usize = 16 << 10;

/// Body of a request that stores a policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PutPolicy {
    /// Statements in the Cedar language.
    pub text: String,
}

/// A policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PolicyView {
    /// Its name.
    pub name: String,
    /// The project to which it is limited. Absent: it applies to the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub project: Option<ProjectName>,
    /// Its statements.
    pub text: String,
    /// When it was stored, in milliseconds of Unix time. Absent: it is built in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changed_at_ms: Option<u64>,
}

/// Body of a request that asks how another request would be decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TestPolicies {
    /// Name of the token that would send it.
    pub token: String,
    /// Its action, such as `vm:exec`.
    pub action: String,
    /// `PROJECT/NAME` or `PROJECT`. Empty for the cluster.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub resource: String,
    /// The address from which it would come.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub address: Option<IpAddr>,
    /// Decide as if this policy had been stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draft: Option<Draft>,
}

/// A policy that is not stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Draft {
    /// Its name. It takes the place of a stored policy with this name.
    pub name: String,
    /// Its statements.
    pub text: String,
}

/// How a request would be decided.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Verdict {
    /// Whether it would be carried out.
    pub permitted: bool,
    /// The policy that decides. Absent: none permits it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// Action, resource and reason as a sentence.
    pub message: String,
}
