//! What a VM may do through Docker's socket, and how its connections reach the gateway.
//!
//! The node of the VM connects to the gateway once for each client in the guest. It sends a [`Greeting`] as
//! one line of JSON, and then the client's bytes. The gateway calls the node with the token of the greeting.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ProjectName;
use crate::action::Action::{self, *};
use crate::attachments::Attachments;
use crate::rights::Role;

/// The beginning of the name that a VM has as a caller: `vm:PROJECT/NAME`. No token or user has a colon.
pub const CALLER_PREFIX: &str = "vm:";
/// The socket at which the gateway listens, relative to the folder of the agent's socket.
pub const GATEWAY_SOCKET: &str = "vms/gateway.sock";

/// All that a VM can be permitted, besides the group `public`. Shares, backups and jobs are not among it.
const ACTIONS: &[Action] = &[
    VmList,
    VmRead,
    VmLogs,
    VolumeList,
    VolumeRead,
    NetworkList,
    NetworkRead,
    ServiceList,
    ServiceRead,
    ProjectImageRead,
    ProjectImageSave,
    VmDockerSocket,
    VmCreate,
    VmUpdate,
    VmDelete,
    VmStart,
    VmStop,
    VmRestart,
    VmExec,
    VmConsole,
    VolumeCreate,
    VolumeUpdate,
    VolumeDelete,
    NetworkCreate,
    NetworkDelete,
    ProjectImageImport,
    ProjectImagePull,
    ProjectImageTag,
    ProjectImagePrune,
    ProjectImageDelete,
];

/// The actions that Docker's socket gives a VM with this role in its project.
pub fn actions(role: Role) -> impl Iterator<Item = Action> {
    let is_given = move |action: &Action| role > Role::Viewer || action.group() == crate::action::Group::Read;
    ACTIONS.iter().copied().filter(is_given)
}

impl Attachments {
    /// The role that the VM has in its project, if it has Docker's socket.
    pub fn docker_role(&self) -> Option<Role> {
        self.docker_sockets.iter().map(|it| if it.read_only { Role::Viewer } else { Role::User }).min()
    }
}

/// Says for whom the gateway serves a connection.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Greeting {
    /// The project of the VM.
    pub project: ProjectName,
    /// Its socket is read-only.
    pub read_only: bool,
    /// The socket of the node that takes the token.
    pub node: PathBuf,
    /// The secret with which the gateway calls the node for this VM. The guest never sees it.
    pub token: String,
}

impl fmt::Debug for Greeting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Greeting").field("project", &self.project).finish_non_exhaustive()
    }
}
