//! Each node decides when its VMs have left their services or shared names, and when those without a health
//! check join them. After a restart of the node, the waits begin again.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::attachments::Protocol;
use blixard_netd_api::NicId;
use tokio::net::TcpSocket;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::tasks::{Pace, keep_running};
use super::{LOOK_AGAIN, LOOK_PAUSE, propose};
use crate::operations::Shared;
use crate::operations::options::Condition;
use crate::state::{Command, State, VmChange, VmRecord};

/// Time after which a VM joins if no port is known on which it will listen.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Time after which a VM joins although it does not listen. It may serve other ports.
const WARM_TIME_MAX: Duration = Duration::from_secs(60);
/// Pause between two attempts to connect, and the time that each may take.
const PROBE_TIME: Duration = Duration::from_millis(250);
/// Longest wait for the routing of all hosts. It covers the restart of a node.
const ROUTED_TIME_MAX: Duration = Duration::from_secs(7);
/// Most ports of a VM that are tried.
const PORTS_MAX: usize = 8;

/// A VM with its placement and start, and the revision of its withdrawal.
type Work = (VmId, u64, u64, Option<u64>);

fn work_of(vm: &VmRecord) -> Work {
    (vm.id, vm.epoch, vm.start, vm.upkeep.withdrawal.map(|withdrawal| withdrawal.since))
}

/// Does this work until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let routed = Arc::new(Mutex::new(0));
    let wanted = |_: &_| {
        let state = api.consensus.replica().state();
        state.changing_backends(api.consensus.node()).map(|vm| (work_of(vm), Arc::clone(vm))).collect()
    };
    let start = |_: &_, vm| complete(Arc::clone(&api), vm, Arc::clone(&routed));
    keep_running(&api.consensus, Pace { pause: LOOK_PAUSE, again: None }, wanted, start, &stop).await;
}

/// Waits, and then proposes the change until the task is aborted.
async fn complete(api: Shared, vm: Arc<VmRecord>, routed: Arc<Mutex<u64>>) {
    let change = if let Some(withdrawal) = vm.upkeep.withdrawal {
        until_routed(&api, withdrawal.since, &routed).await;
        sleep(Duration::from_millis(withdrawal.drain_ms)).await;
        VmChange::Withdrawn { since: withdrawal.since }
    } else {
        // The workload begins only when its guest has its secrets.
        while api.wait_for(vm.id, &[Condition::Ready], WARM_TIME_MAX).await.is_err() {
            sleep(LOOK_AGAIN).await;
        }
        timeout(WARM_TIME_MAX, warm_up(&api, &vm)).await.ok();
        VmChange::Warm { start: vm.start }
    };
    loop {
        propose(&api.consensus, vec![Command::Vm { id: vm.id, epoch: vm.epoch, change: change.clone() }])
            .await;
        sleep(LOOK_AGAIN).await;
    }
}

/// Waits until all hosts have the routing of a revision. VMs that stop together share one question: `routed`
/// is the revision of the last one.
async fn until_routed(api: &Shared, revision: u64, routed: &Mutex<u64>) {
    let mut routed = routed.lock().await;
    if *routed < revision {
        let newest = api.consensus.replica().state().revision();
        // A host that does not answer must not keep VMs from stopping.
        let mut late = String::new();
        let asked = async {
            loop {
                late = api.until_routed(newest).await.join(", ");
                if late.is_empty() {
                    break;
                }
                sleep(LOOK_AGAIN).await;
            }
        };
        timeout(ROUTED_TIME_MAX, asked).await.ok();
        if !late.is_empty() {
            tracing::warn!(nodes = late, "nodes may still send connections to VMs that are about to stop");
        }
        *routed = newest;
    }
}

/// Waits until a VM accepts a connection on a port that it or its services publish.
async fn warm_up(api: &Shared, vm: &VmRecord) {
    loop {
        let targets = targets(&api.consensus.replica().state(), vm);
        let sockets: Vec<_> = targets
            .into_iter()
            .take(PORTS_MAX)
            .filter_map(|(nic, to)| Some((socket_on(&NicId::new(vm.id, nic))?, to)))
            .collect();
        if sockets.is_empty() {
            return sleep(SETTLE_TIME).await;
        }
        for (socket, target) in sockets {
            if let Ok(Ok(_)) = timeout(PROBE_TIME, socket.connect(target)).await {
                return;
            }
        }
        sleep(PROBE_TIME).await;
    }
}

/// Where the published TCP ports of its services lead in a VM, each with the number of the nic. A replica
/// without a service has its own ports.
fn targets(state: &State, vm: &VmRecord) -> BTreeSet<(u8, SocketAddr)> {
    let mut targets = BTreeSet::new();
    for service in state.services_of(vm) {
        for (index, nic) in (0..=u8::MAX).zip(vm.nics()).filter(|(_, nic)| nic.network == service.nic.network)
        {
            let ports = service.spec.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
            targets.extend(ports.map(|port| (index, SocketAddr::from((nic.v4, port.vm)))));
        }
    }
    if let Some(nic) = vm.nic.as_ref().filter(|_| vm.upkeep.shares_name && targets.is_empty()) {
        let ports = vm.attachments.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
        targets.extend(ports.map(|port| (0, SocketAddr::from((nic.v4, port.vm)))));
    }
    targets
}

/// A socket that reaches nothing but the guest behind this nic.
fn socket_on(nic: &NicId) -> Option<TcpSocket> {
    let socket = TcpSocket::new_v4().ok()?;
    socket.bind_device(Some(nic.interface().as_bytes())).ok()?;
    Some(socket)
}
