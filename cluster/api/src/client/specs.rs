//! The bodies of new VMs and jobs, which leave out what the node must choose.

use serde::Serialize;
use serde_json::{Value, json};

use super::ClientError;
use crate::endpoint::Request;
use crate::endpoint::body::{Json, NoBody};
use crate::job::CreateJob;
use crate::placement::OnNodeLoss;
use crate::sizes::Unstated;
use crate::update::merge;
use crate::upgrade::spelling;
use crate::vm::{CreateVm, VmSpec};

impl<O> Request<Json<CreateVm>, O> {
    /// Adds the body for a new VM, which has `on_node_loss` only if the node must not choose it.
    pub(super) fn new_vm(self, vm: &CreateVm) -> Result<Request<NoBody, O>, ClientError> {
        let mut body = with_stated_sizes(stored(vm, |vm| &mut vm.spec), vm.spec.unstated)?;
        let placement = &vm.spec.placement;
        if vm.chose_node_loss || !placement.is_default() {
            let chosen = Some(placement.on_node_loss)
                .filter(|what| vm.chose_node_loss || *what != OnNodeLoss::Restart);
            merge(&mut body, json!({ "spec": { "placement": { "on_node_loss": chosen } } }));
        }
        Ok(self.json_in_place(&body))
    }
}

impl<O> Request<Json<CreateJob>, O> {
    /// Adds the body for a job.
    pub(super) fn job(self, job: &CreateJob) -> Result<Request<NoBody, O>, ClientError> {
        let body = with_stated_sizes(stored(job, |job| &mut job.spec), job.spec.unstated)?;
        Ok(self.json_in_place(&body))
    }
}

/// A body without the sizes that the node must choose.
fn with_stated_sizes(body: impl Serialize, unstated: Unstated) -> Result<Value, ClientError> {
    let mut body = serde_json::to_value(body).map_err(|error| ClientError::BadRequest(error.to_string()))?;
    let Unstated { vcpus, memory_mib, disk } = unstated;
    let sizes = [("vcpus", vcpus.is_some()), ("memory_mib", memory_mib.is_some()), ("disk_mib", disk)];
    if let Some(spec) = body.get_mut("spec").and_then(Value::as_object_mut) {
        spec.retain(|name, _| !sizes.contains(&(name.as_str(), true)));
    }
    Ok(body)
}

/// A copy of a request whose specification has the form that nodes of all versions accept.
fn stored<T: Clone>(request: &T, spec: fn(&mut T) -> &mut VmSpec) -> T {
    let mut request = request.clone();
    spelling::store(spec(&mut request));
    request
}
