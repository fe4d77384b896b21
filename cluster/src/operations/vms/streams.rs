//! Exec and console: streams to and from a guest, which the agent of its host opens.

use std::io;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use blixard_agent_api::AgentError;
use blixard_api::VmId;
use blixard_api::endpoint::{self, Endpoint};
use blixard_vmm_api::guest::frame::{self, ExecRequest, Frame};
use futures::future::BoxFuture;
use http::StatusCode;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;

use crate::operations::authz::Grant;
use crate::operations::{Api, Call, Context, Failure, Operation, Replied, Reply};
use crate::raft::peer::Stream;
use crate::state::VmRecord;

/// What is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The exec port of the guest.
    Exec,
    /// The serial console.
    Console,
}

/// Maximum number of streams that are being opened at once: each blocks a thread until the guest replies, and
/// other requests need threads too.
const OPENING_MAX: usize = 32;
/// How long a further request waits for a place.
const OPENING_TIME_MAX: Duration = Duration::from_secs(5);
/// Places for streams that are being opened.
static OPENING: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(OPENING_MAX)));

/// An open stream to a guest.
pub struct Session {
    /// What it leads to.
    pub kind: Kind,
    /// The stream.
    pub stream: Box<dyn Stream>,
    /// What the front end must send first, once its client is connected.
    pub first: Vec<u8>,
    /// The front end must close the stream when this completes: the caller has lost the right.
    pub revoked: BoxFuture<'static, ()>,
}

impl Session {
    pub(crate) fn new(caller: &Grant, kind: Kind, stream: impl Stream) -> Self {
        Self { kind, stream: Box::new(stream), first: Vec::new(), revoked: Box::pin(caller.clone().over()) }
    }
}

impl Operation for endpoint::ExecVm {
    type Options = ExecRequest;

    async fn run(cx: &Call<Self>, request: ExecRequest, (): ()) -> Replied<Session> {
        let checked = request.command.validate("command");
        checked.map_err(|error| Failure::field("command", "bad_format", error.problem))?;
        let first = Frame::Start(request).encode(|request| serde_json::to_vec(request).ok());
        let first = first.ok_or_else(|| Failure::field("command", "out_of_range", "is too long"))?;
        Ok(Reply::new(Session { first, ..open_by_id(cx, Kind::Exec).await? }))
    }
}

impl Operation for endpoint::OpenVmConsole {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Session> {
        open_by_id(cx, Kind::Console).await.map(Reply::new)
    }
}

impl Operation for endpoint::ExecVmRaw {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Session> {
        let vm = cx.api.find_newest(&cx.project, &cx.name).await?;
        open(cx, &vm, &cx.name, Kind::Exec).await
    }
}

impl Operation for endpoint::OpenVmConsoleRaw {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Session> {
        let vm = cx.api.find_newest(&cx.project, &cx.name).await?;
        open(cx, &vm, &cx.name, Kind::Console).await
    }
}

/// Opens a stream for a request that this node answers itself, wherever the VM is.
async fn open_by_id(cx: &Context, kind: Kind) -> Result<Session, Failure> {
    let vm = cx.api.find_newest(&cx.project, &cx.name).await?;
    Ok(open(cx, &vm, &vm.id.to_string(), kind).await.map_err(Failure::into_own)?.value)
}

/// Opens a stream at the node of a VM. Another node finds the VM by `name`.
async fn open(cx: &Context, vm: &VmRecord, name: &str, kind: Kind) -> Replied<Session> {
    if vm.inactive.is_some() {
        // It may just have been resumed through another node.
        cx.api.catch_up().await.ok();
        super::inactive::check_active(&*cx.api.find(&cx.project, name)?)?;
    }
    let Some(node) = cx.api.elsewhere(vm) else {
        return here(&cx.api, &cx.caller, vm.id, kind).await.map(Reply::new);
    };
    let path = match kind {
        Kind::Exec => endpoint::ExecVmRaw.path((&cx.project, name)),
        Kind::Console => endpoint::OpenVmConsoleRaw.path((&cx.project, name)),
    };
    Ok(cx.api.forward_upgrade(node, path).await?.map(|stream| Session::new(&cx.caller, kind, stream)))
}

/// Opens a stream to a VM of this node.
pub(crate) async fn here(api: &Api, caller: &Grant, vm: VmId, kind: Kind) -> Result<Session, Failure> {
    // Another node may have forwarded the request, or its name may have belonged to another VM a moment ago.
    let record = api.consensus.replica().state().vm(vm).cloned();
    record.map_or(Ok(()), |record| caller.user().check_vm(&record))?;
    Ok(Session::new(caller, kind, api.descriptor(vm, kind).await?))
}

/// Reads a frame of a guest whose payload has at most `limit` bytes.
pub(crate) async fn read_frame(stream: &mut (impl AsyncRead + Unpin), limit: usize) -> io::Result<Frame> {
    let mut header = [0; frame::HEADER];
    stream.read_exact(&mut header).await?;
    let decoded = frame::decode_header(header).ok().filter(|(_, length)| *length <= limit);
    let (kind, length) = decoded.ok_or(io::ErrorKind::InvalidData)?;
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await?;
    Frame::decode(kind, payload, |_| None).map_err(|_| io::ErrorKind::InvalidData.into())
}

impl Api {
    pub(crate) async fn descriptor(&self, vm: VmId, kind: Kind) -> Result<UnixStream, Failure> {
        let place = tokio::time::timeout(OPENING_TIME_MAX, Arc::clone(&OPENING).acquire_owned()).await;
        let Ok(Ok(place)) = place else {
            let text =
                format!("this node is already opening {OPENING_MAX} streams whose guests do not reply");
            return Err(Failure::unavailable(text).retryable());
        };
        // The thread owns the place, because it waits on even if the client has given up.
        let open = move |agent: &dyn crate::host::Agent| {
            let _place = place;
            match kind {
                Kind::Exec => agent.open_exec(vm),
                Kind::Console => agent.open_console(vm),
            }
        };
        // The cluster has the VM, so the agent will know it soon.
        let fd = self.ask_agent(open).await.map_err(|failure| match failure.status {
            StatusCode::NOT_FOUND => {
                Failure::conflict("the VM's node has not begun to prepare it").retryable()
            }
            _ => failure,
        })?;
        let stream = StdUnixStream::from(fd);
        let ready = stream.set_nonblocking(true).and_then(|()| UnixStream::from_std(stream));
        ready.map_err(|error| Failure::internal(format!("cannot use the agent's stream: {error}")))
    }

    /// Sends a request to the agent, on a thread that may block.
    ///
    /// # Errors
    /// See `Failure`'s conversion from [`AgentError`].
    pub async fn ask_agent<T: Send + 'static>(
        &self,
        question: impl FnOnce(&dyn crate::host::Agent) -> Result<T, AgentError> + Send + 'static,
    ) -> Result<T, Failure> {
        let agent = Arc::clone(&self.agent);
        let asked = tokio::task::spawn_blocking(move || question(agent.as_ref())).await;
        Ok(asked.unwrap_or(Err(AgentError::Confused))?)
    }
}
