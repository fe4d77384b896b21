//! The router for users.

use std::sync::Arc;

use axum::extract::{MatchedPath, RawPathParams, Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter};
use axum::{RequestExt, Router};
use blixard_api::ProjectStr;

use super::finish::{RequestId, finish};
use super::routes::{self, Found, Route};
use super::serve::Remote;
use super::{adapter, probes, refused, undeclared};
use crate::auth::access::bearer;
use crate::auth::local::{Entry, LocalUser};
use crate::operations::authz::{self, Caller, Sender};
use crate::operations::fence::Fence;
use crate::operations::{Conditions, Failure, Shared, call, rates};

/// The routes for users of this host. They have all rights unless `access` limits them.
pub fn router(api: Shared, access: Arc<[Entry]>) -> Router {
    if access.is_empty() {
        return routes(api, Some(Caller::Host));
    }
    routes(api, None).layer(from_fn_with_state(access, identify))
}

/// All routes. Unless all requests have the same `caller`, the listener adds one to each.
pub(super) fn routes(api: Shared, caller: Option<Caller>) -> Router {
    let first = move |api: State<Shared>, matched: Option<MatchedPath>, mut request: Request, next: Next| {
        if let Some(caller) = &caller {
            request.extensions_mut().insert(caller.clone());
        }
        finish(api, matched, request, next)
    };
    routes::all()
        .fold(Router::new(), mount)
        .fallback(wrong_path)
        .merge(probes::routes())
        .layer(from_fn_with_state(Arc::clone(&api), first))
        .with_state(api)
}

fn mount(router: Router<Shared>, route: Route) -> Router<Shared> {
    let route = Arc::new(route);
    let shared = Arc::clone(&route);
    let handler =
        move |State(api): State<Shared>, request: Request| dispatch(api, Arc::clone(&shared), request);
    // axum lists the methods that it knows in the `Allow` header of the fallback's answer.
    let (mut methods, mut known) = (MethodRouter::new().fallback(handler.clone()), Vec::new());
    for entry in &route.entries {
        if let Ok(method) = MethodFilter::try_from(entry.declaration.method.clone())
            && !known.contains(&method)
        {
            known.push(method);
            methods = methods.on(method, handler.clone());
        }
    }
    router.route(&route.pattern, methods)
}

async fn wrong_path(State(api): State<Shared>, request: Request) -> Failure {
    rates::limit(&api, &sender(&request), ProjectStr::NONE, blixard_api::action::Action::Other)
        .err()
        .unwrap_or_else(|| undeclared::path(&request))
}

/// The layer that looks up the rights of a user of this host, where the node's settings limit some of them.
async fn identify(State(entries): State<Arc<[Entry]>>, mut request: Request, next: Next) -> Response {
    let user = request.extensions().get::<LocalUser>().cloned();
    match authz::local_caller(entries, user).await {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(failure) => refused(failure),
    }
}

fn sender(request: &Request) -> Sender {
    let extensions = request.extensions();
    let remote = extensions.get::<Remote>();
    Sender {
        // If a listener does not add the caller, that is a bug, and the request gets no rights.
        caller: extensions.get::<Caller>().cloned().unwrap_or(Caller::Applicant),
        uid: extensions.get::<LocalUser>().map(|user| user.uid),
        user_name: None,
        user_node: None,
        address: remote.and_then(|remote| remote.0),
        // The ids are random, and simulated requests, which have no connection, must be repeatable.
        request_id: remote.and(extensions.get::<RequestId>()).map(|id| id.0.clone()).unwrap_or_default(),
    }
}

/// Serves a request of a route. Only a caller with the right learns that its method or verb is wrong.
async fn dispatch(api: Shared, route: Arc<Route>, mut request: Request) -> Response {
    // Parameters that cannot be decoded count as empty, and no project has that name.
    let parameters = request.extract_parts::<RawPathParams>().await;
    let (asked, found) = route.find(request.method(), |wanted| {
        parameters.iter().flatten().find(|(name, _)| *name == wanted).map(|(_, value)| value)
    });
    let undecodable = parameters.err().map(|reason| format!("Invalid URL: {reason}"));
    let is_undecodable = undecodable.is_some();
    // Only `in_process.rs` adds these.
    let (author, fence) = request.extensions_mut().remove::<(Sender, Fence)>().unzip();
    let sender = author.unwrap_or_else(|| sender(&request));
    let mut conditions = Conditions { fence, ..adapter::conditions(&request) };
    if asked.takes_join_token() {
        let said = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        conditions.join_secret = said.and_then(bearer).map(str::to_owned);
    }
    let work = |context| async move {
        match (found, undecodable) {
            (Found::NoMethod, _) => Err(undeclared::method(request).await),
            (_, Some(reason)) => Err(Failure::malformed(reason)),
            (Found::NoVerb(failure), None) => Err(failure),
            (Found::Endpoint(handler), None) => handler(context, request).await,
        }
    };
    match call::authorized(api, sender, asked, conditions, work).await {
        // Releases have answered this in plain text.
        Err(failure) if is_undecodable && failure.status == StatusCode::BAD_REQUEST => {
            (failure.status, failure.body.message).into_response()
        }
        result => result.into_response(),
    }
}
