//! `compose up` in the foreground: prints the new output of services during and after the rollout, and stops
//! them when one ends or the user asks for it.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::time::Duration;

use blixard_api::VmId;
use blixard_api::application_spec::Until;
use blixard_api::client::LogsQuery;
use blixard_api::endpoint;
use blixard_api::vm::{Desired, Phase, VmView};
use blixard_manifest::wanted::Wanted;
use blixard_workflow::exit::{ended, runs};
use blixard_workflow::survey;
use clap::Args;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{sleep, timeout};

use super::power::stop_in_order;
use super::project::{Project, no_service, service_of, vms_of};
use crate::commands::logs::follow_one;
use crate::error::{CliError, code};
use crate::exit::exit_code;
use crate::local::signals::{ONE_SIGNAL, interrupted};
use crate::output::hide_progress;
use crate::remote::context::Context;

/// Time between two searches for new starts, while one is expected.
const BUSY_PAUSE: Duration = Duration::from_millis(250);
/// The same while only another command can start a VM.
const IDLE_PAUSE: Duration = Duration::from_secs(5);
/// How long output is still printed after a rollout has failed. It usually shows the reason.
const LAST_OUTPUT_TIME: Duration = Duration::from_secs(2);
/// The options with which `up` prints no output.
const DETACHED: [&str; 3] = ["detach", "wait", "no_start"];

/// The options of `compose up` in the foreground.
#[derive(Debug, Args)]
#[command(next_help_heading = "In the foreground")]
pub struct AttachOptions {
    /// Stop all VMs when one has ended, and return its exit code
    #[arg(long, conflicts_with_all = DETACHED)]
    abort_on_container_exit: bool,
    /// Stop all VMs when one has failed, and return its exit code
    #[arg(long, conflicts_with_all = DETACHED, conflicts_with = "abort_on_container_exit")]
    abort_on_container_failure: bool,
    /// Stop all VMs when one has ended, and return the exit code of this service
    #[arg(long, value_name = "SERVICE", conflicts_with_all = DETACHED)]
    exit_code_from: Option<String>,
    /// Print only the output of this service [default: the named ones, or all, unless `attach` is false]
    #[arg(long, value_name = "SERVICE", conflicts_with_all = DETACHED)]
    attach: Vec<String>,
    /// Print the output of the services that the named ones depend on too
    #[arg(long, conflicts_with_all = DETACHED, conflicts_with = "attach")]
    attach_dependencies: bool,
    /// Do not print the output of this service
    #[arg(long, value_name = "SERVICE")]
    no_attach: Vec<String>,
    /// Do not print the names of VMs in front of lines
    #[arg(long)]
    no_log_prefix: bool,
    /// Print the time of each line
    #[arg(long)]
    timestamps: bool,
    /// Has no effect: names have no colours
    #[arg(long = "no-color", hide = true)]
    _no_color: bool,
}

impl AttachOptions {
    /// Checks that the services of these options take part.
    pub fn check(&self, wanted: &Wanted) -> Result<(), CliError> {
        wanted.check_names(&[&self.attach, self.exit_code_from.as_slice()].concat()).map_err(no_service)
    }
}

/// Follows the VMs of one `up`.
pub struct Session<'a> {
    context: &'a Context,
    wanted: &'a Wanted,
    options: &'a AttachOptions,
    /// The services whose ends count, and whether their output is printed.
    watched: HashMap<&'a str, bool>,
    /// Width of the names in front of the lines.
    width: Option<usize>,
}

impl<'a> Session<'a> {
    /// `named` are the services on the command line.
    pub fn new(
        context: &'a Context,
        project: &'a Project,
        options: &'a AttachOptions,
        named: &[String],
    ) -> Self {
        let (mut watched, mut width) = (HashMap::new(), 0);
        for service in &project.wanted.services {
            let name = &service.name;
            let is_usual = (named.is_empty() || named.contains(name) || options.attach_dependencies)
                && project.flag(name, &["attach"]) != Some(false);
            let is_chosen = if options.attach.is_empty() { is_usual } else { options.attach.contains(name) };
            let is_printed = is_chosen && !options.no_attach.contains(name);
            if is_printed || named.contains(name) || options.exit_code_from.as_ref() == Some(name) {
                watched.insert(name.as_str(), is_printed);
                width = service.vms.iter().map(String::len).fold(width, usize::max);
            }
        }
        let width = (!options.no_log_prefix).then_some(width);
        Self { context, wanted: &project.wanted, options, watched, width }
    }

    /// Runs `rollout`, and returns when all watched VMs have ended. `seconds` is the time to shut down.
    pub async fn follow(
        &self,
        rollout: impl Future<Output = Result<u8, CliError>>,
        seconds: Option<u32>,
    ) -> Result<u8, CliError> {
        // A line of progress would be mixed with the output.
        hide_progress();
        let mut starts = Starts::before(&self.vms().await?);
        let mut rollout = pin!(rollout);
        let mut signal = pin!(interrupted().fuse());
        let mut stop = pin!(self.stop(seconds).fuse());
        let mut followers = FuturesUnordered::new();
        let (mut rolled_out, mut has_stopped) = (None::<Result<u8, CliError>>, false);
        // The exit code of the reason to stop, and that of `--exit-code-from`.
        let (mut reason, mut chosen) = (None, None);
        loop {
            let mut vms = self.vms().await?;
            vms.retain(|vm| self.watched.contains_key(service_of(vm)) && !vm.rescue);
            followers.extend(vms.iter().filter_map(|vm| Some(self.until_end(vm.clone(), starts.take(vm)?))));
            if let Some(Err(error)) = rolled_out {
                timeout(LAST_OUTPUT_TIME, followers.count()).await.ok();
                return Err(error);
            }
            let is_up = rolled_out.is_some();
            let expects_start = !is_up || vms.iter().any(|vm| runs(vm) && !starts.followed.contains(&vm.id));
            if followers.is_empty() && (has_stopped || (!expects_start && reason.is_none())) {
                return Ok(chosen.or(reason).unwrap_or(0));
            }
            tokio::select! {
                result = &mut rollout, if !is_up => rolled_out = Some(result),
                // The cluster continues a rollout, and would start what this command has stopped.
                () = &mut signal, if is_up => reason = reason.or(Some(code::INTERRUPTED)),
                result = &mut stop, if is_up && reason.is_some() => {
                    match result? {
                        0 => has_stopped = true,
                        failure => return Ok(failure),
                    }
                }
                Some(end) = followers.next() => {
                    let vm: VmView = end?;
                    starts.finish(&vm);
                    // The rollout stops the VMs that it replaces.
                    if ended(&vm) && (is_up || vm.desired == Desired::Running) {
                        let code = self.report(&vm);
                        let is_chosen = self.options.exit_code_from.as_deref() == Some(service_of(&vm));
                        chosen = chosen.or(is_chosen.then_some(code));
                        reason = reason.or(self.aborts(service_of(&vm), code).then_some(code));
                    }
                }
                () = sleep(if expects_start { BUSY_PAUSE } else { IDLE_PAUSE }) => {}
            }
        }
    }

    async fn vms(&self) -> Result<Vec<VmView>, CliError> {
        Ok(survey::vms(&self.context.client, &self.context.project, &self.wanted.name).await?)
    }

    /// Prints the output of a start. Returns the VM after its end, or as it was if it is gone by then.
    async fn until_end(&self, vm: VmView, query: LogsQuery<'static>) -> Result<VmView, CliError> {
        let id = vm.id.to_string();
        let followed = async {
            if self.watched.get(service_of(&vm)) == Some(&true) {
                let query = LogsQuery { follow: true, timestamps: self.options.timestamps, ..query };
                match follow_one(self.context, &vm, query, self.width).await {
                    // A VM that could not start has no log.
                    Err(CliError::Client(error)) if matches!(error.status(), Some(404 | 409)) => {}
                    other => other?,
                }
                // Another command may have started it again, and that start needs a new request.
                return Ok(self
                    .context
                    .client
                    .call(endpoint::GetVm.at((&self.context.project, &id)))
                    .await?);
            }
            Ok::<_, CliError>(self.context.vm(&id).wait(&["stopped", "failed"], None).await?)
        };
        match followed.await {
            Ok(now) if ended(&now) => Ok(now),
            // This node may learn of the end later than the VM's node.
            Ok(now) if now.start == vm.start => {
                Ok(self.context.vm(&id).wait(&["stopped", "failed"], None).await.unwrap_or(vm))
            }
            Err(error) if error.code() != code::NOT_FOUND => Err(error),
            _ => Ok(vm),
        }
    }

    /// Says how a VM has ended, and returns its exit code.
    fn report(&self, vm: &VmView) -> u8 {
        let code = exit_code(vm).unwrap_or_else(|error| {
            self.context.output.error(&error);
            error.code()
        });
        self.context.note_lack_of_memory(vm);
        self.context.note(&format!("{} exited with code {code}", vm.name));
        code
    }

    /// Whether this end stops all VMs. The success of work that another service waits for does not.
    fn aborts(&self, service: &str, code: u8) -> bool {
        let AttachOptions { abort_on_container_exit, abort_on_container_failure, exit_code_from, .. } =
            self.options;
        if *abort_on_container_failure {
            return code != 0;
        }
        let mut waits = self.wanted.services.iter().flat_map(|other| &other.after);
        let is_awaited = waits.any(|after| after.service == service && after.until == Until::Completed);
        exit_code_from.as_deref() == Some(service)
            || ((*abort_on_container_exit || exit_code_from.is_some()) && !(is_awaited && code == 0))
    }

    async fn stop(&self, seconds: Option<u32>) -> Result<u8, CliError> {
        self.context.note("Stopping the VMs; press Ctrl-C to kill them.");
        let all = self.vms().await?;
        let vms = vms_of(self.wanted, &all, &[]);
        tokio::select! {
            stopped = stop_in_order(self.context, self.wanted, &vms, seconds) => stopped,
            () = sleep(ONE_SIGNAL).then(|()| interrupted()) => {
                stop_in_order(self.context, self.wanted, &vms, Some(0)).await
            }
        }
    }
}

/// Which starts of VMs are new to this command.
struct Starts {
    /// The start of each VM before this command.
    earlier: HashMap<VmId, u64>,
    /// The newest start of each VM that needs no more attention.
    finished: HashMap<VmId, u64>,
    followed: HashSet<VmId>,
}

impl Starts {
    fn before(vms: &[VmView]) -> Self {
        let start = |vm: &VmView| (vm.id, vm.start);
        let finished = vms.iter().filter(|vm| !runs(vm)).map(start).collect();
        Self { earlier: vms.iter().map(start).collect(), finished, followed: HashSet::new() }
    }

    /// Marks a new start as followed, and returns the part of the log that belongs to it.
    fn take(&mut self, vm: &VmView) -> Option<LogsQuery<'static>> {
        let has_begun = !matches!(vm.phase, Phase::Pending | Phase::Preparing)
            && (vm.started_at_ms.is_some() || ended(vm));
        let is_new = vm.start > self.finished.get(&vm.id).copied().unwrap_or(0);
        let is_old = self.earlier.get(&vm.id) == Some(&vm.start) || vm.started_at_ms.is_none();
        let query =
            LogsQuery { tail: is_old.then_some(0), since_ms: vm.started_at_ms, ..LogsQuery::default() };
        (has_begun && is_new && self.followed.insert(vm.id)).then_some(query)
    }

    fn finish(&mut self, vm: &VmView) {
        self.followed.remove(&vm.id);
        self.finished.insert(vm.id, vm.start);
    }
}
