//! Makes changes work with nodes of earlier and later versions.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::request::{Request, to};
use super::{Client, ClientError, transport};
use crate::endpoint::body::{Json, JsonBody, NoBody, VmPatch};
use crate::update::{difference, merge};
use crate::vm::VmSpec;
use crate::{compat, endpoint, tolerant};

/// How often a patch is converted again for a VM that others change at the same time.
const TRIES_MAX: usize = 8;

/// A VM with its specification in the form that the node has sent.
#[derive(Deserialize)]
struct Present {
    generation: u64,
    spec: VmSpec,
}

/// A copy of a request whose specification has the form that nodes of all versions accept.
pub(super) fn stored<T: Clone>(request: &T, spec: fn(&mut T) -> &mut VmSpec) -> T {
    let mut request = request.clone();
    compat::store(spec(&mut request));
    request
}

/// A value that is read, changed and written back whole. It keeps the fields that this version does not know.
pub(super) struct Edited<T> {
    pub value: T,
    before: Value,
    whole: Value,
}

impl<T: Serialize> Edited<T> {
    pub fn is_changed(&self) -> bool {
        json!(self.value) != self.before
    }

    /// Makes the value the body of a request.
    pub fn put<O>(&self, mut request: Request<Json<T>, O>) -> Result<Request<Json<T>, O>, ClientError> {
        let mut whole = self.whole.clone();
        merge(&mut whole, difference(&self.before, &json!(self.value)));
        request.call = request.call.json(&whole)?;
        Ok(request)
    }
}

impl Client {
    async fn read_as<T: DeserializeOwned, O>(
        &self,
        mut request: Request<NoBody, O>,
    ) -> Result<T, ClientError> {
        transport::json(&self.host, self.send(&mut request.call).await?).await
    }

    /// Reads the part of a response at a JSON pointer, to change it.
    pub(super) async fn edit<T: Serialize + DeserializeOwned, O>(
        &self,
        request: Request<NoBody, O>,
        pointer: &str,
    ) -> Result<Edited<T>, ClientError> {
        let response: Value = self.read_as(request).await?;
        let whole = response.pointer(pointer).cloned().unwrap_or_else(|| json!({}));
        let value: T = tolerant::decode(whole.to_string().as_bytes())
            .map_err(|source| ClientError::Unreadable { host: self.host.clone(), source })?;
        Ok(Edited { before: json!(value), value, whole })
    }

    /// Sends a patch of the VM with this project and name, in a form that the node understands.
    pub(super) async fn patch_vm<O: JsonBody<Value: DeserializeOwned>>(
        &self,
        vm: [&str; 2],
        patch: &Value,
        if_generation: Option<u64>,
        request: impl Fn() -> Result<Request<VmPatch, O>, ClientError>,
    ) -> Result<O::Value, ClientError> {
        let mut tries = 0;
        loop {
            tries += 1;
            let mut converted = None;
            if compat::depends_on_spelling(patch) {
                // A node that is behind may not have the VM yet, or an earlier generation of it.
                let present: Present =
                    self.read_as(to(endpoint::GetVm, vm).flag("linearizable", true)).await?;
                converted = compat::stored_patch(&present.spec, patch).zip(Some(present.generation));
            }
            let (converted, generation) = converted.unzip();
            let mut request = request()?.json(converted.as_ref().unwrap_or(patch))?;
            request.call.if_generation = if_generation.or(generation);
            let may_repeat = if_generation.is_none() && generation.is_some() && tries < TRIES_MAX;
            match self.mutate(request).await {
                Err(error) if error.status() == Some(412) && may_repeat => {}
                other => return other,
            }
        }
    }
}
