//! `process`: the commands that `exec -d` and the sandbox gateway have started in a VM.

use std::io::IsTerminal;

use blixard_api::client::{Attachment, ProcessError, ProcessEvent, Processes};
use blixard_vmm_api::guest::processes::{Position, ProcessView, Selector, check_tag};
use blixard_vmm_api::output::OutputStream;
use blixard_vmm_api::signal;
use clap::{Args, Subcommand};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::signal::unix::SignalKind;

use crate::error::CliError;
use crate::local::signals::{ending, told_to_end};
use crate::options::vm::VmArg;
use crate::output::results::list;
use crate::output::terminal::{self, DetachKeys, RawMode};
use crate::output::{Output, Table, printable};
use crate::remote::context::Context;
use crate::remote::exec::process_error;
use crate::units::{now_ms, show_age, show_bytes};

/// Characters of a command that a narrow table shows.
const COMMAND_WIDTH: usize = 60;

/// `process …`
#[derive(Debug, Subcommand)]
pub enum ProcessCommand {
    /// List the commands that run in the background of a VM
    #[command(visible_alias = "list")]
    Ls {
        /// Also show those that have ended
        #[arg(short, long)]
        all: bool,
        #[command(flatten)]
        vm: VmArg,
    },
    /// Show the output of a command until it ends, and return its exit code
    ///
    /// The output begins with the last 256 KiB, also if the command has ended. Ctrl-C ends only `attach`.
    Attach(AttachOptions),
    /// Send a signal to a command and its process group
    Kill {
        /// Signal, by name or number
        #[arg(short, long, default_value = "KILL", value_parser = signal::parse)]
        signal: u8,
        #[command(flatten)]
        target: Target,
    },
}

/// One process.
#[derive(Debug, Args)]
pub struct Target {
    #[command(flatten)]
    vm: VmArg,
    /// Process id or tag
    #[arg(value_parser = parse_selector)]
    process: Selector,
}

/// Options of `process attach`.
#[derive(Debug, Args)]
pub struct AttachOptions {
    /// Connect standard input, whose end closes the input of the command
    ///
    /// The command needs `exec -d -i` or `exec -d -t`. With a terminal on both sides, all keys go to the
    /// command, and ctrl-p ctrl-q detaches.
    #[arg(short, long)]
    interactive: bool,
    /// Leave out the output that a client has already received
    #[arg(long)]
    unread: bool,
    #[command(flatten)]
    target: Target,
}

fn parse_selector(text: &str) -> Result<Selector, String> {
    text.parse().map(Selector::Pid).or_else(|_| check_tag(text).map(|()| Selector::Tag(text.to_owned())))
}

/// `process`.
pub async fn process(context: &Context, command: ProcessCommand) -> Result<u8, CliError> {
    let of = |vm: &VmArg| context.client.processes(&context.project, &vm.vm);
    match command {
        ProcessCommand::Ls { all, vm } => {
            let mut views = of(&vm).list().await.map_err(|error| process_error(&vm.vm, error))?;
            views.retain(|view| all || view.exit.is_none());
            list(context.output, &views, |view| view.pid.to_string(), |wide| table(&views, wide, now_ms()))?;
            Ok(0)
        }
        ProcessCommand::Attach(options) => attach(context, &of(&options.target.vm), options).await,
        ProcessCommand::Kill { signal, target: Target { vm, process } } => {
            of(&vm).signal(process, signal).await.map_err(|error| process_error(&vm.vm, error))?;
            Ok(0)
        }
    }
}

fn table(views: &[ProcessView], wide: bool, now_ms: u64) -> String {
    let mut table = Table::new(&["PID", "TAG", "STATUS", "AGE", "OUTPUT", "COMMAND"]);
    for view in views {
        let command = view.command.args.join(" ").replace('\n', " ");
        table.row(vec![
            view.pid.to_string(),
            view.tag.clone().unwrap_or_default(),
            view.exit.map_or_else(|| "running".into(), |exit| format!("exited ({})", exit.shell_code())),
            show_age(now_ms.saturating_sub(view.started_ms)),
            show_bytes(view.output_bytes),
            if wide { command } else { command.chars().take(COMMAND_WIDTH).collect() },
        ]);
    }
    table.render()
}

async fn attach(context: &Context, processes: &Processes, options: AttachOptions) -> Result<u8, CliError> {
    let Target { vm: VmArg { vm }, process } = options.target;
    let from = if options.unread { Position::Unread } else { Position::Offset(0) };
    let attachment = processes.attach(process, from).await.map_err(|error| process_error(&vm, error))?;
    let attached = attachment.attached();
    if !options.unread && attached.offset > 0 {
        note_gap(context.output, attached.offset);
    }
    let is_typed = options.interactive && attached.terminal && std::io::stdin().is_terminal();
    let raw = is_typed.then(RawMode::enter).transpose()?;
    let process = Selector::Pid(attached.pid);
    let input = async {
        match send_input(processes, process.clone(), is_typed).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => context.output.note(&printable(&format!("Cannot send more input: {error}"))),
        }
        std::future::pending().await
    };
    let result = tokio::select! {
        result = follow(context.output, &vm, attachment) => result,
        () = input, if options.interactive => return Ok(0),
        never = send_sizes(processes, &process), if is_typed => match never {},
        // The guest learns that this client has left, so the command does not wait for it.
        code = told_to_end(ending()) => return Ok(code),
    };
    drop(raw);
    result.map_err(|error| CliError::Own(Box::new(error)))
}

fn note_gap(output: Output, bytes: u64) {
    if !output.quiet {
        output.note(&format!("The VM no longer has {} of the output.", show_bytes(bytes)));
    }
}

/// Shows the output, and returns the exit code.
async fn follow(output: Output, vm: &str, mut attachment: Attachment) -> Result<u8, CliError> {
    let (mut out, mut err) = (tokio::io::stdout(), tokio::io::stderr());
    loop {
        let (to, bytes): (&mut (dyn AsyncWrite + Unpin), _) =
            match attachment.next().await.map_err(|error| process_error(vm, error))? {
                ProcessEvent::Output(OutputStream::Stdout, bytes) => (&mut out, bytes),
                ProcessEvent::Output(OutputStream::Stderr, bytes) => (&mut err, bytes),
                ProcessEvent::Gap(bytes) => {
                    note_gap(output, bytes);
                    continue;
                }
                ProcessEvent::Ended(exit) => return Ok(exit.shell_code()),
            };
        to.write_all(&bytes).await.map_err(CliError::Output)?;
        to.flush().await.map_err(CliError::Output)?;
    }
}

/// Sends standard input. Returns true if the user has typed the detach keys.
async fn send_input(processes: &Processes, process: Selector, is_typed: bool) -> Result<bool, ProcessError> {
    let (mut stdin, mut buffer, mut keys) = (tokio::io::stdin(), vec![0; 64 << 10], DetachKeys::default());
    let mut open = None;
    loop {
        // A read error counts as the end of the input.
        let length = stdin.read(&mut buffer).await.unwrap_or(0);
        let read = buffer.get(..length).unwrap_or_default();
        let (bytes, leaves) = if is_typed { keys.feed(read) } else { (read.to_vec(), false) };
        let send = async {
            let mut input = match open.take() {
                Some(input) => input,
                None => processes.input(process.clone()).await?,
            };
            if length == 0 {
                return input.close().await;
            }
            input.send(&bytes).await?;
            input.confirm().await?;
            open = Some(input);
            Ok(())
        };
        let sent = send.await;
        // A user sees which keys are lost, and types them again. Data of a pipe must not lose bytes.
        if !is_typed {
            sent?;
        }
        if leaves || length == 0 {
            return Ok(leaves);
        }
    }
}

/// Sends the size of the terminal, and each new one.
async fn send_sizes(processes: &Processes, process: &Selector) -> ! {
    let mut changes = tokio::signal::unix::signal(SignalKind::window_change());
    loop {
        // If this fails, the output shows why.
        let _failed = processes.resize(process.clone(), terminal::size()).await;
        let Ok(changes) = &mut changes else { std::future::pending().await };
        changes.recv().await;
    }
}
