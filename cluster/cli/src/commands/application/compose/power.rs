//! `compose start`, `stop`, `restart`, `pause`, `unpause` and `kill`, in the order of the dependencies.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::application_spec::{ApplicationSpec, FILES, FILES_AWAITED};
use blixard_api::endpoint;
use blixard_api::moves::Inactive;
use blixard_api::rollout::progress::Order;
use blixard_api::rollout::{Goal, RolloutOptions, StepResult};
use blixard_api::vm::{Phase, VmView};
use blixard_manifest::wanted::Wanted;
use blixard_workflow::plan::stages::by_dependencies;
use blixard_workflow::run::Runner;
use blixard_workflow::wait::DONE_TIME;
use clap::Args;

use super::project::{PRUNE, Project, ServiceArgs, no_vms, service_of};
use crate::commands::application::apply::{deploy, with_timeout};
use crate::commands::lifecycle::{ask_to_restart, ask_to_stop, restarted, stopped};
use crate::error::{CliError, code};
use crate::options::wait::{StartWait, WaitOptions};
use crate::output::progress::Progress;
use crate::output::results::{lines, report_errors};
use crate::remote::context::Context;
use crate::remote::inactive::reach;
use crate::remote::lifecycle::{ask_then_wait, started};
use crate::rollout::report;
use crate::units;

/// Whether to wait for health checks.
#[derive(Debug, Args)]
pub struct HealthOptions {
    /// Return when all VMs are healthy, or ready if they have no health check
    #[arg(long)]
    pub wait: bool,
    /// With --wait: longest time until then [default: no limit]
    #[arg(long, value_name = "SECONDS", value_parser = units::parse_seconds)]
    wait_timeout: Option<u32>,
}

/// Options of `compose start`.
#[derive(Debug, Args)]
pub struct StartOptions {
    #[command(flatten)]
    health: HealthOptions,
    #[command(flatten)]
    pub named: ServiceArgs,
}

/// Options of `compose stop`.
#[derive(Debug, Args)]
pub struct StopOptions {
    /// Seconds that the guests get to shut down [default: `stop_grace_period` of the service, or 10]
    #[arg(short, long, value_name = "SECONDS", value_parser = units::parse_seconds)]
    timeout: Option<u32>,
    #[command(flatten)]
    pub named: ServiceArgs,
}

/// Options of `compose restart`.
#[derive(Debug, Args)]
pub struct RestartOptions {
    /// Leave out the services that depend on the named ones with `restart: true`
    #[arg(long)]
    no_deps: bool,
    #[command(flatten)]
    pub stop: StopOptions,
}

/// Options of `compose kill`.
#[derive(Debug, Args)]
pub struct KillOptions {
    /// Signal, by name or number
    #[arg(short, long, default_value = "KILL", value_parser = blixard_vmm_api::signal::parse)]
    signal: u8,
    /// Include the VMs of services that are no longer in the file
    #[arg(long, conflicts_with = "services")]
    remove_orphans: bool,
    #[command(flatten)]
    pub named: ServiceArgs,
}

impl HealthOptions {
    /// Runs `start`, and then waits as these options say. `each` limits the wait for one VM.
    pub async fn after(
        &self,
        context: &Context,
        application: ApplicationSpec,
        each: Option<Duration>,
        start: impl Future<Output = Result<u8, CliError>>,
    ) -> Result<u8, CliError> {
        let order = Order { goal: Goal::Apply, application, options: with_timeout(each) };
        let healthy = async {
            let code = start.await?;
            if self.wait && code == 0 {
                Runner::new(&context.client, &context.project, &order).all_healthy().await?;
            }
            Ok(code)
        };
        let Some(seconds) = self.wait_timeout.filter(|seconds| self.wait && *seconds > 0) else {
            return healthy.await;
        };
        tokio::time::timeout(Duration::from_secs(seconds.into()), healthy).await.map_err(|_| {
            CliError::Vm {
                message: format!("{} is not healthy after {seconds} s", order.application.name),
                suggestion: "blixard compose ps -a; blixard compose logs".into(),
                code: code::TIMEOUT,
            }
        })?
    }
}

/// `compose start`.
pub async fn start(context: &Context, mut project: Project, options: &StartOptions) -> Result<u8, CliError> {
    let named = &options.named.services;
    if project.vms_of(named).is_empty() {
        return Err(no_vms(&project.wanted, named));
    }
    project.select(named, true)?;
    let awaits_files = |vm: &&VmView| vm.spec.labels.get(FILES).is_some_and(|state| state == FILES_AWAITED);
    if project.vms_of(&[]).iter().any(awaits_files) {
        // `compose create` could not copy files into a VM that does not run.
        project.complete()?;
        let wanted = project.as_created();
        let rollout = RolloutOptions { no_recreate: true, ..RolloutOptions::default() };
        let started = Box::pin(deploy(context, &wanted, Goal::Apply, rollout, PRUNE));
        return options.health.after(context, wanted.spec(), None, started).await;
    }
    let order = order(&project.as_created());
    let ask = async |vm: &VmView| {
        await_dependencies(context, &order, service_of(vm), |_| true).await?;
        Ok(context.client.call(endpoint::StartVm.at((&context.project, &vm.name))).await?)
    };
    let wait = async |vm: &VmView| started(context, context.vm(&vm.name), StartWait::Ready, None).await;
    let all = in_groups(context, "starting", groups(&project.wanted, &project.vms_of(&[])), ask, wait);
    options.health.after(context, order.application.clone(), None, all).await
}

/// `compose stop`.
pub async fn stop(context: &Context, project: &Project, options: &StopOptions) -> Result<u8, CliError> {
    stop_in_order(context, &project.wanted, &project.vms_of(&options.named.services), options.timeout).await
}

/// Stops each VM before those that it depends on.
pub async fn stop_in_order(
    context: &Context,
    wanted: &Wanted,
    vms: &[&VmView],
    seconds: Option<u32>,
) -> Result<u8, CliError> {
    let (application, waiting) = (wanted.spec(), WaitOptions { wait: true, no_wait: false, timeout: None });
    let seconds = |vm: &VmView| seconds.or_else(|| application.stop_grace_seconds(vm));
    let ask = async |vm: &VmView| ask_to_stop(context.vm(&vm.name), seconds(vm)).await;
    let wait = async |vm: &VmView| stopped(context, context.vm(&vm.name), vm, &waiting, seconds(vm)).await;
    in_groups(context, "stopping", groups(wanted, vms).into_iter().rev().collect(), ask, wait).await
}

/// `compose restart`.
pub async fn restart(context: &Context, project: &Project, options: &RestartOptions) -> Result<u8, CliError> {
    let follows = |service: &str, first: &str| {
        !options.no_deps && project.flag(service, &["depends_on", first, "restart"]) == Some(true)
    };
    let services = project.with_dependents(&options.stop.named.services, follows);
    let is_restarted = |name: &str| services.is_empty() || services.iter().any(|it| it == name);
    let order = order(&project.as_created());
    let seconds = |vm: &VmView| options.stop.timeout.or_else(|| order.application.stop_grace_seconds(vm));
    let ask = async |vm: &VmView| {
        let service = service_of(vm);
        await_dependencies(context, &order, service, |first| follows(service, first) && is_restarted(first))
            .await?;
        ask_to_restart(context.vm(&vm.name), seconds(vm)).await
    };
    let wait = async |vm: &VmView| {
        restarted(context, context.vm(&vm.name), vm, StartWait::Ready, None, seconds(vm)).await
    };
    in_groups(context, "restarting", groups(&project.wanted, &project.vms_of(&services)), ask, wait).await
}

/// `compose pause`.
pub async fn pause(context: &Context, project: &Project, named: &ServiceArgs) -> Result<u8, CliError> {
    let mut vms = project.vms_of(&named.services);
    vms.retain(|vm| matches!(vm.phase, Phase::Running | Phase::Paused));
    let ask = async |vm: &VmView| {
        Ok(context.client.call(endpoint::PauseVm.at((&context.project, &vm.name))).await?)
    };
    let wait = async |vm: &VmView| reach(context.vm(&vm.name), Inactive::Paused, Some(DONE_TIME)).await;
    in_groups(context, "pausing", groups(&project.wanted, &vms).into_iter().rev().collect(), ask, wait).await
}

/// `compose unpause`.
pub async fn unpause(context: &Context, project: &Project, named: &ServiceArgs) -> Result<u8, CliError> {
    let mut vms = project.vms_of(&named.services);
    vms.retain(|vm| vm.inactive.is_some() || vm.phase == Phase::Running);
    let ask = async |vm: &VmView| {
        Ok(context.client.call(endpoint::UnpauseVm.at((&context.project, &vm.name))).await?)
    };
    let wait = async |vm: &VmView| started(context, context.vm(&vm.name), StartWait::Ready, None).await;
    in_groups(context, "unpausing", groups(&project.wanted, &vms), ask, wait).await
}

/// `compose kill`.
pub async fn kill(context: &Context, project: &Project, options: &KillOptions) -> Result<u8, CliError> {
    let named = &options.named.services;
    let vms =
        if options.remove_orphans { project.vms.iter().collect() } else { project.with_one_offs(named) };
    let running = vms.into_iter().filter(|vm| !matches!(vm.phase, Phase::Stopped | Phase::Failed));
    let names: Vec<String> = running.map(|vm| vm.name.clone()).collect();
    crate::commands::kill::kill(context, &names, options.signal).await
}

/// An order that only serves to wait for services.
pub fn order(wanted: &Wanted) -> Order {
    Order { goal: Goal::Apply, application: wanted.spec(), options: RolloutOptions::default() }
}

/// Waits for the conditions in `depends_on` of a service, as far as `counts` accepts their services.
pub async fn await_dependencies(
    context: &Context,
    order: &Order,
    service: &str,
    counts: impl Fn(&str) -> bool,
) -> Result<(), CliError> {
    let runner = Runner::new(&context.client, &context.project, order);
    let waits = order.application.service(service).into_iter().flat_map(|service| &service.after);
    for after in waits.filter(|after| counts(&after.service)) {
        if runner.await_service(&after.service, after.until).await? == StepResult::Skipped {
            report::optional_failed(context, &after.service);
        }
    }
    Ok(())
}

/// Groups VMs so that each depends only on those of earlier groups.
fn groups<'a>(wanted: &Wanted, vms: &[&'a VmView]) -> Vec<Vec<&'a VmView>> {
    let application = wanted.spec();
    let stages = by_dependencies(&application);
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for vm in vms {
        groups.entry(stages.get(service_of(vm)).copied()).or_default().push(*vm);
    }
    groups.into_values().collect()
}

/// Works on one group after the other, and prints the names. `wait` gets the answer to `ask`. Returns the
/// exit code of the first error.
async fn in_groups(
    context: &Context,
    what: &str,
    groups: Vec<Vec<&VmView>>,
    ask: impl AsyncFn(&VmView) -> Result<VmView, CliError>,
    wait: impl AsyncFn(&VmView) -> Result<(), CliError>,
) -> Result<u8, CliError> {
    if groups.is_empty() {
        context.note("These services have no VMs.");
    }
    let mut results = vec![];
    for group in groups {
        let names: Vec<&str> = group.iter().map(|vm| vm.name.as_str()).collect();
        let _shown = Progress::start(context.output, &format!("{what} {}", names.join(", ")));
        let (ask, wait) =
            (async |vm: &&VmView| ask(vm).await, async |_: &&VmView, vm: &VmView| wait(vm).await);
        results.extend(ask_then_wait(&group, ask, wait).await);
    }
    let (names, code) = report_errors(context.output, results);
    lines(context.output, &names)?;
    Ok(code)
}
