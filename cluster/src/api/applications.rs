//! What was applied of applications.

use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use blixard_api::application::{Application, CONTENT_BYTES_MAX, KeepRevision};
use blixard_api::check_name;
use serde_json::json;

use super::error::Failure;
use super::query::Parameters;
use super::{Api, Shared, body, conditions, items, mutate};
use crate::state::{Command, Key, Resource, State as ClusterState};

pub(super) fn find(state: &ClusterState, project: &str, name: &str) -> items::Found<Application> {
    check(project, name)?;
    let revisions = state.applied(project, name).cloned().collect();
    let version = conditions::tag(state, &Resource::Application(project.to_owned(), name.to_owned()));
    Ok((Application { name: name.to_owned(), revisions }, version))
}

pub(super) async fn keep(
    State(api): State<Shared>,
    Path((project, application)): Path<(String, String)>,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    Parameters::of(&parts.uri, &[])?;
    check(&project, &application)?;
    let bytes = body::read(&parts.headers, content).await?;
    let revision: KeepRevision = body::parse(&bytes)?.complete()?;
    if revision.content.len() > CONTENT_BYTES_MAX {
        let text = format!("{} bytes, at most {CONTENT_BYTES_MAX} are allowed", revision.content.len());
        return Err(Failure::field("content", "out_of_range", text));
    }
    let key = mutate::key(&parts, &bytes)?;
    change(&api, &parts.headers, key, project, application, Some(revision)).await
}

pub(super) async fn forget(
    State(api): State<Shared>,
    Path((project, application)): Path<(String, String)>,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, _) = request.into_parts();
    Parameters::of(&parts.uri, &[])?;
    check(&project, &application)?;
    let key = mutate::key(&parts, &[])?;
    change(&api, &parts.headers, key, project, application, None).await
}

async fn change(
    api: &Api,
    headers: &HeaderMap,
    key: Option<Key>,
    project: String,
    application: String,
    revision: Option<KeepRevision>,
) -> Result<Response, Failure> {
    let resource = Resource::Application(project.clone(), application.clone());
    let command = Command::KeepRevision { project, application, revision };
    let command = conditions::guarded(headers, resource.clone(), command)?;
    let (revision, _) = api.propose(key, command).await?;
    let state = api.consensus.replica().state();
    Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, &json!({})))
}

fn check(project: &str, application: &str) -> Result<(), Failure> {
    for (field, name) in [("project", project), ("name", application)] {
        check_name(name, false).map_err(|form| Failure::field(field, "bad_format", form))?;
    }
    Ok(())
}
