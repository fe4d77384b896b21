//! Passes the settings that a file leaves alone, such as those of `blixard update`, to a VM's successor.

use blixard_api::placement::Constraint;
use blixard_api::rollout::progress::{Creation, Inherited};
use blixard_api::storage::LOCAL;
use blixard_api::upgrade::spelling;
use blixard_api::vm::{CreateVm, VmView};

use super::patch::Template;

/// What the successor of `old` gets.
pub(super) fn settings(template: Template<'_>, old: &VmView) -> Inherited {
    let (has, file, attachments) =
        (spelling::typed(&old.spec), &template.service.spec, &template.service.attachments);
    let states_cloud_init = file.cloud_init != Default::default();
    Inherited {
        cmdline: template.cmdline(&has.cmdline),
        cold: has.cold || file.cold,
        cloud_init: if states_cloud_init { file.cloud_init.clone() } else { has.cloud_init },
        disk_mib: has.disk_mib.max(file.disk_mib),
        storage: file.storage.clone().or(has.storage).or_else(|| Some(LOCAL.into())),
        placement: template.placement(old, attachments),
        publish_exposed: old.attachments.publish_exposed || attachments.publish_exposed,
        exposed_scope: attachments.exposed_scope.or(old.attachments.exposed_scope),
    }
}

/// Gives a new VM what it inherits, and the constraint that places it `beside` others.
pub(crate) fn complete(request: &mut CreateVm, creation: &Creation, beside: Option<Constraint>) {
    let spec = &mut request.spec;
    if let Some(inherited) = creation.spec.as_deref().cloned() {
        let Inherited {
            cmdline,
            cold,
            cloud_init,
            disk_mib,
            storage,
            placement,
            publish_exposed,
            exposed_scope,
        } = inherited;
        (spec.cmdline, spec.cold, spec.cloud_init) = (cmdline, cold, cloud_init);
        (spec.disk_mib, spec.storage, spec.placement) = (disk_mib, storage, placement);
        request.attachments.publish_exposed = publish_exposed;
        request.attachments.exposed_scope = exposed_scope;
    }
    request.attachments.keep_scopes(&creation.ports);
    let constraints = &mut spec.placement.constraints;
    let beside = beside.filter(|new| constraints.iter().all(|known| known.key != new.key));
    constraints.extend(beside);
}
