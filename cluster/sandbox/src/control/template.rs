//! What the name of a template stands for: a suspended VM, or else an image.

use blixard_api::image::PullImage;
use blixard_api::vm::{Phase, VmView};
use blixard_api::{ClientError, check_name, endpoint};
use blixard_workflow::error::unless;

use crate::caller::Caller;
use crate::error::Error;
use crate::record::{Record, vm_id};

/// The template of the SDKs if the user names none.
pub const DEFAULT: &str = "base";

/// The name of a template without the tag that E2B gives it by default.
pub fn untagged(name: &str) -> &str {
    name.trim_suffix(":default")
}

/// The VM with exactly this name or id. The node would also take the beginning of an id.
pub async fn vm_named(caller: &Caller, name: &str) -> Result<Option<VmView>, Error> {
    if check_name(&name.to_lowercase(), false).is_err() {
        return Ok(None);
    }
    let found = match unless(404, caller.client.call(endpoint::GetVm.at((&caller.project, name))).await) {
        Err(error) if matches!(error.status(), Some(403 | 409)) => None,
        other => other?,
    };
    Ok(found.filter(|vm| vm.name == name || vm_id(name) == Some(vm.id)))
}

/// The suspended VM that a template names, if any.
pub async fn suspended(caller: &Caller, name: &str) -> Result<Option<VmView>, Error> {
    match vm_named(caller, name).await? {
        Some(vm) if vm.phase == Phase::Suspended => Ok(Some(vm)),
        Some(vm) if Record::of(&vm).is_some_and(|record| record.is_snapshot) => {
            Err(Error::conflict(format!("the snapshot {name} cannot be used now: it is {}", vm.phase)))
        }
        _ => Ok(None),
    }
}

/// `name` is the name of an image. Refuses it if a VM that the gateway has not created has it too, because a
/// caller who means the image would get the data of that VM.
pub fn refuse_ambiguous(name: &str, vm: &VmView) -> Result<(), Error> {
    if vm.name != name || Record::of(vm).is_some() {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "{name} is both an image and a suspended VM; use {name}:latest for the image, or {} for the VM",
        vm.id
    )))
}

/// Whether the node has refused a VM only because the cluster lacks its image.
pub fn lacks_image(error: &ClientError) -> bool {
    let details = error.refusal().map(|refusal| refusal.error.details.as_slice());
    matches!(details, Some([only]) if only.field == "spec.image" && only.code == "not_found")
}

/// Pulls an image into the project, and returns its name. The pull continues if the client's time limit
/// passes, so that a later request finds the image.
pub async fn pull(caller: &Caller, name: &str) -> Result<String, Error> {
    if name == DEFAULT {
        return Err(Error::not_found(
            "there is no default template; name an image, as in Sandbox.create(\"python:3\"), or start the \
             gateway with --template",
        ));
    }
    let Caller { client, project, .. } = caller.clone();
    let wanted = PullImage { reference: name.to_owned(), always: false, platform: None, credentials: None };
    let pulled = tokio::spawn(async move { client.pull_image(&project, &wanted, |_| {}).await }).await;
    let image = pulled.map_err(|error| Error::internal(error.to_string()))?.map_err(|error| {
        let why = Error::from(error).message;
        Error::not_found(format!("template {name:.300} was not found, and cannot be pulled: {why}"))
    })?;
    Ok(image.name)
}
