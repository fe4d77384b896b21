//! The processes of a container.

use axum::Json;
use axum::extract::{Path, State};
use blixard_cli_base::error::CliError;
use blixard_cli_base::remote::guest::PROCESSES;
use blixard_cli_base::remote::{exec, pump};
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::{ExecRequest, Frame};
use serde_json::{Value, json};

use crate::container::{self, Container};
use crate::error::{Error, Result};
use crate::gateway::Shared;
use crate::query::Query;

/// The width of each column before the command.
const WIDTH: usize = 8;

pub async fn top(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<Json<Value>> {
    let container = Container::find(&gateway, &name).await?;
    if container.state() != container::State::Running {
        return Err(Error::not_running(&container.id));
    }
    if query.text("ps_args").is_some_and(|words| words != "-ef") {
        return Err(Error::invalid(
            "ps_args: the host cannot see the processes of a VM; run ps in it with exec",
        ));
    }
    let command = Command { args: ["sh", "-c", PROCESSES].map(str::to_owned).into(), ..Command::default() };
    let (frame, mut output) =
        (Frame::Start(ExecRequest { command, terminal: None, stdin: false }), Vec::new());
    let stream = exec::open(&gateway.context, container.at(&gateway)).await?;
    if pump::request(stream, frame, &mut output).await.map_err(CliError::from)?.shell_code() != 0 {
        return Err(Error::conflict("cannot list the processes: that needs sh and tr in the image"));
    }
    let text = String::from_utf8_lossy(&output);
    let mut rows = text.lines().filter_map(|line| {
        let (numbers, command) = line.split_at_checked(3 * WIDTH)?;
        Some(Vec::from_iter(numbers.split_whitespace().chain([command])))
    });
    let titles = rows.next();
    // Process 1 is init, which is no part of the container.
    let rows = Vec::from_iter(rows.filter(|row| row.get(1) != Some(&"1")));
    Ok(Json(json!({ "Titles": titles, "Processes": rows })))
}
