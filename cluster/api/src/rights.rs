//! Roles, and the rights of API tokens.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::tolerant::{UnknownName, open_enum};
use crate::{ProjectName, ProjectStr};

/// Most projects that the rights of a token can name.
pub const PROJECTS_MAX: usize = 64;

/// What the holder of a token may do. Each role includes the rights of the roles before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(remote = "Self", rename_all = "lowercase")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Role {
    /// Read everything, including logs and the environment variables of VMs.
    Viewer,
    /// Create, change, use and remove VMs.
    User,
    /// In projects the same as [`Self::User`]. In the whole cluster everything, like [`Self::Admin`].
    #[default]
    Operator,
    /// In projects also change their policies and read their audit log. In the whole cluster everything.
    Admin,
    /// A value in the response of a later version.
    #[serde(skip)]
    Unknown(UnknownName),
}
open_enum!(Role);

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Viewer => "viewer",
            Self::User => "user",
            Self::Operator => "operator",
            Self::Admin => "admin",
            Self::Unknown(name) => name.as_str(),
        })
    }
}

/// Rights of a token: a role, and the projects in which it applies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Rights {
    /// The role.
    #[serde(default)]
    pub role: Role,
    /// The projects in which the role applies. Empty: all projects, and everything that belongs
    /// to no project.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub projects: Vec<ProjectName>,
}

impl Rights {
    /// Returns true for the rights that a token has by default, which are unlimited.
    pub fn is_all(&self) -> bool {
        *self == Self::default()
    }

    /// Returns true if these rights include `role` in `project`.
    pub fn allow_in(&self, project: &ProjectStr, role: Role) -> bool {
        self.role >= role && (self.projects.is_empty() || self.projects.iter().any(|known| known == project))
    }

    /// Returns true if these rights include `role` for everything that belongs to no project.
    pub fn allow_everywhere(&self, role: Role) -> bool {
        self.role >= role && self.projects.is_empty()
    }
}

impl fmt::Display for Rights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.projects.as_slice() {
            [] => write!(f, "{}", self.role),
            projects => write!(f, "{} in {}", self.role, projects.join(", ")),
        }
    }
}

/// Who has sent a request, and what they may do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CallerView {
    /// The name of the token or the user. Absent for a user of the node's host who has all rights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The caller's roles. Empty for a local user with all rights.
    pub rights: Vec<Rights>,
    /// The actions that roles and policies permit. A policy that names an object may decide otherwise for it.
    pub actions: Vec<String>,
}
