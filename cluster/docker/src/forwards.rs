//! On a computer that is no node, the published TCP ports of running containers also answer at loopback.
//! Clients of a Unix socket look for them there.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_api::attachments::{Port, Protocol};
use blixard_api::client::{ClientError, DEFAULT_HOST};
use blixard_api::vm::VmView;
use blixard_api::{VmId, endpoint};
use blixard_cli_base::remote::context::Context;
use blixard_cli_base::remote::forward::{Address, listen, serve};
use blixard_cli_base::remote::shares::agent_socket;
use blixard_workflow::error::{Error as WorkError, unless};
use blixard_workflow::exit::ended;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use crate::error::{Error, Result};

/// Pause before the next look at a VM that will start again, or whose node does not answer.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Forwards {
    is_on: AtomicBool,
    all: Mutex<BTreeMap<VmId, Forward>>,
}

struct Forward {
    ports: Vec<Port>,
    task: JoinHandle<()>,
}

/// Whether both have a port of the host in common.
pub fn overlap(one: &Port, other: &Port) -> bool {
    let is_named = |port: &Port| port.address.filter(|address| !address.is_unspecified());
    let meet = is_named(one).zip(is_named(other)).is_none_or(|(one, other)| one == other);
    meet && one.protocol == other.protocol
        && one.host <= other.last_choice()
        && other.host <= one.last_choice()
}

impl Forwards {
    /// A node has the ports already, and refuses to publish one at which a program of its host listens.
    pub async fn enable_unless_on_node(&self, context: &Context) -> Result<(), ClientError> {
        let asked = unless(403, context.client.call(endpoint::ListShares.at([&context.project])).await)?;
        let own = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        // A container on a node has its boot id, but neither its folder nor its ports.
        let has_folder = Path::new(DEFAULT_HOST.trim_prefix("unix://")).parent().is_some_and(Path::exists);
        let is_node = has_folder && asked.is_some_and(|node| node.boot_id == own.trim());
        self.is_on.store(!is_node && agent_socket(context).is_none(), Ordering::Relaxed);
        Ok(())
    }

    /// Listens at the ports of a VM, until it has ended.
    pub async fn open(&self, context: &Context, vm: &VmView) -> Result<()> {
        if !self.is_on.load(Ordering::Relaxed) {
            return Ok(());
        }
        let ports =
            Vec::from_iter(vm.attachments.ports.iter().filter(|it| it.protocol == Protocol::Tcp).cloned());
        let mut all = self.all.lock().await;
        // The cluster has given the ports to this VM, so their last owner has stopped.
        let is_stale = |id: &VmId, old: &mut Forward| {
            let meets = |port| old.ports.iter().any(|its| overlap(its, port));
            *id == vm.id || old.task.is_finished() || ports.iter().any(meets)
        };
        for (_, old) in Vec::from_iter(all.extract_if(.., is_stale)) {
            old.end().await;
        }
        let mut places = BTreeMap::<(u16, Option<IpAddr>), u16>::new();
        for port in &ports {
            let address = port.address.filter(|it| it.is_loopback() && it.is_ipv4() && !is_localhost(*it));
            let pairs = (port.host..=port.last_host()).zip(port.vm..=port.last_vm());
            places.extend(pairs.map(|(host, vm)| ((host, address), vm)));
        }
        let mut listeners = Vec::new();
        for ((host, address), target) in places {
            let bound = listen(&[address.map_or(Address::Localhost, Address::Ip)], host).await;
            let taken = |error| Error::internal(blixard_util::errors::chain(&error));
            listeners.extend(bound.map_err(taken)?.into_iter().map(|(_, listener)| (listener, target)));
        }
        let (context, key, start) = (context.clone(), vm.id.to_string(), vm.start + u64::from(ended(vm)));
        let work = async move {
            tokio::select! {
                _ = serve(&context, &key, listeners) => {}
                () = until_ended(&context, &key, start) => {}
            }
        };
        if !ports.is_empty() {
            all.insert(vm.id, Forward { ports, task: tokio::spawn(work) });
        }
        Ok(())
    }

    /// Returns when the ports of a VM are free.
    pub async fn close(&self, vm: VmId) {
        if let Some(old) = self.all.lock().await.remove(&vm) {
            old.end().await;
        }
    }
}

impl Forward {
    async fn end(self) {
        self.task.abort();
        self.task.await.ok();
    }
}

fn is_localhost(address: IpAddr) -> bool {
    address == IpAddr::from([127, 0, 0, 1])
}

/// The ports are opened before this start.
async fn until_ended(context: &Context, vm: &str, start: u64) {
    loop {
        tokio::time::sleep(PAUSE).await;
        match context.vm(vm).wait(&["stopped", "failed"], None).await {
            Ok(view) if view.start >= start && !view.restarting => return,
            Err(WorkError::Client(error)) if !error.retryable() => return,
            _ => {}
        }
    }
}
