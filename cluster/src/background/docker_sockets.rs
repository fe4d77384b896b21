//! Connects the clients of Docker's socket in this host's guests to the gateway. One exec stream waits in
//! each such guest for its next client. So the node knows who calls, and reads nothing of what they send.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::Phase;
use blixard_api::docker_socket::Greeting;
use blixard_api::rights::Role;
use blixard_vmm_api::guest::frame::Frame;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::host::local::Seen;
use crate::operations::secrets::delivery::start;
use crate::operations::vms::streams::{Kind, read_frame};
use crate::operations::{Api, Shared};
use crate::state::VmRecord;
use crate::state::selection::{self, Selection};

/// Most clients of one VM at once. Further ones wait in the guest.
const CLIENTS_MAX: usize = 128;
/// Longest payload in both directions. Init sends no more at once.
const CHUNK: usize = 64 << 10;
/// Least time between two rounds, each of which looks at all VMs of this host that have the socket.
const LOOK_PAUSE: Duration = Duration::from_millis(10);
/// Pause after a guest has not taken a stream.
const PAUSE: Duration = Duration::from_millis(250);
/// What a client gets if no gateway listens.
const NO_GATEWAY: &str = "HTTP/1.1 503 Service Unavailable\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    the host of this VM does not serve Docker's API; there, run: systemctl start blixard-docker.socket\n";

/// Where node and gateway reach each other.
#[derive(Clone)]
pub struct Sockets {
    /// The gateway listens here.
    pub gateway: PathBuf,
    /// The node takes the tokens of VMs here.
    pub node: PathBuf,
}

/// Whether the guest of the newest start can take streams.
fn is_ready(vm: &VmRecord, seen: &Seen) -> bool {
    seen.vm(vm.id).is_some_and(|report| {
        report.guest_ready && report.phase == Phase::Running && (report.epoch.0, report.start.0) == start(vm)
    })
}

/// Serves the guests of this host until `stop`.
pub async fn run(api: Shared, sockets: Sockets, stop: CancellationToken) {
    let (mut revisions, mut reports) = (api.consensus.replica().revisions(), api.local.changes());
    let mut with_socket =
        Selection::new(api.consensus.node(), |vm| vm.config().attachments.docker_role().is_some());
    let unread = api.consensus.replica().follow(selection::concerns);
    // A task ends when its set is dropped.
    let mut served = BTreeMap::<_, JoinSet<()>>::new();
    let work = async {
        loop {
            revisions.mark_unchanged();
            reports.mark_unchanged();
            let ready: Vec<Arc<VmRecord>> = api.local.host().seen.map_or_default(|seen| {
                let state = api.consensus.replica().state();
                let vms = with_socket.update(&state, unread.take().as_ref()).into_iter();
                vms.filter(|vm| vm.inactive.is_none() && is_ready(vm, &seen)).cloned().collect()
            });
            let mut before = std::mem::take(&mut served);
            for vm in ready {
                let key = (vm.id, start(&vm));
                let begin = || JoinSet::from_iter([serve(Arc::clone(&api), sockets.clone(), vm)]);
                served.insert(key, before.remove(&key).unwrap_or_else(begin));
            }
            drop(before);
            tokio::time::sleep(LOOK_PAUSE).await;
            let changed = tokio::select! {
                changed = revisions.changed() => changed.is_ok(),
                changed = reports.changed() => changed.is_ok(),
            };
            if !changed {
                return;
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

/// Serves one start of a VM.
async fn serve(api: Shared, Sockets { gateway, node }: Sockets, vm: Arc<VmRecord>) {
    let Ok(token) = api.guard.vm_tokens.issue(vm.id, vm.start) else {
        return tracing::warn!(vm = %vm.id, "cannot serve Docker's socket without random numbers");
    };
    let read_only = vm.config().attachments.docker_role() != Some(Role::User);
    let greeting = Greeting { project: vm.project.clone(), read_only, node, token: token.secret.clone() };
    let Ok(greeting) = serde_json::to_string(&greeting).map(|json| json + "\n") else {
        return tracing::warn!("cannot serve Docker's socket: the path of the node's socket is not UTF-8");
    };
    let mut clients = JoinSet::new();
    loop {
        while clients.try_join_next().is_some() {}
        if clients.len() >= CLIENTS_MAX {
            clients.join_next().await;
        }
        match next_client(&api, &vm).await {
            Some(guest) => drop(clients.spawn(relay(guest, gateway.clone(), greeting.clone()))),
            None => tokio::time::sleep(PAUSE).await,
        }
    }
}

async fn next_client(api: &Api, vm: &VmRecord) -> Option<UnixStream> {
    let mut guest = api.descriptor(vm.id, Kind::Exec).await.ok()?;
    send(&mut guest, &Frame::Accept).await.ok()?;
    (read_frame(&mut guest, 0).await.ok()? == Frame::Accept).then_some(guest)
}

async fn send(guest: &mut (impl AsyncWrite + Unpin), frame: &Frame) -> io::Result<()> {
    guest.write_all(&frame.encode(|_| None).ok_or(io::ErrorKind::InvalidInput)?).await
}

/// Passes bytes until the guest closes the stream.
async fn relay(mut guest: UnixStream, gateway: PathBuf, greeting: String) -> io::Result<()> {
    let Ok(mut gateway) = UnixStream::connect(gateway).await else {
        // Clients drop a response that comes before their request.
        read_frame(&mut guest, CHUNK).await?;
        return send(&mut guest, &Frame::Stdin(NO_GATEWAY.into())).await;
    };
    gateway.write_all(greeting.as_bytes()).await?;
    let ((mut from_guest, mut to_guest), (mut from_gateway, mut to_gateway)) =
        (guest.split(), gateway.split());
    let requests = async {
        while let Frame::Stdout(bytes) = read_frame(&mut from_guest, CHUNK).await? {
            // The gateway may have refused an upload, and the client must still get that response.
            let _closed = if bytes.is_empty() {
                to_gateway.shutdown().await
            } else {
                to_gateway.write_all(&bytes).await
            };
        }
        Ok(())
    };
    let responses = async {
        loop {
            let mut bytes = Vec::with_capacity(CHUNK);
            let length = from_gateway.read_buf(&mut bytes).await.unwrap_or(0);
            send(&mut to_guest, &Frame::Stdin(bytes)).await?;
            if length == 0 {
                return std::future::pending().await;
            }
        }
    };
    tokio::select! {
        ended = requests => ended,
        ended = responses => ended,
    }
}
