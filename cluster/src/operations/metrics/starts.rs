//! Which starts of VMs belong to the traces of requests. `background/starts.rs` records their spans.

use std::time::Instant;

use blixard_api::VmId;
use tokio::sync::{Mutex, mpsc};

use crate::state::{NodeId, VmRecord};
use crate::telemetry::trace::TraceContext;

/// The commands that begin a start.
const COMMANDS: [&str; 6] = ["create_vm", "fork_vm", "start_vm", "restart_vm", "rescue_vm", "restore_vm"];
/// Most traced starts that are under way. Further ones get no spans.
pub(crate) const TRACED_MAX: usize = 1024;

/// A start that belongs to a trace.
#[derive(Debug)]
pub(crate) struct Traced {
    pub(crate) vm: VmId,
    pub(crate) start: u64,
    pub(crate) node: NodeId,
    pub(crate) parent: TraceContext,
    pub(crate) since: Instant,
}

/// Passes traced starts from requests to the task that follows them.
#[derive(Debug)]
pub(crate) struct TracedStarts {
    sender: mpsc::Sender<Traced>,
    pub(crate) receiver: Mutex<mpsc::Receiver<Traced>>,
}

impl Default for TracedStarts {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(TRACED_MAX);
        Self { sender, receiver: Mutex::new(receiver) }
    }
}

impl TracedStarts {
    /// Adds the start that a command of this kind has begun, if any, to the trace of the running request.
    pub fn after(&self, kind: &str, vm: &VmRecord) {
        if vm.observed.start < vm.start && COMMANDS.contains(&kind) {
            self.add(vm.id, vm.start, vm.node);
        }
    }

    pub(crate) fn add(&self, vm: VmId, start: u64, node: NodeId) {
        if let Some(parent) = TraceContext::current().filter(TraceContext::is_recorded) {
            self.sender.try_send(Traced { vm, start, node, parent, since: Instant::now() }).ok();
        }
    }
}
