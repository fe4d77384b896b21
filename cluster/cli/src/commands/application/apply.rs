//! `apply`, `diff` and `delete`: give an application the state that a file describes.

mod build;
mod carry_out;
mod change;
mod check;
mod compose;
mod compose_service;
pub mod docker;
mod documents;
mod dotenv;
mod fields;
mod history;
mod jobs;
mod kept;
mod linked;
mod load;
mod merge;
mod notes;
mod own;
mod owner;
mod plan;
pub mod project_name;
mod reverse;
pub mod scale;
mod service;
mod tree;
mod values;
mod variables;
mod wanted;

use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::project::Quota;
use clap::Args;

use crate::Context;
use crate::error::CliError;
use crate::output::printable;
use crate::results::report_errors;
use crate::units;
use carry_out::{Worker, present};
use jobs::JobPlan;
use load::{Choice, Loaded, load};
use plan::{Plan, PlanFlags, plan, removal};
use wanted::{APP, Wanted};

/// The option that removes VMs that are not in the file.
const PRUNE: &str = "--prune";

/// Options of `apply`.
#[derive(Debug, Args)]
pub struct ApplyOptions {
    /// File in YAML, TOML or JSON, or a compose file; - reads standard input
    #[arg(short, long, value_name = "FILE", required_unless_present = "rollback")]
    pub file: Option<PathBuf>,
    /// Go back to what was applied before. Without the file, name the application: --rollback=NAME
    #[arg(long, value_name = "NAME", num_args = 0..=1, require_equals = true, default_missing_value = "")]
    pub rollback: Option<String>,
    /// Only print what would change; the exit code is 1 if something would
    ///
    /// This is the same as `blixard diff`.
    #[arg(long)]
    pub dry_run: bool,
    /// Remove VMs that are no longer in the file
    #[arg(long)]
    pub prune: bool,
    /// Create VMs again, with new disks, if the local files copied into them have changed
    #[arg(long)]
    pub recreate: bool,
    /// Change VMs with names from the file that belong to another application, and make them part of this one
    #[arg(long)]
    pub take_over: bool,
    /// Longest time to wait for each VM [default: as long as it makes progress]
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    pub timeout: Option<Duration>,
}

/// Options of `diff`.
#[derive(Debug, Args)]
pub struct DiffOptions {
    /// File in YAML, TOML or JSON, or a compose file; - reads standard input
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Include VMs that are no longer in the file
    #[arg(long)]
    pub prune: bool,
    /// Include VMs whose copies of local files are out of date
    #[arg(long)]
    pub recreate: bool,
    /// Include VMs with names from the file that belong to another application
    #[arg(long)]
    pub take_over: bool,
}

/// Options of `delete`.
#[derive(Debug, Args)]
pub struct DeleteOptions {
    /// File in YAML, TOML or JSON, or a compose file; - reads standard input
    #[arg(short, long, value_name = "FILE")]
    pub file: PathBuf,
    /// Delete the volumes that were created for this application, and the disks without a writable ./folder
    #[arg(long)]
    pub volumes: bool,
    /// Remove VMs of the application that are not in the file too
    #[arg(long)]
    pub prune: bool,
}

/// `apply`.
pub async fn apply(context: &Context, options: &ApplyOptions) -> Result<u8, CliError> {
    let ApplyOptions { prune, recreate, take_over, .. } = *options;
    let flags = PlanFlags { prune, recreate, take_over, ..PlanFlags::default() };
    let wanted = chosen(context, options).await;
    if options.dry_run {
        return compare(context, wanted, flags).await;
    }
    reconcile(context, &wanted?, flags, options.timeout, PRUNE).await
}

/// What the file asks for, or what was applied before.
async fn chosen(context: &Context, options: &ApplyOptions) -> Result<Wanted, CliError> {
    let file = options.file.as_ref().map(std::slice::from_ref);
    let loaded = file.map(|file| load(file, &Choice::default())).transpose()?;
    let Some(name) = &options.rollback else {
        // Clap requires the file then.
        return loaded.map_or_else(|| Ok(Wanted::default()), Loaded::complete);
    };
    let named = Some(name.as_str()).filter(|name| !name.is_empty());
    let name = named.or(loaded.as_ref().map(|loaded| loaded.wanted.name.as_str()));
    let name = name.ok_or_else(|| CliError::Usage {
        message: "--rollback needs the file, or the name of the application".into(),
        suggestion: "blixard apply --rollback -f FILE, or blixard apply --rollback=NAME".into(),
    })?;
    history::before(context, name, loaded.as_ref().map_or(Path::new("."), |loaded| &loaded.base)).await
}

/// `diff`.
pub async fn diff(context: &Context, options: &DiffOptions) -> Result<u8, CliError> {
    let DiffOptions { prune, recreate, take_over, .. } = *options;
    let file = std::slice::from_ref(&options.file);
    let wanted = load(file, &Choice::default()).and_then(Loaded::complete);
    compare(context, wanted, PlanFlags { prune, recreate, take_over, ..PlanFlags::default() }).await
}

/// Prints what would change.
async fn compare(
    context: &Context,
    wanted: Result<Wanted, CliError>,
    flags: PlanFlags,
) -> Result<u8, CliError> {
    let compared = async {
        let wanted = wanted?;
        warn(context, &wanted);
        let mut present = present(context, &wanted).await?;
        owner::check(context, &wanted, &mut present, flags.take_over).await?;
        let jobs = jobs::plan(context, &wanted, flags).await?;
        let plan = plan(&wanted, &present, flags);
        note_kept(context, &plan, &jobs, PRUNE);
        crate::results::lines(context, &[plan.lines(), jobs.lines()].concat())?;
        Ok::<bool, CliError>(plan.is_empty() && jobs.is_empty())
    };
    match compared.await {
        Ok(is_empty) => Ok(u8::from(!is_empty)),
        Err(error) => {
            context.output.error(&error);
            // 1 means that there are differences.
            Ok(error.code().max(crate::error::code::USAGE))
        }
    }
}

/// `delete`.
pub async fn delete(context: &Context, options: &DeleteOptions) -> Result<u8, CliError> {
    let loaded = load(std::slice::from_ref(&options.file), &Choice::default())?;
    remove(context, &loaded.wanted, options.volumes, options.prune, PRUNE).await
}

/// Gives an application its wanted state. `prune` is the option that removes VMs that are not in the file.
async fn reconcile(
    context: &Context,
    wanted: &Wanted,
    flags: PlanFlags,
    timeout: Option<Duration>,
    prune: &str,
) -> Result<u8, CliError> {
    warn(context, wanted);
    let mut present = present(context, wanted).await?;
    owner::check(context, wanted, &mut present, flags.take_over).await?;
    build::missing(context, wanted, &mut present.images, flags.build).await?;
    let jobs = jobs::plan(context, wanted, flags).await?;
    let plan = plan(wanted, &present, flags);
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
        jobs.carry_out(&worker).await?;
    }
    // An earlier `apply` may have been interrupted just before this.
    if !is_done || !history::is_kept(context, &wanted.name).await? {
        history::keep(context, wanted, true).await?;
    }
    worker.warn_if_apart().await?;
    Ok(0)
}

fn warn(context: &Context, wanted: &Wanted) {
    for line in &wanted.warnings {
        note(context, &format!("Warning: {line}"));
    }
}

/// Says which VMs stay as they are, and which option changes that.
fn note_kept(context: &Context, plan: &Plan<'_>, jobs: &JobPlan<'_>, prune: &str) {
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

fn note(context: &Context, text: &str) {
    if !context.output.quiet {
        context.output.note(&printable(text));
    }
}

/// The volumes of the file that were created for the application. Others may have the data of somebody else.
async fn own_volumes<'a>(context: &Context, wanted: &'a Wanted) -> Result<Vec<&'a str>, CliError> {
    if wanted.volumes.is_empty() {
        return Ok(vec![]);
    }
    let present = match context.client.list_named_volumes(&context.project, &[]).await {
        // An older cluster has no volumes.
        Err(error) if error.status() == Some(404) => vec![],
        other => other?.items,
    };
    let mut own = vec![];
    for name in wanted.volumes.iter().map(|volume| volume.name.as_str()) {
        let Some(volume) = present.iter().find(|volume| volume.name == name) else { continue };
        let app = volume.labels.get(APP);
        if app == Some(&wanted.name) {
            own.push(name);
            continue;
        }
        let owner = app.map_or_else(|| "no application".to_owned(), |app| format!("the application {app:?}"));
        let remove = format!("blixard volume rm -p {} {name}", context.project);
        note(context, &format!("Kept, because it belongs to {owner}: the volume {name} ({remove})"));
    }
    Ok(own)
}

/// Removes the VMs of an application, then its networks, and its volumes if that is asked for.
async fn remove(
    context: &Context,
    wanted: &Wanted,
    volumes: bool,
    all: bool,
    prune: &str,
) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.as_str());
    let present = client.list_vms(project, &[format!("{APP}={}", wanted.name)]).await?;
    let plan = Plan { deletes_volumes: volumes, ..removal(wanted, &present.items, all) };
    let keeping = kept::decide(context, wanted, &plan).await?;
    let jobs = jobs::removal(context, wanted, all).await?;
    note_kept(context, &plan, &jobs, prune);
    let worker = Worker { context, wanted, timeout: None };
    jobs.carry_out(&worker).await?;
    worker.carry_out(&plan, &keeping).await?;
    let gone = |result: Result<(), blixard_api::client::ClientError>| match result {
        Err(error) if error.status() == Some(404) => Ok(false),
        other => other.map(|()| true).map_err(CliError::from),
    };
    let mut results = vec![];
    for network in &wanted.networks {
        let removed = match client.delete_network(project, &network.name).await {
            // Forks and VMs that were kept may be in it.
            Err(error) if error.status() == Some(409) => {
                note(context, &format!("Kept, because other VMs use it: the network {}", network.name));
                Ok(false)
            }
            other => gone(other),
        };
        results.push(removed.map(|removed| removed.then_some(("removed network", network.name.as_str()))));
    }
    let own_volumes = if volumes { own_volumes(context, wanted).await? } else { vec![] };
    for volume in own_volumes {
        let removed = gone(client.delete_named_volume(project, volume, false).await.map(drop));
        results.push(removed.map(|removed| removed.then_some(("removed volume", volume))));
    }
    if wanted.quota.is_some() {
        let removed = client.set_quota(project, &Quota::default()).await;
        results.push(removed.map(|_| Some(("removed quota of", project))).map_err(CliError::from));
    }
    if plan.left.is_empty() && jobs.left.is_empty() {
        let forgotten = client.forget_application(project, &wanted.name).await;
        // An older cluster has kept nothing.
        results
            .extend(forgotten.err().filter(|error| error.refusal().is_none()).map(|error| Err(error.into())));
    }
    let (removed, code) = report_errors(context, results);
    for (what, name) in removed.into_iter().flatten() {
        worker.say(what, name)?;
    }
    Ok(code)
}
