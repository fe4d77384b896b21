//! Requests to declared endpoints. The compiler checks their bodies against the declarations.

use std::marker::PhantomData;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::transport::{self, Call};
use super::{ByteStream, Client, ClientError, Stream, Upload};
use crate::endpoint::body::{self, Binary, Json, JsonBody, NoBody, OrDryRun, PageOf, RawStream};
use crate::endpoint::{Endpoint, escape};
use crate::job::CreateJob;
use crate::placement::OnNodeLoss;
use crate::sizes::Unstated;
use crate::update::merge;
use crate::vm::{CreateVm, VmSpec};
use crate::{Page, compat};

/// A call whose request has the body `I`, and whose response has the body `O`.
pub(super) struct Request<I, O> {
    pub call: Call,
    bodies: PhantomData<fn(I) -> O>,
}

/// A request to an endpoint, with these values for the parameters of its path.
pub(super) fn to<E: Endpoint, const N: usize>(
    endpoint: E,
    values: [&str; N],
) -> Request<E::Request, E::Response> {
    Request::of(Call::new(E::DECLARATION.method.clone(), endpoint.path(values)))
}

impl<I, O> Request<I, O> {
    fn of(call: Call) -> Self {
        Self { call, bodies: PhantomData }
    }

    /// Adds a parameter to the query, once for each value.
    pub fn query(self, name: &str, values: impl IntoIterator<Item: ToString>) -> Self {
        values.into_iter().fold(self, |request, value| request.encoded(name, &escape(&value.to_string())))
    }

    /// Adds a parameter whose value is percent-encoded already.
    pub fn encoded(mut self, name: &str, value: &str) -> Self {
        let mark = if self.call.path.contains('?') { "&" } else { "?" };
        self.call.path.extend([mark, name, "=", value]);
        self
    }

    /// Adds a parameter if it is true. Older nodes refuse the parameters that they do not know.
    pub fn flag(self, name: &str, is_set: bool) -> Self {
        self.query(name, is_set.then_some(true))
    }

    /// Sets the longest time until the response begins.
    pub fn within(self, time: Duration) -> Self {
        Self::of(Call { time: Some(time), ..self.call })
    }

    /// See [`Call::slow`].
    pub fn slow(self) -> Result<Self, ClientError> {
        self.call.slow().map(Self::of)
    }

    /// See [`Call::repeatable`].
    pub fn repeatable(self) -> Self {
        Self::of(self.call.repeatable())
    }
}

impl<I: JsonBody<Value: Serialize>, O> Request<I, O> {
    pub fn json(self, body: &I::Value) -> Result<Self, ClientError> {
        self.call.json(body).map(Self::of)
    }
}

impl<O> Request<Json<CreateVm>, O> {
    /// Adds the body for a new VM, which has `on_node_loss` only if the node must not choose it.
    pub fn new_vm(self, vm: &CreateVm) -> Result<Self, ClientError> {
        let mut body = with_stated_sizes(super::stored(vm, |vm| &mut vm.spec), vm.spec.unstated)?;
        let placement = &vm.spec.placement;
        if vm.chose_node_loss || !placement.is_default() {
            let chosen = Some(placement.on_node_loss)
                .filter(|what| vm.chose_node_loss || *what != OnNodeLoss::Restart);
            merge(&mut body, json!({ "spec": { "placement": { "on_node_loss": chosen } } }));
        }
        self.call.json(&body).map(Self::of)
    }
}

impl<O> Request<Json<CreateJob>, O> {
    /// Adds the body for a job.
    pub fn job(self, job: &CreateJob) -> Result<Self, ClientError> {
        let body = with_stated_sizes(super::stored(job, |job| &mut job.spec), job.spec.unstated)?;
        self.call.json(&body).map(Self::of)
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

impl<O> Request<Binary, O> {
    pub fn bytes(self, body: Vec<u8>) -> Self {
        Self::of(self.call.bytes(body))
    }
}

impl<O> Request<body::Upload, O> {
    pub fn upload(self, upload: Upload) -> Self {
        Self::of(Call { upload: Some(Box::new(upload)), time: None, ..self.call })
    }
}

impl<I, T, P> Request<I, OrDryRun<T, P>> {
    pub fn for_real(self) -> Request<I, Json<T>> {
        Request::of(self.call)
    }

    pub fn dry_run(self) -> Request<I, Json<P>> {
        Request::of(self.call).flag("dry_run", true)
    }
}

impl Client {
    /// Sends a request without an idempotency key: a read, or a change whose key older nodes would ignore.
    pub(super) async fn ask<I, O: JsonBody<Value: DeserializeOwned>>(
        &self,
        mut request: Request<I, O>,
    ) -> Result<O::Value, ClientError> {
        let response = self.send(&mut request.call).await?;
        transport::json(&self.host, response).await
    }

    /// Sends a change for which the cluster keeps the reply by idempotency key.
    pub(super) async fn mutate<I, O: JsonBody<Value: DeserializeOwned>>(
        &self,
        request: Request<I, O>,
    ) -> Result<O::Value, ClientError> {
        self.ask(Request::<I, O>::of(request.call.with_key()?)).await
    }

    /// Like [`Self::mutate`], without reading the response.
    pub(super) async fn delete<O>(&self, request: Request<NoBody, O>) -> Result<(), ClientError> {
        self.send(&mut request.call.with_key()?).await.map(drop)
    }

    /// Returns the body of the response while it arrives.
    pub(super) async fn download<I, O>(&self, mut request: Request<I, O>) -> Result<ByteStream, ClientError> {
        let response = self.send(&mut request.call).await?;
        Ok(ByteStream::new(self.host.clone(), response.into_body()))
    }

    pub(super) async fn upgrade(&self, request: Request<NoBody, RawStream>) -> Result<Stream, ClientError> {
        let response = self.send(&mut Call { upgrade: true, ..request.call }).await?;
        transport::upgraded(&self.host, response).await
    }

    /// Returns all pages of a list as one. Its revision is that of the first page, so a watch from
    /// there misses nothing.
    pub(super) async fn list<T: DeserializeOwned>(
        &self,
        first: Request<NoBody, PageOf<T>>,
    ) -> Result<Page<T>, ClientError> {
        let (method, path) = (first.call.method.clone(), first.call.path.clone());
        let mut all = self.ask(first).await?;
        let mut cursor = all.cursor.take().filter(|_| !all.items.is_empty());
        while cursor.is_some() {
            let next = Request::<NoBody, PageOf<T>>::of(Call::new(method.clone(), path.clone()));
            let page = self.ask(next.query("cursor", cursor)).await?;
            cursor = page.cursor.filter(|_| !page.items.is_empty());
            all.items.extend(page.items);
        }
        Ok(all)
    }
}

/// A copy of a request whose specification has the form that nodes of all versions accept.
pub(super) fn stored<T: Clone>(request: &T, spec: fn(&mut T) -> &mut VmSpec) -> T {
    let mut request = request.clone();
    compat::store(spec(&mut request));
    request
}
