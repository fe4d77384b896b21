//! `apply`, `diff` and `delete`: give an application the state that a file describes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;

use super::build;
use crate::application::plan::{PlanFlags, plan};
use crate::application::wanted::Wanted;
use crate::error::CliError;
use crate::manifest::load::{Choice, Loaded, find_again, load};
use crate::output::results;
use crate::remote::context::Context;
use crate::rollout::present::present;
use crate::rollout::reconcile::{note_kept, reconcile};
use crate::rollout::remove::remove;
use crate::rollout::worker::note;
use crate::rollout::{history, jobs, owner};
use crate::units;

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
    deploy(context, &wanted?, flags, options.timeout, PRUNE).await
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
    let base = loaded.as_ref().map_or(Path::new("."), |loaded| &loaded.base);
    let mut wanted = history::before(context, name).await?;
    wanted.services.iter_mut().for_each(|service| find_again(service, base));
    Ok(wanted)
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
        results::lines(context.output, &[plan.lines(), jobs.lines()].concat())?;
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

/// Builds the missing images of an application, and gives it its wanted state. `prune` is the option that
/// removes VMs that are not in the file.
pub async fn deploy(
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
    reconcile(context, wanted, &present, flags, timeout, prune).await
}

/// Prints what was left out of a file, or is done in another way.
pub fn warn(context: &Context, wanted: &Wanted) {
    for line in &wanted.warnings {
        note(context, &format!("Warning: {line}"));
    }
}
