//! Turns a permitted request into the call of its operation. This is the same for all endpoints.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, header};
use axum::response::Response;
use blixard_api::endpoint::body::{Binary, IgnoredBody, Json, NoBody, OptionalJson, Upload, VmPatch};
use blixard_api::{IDEMPOTENCY_HEADER, PROGRESS_HEADER};
use futures::future::BoxFuture;

use super::body;
use super::options::FromHead;
use super::respond::Respond;
use crate::operations::{
    Argument, Call, ClientKey, Conditions, Context, Failure, Input, Operation, conditions,
};

/// Serves one endpoint.
pub(super) type Handler = fn(Context, Request) -> BoxFuture<'static, Result<Response, Failure>>;

/// The [`Handler`] of `E`.
pub(super) fn handler<E>(context: Context, request: Request) -> BoxFuture<'static, Result<Response, Failure>>
where
    E: Operation<Options: FromHead, Request: FromBody, Response: Respond>,
{
    Box::pin(async move {
        let (head, content) = request.into_parts();
        E::Response::accept(&head)?;
        let call = Call::<E>::begin(context).await?;
        let options = E::Options::read(&head)?;
        let argument = E::Request::read(&head.headers, content).await?;
        let reply = call.perform(options, argument).await?;
        E::Response::respond(reply, head, &call)
    })
}

/// What the headers of a request add to its call.
pub(super) fn conditions(request: &Request) -> Conditions {
    let text = |name: HeaderName| request.headers().get(name).map(|value| value.to_str().ok());
    // An empty key or condition is refused, as one that is not ASCII must be.
    let key = text(const { HeaderName::from_static(IDEMPOTENCY_HEADER) }).map(|text| {
        let (mut key, uri) = (ClientKey::new(text.unwrap_or_default()), request.uri());
        key.apply_to([request.method().as_str(), uri.path(), uri.query().unwrap_or("")]);
        key
    });
    let expected = text(header::IF_MATCH).map(|text| conditions::parse(text.unwrap_or_default()));
    let progress_id = text(const { HeaderName::from_static(PROGRESS_HEADER) }).flatten().map(str::to_owned);
    Conditions { key, expected, progress_id, join_secret: None, fence: None }
}

/// How a kind of body is read.
pub(super) trait FromBody: Argument {
    fn read(headers: &HeaderMap, content: Body) -> impl Future<Output = Result<Self::Value, Failure>> + Send;
}

impl FromBody for NoBody {
    async fn read(_: &HeaderMap, _: Body) -> Result<Self::Value, Failure> {
        Ok(())
    }
}

impl<T: Send + 'static> FromBody for Json<T> {
    async fn read(headers: &HeaderMap, content: Body) -> Result<Self::Value, Failure> {
        body::read(headers, content).await.map(Input::from_json)
    }
}

impl<T: Send + 'static> FromBody for OptionalJson<T> {
    async fn read(headers: &HeaderMap, content: Body) -> Result<Self::Value, Failure> {
        body::read(headers, content).await.map(Input::from_json)
    }
}

impl FromBody for VmPatch {
    async fn read(headers: &HeaderMap, content: Body) -> Result<Self::Value, Failure> {
        body::read(headers, content).await.map(Input::from_json)
    }
}

impl FromBody for Binary {
    async fn read(headers: &HeaderMap, content: Body) -> Result<Self::Value, Failure> {
        body::read(headers, content).await
    }
}

impl FromBody for IgnoredBody {
    async fn read(headers: &HeaderMap, content: Body) -> Result<Self::Value, Failure> {
        body::read(headers, content).await
    }
}

impl FromBody for Upload {
    async fn read(_: &HeaderMap, content: Body) -> Result<Self::Value, Failure> {
        Ok(content.into())
    }
}
