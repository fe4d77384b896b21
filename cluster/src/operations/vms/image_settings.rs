//! Keeps the settings of a VM's image through an update that names no image. The state merges them again from
//! any image with the same files, unless the update has the name of the right one.

use blixard_api::attachments::Port;

use crate::operations::Failure;
use crate::state::vm::workload;
use crate::state::{Expected, Refusal, Resource, State, UpdateRefusal, VmRecord, VmUpdate, image_key};

/// Corrects an update with which the VM would get the settings of another image.
pub(super) fn keep(state: &State, vm: &VmRecord, update: &mut VmUpdate) -> Result<(), Refusal> {
    // The state refuses an update during an exchange of the disk.
    if update.renew_image || vm.awaited_image().is_some() {
        return Ok(());
    }
    let (name, digest) = (&update.spec.image, vm.pins.image.digest.to_string());
    let Some(taken) = state.image_in(&vm.project, if *name == vm.spec.image { &digest } else { name }) else {
        return Ok(());
    };
    let own = state.image_of_vm(vm);
    if vm.follows_from(taken) && own.is_none_or(|own| own.config == taken.config) {
        return Ok(());
    }
    if workload::is_same(&vm.spec, &update.spec) {
        update.spec.image.clone_from(&vm.spec.image);
        return Ok(());
    }
    let gone = || UpdateRefusal::ImageReplaced { name: vm.name.clone(), image: vm.spec.image.clone() };
    update.spec.image.clone_from(&own.ok_or_else(gone)?.name);
    update.renew_image = true;
    Ok(())
}

/// Refuses an update for which the state would publish the ports of another image with the same files.
pub(super) fn check_exposed(state: &State, vm: &VmRecord, update: &VmUpdate) -> Result<(), Failure> {
    if !update.attachments.publish_exposed {
        return Ok(());
    }
    let named = |name: &str| state.image_in(&vm.project, name);
    let Some(own) = (if update.renew_image { named(&update.spec.image) } else { state.image_of_vm(vm) })
    else {
        return Ok(());
    };
    let taken = named(&own.blob.digest.to_string()).unwrap_or(own);
    let is_published = |port: &Port| {
        let mut all = update.attachments.ports.iter();
        all.any(|it| it.protocol == port.protocol && it.vm <= port.vm && port.last_vm() <= it.last_vm())
    };
    let [wanted, given] = [own, taken].map(|image| {
        let exposed = image.config.exposed_ports.iter().filter_map(|text| text.parse::<Port>().ok());
        exposed.filter(|port| !is_published(port)).collect::<Vec<_>>()
    });
    if wanted == given {
        return Ok(());
    }
    let text = format!(
        "the VM {:?} publishes all exposed ports, and the image {} has the files of {} but exposes others",
        vm.name, taken.name, own.name
    );
    Err(Failure::conflict(text).suggest(format!("blixard image rm {}", taken.name)))
}

/// The condition under which the name that [`keep`] has chosen still means the image of the VM.
pub(super) fn condition(state: &State, vm: &VmRecord, name: &str) -> Result<(Resource, Expected), Refusal> {
    let gone = || UpdateRefusal::ImageReplaced { name: vm.name.clone(), image: name.to_owned() };
    let image = state.image_in(&vm.project, name).filter(|image| vm.follows_from(image)).ok_or_else(gone)?;
    let resource = Resource::Image(image_key(&image.project, &image.name));
    let version = state.version(&resource);
    Ok((resource, Expected::Version(version)))
}
