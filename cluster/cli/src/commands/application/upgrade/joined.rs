//! Services that 0.1.0 has put into one common network must leave it together, or they would lose each other.

use blixard_api::application_spec::SERVICE;
use blixard_api::vm::VmView;
use blixard_manifest::networks;
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::exit::runs;
use blixard_workflow::survey;

use crate::error::CliError;
use crate::remote::context::Context;

/// Keeps the common network if a service that does not take part has a VM in it.
pub async fn keep_for_others(context: &Context, wanted: &mut Wanted) -> Result<(), CliError> {
    let common = &wanted.name;
    let leaves = |service: &ComposeService| {
        service.single_network.as_ref().is_some_and(|single| single.nic.network == *common)
            && service.attachments.nics(&service.spec).iter().all(|nic| nic.network != *common)
    };
    let is_lowered = wanted.services.iter().all(|service| service.single_network.is_none());
    if is_lowered || wanted.inactive.is_empty() || !wanted.all_services().any(leaves) {
        return Ok(());
    }
    let vms = survey::vms(&context.client, &context.project, common).await?;
    let has_no_other = |vm: &VmView| vm.attachments.nics(&vm.spec).iter().all(|nic| nic.network == *common);
    let is_in =
        |name: &String| vms.iter().any(|vm| vm.name == *name && vm.spec.network.as_ref() == Some(common));
    // In a new application, the first services may just be those of the default network.
    let is_misplaced = |it: &ComposeService| {
        (leaves(it) || !it.attachments.more_nics.is_empty()) && it.vms.iter().any(is_in)
    };
    let is_joined = vms.iter().all(has_no_other) && wanted.all_services().any(is_misplaced);
    // An ended VM whose profile is off may never run again.
    let stays = |vm: &&VmView| {
        let service = vm.spec.labels.get(SERVICE).filter(|name| wanted.inactive.contains_key(*name));
        service.is_some_and(|name| runs(vm) || wanted.declared.iter().any(|it| it.name == *name))
    };
    if let Some(other) = vms.iter().find(stays).filter(|_| is_joined) {
        networks::lower(wanted);
        context.note(&format!(
            "Warning: the services keep their common network and its settings, because {} stays in it. Next \
             step: blixard compose up -d, with all profiles that are in use",
            other.name
        ));
    }
    Ok(())
}
