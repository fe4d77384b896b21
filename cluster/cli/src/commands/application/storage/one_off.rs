//! What the VM of `compose run` needs to work beside the running VMs of its service.

use blixard_api::application_spec::{ONE_OFF, SERVICE};
use blixard_api::vm::{VmSpec, VmView};
use blixard_api::volume::NamedVolume;
use blixard_manifest::wanted::{ComposeService, ONE_TMPFS_USER, Wanted};
use blixard_workflow::exit::runs;

use super::site::{Obstacle, Site};
use crate::error::CliError;
use crate::output::progress::Progress;
use crate::remote::context::Context;

/// The service of `compose run`, and a running VM of the service that it is derived from.
fn beside<'w, 's>(wanted: &'w Wanted, site: &'s Site) -> Option<(&'w ComposeService, &'s VmView)> {
    let service = wanted.services.first()?;
    let origin = service.spec.labels.get(ONE_OFF)?;
    Some((service, site.vms.values().find(|vm| runs(vm) && vm.spec.labels.get(SERVICE) == Some(origin))?))
}

/// Refuses a tmpfs volume whose files are in the memory of another VM.
pub fn check_memory(wanted: &Wanted, site: &Site) -> Result<(), Obstacle> {
    let Some((ComposeService { tmpfs_volume: Some(path), .. }, vm)) = beside(wanted, site) else {
        return Ok(());
    };
    Err(Obstacle {
        cause: format!("{} runs with {path}, and {ONE_TMPFS_USER}", vm.name),
        step: format!("blixard compose exec; or for an empty folder there: blixard compose run -v {path}"),
    })
}

/// The VM that already runs the program which `compose run` would start.
pub fn twin<'a>(wanted: &Wanted, site: &'a Site) -> Option<&'a VmView> {
    let (service, vm) = beside(wanted, site)?;
    let program = |spec: &VmSpec| (spec.entrypoint.clone(), spec.command.clone());
    (program(&service.spec) == program(&vm.spec)).then_some(vm)
}

/// Servers such as PostgreSQL look for a second instance among the processes, which are those of one VM.
pub fn second_server(vm: &VmView, files: &str) -> Obstacle {
    Obstacle {
        cause: format!(
            "{} runs the same command with {files}, and may not notice a server in another VM",
            vm.name
        ),
        step: format!("give another command; or blixard compose exec; or first: blixard stop {}", vm.name),
    }
}

/// Waits for the VMs that were stopped for the copies of these volumes. The command may be their client.
pub async fn await_restarted(
    context: &Context,
    service: &ComposeService,
    copied: &[&NamedVolume],
) -> Result<(), CliError> {
    let users = copied.iter().flat_map(|volume| &volume.used_by);
    for user in users.filter(|user| user.active && service.spec.labels.contains_key(ONE_OFF)) {
        let _shown = Progress::start(context.output, &format!("waiting for {}", user.vm));
        let vm = context.vm(&user.vm);
        if vm.wait(&["ready", "stopped", "failed"], None).await?.health.is_some() {
            vm.wait(&["healthy", "unhealthy", "stopped", "failed"], None).await?;
        }
    }
    Ok(())
}
