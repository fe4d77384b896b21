//! Gives the guests of this host their secrets, over exec streams: agent and VMM pass the bytes on and store
//! nothing.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::Phase;
use blixard_api::secret::{SECRETS_MAX, SecretUse};
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::guest::secret::Secret;
use blixard_vmm_api::signal;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::host::local::Seen;
use crate::operations::secrets::delivery::{PAUSE, Version, Wanted, start};
use crate::operations::vms::streams::{Kind, read_frame};
use crate::operations::{Api, Shared};
use crate::state::selection::{self, Selection};
use crate::state::{State, VmRecord};

/// Guests that get their secrets at once.
const AT_ONCE: usize = 16;
/// Longest time for a guest to take its secrets.
const ANSWER_MAX: Duration = Duration::from_secs(20);
/// Least time between two rounds, each of which looks at all VMs of this host that have secrets.
const LOOK_PAUSE: Duration = Duration::from_millis(10);
/// Time between two rounds while guests of the last one still wait for their turn.
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// Longest frame of a guest's reply, in bytes.
const REPLY_BYTES_MAX: usize = 1024;

/// What those of these guests should have that are ready in their newest start.
fn wanted(state: &State, vms: Vec<&Arc<VmRecord>>, seen: &Seen) -> Vec<Wanted> {
    let of_vm = |vm: &Arc<VmRecord>| {
        let report = seen.vm(vm.id)?;
        let is_ready = report.guest_ready && report.phase == Phase::Running;
        if !is_ready
            || (report.epoch.0, report.start.0) != start(vm)
            || state.withheld_secrets(vm).next().is_some()
        {
            return None;
        }
        let find =
            |used: &SecretUse| Some((used.clone(), Arc::clone(state.secret(&vm.project, &used.name)?)));
        let secrets: Vec<_> = vm.secrets().iter().take(SECRETS_MAX).map(find).collect::<Option<_>>()?;
        let values = secrets.iter().map(|(_, secret)| secret.revision).collect();
        Some(Wanted { vm: vm.id, version: Version { start: start(vm), values }, secrets })
    };
    vms.into_iter().filter_map(of_vm).collect()
}

/// Keeps the secrets of this host's guests up to date until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let api = &*api;
    api.secrets.sent.begin(api.consensus.clock().now_ms());
    let (mut revisions, mut reports) = (api.consensus.replica().revisions(), api.local.changes());
    let mut with_secrets = Selection::new(api.consensus.node(), |vm| !vm.secrets().is_empty());
    let unread = api.consensus.replica().follow(selection::concerns);
    let work = async {
        let (mut under_way, mut busy) = (FuturesUnordered::new(), Vec::new());
        let (mut due, mut looked) = (VecDeque::new(), Instant::now());
        loop {
            if due.is_empty() || looked.elapsed() >= LOOK_AGAIN {
                revisions.mark_unchanged();
                reports.mark_unchanged();
                api.secrets.sent.forget_others(&api.consensus.replica().state(), api.consensus.node());
                let all = api.local.host().seen.map_or_default(|seen| {
                    let state = api.consensus.replica().state();
                    wanted(&state, with_secrets.update(&state, unread.take().as_ref()), &seen)
                });
                due = api.secrets.due(all).into_iter().filter(|wanted| !busy.contains(&wanted.vm)).collect();
                looked = Instant::now();
            }
            // Guests that do not reply must leave places for those that start.
            let most =
                |wanted: &Wanted| if api.secrets.has_failed(wanted.vm) { AT_ONCE / 2 } else { AT_ONCE };
            while let Some(wanted) = due.pop_front_if(|wanted| busy.len() < most(wanted)) {
                busy.push(wanted.vm);
                under_way.push(async move { (deliver(api, &wanted).await, wanted) });
            }
            let retries = api.secrets.has_failures();
            let change = async {
                tokio::time::sleep(LOOK_PAUSE).await;
                tokio::select! {
                    changed = revisions.changed() => changed.is_ok(),
                    changed = reports.changed() => changed.is_ok(),
                    () = tokio::time::sleep(PAUSE.0), if retries => true,
                }
            };
            tokio::select! {
                Some((result, wanted)) = under_way.next() => {
                    busy.retain(|vm| *vm != wanted.vm);
                    api.secrets.note(wanted, result);
                }
                continues = change => if continues { due.clear() } else { return },
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

/// Sends a guest all its secrets. Returns the indexes of the variables of which the workload has older
/// values, or why the attempt failed.
async fn deliver(api: &Api, wanted: &Wanted) -> Result<Vec<u8>, String> {
    let mut request = Vec::new();
    for (index, (used, record)) in wanted.secrets.iter().enumerate() {
        let value = api.open_for_guest(wanted.vm, record).await?;
        let secret = Secret {
            name: used.target().to_owned(),
            is_variable: used.env.is_some(),
            signal: used.signal.as_deref().and_then(signal::number),
            is_last: index + 1 == wanted.secrets.len(),
            value,
        };
        request.extend(Frame::Secret(secret).encode(|_| None).ok_or("a secret is too long")?);
    }
    let stream = api.descriptor(wanted.vm, Kind::Exec).await.map_err(|failure| failure.body.message)?;
    // The stream may lead to a later start, which has other secrets. The state knows of it before the agent.
    let now = api.consensus.replica().state().vm(wanted.vm).map(|vm| start(vm));
    if now != Some(wanted.version.start) {
        return Err("the VM is started again".into());
    }
    match tokio::time::timeout(ANSWER_MAX, converse(stream, &request)).await {
        Ok(Ok(reply)) => reply,
        Ok(Err(error)) => Err(format!("the stream to the guest failed: {error}")),
        Err(_) => Err("the guest does not reply".into()),
    }
}

/// Sends the frames and reads the reply, which has at most two frames.
async fn converse(mut stream: UnixStream, request: &[u8]) -> io::Result<Result<Vec<u8>, String>> {
    stream.write_all(request).await?;
    let (outdated, last) = match read_frame(&mut stream, REPLY_BYTES_MAX).await? {
        Frame::Stdout(outdated) => (outdated, read_frame(&mut stream, REPLY_BYTES_MAX).await?),
        last => (Vec::new(), last),
    };
    match last {
        Frame::Exit(_) => Ok(Ok(outdated)),
        // The guest could put a secret into its reason, which would then be in the log. Its console has it.
        Frame::Refused(_) => Ok(Err("the guest refuses them; its console may show why".into())),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
