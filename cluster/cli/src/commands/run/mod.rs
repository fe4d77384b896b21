//! `run`: creates a VM from an image and connects its workload until it has ended.

mod attached;
pub mod create;
mod dry_run;
mod job;
pub mod removal;

use std::io::IsTerminal;
use std::time::Instant;

use blixard_api::VmId;
use blixard_api::client::{self, ClientError};
use blixard_api::endpoint;
use blixard_api::vm::{CreateVm, Stdio, StopVm, VmView};
use blixard_vmm_api::process::Terminal;
use blixard_workflow::wait::{VmRef, check_not_cancelled};
use tokio::signal::unix::{SignalKind, signal};

use crate::error::{CliError, code};
use crate::exit::{ended, exit_code};
use crate::local::signals::ONE_SIGNAL;
use crate::options::run::RunOptions;
use crate::options::run_spec::spec;
use crate::options::wait::StartWait;
use crate::output::Format;
use crate::output::progress::Progress;
use crate::output::terminal;
use crate::remote::context::Context;
use crate::remote::folders;
use crate::remote::links;
use crate::remote::local_mounts::{self, Receiver};
use crate::remote::pull;
use crate::units::now_ms;
use crate::upgrade;
pub use attached::Foreground;

/// `run`.
pub async fn run(context: &Context, options: RunOptions) -> Result<u8, CliError> {
    let folders = options.settings.mounts.folders()?;
    let mut request = CreateVm {
        id: VmId::from_parts(now_ms(), client::random()?),
        name: options.name.clone(),
        spec: spec(&options)?,
        attachments: options.settings.attachments()?,
        chose_node_loss: options.settings.placement.on_node_loss.is_some(),
    };
    links::add_variables(context, &options.settings.names.link, &mut request).await?;
    let is_dry_run = options.explain.dry_run || options.explain.explain;
    let placement = &request.spec.placement;
    let on_node_loss = request.chose_node_loss.then_some(placement.on_node_loss);
    let vm = Receiver { placement, on_node_loss, node: None, is_brief: !options.detach, is_dry_run };
    let folders = local_mounts::attach(context, &folders, &mut request.attachments, vm).await?;
    if let Some(settings) = options.job.settings().filter(|_| !is_dry_run) {
        return job::create(context, &options, request, settings).await.map_err(|e| advise(e, &options));
    }
    if is_dry_run {
        return dry_run::explain(context, &request, &options.explain).await.map_err(|e| advise(e, &options));
    }
    let create = async |request| {
        if options.stopped {
            create::stopped(context, &options, request, &folders).await
        } else if options.rm && !options.detach {
            removal::create_attached(context, &options, request).await
        } else {
            pull::create(context, options.pull, options.platform.clone(), request).await
        }
    };
    let created = if options.tty && !options.detach && !may_use_only_console(context).await {
        match Box::pin(create(with_terminal(request.clone()))).await {
            Err(CliError::Client(error)) if error.refusal().is_some_and(upgrade::is_too_new) => {
                Box::pin(create(request)).await
            }
            created => created,
        }
    } else {
        create(request).await
    };
    let created = created.map_err(|e| advise(e, &options))?;
    if !options.stopped && !folders::provide(context, &created, folders).await? {
        return Ok(code::INTERRUPTED);
    }
    if options.detach {
        return detached(context, &options, &created).await;
    }
    let RunOptions { tty, interactive, raw, rm, .. } = options;
    attend(context, Foreground { tty, interactive, raw, rm }, &created).await
}

/// A terminal of the workload needs `vm:exec`, which a policy may forbid alone.
async fn may_use_only_console(context: &Context) -> bool {
    let request = endpoint::GetCaller.at([]).query("project", [context.project.as_str()]);
    context.client.call(request).await.is_ok_and(|caller| {
        let may = |action: &str| caller.actions.iter().any(|it| it == action);
        may("vm:console") && !may("vm:exec")
    })
}

/// Gives the workload a terminal of its own, without the messages of the kernel that the console has.
fn with_terminal(mut request: CreateVm) -> CreateVm {
    let (columns, rows) = terminal::size();
    request.spec.stdio = Stdio::Connected;
    request.spec.process.terminal = Some(Terminal { columns, rows });
    request
}

/// Connects the workload of a new VM until it has ended, and returns its exit code.
pub async fn attend(context: &Context, options: Foreground, created: &VmView) -> Result<u8, CliError> {
    // Use the id: another VM may get the same name later.
    let id = created.id.to_string();
    let vm = context.vm(&id);
    let on_console = options.tty && created.spec.stdio == Stdio::Console;
    let own = |error| match error {
        CliError::Own(_) => error,
        other => CliError::Own(Box::new(other)),
    };
    let followed = tokio::select! {
        followed = foreground(context, options, vm, on_console) => followed.map_err(own),
        never = removal::hold(context, created) => match never {},
    };
    let Ok(Some((view, is_masked))) = followed else {
        return followed.map(|_| code::INTERRUPTED);
    };
    context.note_lack_of_memory(&view);
    let result = match exit_code(&view) {
        Ok(0) if is_masked => Err(attached::masked_output()),
        other => other,
    };
    if options.rm {
        removal::remove(context, &id).await.map_err(own)?;
    }
    result
}

/// Adds a suggestion to a refusal because of an unknown image or kernel.
fn advise(error: CliError, options: &RunOptions) -> CliError {
    let CliError::Client(ClientError::Refused(mut refusal)) = error else { return error };
    let about =
        |field: &str| refusal.error.details.iter().any(|d| d.field.ends_with(field) && d.code == "not_found");
    if about("image") {
        refusal.error.suggestion = Some(format!("blixard pull {}; blixard image ls", options.image));
    } else if about("kernel") && refusal.error.suggestion.is_none() {
        refusal.error.suggestion = Some("blixard kernel ls; sudo blixard kernel import --name NAME".into());
    }
    ClientError::Refused(refusal).into()
}

async fn detached(context: &Context, options: &RunOptions, created: &VmView) -> Result<u8, CliError> {
    let output = context.output;
    // Print the id first, so that the user can find the VM even if the wait fails.
    match output.format {
        Format::Json | Format::Yaml => {}
        Format::Name => output.line(&created.name)?,
        Format::Table | Format::Wide | Format::Notes => output.line(&created.id.to_string())?,
    }
    let id = created.id.to_string();
    let vm = context.vm(&id);
    let mut view = created.clone();
    if options.wait != Some(StartWait::None) {
        let progress = Progress::start(output, &created.name);
        view = vm.wait_started(Some(view), options.timeout, &progress).await?;
        check_not_cancelled(&view)?;
        progress.finish(&format!("{} is {}", view.name, if ended(&view) { "finished" } else { "ready" }));
    }
    context.note_lack_of_memory(&view);
    if output.structured() {
        output.value(&view)?;
    }
    Ok(0)
}

/// Shows the VM's output until it has ended. Returns the VM and whether the output had masked secrets, or
/// `None` if the user left before that.
async fn foreground(
    context: &Context,
    options: Foreground,
    vm: VmRef<'_>,
    on_console: bool,
) -> Result<Option<(VmView, bool)>, CliError> {
    let followed = tokio::select! {
        shown = attached::follow(vm, options, on_console) => shown?,
        () = interrupted(context, vm) => None,
    };
    let Some(attached::Followed { last, is_masked }) = followed else { return Ok(None) };
    if let Some(view) = last {
        return Ok(Some((view, is_masked)));
    }
    tokio::select! {
        view = vm.wait(&["stopped", "failed"], None) => Ok(Some((view?, is_masked))),
        () = interrupted(context, vm) => Ok(None),
    }
}

/// Stops the VM at the first Ctrl-C or SIGTERM. Returns at the second.
async fn interrupted(context: &Context, vm: VmRef<'_>) {
    let (Ok(mut interrupt), Ok(mut terminate)) =
        (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        return std::future::pending().await;
    };
    let mut next = async || {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    next().await;
    let first = Instant::now();
    if std::io::stderr().is_terminal() && !context.output.quiet {
        context.output.note("\nStopping the VM; press Ctrl-C again to return without waiting.");
    }
    if let Err(error) =
        vm.client.call(endpoint::StopVm.at((vm.project, vm.name)).json(&StopVm::default())).await
    {
        context.output.error(&error.into());
    }
    loop {
        next().await;
        if first.elapsed() > ONE_SIGNAL {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::placement::Restart;
    use clap::Parser;

    use super::*;
    use crate::args::cli::{Cli, Command};

    #[test]
    fn only_a_detached_vm_starts_again_after_a_boot_unless_the_user_chooses() {
        let restart = |words: &str| spec(&parsed(words)).unwrap().restart;
        assert_eq!(restart("-d --restart no img"), Restart::default());
        assert_eq!(restart("img"), Restart::default());
        assert!(restart("-d img").is_only_after_boot());
        assert!(!restart("--restart on-failure img").is_only_after_boot());
    }

    fn parsed(words: &str) -> RunOptions {
        let cli = Cli::try_parse_from(["blixard", "run"].into_iter().chain(words.split(' '))).unwrap();
        let Command::Run(run) = cli.command else { panic!("not run") };
        *run
    }

    #[test]
    fn options_after_the_image_belong_to_the_command() {
        let options =
            parsed("-d --name web --cpus 2 -m 1G --disk 2G -e A=b -l k=v -w /srv -u 1:2 img sh -c -d --name");
        let spec = spec(&options).unwrap();
        assert_eq!((spec.vcpus, spec.memory_mib, spec.disk_mib), (2, 1024, 2048));
        assert_eq!(spec.command, Some(vec!["sh".into(), "-c".into(), "-d".into(), "--name".into()]));
        assert_eq!(spec.env.get("A").map(String::as_str), Some("b"));
        assert_eq!(spec.labels.get("k").map(String::as_str), Some("v"));
        assert_eq!((spec.cwd.as_deref(), spec.user.as_deref()), (Some("/srv"), Some("1:2")));
        assert_eq!((options.name.as_deref(), options.image.as_str()), (Some("web"), "img"));
    }

    #[test]
    fn the_command_of_the_image_is_the_default_except_with_another_entry_point() {
        let plain = spec(&parsed("img")).unwrap();
        assert_eq!((plain.entrypoint, plain.command), (None, None));
        let other = spec(&parsed("--entrypoint /bin/sh img")).unwrap();
        assert_eq!((other.entrypoint, other.command), (Some(vec!["/bin/sh".into()]), Some(vec![])));
    }

    #[test]
    fn a_health_check_is_a_shell_line_with_times_and_can_be_switched_off() {
        let health = |words: &str| spec(&parsed(words)).unwrap().health;
        assert_eq!(health("img"), None);
        let some = health("--health-cmd /check --health-interval 2s --health-retries 1 img").unwrap();
        assert_eq!(some.command, Some(["/bin/sh", "-c", "/check"].map(str::to_owned).into()));
        assert_eq!((some.interval_ms, some.retries, some.timeout_ms), (Some(2000), Some(1), None));
        assert_eq!(health("--no-healthcheck img").unwrap().command, Some(vec![]));
        let both = ["blixard", "run", "--no-healthcheck", "--health-cmd", "x", "img"];
        assert!(Cli::try_parse_from(both).is_err());
    }

    #[test]
    fn only_a_workload_with_a_terminal_runs_on_the_console() {
        let stdio = |words: &str| spec(&parsed(words)).unwrap().stdio;
        assert_eq!(stdio("img"), Stdio::Followed);
        assert_eq!(stdio("-i --cmdline quiet img"), Stdio::Connected);
        assert_eq!(stdio("-d img"), Stdio::Recorded);
        assert_eq!(stdio("--retries 2 img"), Stdio::Recorded);
        for terminal in ["-t", "-it", "-dit", "-di"] {
            assert_eq!(stdio(&format!("{terminal} img")), Stdio::Console, "{terminal}");
        }
    }

    #[test]
    fn vcpus_out_of_range_are_refused_with_the_field_and_the_range() {
        let text = spec(&parsed("--vcpus 10000 img")).unwrap_err().to_text();
        assert!(text.contains("spec.vcpus: 1 to 32"), "{text}");
    }
}
