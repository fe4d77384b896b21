//! What all requests of one caller share.

use std::path::PathBuf;
use std::sync::Arc;

use blixard_api::client::Client;
use blixard_api::{ProjectName, ProjectStr, VmId};
use blixard_cli_base::output::{Format, Output};
use blixard_cli_base::remote::context::Context;
use tokio::sync::broadcast;

use crate::forwards::Forwards;
use crate::limits::Limits;
use crate::memory::Memory;
use crate::readers::Readers;

/// The state of handlers.
pub type Shared = axum::extract::State<Arc<Gateway>>;

/// Whom a gateway serves.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The node, with the caller's rights.
    pub client: Client,
    /// The only project that the caller sees.
    pub project: ProjectName,
    /// Where the caller is.
    pub caller: Caller,
    /// New volumes can have several writers.
    pub shared_volumes: bool,
}

/// Where the clients of a gateway run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// On this computer, as the user of this process. Binds name its files.
    User {
        /// The path of the gateway's socket.
        socket: PathBuf,
    },
    /// In a VM. The gateway reads no files, variables or credentials of its host for them.
    Guest {
        /// The socket is mounted with `:ro`.
        read_only: bool,
    },
}

pub struct Gateway {
    /// Client and project, in the form that the code of the command line takes.
    pub context: Context,
    pub caller: Caller,
    pub shared_volumes: bool,
    pub limits: Limits,
    pub memory: Memory,
    pub readers: Readers,
    pub forwards: Forwards,
    /// Tells of each VM that this gateway has started.
    pub starts: broadcast::Sender<VmId>,
}

impl Gateway {
    pub fn new(settings: Settings) -> Self {
        let Settings { client, project, caller, shared_volumes } = settings;
        let output = Output { format: Format::Notes, quiet: true };
        let limits = match caller {
            Caller::User { .. } => Limits::default(),
            Caller::Guest { read_only } => Limits::of_guest(&project, read_only),
        };
        Self {
            context: Context { client, project, output },
            caller,
            shared_volumes,
            limits,
            memory: Memory::default(),
            readers: Readers::default(),
            forwards: Forwards::default(),
            starts: broadcast::Sender::new(64),
        }
    }

    pub fn client(&self) -> &Client {
        &self.context.client
    }

    pub fn project(&self) -> &ProjectStr {
        &self.context.project
    }

    /// Whether files, variables and credentials of this computer are closed to the caller.
    pub fn is_for_guest(&self) -> bool {
        matches!(self.caller, Caller::Guest { .. })
    }
}
