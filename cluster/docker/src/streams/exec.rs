//! `exec`: commands beside the workload. They are kept processes of init, so they outlive their clients.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use blixard_api::client::{Attachment, ProcessError, ProcessEvent, Processes, random};
use blixard_cli_base::output::terminal::DetachKeys;
use blixard_cli_base::remote::exec::process_error;
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::guest::processes::{Failure, FailureKind, Selector, Start};
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;

use super::hijack::{Connection, Hijack, InputEnd, Outputs};
use super::{attach, keys};
use crate::body::Body;
use crate::container::{self, Container};
use crate::error::{Error, Result};
use crate::fields::Fields;
use crate::gateway::{Gateway, Shared};
use crate::ids;
use crate::memory::{Exec, Progress};
use crate::query::Query;

/// The exit code of a command that could not be started, if init names none.
const NOT_STARTED: u8 = 126;
/// The exit code of a command whose VM has ended, as after SIGKILL.
const KILLED: u8 = 137;
const SIGHUP: u8 = 1;

pub async fn create(
    State(gateway): Shared,
    Path(name): Path<String>,
    Body(body, _place): Body<Map<String, Value>>,
) -> Result<Response> {
    let (container, mut fields) = (Container::find(&gateway, &name).await?, Fields::new(body));
    let variables: Vec<String> = fields.take("Env")?;
    let env = variables.iter().filter_map(|it| it.split_once('='));
    let command = Command {
        args: fields.words("Cmd")?.unwrap_or_default(),
        env: env.map(|(name, value)| (name.into(), value.into())).collect(),
        cwd: fields.take("WorkingDir")?,
        user: fields.take("User")?,
        ..Command::default()
    };
    if command.args.is_empty() {
        return Err(Error::invalid("No exec command specified"));
    }
    command.validate("Cmd").map_err(|error| Error::invalid(error.to_string()))?;
    if fields.take("Privileged")? && container.vm.present_spec().process.dropped_capabilities() != 0 {
        return Err(
            fields.wrong("Privileged", &"a command cannot have capabilities that its container drops")
        );
    }
    let (id, size) = (ids::digest(&random()?.to_string()), size(&mut fields)?);
    let exec = Exec {
        id: id.clone(),
        vm: container.vm.id,
        command,
        terminal: fields.take::<bool>("Tty")?.then(|| size.unwrap_or_default()),
        attached: [fields.take("AttachStdin")?, fields.take("AttachStdout")?, fields.take("AttachStderr")?],
        detach_keys: keys::parse(&fields.take::<String>("DetachKeys")?)?,
        progress: tokio::sync::watch::Sender::new(Progress::Created),
    };
    // Clients repeat these options of their other requests.
    fields.ignore("Container Detach id");
    fields.finish()?;
    check_running(&container)?;
    if !gateway.memory.execs.add(exec) {
        return Err(Error::new(StatusCode::SERVICE_UNAVAILABLE, "too many commands are running"));
    }
    Ok((StatusCode::CREATED, Json(json!({ "Id": id }))).into_response())
}

fn check_running(container: &Container) -> Result<()> {
    match container.state() {
        container::State::Running => Ok(()),
        container::State::Paused => Err(Error::conflict(format!(
            "Container {} is paused, unpause the container before exec",
            container.id
        ))),
        _ => Err(Error::not_running(&container.id)),
    }
}

fn find(gateway: &Gateway, id: &str) -> Result<Arc<Exec>> {
    gateway.memory.execs.get(id).ok_or_else(|| Error::not_found(format!("No such exec instance: {id}")))
}

/// Columns and rows.
fn size(fields: &mut Fields) -> Result<Option<(u16, u16)>> {
    Ok(fields.optional("ConsoleSize")?.map(|(rows, columns)| (columns, rows)))
}

pub async fn start(
    State(gateway): Shared,
    Path(id): Path<String>,
    hijack: Hijack,
    Body(body, _place): Body<Map<String, Value>>,
) -> Result<Response> {
    let mut fields = Fields::new(body);
    let (detaches, is_raw): (bool, bool) = (fields.take("Detach")?, fields.take("Tty")?);
    let size = size(&mut fields)?;
    let exec = find(&gateway, &id)?;
    let container = Container::find(&gateway, &ids::of_vm(exec.vm)).await?;
    check_running(&container)?;
    let keys = DetachKeys::of(exec.detach_keys.clone());
    let begins = |now: &mut Progress| {
        *now == Progress::Created && {
            *now = Progress::Starting;
            true
        }
    };
    if !exec.progress.send_if_modified(begins) {
        return Err(Error::conflict(format!("exec command {id} has already run")));
    }
    let [stdin, stdout, stderr] = exec.attached;
    let start = Start {
        command: exec.command.clone(),
        terminal: exec.terminal.map(|first| size.unwrap_or(first)),
        stdin: stdin && !detaches,
        tag: Some(tag(&exec)),
        ..Start::default()
    };
    let processes = gateway.client().processes(gateway.project(), &container.key);
    let begun = begin(&gateway, &container, &exec, start).await;
    if detaches {
        let attachment = begun?;
        tokio::spawn(async move { watch(&exec, attachment, None).await });
        return Ok(StatusCode::OK.into_response());
    }
    // As in Docker, a wrong program or user is reported in the stream, with an exit code.
    if let Err(error) = &begun
        && [StatusCode::FORBIDDEN, StatusCode::CONFLICT].contains(&error.status)
    {
        return Err(error.clone());
    }
    Ok(hijack.answer(Outputs { stdout, stderr, has_frames: !is_raw }, async move |connection| {
        let attachment = match begun {
            Ok(attachment) => attachment,
            Err(error) => return connection.report(&error).await,
        };
        let input = async {
            if stdin && pass_input(&processes, &exec, &connection, keys).await == InputEnd::Detached {
                connection.close().await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = watch(&exec, attachment, Some(&connection)) => {}
            () = input => {}
        }
    }))
}

/// Process ids can be used again, and `blixard process ls` shows tags.
fn tag(exec: &Exec) -> String {
    format!("docker-{}", ids::short(&exec.id))
}

async fn begin(gateway: &Gateway, container: &Container, exec: &Exec, start: Start) -> Result<Attachment> {
    let vm = container.at(gateway);
    // Another client's start may still be on its way.
    if container.vm.phase != blixard_api::vm::Phase::Running {
        vm.wait_ready(None, &()).await.ok();
    }
    let begun = vm.client.processes(vm.project, vm.name).start(start).await;
    exec.progress.send_replace(match &begun {
        Ok(attachment) => Progress::Running { pid: attachment.attached().pid },
        Err(ProcessError::Failed(Failure { kind: FailureKind::NotStarted(code), .. })) => {
            Progress::Ended { pid: 0, code: (*code).clamp(126, 127) }
        }
        Err(_) => Progress::Ended { pid: 0, code: NOT_STARTED },
    });
    begun.map_err(|error| match error {
        ProcessError::Failed(failure) => Error::invalid(format!("exec failed: {failure}")),
        other => process_error(&container.vm.name, other).into(),
    })
}

/// Reads until the end of the command, also after its client has left. The exit code is recorded before the
/// caller closes the connection, because clients ask for it right after that.
async fn watch(exec: &Exec, mut attachment: Attachment, client: Option<&Connection>) {
    let code = loop {
        match (attachment.next().await, client) {
            (Ok(ProcessEvent::Ended(exit)), _) => break exit.shell_code(),
            (Err(_), _) => break KILLED,
            (Ok(ProcessEvent::Output(from, bytes)), Some(client)) => drop(client.write(from, &bytes).await),
            (Ok(ProcessEvent::Gap(bytes)), Some(client)) => {
                client.report(&Error::internal(format!("blixard: {bytes} bytes of output were lost"))).await;
            }
            (Ok(_), None) => {}
        }
    };
    exec.progress.send_replace(Progress::Ended { pid: attachment.attached().pid, code });
}

async fn pass_input(
    processes: &Processes,
    exec: &Exec,
    connection: &Connection,
    keys: DetachKeys,
) -> InputEnd {
    let (send, mut frames) = mpsc::channel(1);
    let read = async move { connection.read(&send, exec.terminal.map(|_| keys)).await };
    let write = async move {
        let mut input = processes.input(Selector::Tag(tag(exec))).await?;
        while let Some(Frame::Stdin(bytes)) = frames.recv().await {
            input.send(&bytes).await?;
        }
        if exec.terminal.is_some() { input.confirm().await } else { input.close().await }
    };
    match tokio::join!(read, write) {
        // The command would wait for the rest of its input forever.
        (_, Err(error @ (ProcessError::Lost(_) | ProcessError::Client(_) | ProcessError::Busy(_)))) => {
            if processes.signal(Selector::Tag(tag(exec)), SIGHUP).await.is_ok() {
                connection.report(&Error::internal(format!("blixard: input was lost: {error}"))).await;
            }
            InputEnd::Closed
        }
        (end, _) => end,
    }
}

pub async fn resize(State(gateway): Shared, Path(id): Path<String>, query: Query) -> Result<()> {
    let (size, exec) = (attach::size(&query)?, find(&gateway, &id)?);
    exec.progress.subscribe().wait_for(|now| *now != Progress::Starting).await.ok();
    let processes = gateway.client().processes(gateway.project(), &exec.vm.to_string());
    match processes.resize(Selector::Tag(tag(&exec)), size).await {
        // The command has ended meanwhile, or has no terminal.
        Err(ProcessError::Failed(_)) if exec.progress() != Progress::Created => Ok(()),
        Err(ProcessError::Failed(_)) => Err(Error::conflict(format!("exec command {id} has not started"))),
        other => Ok(other.map_err(|error| process_error(&exec.vm.to_string(), error))?),
    }
}

pub async fn inspect(State(gateway): Shared, Path(id): Path<String>) -> Result<Json<Value>> {
    let exec = find(&gateway, &id)?;
    let (runs, pid, code) = match exec.progress() {
        Progress::Created => (false, 0, None),
        Progress::Starting => (true, 0, None),
        Progress::Running { pid } => (true, pid, None),
        Progress::Ended { pid, code } => (false, pid, Some(code)),
    };
    let ([stdin, stdout, stderr], Command { args, user, .. }) = (exec.attached, &exec.command);
    Ok(Json(json!({
        "ID": exec.id, "ContainerID": ids::of_vm(exec.vm), "Running": runs, "ExitCode": code, "Pid": pid,
        "OpenStdin": stdin, "OpenStdout": stdout, "OpenStderr": stderr, "CanRemove": false, "DetachKeys": "",
        "ProcessConfig": {
            "tty": exec.terminal.is_some(), "entrypoint": args.first(), "arguments": args.get(1..),
            "privileged": false, "user": user,
        },
    })))
}
