//! `apply`, `diff` and `delete`: give an application the state that a file describes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::application_spec::FILES;
use blixard_api::rollout::progress::Order;
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_manifest::load::{Choice, Loaded, compose_model, load};
use blixard_manifest::outline;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::plan::compare::plan;
use blixard_workflow::plan::sizes;
use blixard_workflow::survey;
use clap::Args;

use super::secrets::Values;
use super::upgrade::builds::with_builds;
use super::upgrade::joined;
use super::{build, conditions, digests, namesakes, storage};
use crate::error::CliError;
use crate::output::results;
use crate::remote::context::Context;
use crate::rollout::begin::roll_out;
use crate::rollout::files::Folders;
use crate::rollout::lines::lines;
use crate::rollout::{history, outdated, report};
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
    /// Send no changed files to VMs that keep their disks, and roll back even without the earlier files
    #[arg(long, conflicts_with = "recreate")]
    pub keep_files: bool,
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
    /// Show the changes of `apply --recreate`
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
    let flags = RolloutOptions { prune, recreate, take_over, ..with_timeout(options.timeout) };
    let wanted = chosen(context, options).await.map(|it| Wanted { keeps_files: options.keep_files, ..it });
    if options.dry_run {
        return compare(context, wanted, flags).await;
    }
    let goal = if options.rollback.is_some() { Goal::Rollback } else { Goal::Apply };
    deploy(context, &wanted?, goal, flags, PRUNE).await
}

/// What the file asks for, or what was applied before.
async fn chosen(context: &Context, options: &ApplyOptions) -> Result<Wanted, CliError> {
    let file = options.file.as_ref().map(std::slice::from_ref);
    let read = if options.rollback.is_some() { outline::with_images } else { load };
    let loaded = file.map(|file| read(file, &Choice::default())).transpose()?;
    let Some(name) = &options.rollback else {
        // Clap requires the file then.
        return Ok(loaded.map(Loaded::complete).transpose()?.unwrap_or_default());
    };
    let named = Some(name.as_str()).filter(|name| !name.is_empty());
    let name = named.or(loaded.as_ref().map(|loaded| loaded.wanted.name.as_str()));
    let name = name.ok_or_else(|| CliError::Usage {
        message: "--rollback needs the file, or the name of the application".into(),
        suggestion: "blixard apply --rollback -f FILE, or blixard apply --rollback=NAME".into(),
    })?;
    let base = loaded.as_ref().map_or(Path::new("."), |loaded| &loaded.base);
    let mut wanted = Wanted::restored(history::before(context, name).await?);
    digests::find_files(context, &mut wanted, base).await?;
    Ok(wanted)
}

/// `diff`.
pub async fn diff(context: &Context, options: &DiffOptions) -> Result<u8, CliError> {
    let DiffOptions { prune, recreate, take_over, .. } = *options;
    let file = std::slice::from_ref(&options.file);
    let wanted = load(file, &Choice::default()).and_then(Loaded::complete).map_err(CliError::from);
    compare(context, wanted, RolloutOptions { prune, recreate, take_over, ..RolloutOptions::default() }).await
}

/// Prints what would change.
async fn compare(
    context: &Context,
    wanted: Result<Wanted, CliError>,
    options: RolloutOptions,
) -> Result<u8, CliError> {
    let compared = async {
        let wanted = wanted?;
        if options.prune {
            wanted.notes.check_removal(PRUNE)?;
        }
        warn(context, &wanted);
        let (secrets, mut wanted) = Values::take(context, &wanted).await?;
        secrets.assume_unchanged(context, &mut wanted).await?;
        let (mut wanted, first) = Box::pin(storage::preview(context, &wanted, &options)).await?;
        digests::protect(context, &mut wanted, true).await?;
        joined::keep_for_others(context, &mut wanted).await?;
        let mut order = Order { goal: Goal::Apply, application: wanted.spec(), options };
        let present = survey::present(&context.client, &context.project, &order).await?;
        order.application = with_builds(&context.project, &wanted, &present.images);
        namesakes::claim(&mut order.application, &wanted, &present)?;
        sizes::resolve(&mut order.application, &present);
        let mut plan = plan(&order, &present)?;
        plan.outdated.retain(|_| !wanted.keeps_files);
        report::what_stays(context, &plan, PRUNE);
        results::lines(context.output, &[first.as_slice(), &lines(&plan)].concat())?;
        Ok::<bool, CliError>(plan.is_empty() && plan.outdated.is_empty() && first.is_empty())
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
    let file = std::slice::from_ref(&options.file);
    let wanted = match load(file, &Choice::default()) {
        Ok(loaded) => loaded.wanted,
        Err(error) => match as_applied(context, file).await {
            Some(applied) => applied,
            None => outline::for_existing(file, &Choice::default(), error)?.wanted,
        },
    };
    let flags =
        RolloutOptions { volumes: options.volumes, prune: options.prune, ..RolloutOptions::default() };
    deploy(context, &wanted, Goal::Remove, flags, PRUNE).await
}

/// What the cluster keeps of a compose file that cannot be applied as it is.
async fn as_applied(context: &Context, file: &[PathBuf]) -> Option<Wanted> {
    let model = compose_model(file, &Choice::default()).ok()?;
    let wanted = Wanted::restored(history::newest(context, &model.application).await.ok()?);
    // The removal must take no service that the file does not name.
    let names: Vec<&String> = model.active.iter().chain(&model.inactive).map(|it| &it.key).collect();
    let applied = wanted.services.iter().chain(&wanted.jobs).map(|it| &it.name);
    let is_same = wanted.together && applied.chain(wanted.inactive.keys()).all(|it| names.contains(&it));
    is_same.then_some(Wanted { compose_name: Some(model.name), ..wanted })
}

/// Options with the longest time to wait for each VM.
pub fn with_timeout(timeout: Option<Duration>) -> RolloutOptions {
    let timeout_ms = timeout.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    RolloutOptions { timeout_ms, ..RolloutOptions::default() }
}

/// Builds the missing images of an application, and rolls it out. `prune` is the option that removes VMs that
/// are not in the file.
pub async fn deploy(
    context: &Context,
    wanted: &Wanted,
    goal: Goal,
    options: RolloutOptions,
    prune: &str,
) -> Result<u8, CliError> {
    if goal == Goal::Apply && options.prune {
        wanted.notes.check_removal(prune)?;
    }
    let (secrets, wanted) = match goal {
        Goal::Remove => (Values::default(), wanted.clone()),
        _ => Values::take(context, wanted).await?,
    };
    secrets.store(context).await?;
    let code = Box::pin(deploy_with_stored_secrets(context, &wanted, goal, options, prune)).await?;
    secrets.tidy(context, &wanted, goal).await?;
    Ok(code)
}

async fn deploy_with_stored_secrets(
    context: &Context,
    wanted: &Wanted,
    goal: Goal,
    options: RolloutOptions,
    prune: &str,
) -> Result<u8, CliError> {
    let (client, project) = (&context.client, &context.project);
    if matches!(goal, Goal::Apply | Goal::Rollback) {
        warn(context, wanted);
        if wanted.services.iter().any(|service| service.builds) {
            build::missing(context, wanted, &survey::images(client, project).await?).await?;
        }
    }
    if goal == Goal::Apply {
        Box::pin(conditions::check(context, wanted)).await?;
    }
    let wanted = &mut Box::pin(storage::prepare(context, wanted, goal, &options)).await?;
    digests::protect(context, wanted, false).await?;
    if goal == Goal::Apply {
        joined::keep_for_others(context, wanted).await?;
    }
    let mut order = Order { goal, application: wanted.spec(), options };
    let mut present = survey::present(client, project, &order).await?;
    if goal == Goal::Apply {
        order.application = with_builds(&context.project, wanted, &present.images);
    }
    namesakes::claim(&mut order.application, wanted, &present)?;
    if goal == Goal::Remove {
        Box::pin(storage::before_removal(context, &order, &present)).await?;
    }
    sizes::resolve(&mut order.application, &present);
    let mut folders = Folders::default();
    for service in wanted.services.iter().filter(|service| !service.folders.is_empty()) {
        let found = (service.folders.clone(), service.spec.labels.get(FILES).cloned().unwrap_or_default());
        folders.0.extend(service.vms.iter().map(|vm| (vm.clone(), found.clone())));
    }
    if !wanted.keeps_files && Box::pin(outdated::send(context, &order, &present, &folders)).await? {
        present = survey::present(client, project, &order).await?;
    }
    roll_out(context, &order, &present, &folders, prune).await
}

/// Prints what was left out of a file, or is done in another way.
pub fn warn(context: &Context, wanted: &Wanted) {
    for line in &wanted.warnings {
        context.note(&format!("Warning: {line}"));
    }
}
