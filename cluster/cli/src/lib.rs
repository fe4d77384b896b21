//! `blixard`: the command line of the cloud. `README.md` describes the layers.
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

mod args;
mod commands;
mod job_runs;
mod rates;
mod rollout;
mod trace;

use std::process::ExitCode;

use blixard_cli_base::{error, exit, local, options, output, remote, units, upgrade};
use clap::{ArgMatches, CommandFactory, FromArgMatches};

use args::cli::{Cli, Command};
use args::hints;
pub use args::{definition, parse};
use commands::application::{apply, compose, scale};
use commands::image::{self, pull};
use commands::storage::{pools, share, snapshot, volume};
use commands::{
    address, address_pool, audit, cluster, config, console, cp, defaults, dev, doctor, events, exec, fork,
    job, join, kernel, kill, lifecycle, logs, migrate, network, node, policy, port, ps, quota, run, secret,
    stats, suspend, token, top, update, version,
};
use error::{CliError, code};
use local::contexts::Contexts;
use output::{Format, Output};
use remote::choice::{Choice, Wishes};
use trace::CommandSpan;

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    let parsed = args::parse(&std::env::args_os().collect::<Vec<_>>());
    let span = CommandSpan::begin(parsed.as_ref().ok());
    let (code, output) = match parsed.and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches))) {
        Ok((cli, matches)) => {
            let output = Output { format: cli.global.format(), quiet: cli.global.quiet };
            (execute(cli, &matches, output), Some(output))
        }
        Err(error) => (usage(&error), None),
    };
    if let Some(span) = span {
        span.end(code, output);
    }
    code.into()
}

/// Runs a command, and returns its exit code.
fn execute(cli: Cli, matches: &ArgMatches, output: Output) -> u8 {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(source) => {
            output.error(&CliError::local("cannot start the async runtime", source));
            return code::ERROR;
        }
    };
    let result = runtime.block_on(in_clusters(cli, matches, output));
    // Do not wait for the threads: one may be blocked on standard input forever.
    runtime.shutdown_background();
    match result {
        Ok(code) => code,
        Err(error) => {
            output.error(&error);
            error.code()
        }
    }
}

/// Runs a command in the cluster that the user has chosen, or a list in all of them.
async fn in_clusters(cli: Cli, matches: &ArgMatches, output: Output) -> Result<u8, CliError> {
    if let Some(project) = &cli.global.project {
        hints::check_project(project)?;
    }
    let wishes = Wishes::of(&cli.global);
    if let Some(time) = cli.global.all_contexts {
        let list = async |choice: &Choice| {
            let again = Cli::from_arg_matches(matches).map_err(|error| CliError::Usage {
                message: error.to_string(),
                suggestion: "blixard --help".into(),
            })?;
            Box::pin(dispatch(again.command, choice, &wishes, output)).await
        };
        return commands::all_contexts::list(matches, &wishes, output, time, list).await;
    }
    let choice = match cli.command {
        // These ask no cluster, so a wrong context must not stop them.
        Command::Context(_)
        | Command::Dev(_)
        | Command::ServeVms { .. }
        | Command::Completion { .. }
        | Command::ManPages { .. } => Wishes::default().choose(|| Ok(Contexts::default())),
        _ => wishes.choose(Contexts::read),
    }?;
    dispatch(cli.command, &choice, &wishes, output).await.map_err(|error| choice.explain(error))
}

async fn dispatch(
    command: Command,
    choice: &Choice,
    wishes: &Wishes,
    output: Output,
) -> Result<u8, CliError> {
    let (context, named) = (choice.open(output)?, choice.named_project());
    match command {
        Command::Run(options) => run::run(&context, *options).await,
        Command::Create(options) => run::run(&context, options.for_run()?).await,
        Command::Fork(options) => fork::fork(&context, &options).await,
        Command::Ps(options) => ps::ps(&context, &options).await,
        Command::Inspect(options) => ps::inspect(&context, &options.vms).await,
        Command::Logs(options) => logs::logs(&context, &options).await,
        Command::Stats(options) => stats::stats(&context, &options).await,
        Command::Top(options) => top::top(&context, &options).await,
        Command::Ui(options) => commands::ui::ui(&context, named, &options).await,
        Command::Events(options) => events::events(&context, &options).await,
        Command::Console(options) => console::console(&context, &options.vm).await,
        Command::Exec(options) => exec::exec(&context, options).await,
        Command::Process(command) => commands::process::process(&context, command).await,
        Command::Cp(options) => cp::cp(&context, &options).await,
        Command::Commit(options) => commands::commit::commit(&context, &options).await,
        Command::File(options) => commands::file::file(&context, &options).await,
        Command::PortForward(options) => commands::port_forward::port_forward(&context, &options).await,
        Command::Stop(options) => lifecycle::stop(&context, &options).await,
        Command::Kill(options) => kill::kill(&context, &options.vms.vms, options.signal).await,
        Command::Start(options) => lifecycle::start(&context, &options).await,
        Command::Restart(options) => lifecycle::restart(&context, &options).await,
        Command::Pause(options) => suspend::pause(&context, &options).await,
        Command::Unpause(options) => suspend::unpause(&context, &options).await,
        Command::Suspend(options) => suspend::suspend(&context, &options).await,
        Command::Resume(options) => suspend::resume(&context, &options).await,
        Command::Migrate(options) => migrate::migrate(&context, &options).await,
        Command::Copy(options) => commands::copy::copy(&context, &options).await,
        Command::Update(options) => update::update(&context, &options).await,
        Command::Rename(options) => update::rename(&context, &options).await,
        Command::Rm(options) => lifecycle::remove(&context, &options).await,
        Command::Wait(options) => lifecycle::wait(&context, &options).await,
        Command::Apply(options) => apply::apply(&context, &options).await,
        Command::Diff(options) => apply::diff(&context, &options).await,
        Command::Delete(options) => apply::delete(&context, &options).await,
        Command::Compose(options) => compose::compose(&context, *options).await,
        Command::Rollout(command) => commands::application::rollout::rollout(&context, command).await,
        Command::Scale(options) => scale::scale(&context, &options).await,
        Command::Pull(options) => pull::pull(&context, options).await,
        Command::Build(options) => image::build::build(&context, *options).await,
        Command::Builder(command) => image::build::builder(&context, command).await,
        Command::Image(command) => image::image(&context, command).await,
        Command::Docker(command) => image::image(&context, command.into()).await,
        Command::Kernel(command) => kernel::kernel(&context, command).await,
        Command::Cluster(command) => cluster::cluster(&context, command).await,
        Command::Join(options) => join::join(&context, options).await,
        Command::Node(command) => node::node(&context, command).await,
        Command::Outbound(command) => commands::outbound::outbound(&context, command).await,
        Command::Defaults(command) => defaults::defaults(&context, command).await,
        Command::Quota(command) => quota::quota(&context, command).await,
        Command::Share(options) => share::share(&context, options).await,
        Command::Volume(command) => volume::volume(&context, command).await,
        Command::Storage(command) => pools::storage(&context, command).await,
        Command::Backup(command) => commands::backup::backup(&context, command).await,
        Command::Schedule(command) => commands::schedule::schedule(&context, command).await,
        Command::Address(command) => address::address(&context, command).await,
        Command::AddressPool(command) => address_pool::address_pool(&context, command).await,
        Command::Network(command) => network::network(&context, command).await,
        Command::Service(command) => commands::service::service(&context, command).await,
        Command::Engine(command) => commands::docker::docker(&context, command).await,
        Command::Job(command) => job::job(&context, command).await,
        Command::Sandbox(command) => commands::sandbox::sandbox(&context, command).await,
        Command::ServeVms { socket } => commands::serve_vms::serve_vms(socket.as_deref()).await,
        Command::Secret(command) => secret::secret(&context, command).await,
        Command::Port(options) => port::port(&context, &options).await,
        Command::Snapshot(options) => snapshot::snapshot(&context, options).await,
        Command::Restore(options) => snapshot::restore(&context, &options).await,
        Command::Token(command) => token::token(&context, command).await,
        Command::Context(command) => commands::context::context(wishes, output, command).await,
        Command::Config(command) => config::config(&context, &command).await,
        Command::Notify(command) => commands::notify::notify(&context, command).await,
        Command::Policy(command) => policy::policy(&context, named, command).await,
        Command::Audit(options) => audit::audit(&context, named, &options).await,
        Command::Doctor(options) => doctor::doctor(&context, &options).await,
        Command::Bench(command) => commands::bench::bench(&context, command).await,
        Command::Dev(options) => dev::dev(output, options).await,
        Command::Version => version::version(&context).await,
        Command::Completion { shell } => {
            let mut script = vec![];
            clap_complete::generate(shell, &mut Cli::command(), "blixard", &mut script);
            output.text(&String::from_utf8_lossy(&script))?;
            Ok(0)
        }
        Command::ManPages { folder } => {
            clap_mangen::generate_to(Cli::command(), &folder).map_err(|e| {
                CliError::local(format!("cannot write manual pages into {}", folder.display()), e)
            })?;
            Ok(0)
        }
    }
}

/// Prints help, the version or a usage error as clap formats it. Usage errors are JSON if the command line
/// asks for JSON.
fn usage(error: &clap::Error) -> u8 {
    if !error.use_stderr() {
        // If this fails, there is nowhere left to report it.
        let _ = error.print();
        return 0;
    }
    let words: Vec<String> = std::env::args().collect();
    let json = words.windows(2).any(|w| matches!(w, [o, f] if (o == "-o" || o == "--output") && f == "json"))
        || words.iter().any(|w| w == "-ojson" || w == "--output=json");
    let output = Output { format: if json { Format::Json } else { Format::Table }, quiet: false };
    if let Some(hint) = hints::explain(error) {
        output.error(&hint);
    } else if json {
        let text = error.render().to_string();
        let message = text.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned();
        output.error(&CliError::Usage { message, suggestion: "blixard --help".into() });
    } else if let Some(help) = hints::help_for(error) {
        output.note(&help);
    } else {
        let _ = error.print();
    }
    code::USAGE
}
