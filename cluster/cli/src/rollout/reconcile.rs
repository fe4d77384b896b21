//! Plans the changes of an application, records its revision and carries the changes out.

use std::time::Duration;

use super::present::present;
use super::worker::{Worker, note};
use super::{history, jobs, kept, owner};
use crate::application::job_plan::JobPlan;
use crate::application::plan::{Action, Plan, PlanFlags, Present, plan};
use crate::application::wanted::{SERVICE, Wanted};
use crate::error::CliError;
use crate::remote::context::Context;

/// Gives an application its wanted state. `prune` is the option that removes VMs that are not in the file.
pub async fn reconcile(
    context: &Context,
    wanted: &Wanted,
    present: &Present,
    flags: PlanFlags,
    timeout: Option<Duration>,
    prune: &str,
) -> Result<u8, CliError> {
    let jobs = jobs::plan(context, wanted, flags).await?;
    let plan = plan(wanted, present, flags);
    note_kept(context, &plan, &jobs, prune);
    let is_done = plan.is_empty() && jobs.is_empty();
    if is_done && plan.outdated.is_empty() && !context.output.quiet {
        context.output.note(&format!("{} is up to date.", wanted.name));
    }
    let worker = Worker { context, wanted, timeout };
    if !is_done {
        let keeping = kept::decide(context, wanted, &plan).await?;
        history::keep(context, wanted, false).await?;
        worker.carry_out(&plan, &keeping).await?;
        jobs::carry_out(&jobs, &worker).await?;
    }
    // An earlier `apply` may have been interrupted just before this.
    if !is_done || !history::is_kept(context, &wanted.name).await? {
        history::keep(context, wanted, true).await?;
    }
    worker.warn_if_apart().await?;
    Ok(0)
}

/// Says which VMs stay as they are, and which option changes that.
pub fn note_kept(context: &Context, plan: &Plan<'_>, jobs: &JobPlan<'_>, prune: &str) {
    for (name, asked) in &plan.differing_networks {
        let command = format!("blixard network update --ipv6-names={asked} {}/{name}", context.project);
        note(context, &format!("Not changed: the IPv6 names of the network {name} ({command} changes them)"));
    }
    if !jobs.left.is_empty() && !context.output.quiet {
        let names = jobs.left.join(", ");
        context.output.note(&format!("Not in the file, and kept: the jobs {names} ({prune} removes jobs)"));
    }
    for (vms, what, option) in [
        (&plan.left, "Not in the file, and kept", format!("{prune} removes VMs")),
        (
            &plan.outdated,
            "Not changed, although their copies of local files are outdated or incomplete",
            "--recreate creates them again, with new disks".to_owned(),
        ),
    ] {
        let names: Vec<&str> = vms.iter().map(|vm| vm.name.as_str()).collect();
        if !names.is_empty() && !context.output.quiet {
            context.output.note(&format!("{what}: {} ({option})", names.join(", ")));
        }
    }
}

/// Creates and removes VMs until the services `names` have their wanted numbers. Other VMs are not changed.
pub async fn resize(
    context: &Context,
    wanted: &Wanted,
    names: &[&str],
    timeout: Option<Duration>,
) -> Result<u8, CliError> {
    let mut present = present(context, wanted).await?;
    owner::check(context, wanted, &mut present, false).await?;
    let all = plan(wanted, &present, PlanFlags::default());
    let mut changes = Plan::default();
    for (service, mut steps) in all.services {
        steps.retain(|step| matches!(step.action, Action::Create));
        if names.contains(&service.name.as_str()) && !steps.is_empty() {
            changes.services.push((service, steps));
        }
    }
    let is_meant = |service: &String| names.contains(&service.as_str());
    changes.removed =
        all.removed.into_iter().filter(|vm| vm.spec.labels.get(SERVICE).is_some_and(is_meant)).collect();
    if changes.is_empty() {
        context.output.note("There is nothing to change.");
        return Ok(0);
    }
    let keeping = kept::decide(context, wanted, &changes).await?;
    history::keep(context, wanted, false).await?;
    let worker = Worker { context, wanted, timeout };
    worker.carry_out(&changes, &keeping).await?;
    history::keep(context, wanted, true).await?;
    worker.warn_if_apart().await?;
    Ok(0)
}
