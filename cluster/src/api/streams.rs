//! Exec and console: the connection is upgraded (RFC 9110 section 7.8), and its bytes are copied unread to
//! and from the descriptor that the agent opened. One side may finish sending before the other.

use std::io;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use blixard_agent_api::AgentError;
use blixard_api::{UPGRADE, VmId};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;

use super::error::Failure;
use super::permit::Grant;
use super::query::Parameters;
use super::{Api, Shared};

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
/// Bytes that are copied at once, each way.
const COPY_BYTES: usize = 64 << 10;

/// `POST …/{name}:exec` and `…/{name}:console`
///
/// # Errors
/// 400 without the upgrade, 404, 409 if the VM is not ready yet, or 503 if the agent or the VM's node cannot
/// be reached.
pub async fn open(
    api: Shared,
    project: &str,
    name: &str,
    request: Request,
    kind: Kind,
) -> Result<Response, Failure> {
    check(&request)?;
    let vm = api.find_newest(project, name).await?;
    match api.elsewhere(&vm) {
        Some(node) => api.pass_on(node, request).await,
        None => here(api, vm.id, request, kind).await,
    }
}

fn check(request: &Request) -> Result<(), Failure> {
    Parameters::of(request.uri(), &[])?;
    let wanted = request.headers().get(header::UPGRADE).and_then(|v| v.to_str().ok());
    if !wanted.is_some_and(|v| v.eq_ignore_ascii_case(UPGRADE)) {
        return Err(Failure::malformed(format!(
            "this request needs Connection: upgrade and Upgrade: {UPGRADE}"
        )));
    }
    if request.extensions().get::<hyper::upgrade::OnUpgrade>().is_none() {
        return Err(Failure::malformed("this connection cannot be upgraded: HTTP/1.1 is needed"));
    }
    Ok(())
}

/// The same for a VM of this node.
pub(super) async fn here(
    api: Shared,
    vm: VmId,
    mut request: Request,
    kind: Kind,
) -> Result<Response, Failure> {
    check(&request)?;
    let stream = api.descriptor(vm, kind).await?;
    Ok(upgraded(&api, &mut request, async { Ok(stream) }))
}

/// Upgrades the connection of a request, and copies bytes between it and `other` until both sides have ended,
/// the request is no longer permitted, or the node stops.
pub(super) fn upgraded<S: AsyncRead + AsyncWrite + Unpin + Send>(
    api: &Api,
    request: &mut Request,
    other: impl Future<Output = io::Result<S>> + Send + 'static,
) -> Response {
    let path = request.uri().path().to_owned();
    // An older member names no caller, and ends the stream itself.
    let caller = request.extensions().get::<Grant>().cloned().unwrap_or(Grant::ALL);
    let (over, stop) = (caller.over(), api.stop.clone());
    let upgrade = hyper::upgrade::on(request);
    tokio::spawn(async move {
        let copy = async {
            let (mut client, mut other) =
                (TokioIo::new(upgrade.await.map_err(io::Error::other)?), other.await?);
            tokio::io::copy_bidirectional_with_sizes(&mut client, &mut other, COPY_BYTES, COPY_BYTES).await
        };
        let ended = tokio::select! {
            ended = stop.run_until_cancelled(copy) => ended,
            () = over => Some(Err(io::Error::new(io::ErrorKind::PermissionDenied, "it is no longer permitted"))),
        };
        if let Some(Err(error)) = ended {
            tracing::debug!(path, "stream ended: {error}");
        }
    });
    let mut response = StatusCode::SWITCHING_PROTOCOLS.into_response();
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static(UPGRADE));
    response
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
