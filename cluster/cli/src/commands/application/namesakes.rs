//! Keeps compose projects such as `my_shop` and `my-shop` apart, whose applications have the same name.

use blixard_api::application::{APP_LABEL, COMPOSE_LABEL};
use blixard_api::application_spec::ApplicationSpec;
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use blixard_manifest::names::docker_project;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::plan::present::Present;

use crate::error::{CliError, code};

/// Checks the application's VMs and volumes, and gives new ones the name of the compose project.
///
/// # Errors
/// They belong to another compose project.
pub fn claim(application: &mut ApplicationSpec, wanted: &Wanted, present: &Present) -> Result<(), CliError> {
    check(wanted, &present.vms, present.volumes.values())?;
    let name = wanted.compose_name.as_ref();
    if let Some(name) = name.filter(|name| wanted.name.contains('-') || docker_project(name) != wanted.name) {
        // Neither the name in Docker nor that of the application changes by this.
        let name =
            name.replace(' ', ".").replace(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c), "");
        let of_vms = application.services.iter_mut().map(|service| &mut service.spec.labels);
        // A first label would need the right to list volumes, which a folder does not need otherwise.
        let volumes = application.volumes.iter_mut().filter(|it| !it.folder || it.needs_request());
        for labels in of_vms.chain(volumes.map(|volume| &mut volume.labels)) {
            labels.insert(COMPOSE_LABEL.into(), name.clone());
        }
    }
    Ok(())
}

/// Checks that a command may use these VMs and volumes.
///
/// # Errors
/// One belongs to the application, but to another compose project.
pub fn check<'a>(
    wanted: &Wanted,
    vms: impl IntoIterator<Item = &'a VmView>,
    volumes: impl IntoIterator<Item = &'a NamedVolume>,
) -> Result<(), CliError> {
    let Some(own) = &wanted.compose_name else { return Ok(()) };
    let all = vms.into_iter().map(|vm| &vm.spec.labels).chain(volumes.into_iter().map(|it| &it.labels));
    let of_application = all.filter(|labels| labels.get(APP_LABEL) == Some(&wanted.name));
    let mut owners = of_application.filter_map(|labels| labels.get(COMPOSE_LABEL));
    let Some(other) = owners.find(|owner| docker_project(owner) != docker_project(own)) else {
        return Ok(());
    };
    Err(CliError::Vm {
        message: format!(
            "the application {} belongs to the compose project {other:?}, not to {own:?}",
            wanted.name
        ),
        suggestion: format!("give this project another `name`; if both are the same, use -p {other:?}"),
        code: code::CONFLICT,
    })
}
