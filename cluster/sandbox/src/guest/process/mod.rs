//! E2B's service for commands and terminals, on top of the processes that a guest's init keeps.

mod events;
mod requests;

use axum::response::Response;
use axum::routing::post;
use axum::{Json, Router};
use blixard_api::client::{Attachment, ProcessError, ProcessEvent, ProcessInput, Processes};
use blixard_util::errors::chain;
use blixard_vmm_api::guest::processes::{FailureKind, Position};
use serde_json::{Value, json};

use self::requests::{InputEvent, Nothing, SendInput, SendSignal, StartProcess, Target, Update};
use super::Sandbox;
use crate::connect::{self, Code, Enveloped, Error, Messages, Sender, Timing, Unary};
use crate::gateway::Shared;

type Answer = Result<Json<Value>, Error>;

pub fn routes() -> Router<Shared> {
    Router::new()
        .route("/process.Process/Start", post(start))
        .route("/process.Process/Connect", post(attach))
        .route("/process.Process/List", post(list))
        .route("/process.Process/Update", post(update))
        .route("/process.Process/SendInput", post(send_input))
        .route("/process.Process/StreamInput", post(stream_input))
        .route("/process.Process/SendSignal", post(send_signal))
        .route("/process.Process/CloseStdin", post(close_input))
}

impl From<ProcessError> for Error {
    fn from(error: ProcessError) -> Self {
        let code = match error {
            ProcessError::Client(error) => return error.into(),
            ProcessError::Failed(ref failure) => match failure.kind {
                FailureKind::NotFound => Code::NotFound,
                FailureKind::Invalid | FailureKind::NotStarted(127) => Code::InvalidArgument,
                // E2B names the user by authentication.
                FailureKind::NoUser => Code::Unauthenticated,
                FailureKind::NotStarted(_) | FailureKind::Conflict => Code::FailedPrecondition,
                FailureKind::Exhausted => Code::ResourceExhausted,
            },
            ProcessError::Busy(_) | ProcessError::Lost(_) => Code::Unavailable,
            ProcessError::OldInit => return super::operations::older_init(&error),
            ProcessError::Protocol(_) => Code::Internal,
        };
        Self::new(code, chain(&error))
    }
}

fn processes(sandbox: &Sandbox) -> Processes {
    sandbox.client.processes(&sandbox.project, &sandbox.vm)
}

/// As at E2B, the timeout of the request also kills the process, even if the client has left by then.
async fn start(sandbox: Sandbox, timing: Timing, Enveloped(request): Enveloped<StartProcess>) -> Response {
    let mut start = request.into_start(sandbox.user.clone(), timing.timeout);
    start.command.env = sandbox.env.clone().into_iter().chain(start.command.env).collect();
    connect::stream(timing, &events::keepalive(), |sender| async move {
        follow(processes(&sandbox).start(start).await?, &sender).await
    })
}

/// A client that connects gets the output that no client has received, and not the output before it.
async fn attach(
    sandbox: Sandbox,
    timing: Timing,
    Enveloped(Target { process }): Enveloped<Target>,
) -> Response {
    connect::stream(timing, &events::keepalive(), |sender| async move {
        follow(processes(&sandbox).attach(process, Position::Unread).await?, &sender).await
    })
}

async fn follow(mut attachment: Attachment, sender: &Sender) -> Result<(), Error> {
    let attached = attachment.attached();
    sender.send(&events::started(attached.pid)).await?;
    loop {
        match attachment.next().await? {
            ProcessEvent::Output(stream, bytes) => {
                sender.send(&events::output(stream, attached.terminal, &bytes)).await?;
            }
            ProcessEvent::Gap(bytes) => {
                return Err(Error::internal(format!(
                    "{bytes} bytes of output were lost while the sandbox was unreachable; `commands.connect({})` \
                     continues after them",
                    attached.pid
                )));
            }
            ProcessEvent::Ended(exit) => return sender.send(&events::ended(exit)).await,
        }
    }
}

async fn list(sandbox: Sandbox, Unary(Nothing {}): Unary<Nothing>) -> Answer {
    let views = processes(&sandbox).list().await?;
    Ok(Json(events::list(&views)?))
}

async fn update(sandbox: Sandbox, Unary(request): Unary<Update>) -> Answer {
    if let Some(terminal) = request.pty {
        processes(&sandbox).resize(request.process, terminal.size()).await?;
    }
    Ok(Json(json!({})))
}

async fn send_signal(sandbox: Sandbox, Unary(request): Unary<SendSignal>) -> Answer {
    let signal = request.number()?;
    processes(&sandbox).signal(request.process, signal).await?;
    Ok(Json(json!({})))
}

async fn send_input(sandbox: Sandbox, Unary(request): Unary<SendInput>) -> Answer {
    let bytes = request.input.into_bytes()?;
    let mut input = processes(&sandbox).input(request.process).await?;
    input.send(&bytes).await?;
    input.confirm().await?;
    Ok(Json(json!({})))
}

async fn close_input(sandbox: Sandbox, Unary(Target { process }): Unary<Target>) -> Answer {
    processes(&sandbox).input(process).await?.close().await?;
    Ok(Json(json!({})))
}

async fn stream_input(
    sandbox: Sandbox,
    timing: Timing,
    mut messages: Messages<InputEvent>,
) -> Result<Response, Error> {
    let mut open: Option<ProcessInput> = None;
    while let Some(event) = messages.next().await? {
        match (event, open.as_mut()) {
            (InputEvent::Start(Target { process }), None) => {
                open.insert(processes(&sandbox).input(process).await?).confirm().await?;
            }
            (InputEvent::Data { input }, Some(open)) => open.send(&input.into_bytes()?).await?,
            (InputEvent::Keepalive(Nothing {}), _) => {}
            _ => return Err(Error::invalid("a stream of input names its process once, before all data")),
        }
    }
    if let Some(open) = &mut open {
        open.confirm().await?;
    }
    Ok(connect::stream(timing, &Value::Null, |sender| async move { sender.send(&json!({})).await }))
}
