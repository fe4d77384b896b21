//! The routes of health probes. They need no rights, and without a token they show only the status.

use axum::Router;
use axum::extract::State;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use blixard_api::endpoint::{self, Endpoint};
use blixard_api::server::{Checks, Probe, ProbeStatus};

use super::respond::json;
use super::undeclared;
use crate::operations::probes::Question;
use crate::operations::{Api, Shared};

const PATHS: [(&str, Question); 4] = [
    (endpoint::ProbeHealth::DECLARATION.path, Question::Ready),
    (endpoint::ProbeLive::DECLARATION.path, Question::Live),
    (endpoint::ProbeReady::DECLARATION.path, Question::Ready),
    (endpoint::ProbeStartup::DECLARATION.path, Question::Startup),
];

/// The probes for callers who are known.
pub(super) fn routes() -> Router<Shared> {
    PATHS.into_iter().fold(Router::new(), |router, (path, question)| {
        let ask = move |State(api): State<Shared>| async move {
            let checks = api.checks().await;
            respond(api.probe(question, Some(&checks)), Some(checks))
        };
        router.route(path, get(ask).fallback(undeclared::method))
    })
}

/// The only probe that succeeds while a node replaces damaged files. A watchdog must not end that.
pub(crate) fn live() -> Router {
    Router::new()
        .route(endpoint::ProbeLive::DECLARATION.path, get(|| async { respond(ProbeStatus::Alive, None) }))
}

/// The answer to a request without a valid token, if it is a probe.
pub(super) async fn anonymous(api: &Api, method: &Method, path: &str) -> Option<Response> {
    let reads = [Method::GET, Method::HEAD].contains(method);
    let (_, question) = PATHS.into_iter().find(|(known, _)| reads && *known == path)?;
    let checks = if question == Question::Ready { Some(api.checks().await) } else { None };
    Some(respond(api.probe(question, checks.as_ref()), None))
}

fn respond(status: ProbeStatus, checks: Option<Checks>) -> Response {
    let is_good = matches!(status, ProbeStatus::Alive | ProbeStatus::Started | ProbeStatus::Ready);
    let code = if is_good { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    ([(header::CACHE_CONTROL, "no-store")], json(code, &Probe { status, checks })).into_response()
}
