//! `attach`: the streams of a container's workload, until the end of one start.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::Response;
use blixard_api::client::Stream;
use blixard_api::client::exec::{self, Received};
use blixard_api::endpoint;
use blixard_api::vm::{Phase, Stdio};
use blixard_cli_base::error::CliError;
use blixard_cli_base::output::terminal::DetachKeys;
use blixard_cli_base::remote::console;
use blixard_cli_base::remote::pump::{self, PumpError};
use blixard_cli_base::remote::workload::{self, End, Follower};
use blixard_vmm_api::guest::frame::Frame;
use blixard_workflow::exit::ended;
use tokio::sync::mpsc;

use super::hijack::{Connection, Hijack, InputEnd, Outputs};
use super::keys;
use super::logs::{Log, Selection};
use crate::container::{self, Container};
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::query::Query;

/// The phases of a start before its end.
const STARTED: [&str; 5] = ["pending", "preparing", "starting", "running", "stopping"];
/// A start may come and go between two waits for those phases.
const LOOK: Duration = Duration::from_secs(1);
/// Pause before another attempt.
const AGAIN: Duration = Duration::from_millis(100);
/// How long a client gets output after its input has ended, if that of the workload stays open.
const LAST_OUTPUT_TIME: Duration = Duration::from_secs(1);

/// How a client meets the workload.
enum Meeting {
    /// It gets all output of the next start. While it holds this value, a start waits for it.
    Follower(Arc<Stdio>),
    /// It gets the output from now on over this stream.
    Joined(Stream),
    /// It joins when the workload runs.
    Later,
}

pub async fn attach(
    State(gateway): Shared,
    Path(name): Path<String>,
    query: Query,
    hijack: Hijack,
) -> Result<Response> {
    let container = Container::find(&gateway, &name).await?;
    if container.state() == container::State::Paused {
        return Err(Error::conflict(format!(
            "container {name} is paused, unpause the container before attach"
        )));
    }
    let keys = keys::parse(query.text("detachKeys").unwrap_or_default())?;
    let (stdout, stderr) = (query.flag("stdout"), query.flag("stderr"));
    let outputs = Outputs { stdout, stderr, has_frames: !container.has_terminal() };
    let spec = &container.vm.spec;
    let has_input = query.flag("stdin") && (spec.process.stdin_open || spec.stdio == Stdio::Console);
    let (reader, mut log) = (gateway.readers.enter(container.vm.id), None);
    if query.flag("logs") {
        log = Some(
            Log::open(&gateway, &container, Selection { stdout, stderr, ..Selection::default() }).await?,
        );
    }
    let meeting =
        if query.flag("stream") { Some(meet(&gateway, &container, has_input).await?) } else { None };
    Ok(hijack.answer(outputs, async move |connection| {
        let _until_the_end = reader;
        let served = async {
            while let Some(log) = &mut log
                && let Some(line) = log.next().await?
            {
                connection.write(line.from, &line.bytes).await.ok();
            }
            let Some(meeting) = meeting else { return Ok(()) };
            let (send, mut frames) = mpsc::channel(1);
            let keys = container.has_terminal().then(|| DetachKeys::of(keys));
            tokio::select! {
                () = read_client(&container, &connection, has_input, keys, &send) => Ok(()),
                end = relay(&gateway, &container, meeting, has_input, &mut frames, &connection) => end,
            }
        };
        if let Err(error) = served.await {
            connection.report(&error).await;
        }
    }))
}

/// Happens before the response, because the client starts the container or causes output right after that.
async fn meet(gateway: &Gateway, container: &Container, has_input: bool) -> Result<Meeting> {
    if !is_started(container) {
        let stdio = if has_input && container.record.stdin_once { Stdio::Connected } else { Stdio::Followed };
        return Ok(gateway
            .memory
            .followers
            .claim(container.vm.id, stdio)
            .map_or(Meeting::Later, Meeting::Follower));
    }
    match workload::join(container.at(gateway), has_input).await {
        Ok(Some(stream)) => Ok(Meeting::Joined(stream)),
        Err(CliError::Client(error)) if !workload::is_passing(&error) => Err(error.into()),
        _ => Ok(Meeting::Later),
    }
}

fn is_started(container: &Container) -> bool {
    !container.vm.rescue && !container.vm.is_unstarted() && !ended(&container.vm)
}

/// Returns when the client has left. As in Docker, the end of its input closes that of the workload only with
/// `StdinOnce` and without a terminal. Otherwise it ends the attachment.
async fn read_client(
    container: &Container,
    connection: &Connection,
    has_input: bool,
    keys: Option<DetachKeys>,
    frames: &mpsc::Sender<Frame>,
) {
    if has_input {
        match connection.read(frames, keys).await {
            InputEnd::Detached => return,
            InputEnd::Closed if container.record.stdin_once && !container.has_terminal() => {
                frames.send(Frame::Stdin(vec![])).await.ok();
                frames.reserve().await.ok();
            }
            InputEnd::Closed => return tokio::time::sleep(LAST_OUTPUT_TIME).await,
        }
    }
    connection.left().await;
}

async fn relay(
    gateway: &Gateway,
    container: &Container,
    meeting: Meeting,
    has_input: bool,
    frames: &mut mpsc::Receiver<Frame>,
    mut connection: &Connection,
) -> Result<()> {
    let vm = container.at(gateway);
    let mut start = container.vm.start;
    if !is_started(container) {
        let Some(next) = next_start(gateway, container).await? else { return Ok(()) };
        start = next;
    }
    let mut joined = None;
    match meeting {
        Meeting::Joined(stream) => joined = Some(stream),
        Meeting::Later => {}
        Meeting::Follower(_claim) => {
            let mut follower = Follower::since(container.run().and_then(|run| run.ended_at_ms));
            match follower.follow(vm, has_input, frames, &mut connection).await {
                Ok(End::Refused) => {}
                Err(CliError::Client(error)) if error.status() == Some(404) => return Ok(()),
                // The client has the error of its own request for the start.
                other => return Ok(other.map(drop)?),
            }
        }
    }
    // Connections break when the VM moves.
    loop {
        let attempt = match joined.take() {
            Some(stream) => Ok(Some(stream)),
            None => workload::join(vm, has_input).await,
        };
        let end = match attempt {
            Ok(Some(stream)) => Some(pump::relay(stream, &[], frames, &mut connection).await.map(drop)),
            Ok(None) => match console::open_early(vm).await? {
                Some(stream) => Some(console::relay(stream, frames, &mut connection).await),
                None => return Ok(()),
            },
            Err(CliError::Client(error)) if error.status() == Some(404) => return Ok(()),
            Err(CliError::Client(error)) if !workload::is_passing(&error) => return Err(error.into()),
            Err(_) => None,
        };
        if matches!(end, Some(Ok(()) | Err(PumpError::Output(_)))) {
            return Ok(());
        }
        tokio::time::sleep(AGAIN).await;
        match gateway.client().call(endpoint::GetVm.at((vm.project, vm.name))).await {
            Ok(view) if view.start == start && !ended(&view) && view.unknown.is_none() => {}
            _ => return Ok(()),
        }
    }
}

/// Waits for a start with the workload, and returns its number. `None` if the container was removed.
async fn next_start(gateway: &Gateway, container: &Container) -> Result<Option<u64>> {
    let vm = container.at(gateway);
    let wait = blixard_api::client::Wait { until: STARTED.map(str::to_owned).into(), time: LOOK };
    loop {
        let view = match vm.client.wait_vm(vm.project, vm.name, &wait).await {
            Err(error) if error.status() == Some(408) => {
                vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await
            }
            other => other,
        };
        match view {
            Ok(view) if view.start > container.vm.start && !view.rescue => return Ok(Some(view.start)),
            Ok(view) if view.phase == Phase::Stopped => {}
            Ok(_) => tokio::time::sleep(AGAIN).await,
            Err(error) if error.status() == Some(404) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
    }
}

/// The size in a request, as columns and rows.
pub fn size(query: &Query) -> Result<(u16, u16)> {
    let missing = || Error::invalid("a size needs the parameters w and h");
    query.number("w")?.zip(query.number("h")?).ok_or_else(missing)
}

pub async fn resize(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<()> {
    let ((columns, rows), container) = (size(&query)?, Container::find(&gateway, &name).await?);
    if container.state() != container::State::Running {
        return Err(Error::not_running(&container.id));
    }
    // The serial console has no size.
    if container.vm.present_spec().process.terminal.is_none() {
        return Ok(());
    }
    let mut stream = blixard_cli_base::remote::exec::open(&gateway.context, container.at(&gateway)).await?;
    exec::send(&mut stream, &Frame::Resize(columns, rows)).await.ok();
    match exec::receive(&mut stream).await {
        Ok(Received::Exit(_)) => Ok(()),
        _ => Err(Error::not_running(&container.id)),
    }
}
