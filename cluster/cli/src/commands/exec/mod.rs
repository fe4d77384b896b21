//! `exec`: runs a command inside a VM, and connects its streams, terminal, signals and exit code.

mod signals;

use std::cell::Cell;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use blixard_api::client::Processes;
use blixard_api::endpoint;
use blixard_api::vm::Phase;
use blixard_manifest::local::env_file;
use blixard_vmm_api::guest::frame::{ExecRequest, Frame};
use blixard_vmm_api::guest::processes::{Start, check_tag};
use blixard_vmm_api::guest::{Command, WorkloadExit};
use blixard_vmm_api::output::OutputStream;
use blixard_workflow::wait::VmRef;
use clap::Args;
use tokio::sync::mpsc;

use crate::error::CliError;
use crate::local::signals::{ending, told_to_end};
use crate::options::vm::VmArg;
use crate::output::results::created;
use crate::output::terminal::{self, RawMode};
use crate::remote::context::Context;
use crate::remote::exec::{lost, open, process_error};
use crate::remote::own_streams::send_sizes;
use crate::remote::pump::{PumpError, converse, show};
use crate::units;

/// How long a command may be silent before the user is told that its VM is paused.
const SILENCE: Duration = Duration::from_secs(3);

/// Options of `exec`.
#[derive(Debug, Args)]
pub struct ExecOptions {
    /// Run the command in the background, and print its process id
    ///
    /// `blixard process` lists such commands, shows their output and sends them signals. With -i or -t the
    /// input of the command stays open for `process attach -i`.
    #[arg(short, long)]
    pub detach: bool,
    /// Name that `blixard process` accepts instead of the process id
    #[arg(long, requires = "detach", value_parser = parse_tag)]
    pub tag: Option<String>,
    /// Connect standard input
    #[arg(short, long, alias = "stdin")]
    pub interactive: bool,
    /// Allocate a terminal for the command
    #[arg(short, long)]
    pub tty: bool,
    /// Environment variable; a bare NAME takes its value from the environment of this command
    ///
    /// A bare NAME that is not set there is left out.
    #[arg(short, long, value_name = "NAME=VALUE", value_parser = units::parse_optional_env)]
    pub env: Vec<units::Variable>,
    /// File with environment variables, one NAME=VALUE in each line; -e wins
    ///
    /// A value is everything after `=`, with quotes and spaces. A bare NAME takes its value from the
    /// environment of this command, and is left out if it is not set there. Empty lines and lines that begin
    /// with `#` are ignored. Can be repeated.
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Working directory
    ///
    /// The default is that of the workload.
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    pub workdir: String,
    /// User and optionally group, by name or number: USER or USER:GROUP
    ///
    /// The default is the user of the workload.
    #[arg(short, long, default_value = "", hide_default_value = true)]
    pub user: String,
    #[command(flatten)]
    pub vm: VmArg,
    /// Command and arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

fn parse_tag(text: &str) -> Result<String, String> {
    check_tag(text).map(|()| text.to_owned())
}

/// `exec`.
pub async fn exec(context: &Context, options: ExecOptions) -> Result<u8, CliError> {
    let command = Command {
        args: options.command,
        env: env_file::read_all(&options.env_file)?
            .into_iter()
            .chain(options.env.into_iter().filter_map(|(name, value)| Some((name, value?))))
            .collect(),
        cwd: options.workdir,
        user: options.user,
        ..Command::default()
    };
    command.validate("command").map_err(|error| CliError::Usage {
        message: error.to_string(),
        suggestion: "blixard exec --help".into(),
    })?;
    let vm = context.vm(&options.vm.vm);
    let stream = open(context, vm).await?;
    if options.detach {
        let (terminal, stdin) = (options.tty.then(terminal::size), options.interactive);
        let start = Start { command, terminal, stdin, tag: options.tag, ..Start::default() };
        let pid = Processes::start_detached(stream, start).await.map_err(|e| process_error(vm.name, e))?;
        return created(context.output, &serde_json::json!({ "pid": pid }), &pid.to_string());
    }
    let raw = options.tty.then(RawMode::enter).transpose()?;
    let request = ExecRequest {
        command,
        terminal: options.tty.then(terminal::size),
        stdin: options.interactive || options.tty,
    };
    let (send, events) = mpsc::channel(16);
    let input = request.stdin.then(tokio::io::stdin);
    let output = Cell::new(None);
    let (mut out, mut err) = (tokio::io::stdout(), tokio::io::stderr());
    let shown = async |from, bytes: &[u8]| {
        output.set(Some(Instant::now()));
        match from {
            OutputStream::Stdout => show(&mut out, bytes).await,
            OutputStream::Stderr => show(&mut err, bytes).await,
        }
    };
    let typed = options.interactive && std::io::stdin().is_terminal();
    let received = (!options.tty).then(signals::receive);
    let unanswered = async {
        if let Some(received) = received {
            return signals::pass_on(received, send, typed, &output).await;
        }
        send_sizes(send).await;
        std::future::pending().await
    };
    let first = Frame::Start(request);
    let result = tokio::select! {
        result = converse(stream, &first, input, events, shown) => result,
        // The guest ends what runs on a terminal whose connection is closed.
        code = told_to_end(ending()), if options.tty => return Ok(code),
        never = explain_silence(context, vm, &output) => match never {},
        signal = unanswered => {
            context.output.note(&format!(
                "The command did not react to {signal} and still runs in the VM. The VM kills it when it can."
            ));
            return Ok(WorkloadExit::Signal(signals::number(signal)).shell_code());
        }
    };
    drop(raw);
    match result {
        Ok(exit) => Ok(exit.shell_code()),
        Err(PumpError::Output(error)) => Err(CliError::Own(Box::new(CliError::Output(error)))),
        Err(error) => Err(CliError::Own(Box::new(lost(vm, error).await))),
    }
}

/// Says once why the command shows nothing, if the reason is that the VM is paused.
async fn explain_silence(context: &Context, vm: VmRef<'_>, output: &Cell<Option<Instant>>) -> ! {
    tokio::time::sleep(SILENCE).await;
    if output.get().is_none()
        && !context.output.quiet
        && let Ok(view) = vm.client.call(endpoint::GetVm.at((vm.project, vm.name))).await
        && view.phase == Phase::Paused
    {
        let why = view.reason.map(|reason| format!(": {reason}")).unwrap_or_default();
        context.output.note(&format!("The command waits, because {} is paused{why}", view.name));
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: ExecOptions,
    }

    #[test]
    fn a_variable_that_is_not_set_here_has_no_value() {
        let words = ["exec", "-e", "BLIXARD_THIS_IS_NOT_SET", "-e", "A=b", "web", "env"];
        let options = Line::try_parse_from(words).unwrap().options;
        assert_eq!(
            options.env,
            [("BLIXARD_THIS_IS_NOT_SET".to_owned(), None), ("A".to_owned(), Some("b".to_owned()))]
        );
    }
}
