//! How an operation is called. Only `authorized` creates a [`Context`], after the check of rights, and
//! each operation needs the context of its own endpoint. So no front end can leave the check out.

use std::fmt::Debug;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;

use blixard_api::ProjectName;
use blixard_api::endpoint::{Declaration, Endpoint, PathValues};
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::authz::{self, Asked, Grant, Sender};
use super::fence::{FENCE, Fence};
use super::{
    Api, Argument, ArgumentOf, ClientKey, Failure, Product, ProductOf, Replied, Shared, in_flight, progress,
    rates,
};
use crate::state::Expected;

/// What the node does for an endpoint.
pub trait Operation: Endpoint<Request: Argument, Response: Product> {
    /// Its arguments besides the path and the body. REST takes them from the query.
    type Options: Debug + Send;

    /// Refuses a permitted call before the front end reads its arguments.
    fn precheck(_: &Call<Self>) -> impl Future<Output = Result<(), Failure>> + Send {
        std::future::ready(Ok(()))
    }

    /// Carries out the call.
    fn run(
        cx: &Call<Self>,
        options: Self::Options,
        body: ArgumentOf<Self>,
    ) -> impl Future<Output = Replied<ProductOf<Self>>> + Send;
}

/// What a caller can add to any call.
#[derive(Default)]
pub struct Conditions {
    /// The idempotency key, and what it applies to.
    pub key: Option<ClientKey>,
    /// The version that the object must have. An operation that takes none ignores an error here.
    pub expected: Option<Result<Expected, Failure>>,
    /// The id by which the caller asks for the progress of the call.
    pub progress_id: Option<String>,
    /// The secret with which a node asks to join.
    pub join_secret: Option<String>,
    /// The condition of all its commands.
    pub fence: Option<Fence>,
}

/// A call that is permitted.
pub struct Context {
    pub(super) api: Shared,
    pub(super) sender: Arc<Sender>,
    /// With it an operation filters its reply, and checks the actions that only the body shows.
    pub(super) caller: Grant,
    /// The project for which the call is permitted, or empty.
    pub(super) project: ProjectName,
    /// The name or id of the object for which it is permitted, or empty.
    pub(super) name: String,
    pub(super) conditions: Conditions,
    endpoint: Option<&'static Declaration>,
}

impl Context {
    /// Completes when the caller has lost the right.
    pub(crate) fn revoked(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.caller.clone().over())
    }

    /// Is cancelled when the node stops.
    pub(crate) fn stop(&self) -> CancellationToken {
        self.api.stop.clone()
    }

    fn check_endpoint(&self, wanted: &Declaration) -> Result<(), Failure> {
        if self.endpoint.is_some_and(|permitted| permitted.name == wanted.name) {
            return Ok(());
        }
        Err(Failure::internal(format!("the rights for {} were not checked", wanted.name)))
    }
}

/// A call that is permitted for the endpoint `E`.
pub struct Call<E>(Context, PhantomData<E>);

impl<E> Deref for Call<E> {
    type Target = Context;

    fn deref(&self) -> &Context {
        &self.0
    }
}

impl<E: Operation> Call<E> {
    /// Refuses the context of another endpoint, and runs [`Operation::precheck`].
    pub(crate) async fn begin(context: Context) -> Result<Self, Failure> {
        context.check_endpoint(E::DECLARATION)?;
        let call = Self(context, PhantomData);
        E::precheck(&call).await?;
        Ok(call)
    }

    /// Runs the operation. A long reply breaks off when the caller loses the right.
    pub(crate) async fn perform(&self, options: E::Options, body: ArgumentOf<E>) -> Replied<ProductOf<E>> {
        let mut reply = E::run(self, options, body).await?;
        reply.value = E::Response::while_permitted(reply.value, &self.caller);
        Ok(reply)
    }
}

/// Checks access rights and then rate limits, and runs `work` in the name of the sender. A front end that
/// reads the arguments of a call only after these checks does so within `work`.
pub(crate) async fn authorized<R: Send + 'static, F: Future<Output = Result<R, Failure>> + Send + 'static>(
    api: Shared,
    sender: Sender,
    asked: Asked,
    mut conditions: Conditions,
    work: impl FnOnce(Context) -> F + Send + 'static,
) -> Result<R, Failure> {
    let stop = conditions.key.is_some().then(|| api.stop.clone());
    let progress_id = conditions.progress_id.take().filter(|id| id.len() <= progress::ID_BYTES_MAX);
    let (sender, fence) = (Arc::new(sender), conditions.fence.take());
    // Boxed before it is wrapped, because each wrapper would copy it.
    let work = Box::pin(async move {
        let (api, sender) = (&api, &sender);
        let ((project, name), endpoint, action) = (asked.object(), asked.endpoint(), asked.action());
        let permitted = move |caller| async move {
            rates::limit(api, sender, &project, action)?;
            work(Context {
                api: Arc::clone(api),
                sender: Arc::clone(sender),
                caller,
                project,
                name,
                conditions,
                endpoint,
            })
            .await
        };
        authz::permit(api, sender, asked, permitted).await
    });
    let work = FENCE.scope(fence, progress::ID.scope(progress_id, work));
    match stop {
        Some(stop) => in_flight::complete(Box::pin(work), stop).await,
        None => work.await,
    }
}

impl Api {
    /// Calls an operation with the rights, limits, hooks and audit lines of a request. `path` has the values
    /// for the parameters of the endpoint's path.
    ///
    /// # Errors
    /// Those of the endpoint.
    pub async fn call<E: Operation>(
        self: &Arc<Self>,
        sender: Sender,
        _endpoint: E,
        path: E::Values<'_>,
        options: E::Options,
        body: ArgumentOf<E>,
        mut conditions: Conditions,
    ) -> Replied<ProductOf<E>> {
        if let Some(key) = &mut conditions.key {
            // Without options the key is that of the same request over REST. Members rely on that for pulls.
            let query = if size_of::<E::Options>() == 0 { String::new() } else { format!("{options:?}") };
            key.apply_to([E::DECLARATION.method.as_str(), &E::DECLARATION.path_with(&path.texts()), &query]);
        }
        let (project, names) = path.split();
        let name = names.first().copied().unwrap_or_default();
        let asked = Asked::new(E::DECLARATION, project.unwrap_or_default(), name);
        // Without the box, the nested futures exceed the compiler's limit on the depth of types.
        let work = |context| -> BoxFuture<'static, Replied<ProductOf<E>>> {
            Box::pin(async move { Call::<E>::begin(context).await?.perform(options, body).await })
        };
        authorized(Arc::clone(self), sender, asked, conditions, work).await
    }
}
