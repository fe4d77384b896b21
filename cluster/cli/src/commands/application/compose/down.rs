//! `compose down`, `rm` and `wait`: the end of VMs.

use std::collections::HashSet;

use blixard_api::application_spec::{InactiveService, ONE_OFF};
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_api::vm::VmView;
use blixard_manifest::wanted::Wanted;
use clap::Args;

use super::project::{PRUNE, Project, ServiceArgs, no_vms, origin_of, service_of};
use crate::commands::application::apply::deploy;
use crate::error::CliError;
use crate::exit::{ended, exit_code};
use crate::output::results::lines;
use crate::output::terminal::confirm;
use crate::remote::context::Context;
use crate::units;

/// Options of `compose down`.
#[derive(Debug, Default, Args)]
pub struct DownOptions {
    /// Delete the disks and volumes of these services, except for the data of a writable ./folder
    ///
    /// Services whose profile is off keep their data.
    #[arg(short, long)]
    volumes: bool,
    /// Remove VMs of services that are no longer in the file too, and running VMs of `compose run`
    #[arg(long)]
    remove_orphans: bool,
    /// Seconds that the guests get to shut down [default: `stop_grace_period` of the service, or 10]
    #[arg(short, long, value_name = "SECONDS", value_parser = units::parse_seconds)]
    timeout: Option<u32>,
    #[command(flatten)]
    pub named: ServiceArgs,
}

/// Options of `compose rm`.
#[derive(Debug, Args)]
pub struct RemoveOptions {
    /// Do not ask for confirmation
    #[arg(short, long)]
    force: bool,
    /// Stop and remove running VMs too
    #[arg(short, long)]
    stop: bool,
    /// Delete their disks and anonymous volumes
    #[arg(short, long)]
    volumes: bool,
    #[command(flatten)]
    pub named: ServiceArgs,
}

/// Options of `compose wait`.
#[derive(Debug, Args)]
pub struct WaitOptions {
    /// Run `compose down --remove-orphans` afterwards
    #[arg(long)]
    down_project: bool,
    /// Names of services
    #[arg(required = true, value_name = "SERVICE")]
    pub services: Vec<String>,
}

/// `compose down`.
pub async fn down(context: &Context, project: Project, options: &DownOptions) -> Result<u8, CliError> {
    let mut services = options.named.services.clone();
    let mut leaving = project.with_one_offs(&services);
    // A VM of `compose run` that has ended would keep its network and volumes in use.
    leaving.retain(|vm| ended(vm) || !vm.spec.labels.contains_key(ONE_OFF));
    let mut wanted = with_services_of(&project, &leaving);
    if !services.is_empty() {
        services.extend(leaving.iter().map(|vm| service_of(vm).to_owned()));
        let own = own_volumes(&project, &services);
        wanted.volumes.retain(|volume| own.contains(&volume.name));
        wanted.quota = None;
    }
    let stop_grace_ms = options.timeout.map(units::seconds_in_ms);
    if options.volumes && services.is_empty() {
        Box::pin(spare_inactive(context, &project, &mut wanted, stop_grace_ms)).await?;
    }
    let rollout = RolloutOptions {
        volumes: options.volumes,
        prune: options.remove_orphans,
        stop_grace_ms,
        services,
        ..RolloutOptions::default()
    };
    Box::pin(deploy(context, &wanted, Goal::Remove, rollout, PRUNE)).await
}

/// Removes the VMs of services whose profile is off without their data, and takes the volumes that no other
/// service uses out of `wanted`. Docker's `down -v` does not touch such services.
async fn spare_inactive(
    context: &Context,
    project: &Project,
    wanted: &mut Wanted,
    stop_grace_ms: Option<u64>,
) -> Result<(), CliError> {
    let off: HashSet<&str> =
        project.model.iter().flat_map(|model| &model.inactive).map(|entry| entry.key.as_str()).collect();
    if off.is_empty() {
        return Ok(());
    }
    let (spared, others): (Vec<&VmView>, Vec<&VmView>) =
        project.vms.iter().partition(|vm| off.contains(origin_of(vm)));
    let entries = project.wanted.services.iter().chain(&project.wanted.jobs);
    let attachments = entries.map(|entry| &entry.attachments).chain(others.iter().map(|vm| &vm.attachments));
    let used: HashSet<&String> = attachments.flat_map(|it| &it.mounts).map(|mount| &mount.volume).collect();
    wanted.volumes.retain(|volume| used.contains(&volume.name));

    let leaving = spared.into_iter().filter(|vm| ended(vm) || !vm.spec.labels.contains_key(ONE_OFF));
    let services: Vec<String> = leaving.map(|vm| service_of(vm).to_owned()).collect();
    if services.is_empty() {
        return Ok(());
    }
    let only_vms = Wanted { networks: vec![], volumes: vec![], quota: None, ..wanted.clone() };
    let rollout = RolloutOptions { stop_grace_ms, services, ..RolloutOptions::default() };
    deploy(context, &only_vms, Goal::Remove, rollout, PRUNE).await.map(drop)
}

/// The file, with an entry for each VM of `compose run` among these. A removal leaves unknown VMs alone.
fn with_services_of(project: &Project, vms: &[&VmView]) -> Wanted {
    let mut wanted = project.wanted.clone();
    let one_offs = vms.iter().filter(|vm| vm.spec.labels.contains_key(ONE_OFF));
    wanted.inactive.extend(one_offs.map(|vm| (service_of(vm).to_owned(), InactiveService::default())));
    wanted
}

/// The volumes that these services use, and no other service, job or VM of the application.
fn own_volumes<'a>(project: &'a Project, services: &[String]) -> HashSet<&'a String> {
    let entries = project.wanted.services.iter().chain(&project.wanted.jobs);
    let of_file = entries.map(|entry| (entry.name.as_str(), &entry.attachments));
    let (mut own, mut others) = (HashSet::new(), HashSet::new());
    for (service, attachments) in
        of_file.chain(project.vms.iter().map(|vm| (service_of(vm), &vm.attachments)))
    {
        let set = if services.iter().any(|name| name == service) { &mut own } else { &mut others };
        set.extend(attachments.mounts.iter().map(|mount| &mount.volume));
    }
    &own - &others
}

/// `compose rm`.
pub async fn remove(context: &Context, project: Project, options: &RemoveOptions) -> Result<u8, CliError> {
    let mut vms = project.vms_of(&options.named.services);
    vms.retain(|vm| options.stop || ended(vm));
    if vms.is_empty() {
        context.note("There are no stopped VMs.");
        return Ok(0);
    }
    let names: Vec<&str> = vms.iter().map(|vm| vm.name.as_str()).collect();
    if !options.force && !confirm(&format!("Remove {}?", names.join(", ")), "blixard compose rm -f")? {
        return Ok(0);
    }
    let rollout = RolloutOptions {
        volumes: options.volumes,
        only_ended: !options.stop,
        services: vms.iter().map(|vm| service_of(vm).to_owned()).collect(),
        ..RolloutOptions::default()
    };
    let wanted = Wanted { networks: vec![], volumes: vec![], quota: None, ..project.wanted };
    Box::pin(deploy(context, &wanted, Goal::Remove, rollout, "compose down --remove-orphans")).await
}

/// `compose wait`.
pub async fn wait(context: &Context, project: Project, options: &WaitOptions) -> Result<u8, CliError> {
    let mut ends = vec![];
    for vm in project.vms_of(&options.services) {
        let view = context.vm(&vm.id.to_string()).wait(&["stopped", "failed"], None).await?;
        ends.push((view.ended_at_ms, exit_code(&view)?, view.name));
    }
    ends.sort();
    let Some(&(_, last, _)) = ends.last() else { return Err(no_vms(&project.wanted, &options.services)) };
    let texts: Vec<_> =
        ends.iter().map(|(_, code, name)| format!("{name} exited with code {code}")).collect();
    lines(context.output, &texts)?;
    if options.down_project {
        down(context, project, &DownOptions { remove_orphans: true, ..DownOptions::default() }).await?;
    }
    Ok(last)
}
