//! Gives the guests of this host their secrets, over exec streams: agent and VMM pass the bytes on and store
//! nothing. What a guest has is known only in memory, so a node that restarts sends everything again.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::Router;
use axum::extract::{self, Path};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::get;
use blixard_agent_api::Phase;
use blixard_api::VmId;
use blixard_api::secret::{SECRETS_MAX, SecretUse};
use blixard_vmm_api::guest::frame::{self, Frame};
use blixard_vmm_api::guest::secret::Secret;
use blixard_vmm_api::locks::ignore_poison;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::error::Failure;
use super::streams::Kind;
use super::{Api, Shared};
use crate::host::local::Seen;
use crate::state::secret::SecretRecord;
use crate::state::workload::signal;
use crate::state::{NodeId, State, VmRecord};

/// Guests that get their secrets at once.
const AT_ONCE: usize = 16;
/// Longest time for a guest to take its secrets.
const ANSWER_MAX: Duration = Duration::from_secs(20);
/// First and longest pause before a guest that did not get its secrets is tried again.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(15));
/// Least time between two rounds, each of which looks at all VMs of this host.
const LOOK_PAUSE: Duration = Duration::from_millis(10);
/// Time between two rounds while guests of the last one still wait for their turn.
const LOOK_AGAIN: Duration = Duration::from_millis(200);
/// Longest frame of a guest's reply, in bytes.
const REPLY_BYTES_MAX: usize = 1024;
/// How long the question whether a guest has its secrets waits for that.
pub(super) const QUESTION_TIME: Duration = Duration::from_millis(500);

/// A start of a VM, and the revisions of the values of its secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Version {
    start: (u64, u64),
    values: Vec<u64>,
}

/// What a guest should have.
struct Wanted {
    vm: VmId,
    version: Version,
    secrets: Vec<(SecretUse, Arc<SecretRecord>)>,
}

/// The last attempt to give a guest its secrets.
#[derive(Debug)]
struct Attempt {
    version: Version,
    /// The indexes of the variables of which the workload has older values, or why the attempt failed.
    result: Result<Vec<u8>, String>,
    /// Whether this or an earlier attempt has succeeded in this start, so that the workload no longer waits.
    is_supplied: bool,
    ended: Instant,
    /// Pause after a failure.
    pause: Duration,
}

/// What the guests of this host have got.
#[derive(Debug, Default)]
pub struct Deliveries {
    attempts: Mutex<BTreeMap<VmId, Attempt>>,
    /// Notified after each attempt.
    noted: Notify,
}

impl Deliveries {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<VmId, Attempt>> {
        ignore_poison(self.attempts.lock())
    }

    /// Whether the guest of a VM has got secrets in its newest start.
    fn is_supplied(&self, vm: &VmRecord) -> bool {
        self.lock().get(&vm.id).is_some_and(|last| last.is_supplied && last.version.start == start(vm))
    }

    /// Why the newest start of a VM did not get its secrets.
    pub fn problem(&self, vm: &VmRecord) -> Option<String> {
        let attempts = self.lock();
        let attempt = attempts.get(&vm.id).filter(|attempt| attempt.version.start == start(vm))?;
        attempt
            .result
            .as_ref()
            .err()
            .map(|reason| format!("has not confirmed the present values of its secrets: {reason}"))
    }

    /// Whether the workload of a VM has the present value of a secret, in all its files and variables.
    pub fn has(&self, vm: &VmRecord, secret: &SecretRecord) -> bool {
        let attempts = self.lock();
        let Some(Attempt { version, result: Ok(outdated), .. }) = attempts.get(&vm.id) else { return false };
        let uses = (0..=u8::MAX).zip(vm.secrets().iter().zip(&version.values));
        let mut own = uses.filter(|(_, (used, _))| used.name == secret.name);
        version.start == start(vm)
            && own.all(|(index, (_, value))| *value == secret.revision && !outdated.contains(&index))
    }

    /// Forgets guests that have ended. Returns those that are due, the ones that have not failed first.
    fn due(&self, mut wanted: Vec<Wanted>) -> Vec<Wanted> {
        let mut attempts = self.lock();
        attempts.retain(|vm, _| wanted.binary_search_by_key(vm, |wanted| wanted.vm).is_ok());
        wanted.retain(|wanted| match attempts.get(&wanted.vm) {
            Some(last) if last.version == wanted.version => {
                last.result.is_err() && last.ended.elapsed() >= last.pause
            }
            _ => true,
        });
        wanted.sort_by_key(|wanted| attempts.get(&wanted.vm).is_some_and(|last| last.result.is_err()));
        wanted
    }

    fn note(&self, wanted: Wanted, result: Result<Vec<u8>, String>) {
        let mut attempts = self.lock();
        let failed = attempts.get(&wanted.vm).filter(|last| last.result.is_err());
        if let Err(reason) = &result
            && failed.is_none_or(|last| last.result != result)
        {
            tracing::warn!(vm = %wanted.vm, "cannot give the guest its secrets: {reason}");
        }
        let pause = failed.map_or(PAUSE.0, |last| (last.pause * 2).min(PAUSE.1));
        let earlier = attempts.get(&wanted.vm).filter(|last| last.version.start == wanted.version.start);
        let is_supplied = result.is_ok() || earlier.is_some_and(|last| last.is_supplied);
        let attempt = Attempt { version: wanted.version, result, is_supplied, ended: Instant::now(), pause };
        attempts.insert(wanted.vm, attempt);
        self.noted.notify_waiters();
    }

    fn has_failed(&self, vm: VmId) -> bool {
        self.lock().get(&vm).is_some_and(|attempt| attempt.result.is_err())
    }

    fn has_failures(&self) -> bool {
        self.lock().values().any(|attempt| attempt.result.is_err())
    }
}

fn start(vm: &VmRecord) -> (u64, u64) {
    (vm.epoch, vm.start)
}

/// The routes for other members.
pub fn of_this_host() -> Router<Shared> {
    Router::new().route("/v1/secret-deliveries/{vm}", get(asked))
}

async fn asked(
    extract::State(api): extract::State<Shared>,
    Path(vm): Path<VmId>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    api.know(&headers).await?;
    Ok(super::json(StatusCode::OK, &api.gets_secrets_here(vm).await))
}

impl Api {
    /// Whether the guest of a VM has its secrets, or gets them within [`QUESTION_TIME`]. Only the node of the
    /// VM knows that.
    pub(super) async fn gets_secrets(&self, vm: &VmRecord) -> bool {
        let Some(node) = self.elsewhere(vm) else { return self.gets_secrets_here(vm.id).await };
        let path = format!("/v1/secret-deliveries/{}", vm.id);
        self.ask_others::<bool>(Some(node), &path).await.0.contains(&true)
    }

    async fn gets_secrets_here(&self, id: VmId) -> bool {
        let supplied = async {
            loop {
                // Created before the look, so that it sees an attempt that ends in between.
                let noted = self.secrets.noted.notified();
                let vm = self.consensus.replica().state().vm(id).cloned();
                if vm.is_some_and(|vm| self.secrets.is_supplied(&vm)) {
                    return;
                }
                noted.await;
            }
        };
        tokio::time::timeout(QUESTION_TIME, supplied).await.is_ok()
    }
}

/// What the guests of a node should have that are ready in their newest start, in order of id.
fn wanted(state: &State, node: NodeId, seen: &Seen) -> Vec<Wanted> {
    if state.secrets().next().is_none() {
        return Vec::new();
    }
    let of_vm = |vm: &Arc<VmRecord>| {
        let report = seen.vm(vm.id)?;
        let is_ready = report.guest_ready && report.phase == Phase::Running;
        if !is_ready || (report.epoch.0, report.start.0) != start(vm) {
            return None;
        }
        let find =
            |used: &SecretUse| Some((used.clone(), Arc::clone(state.secret(&vm.project, &used.name)?)));
        let secrets: Vec<_> = vm.secrets().iter().take(SECRETS_MAX).map(find).collect::<Option<_>>()?;
        let values = secrets.iter().map(|(_, secret)| secret.revision).collect();
        Some(Wanted { vm: vm.id, version: Version { start: start(vm), values }, secrets })
    };
    state.vms_on(node).filter(|vm| !vm.secrets().is_empty()).filter_map(of_vm).collect()
}

/// Keeps the secrets of this host's guests up to date until `stop`.
pub async fn run(api: Shared, stop: CancellationToken) {
    let api = &*api;
    let (mut revisions, mut reports) = (api.consensus.replica().revisions(), api.local.changes());
    let work = async {
        let (mut under_way, mut busy) = (FuturesUnordered::new(), Vec::new());
        let (mut due, mut looked) = (VecDeque::new(), Instant::now());
        loop {
            if due.is_empty() || looked.elapsed() >= LOOK_AGAIN {
                revisions.mark_unchanged();
                reports.mark_unchanged();
                let all = api.local.host().seen.map_or_else(Vec::new, |seen| {
                    wanted(&api.consensus.replica().state(), api.consensus.node(), &seen)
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

/// Sends a guest all its secrets. Returns what [`Attempt::result`] holds.
async fn deliver(api: &Api, wanted: &Wanted) -> Result<Vec<u8>, String> {
    let mut request = Vec::new();
    for (index, (used, record)) in wanted.secrets.iter().enumerate() {
        let secret = Secret {
            name: used.target().to_owned(),
            is_variable: used.env.is_some(),
            signal: used.signal.as_deref().and_then(signal::number),
            is_last: index + 1 == wanted.secrets.len(),
            value: api.open_secret(record).await?,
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
    let (outdated, last) = match read_frame(&mut stream).await? {
        Frame::Stdout(outdated) => (outdated, read_frame(&mut stream).await?),
        last => (Vec::new(), last),
    };
    match last {
        Frame::Exit(_) => Ok(Ok(outdated)),
        // The guest could put a secret into its reason, which would then be in the log. Its console has it.
        Frame::Refused(_) => Ok(Err("the guest refuses them; its console may show why".into())),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

async fn read_frame(stream: &mut UnixStream) -> io::Result<Frame> {
    let mut header = [0; frame::HEADER];
    stream.read_exact(&mut header).await?;
    let decoded = frame::decode_header(header).ok().filter(|(_, length)| *length <= REPLY_BYTES_MAX);
    let (kind, length) = decoded.ok_or(io::ErrorKind::InvalidData)?;
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await?;
    Frame::decode(kind, payload, |_| None).map_err(|_| io::ErrorKind::InvalidData.into())
}
