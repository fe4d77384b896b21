//! Requests about the node that answers them: version, health, and the description of its API.

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use blixard_agent_api::reserve;
use blixard_api::server::{Health, Version};

use super::error::Failure;
use super::query::Parameters;
use super::{Api, Shared, answer};
use crate::host::local::Link;

/// `GET /v1/version`
pub async fn version(State(api): State<Shared>, request: Request) -> Result<Response, Failure> {
    Parameters::of(request.uri(), &[])?;
    let (revision, feature_level) = {
        let state = api.consensus.replica().state();
        (state.revision(), state.feature_level())
    };
    let version =
        Version { version: env!("CARGO_PKG_VERSION").into(), node: api.node_name.clone(), feature_level };
    Ok(answer(StatusCode::OK, revision, &version))
}

/// The OpenAPI document, which the crate `blixard-openapi` generates.
const OPENAPI: &str = include_str!("../../../docs/openapi.json");

/// `GET /v1/openapi.json`
pub async fn openapi(request: Request) -> Result<Response, Failure> {
    Parameters::of(request.uri(), &[])?;
    Ok(([(header::CONTENT_TYPE, "application/json")], OPENAPI).into_response())
}

/// `GET /v1/health`
pub async fn health(State(api): State<Shared>, request: Request) -> Result<Response, Failure> {
    Parameters::of(request.uri(), &[])?;
    let health = api.health();
    let status = if health.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let revision = api.consensus.replica().state().revision();
    Ok(answer(status, revision, &health))
}

impl Api {
    fn health(&self) -> Health {
        let leader = self.consensus.leader();
        let host = self.local.host();
        let mut problems = Vec::new();
        if leader.is_none() {
            problems.push("no leader is known".to_owned());
        }
        if let Link::Down { reason } = &host.link {
            problems.push(format!("the agent does not answer: {reason}"));
        }
        problems.extend(host.trouble.map(|trouble| trouble.reason));
        problems.extend(host.no_lease);
        problems.extend(reserve::problem(&self.folder));
        if let Some(seen) = &host.seen {
            problems.extend(seen.report.problems.iter().cloned());
        }
        // A node without its agent is still ready. It then shows older data about VMs, and how old they are.
        Health { ready: leader.is_some(), leader, agent: host.link == Link::Up, problems }
    }
}
