//! Quotas: how much the VMs of a project may use together.

use std::collections::BTreeMap;

use axum::Extension;
use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use blixard_api::project::{Quota, QuotaView};
use blixard_api::{Page, check_name};
use blixard_policy::Action;

use super::error::Failure;
use super::permit::Grant;
use super::query::Parameters;
use super::{Shared, answer, body, conditions, mutate};
use crate::state::{Command, Resource, State as ClusterState};

/// Possible parameters of reads.
const READ: &[&str] = &["linearizable", "min_revision", "timeout_ms"];

fn view(state: &ClusterState, project: &str) -> QuotaView {
    let (quota, used) = (state.quota(project), state.usage(project));
    QuotaView { project: project.to_owned(), quota, used }
}

/// `GET /v1/quotas`: all projects with VMs or limits that the caller may see.
pub async fn list(
    State(api): State<Shared>,
    Extension(caller): Extension<Grant>,
    uri: Uri,
) -> Result<Response, Failure> {
    api.at_least(&Parameters::of(&uri, READ)?).await?;
    let mut page = {
        let state = api.consensus.replica().state();
        let items: Vec<QuotaView> = state.projects().into_iter().map(|name| view(&state, name)).collect();
        Page { items, cursor: None, revision: state.revision() }
    };
    // This may parse the policies of all projects, and no entry could be applied while the state is locked.
    page.items.retain(|item| caller.reads(Action::QuotaRead, &item.project, "", &BTreeMap::new()));
    Ok(answer(StatusCode::OK, page.revision, &page))
}

/// `GET /v1/projects/{project}/quota`. Every project exists, also without VMs and limits.
pub async fn get(
    State(api): State<Shared>,
    Path(project): Path<String>,
    uri: Uri,
) -> Result<Response, Failure> {
    api.at_least(&Parameters::of(&uri, READ)?).await?;
    check(&project)?;
    let state = api.consensus.replica().state();
    Ok(conditions::read_answer(&state, &Resource::Quota(project.clone()), &view(&state, &project)))
}

/// `PUT /v1/projects/{project}/quota`
pub async fn set(
    State(api): State<Shared>,
    Path(project): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    Parameters::of(&parts.uri, &[])?;
    check(&project)?;
    let bytes = body::read(&parts.headers, content).await?;
    let quota: Quota = body::parse(&bytes)?.complete()?;
    let key = mutate::key(&parts, &bytes)?;
    let (resource, command) =
        (Resource::Quota(project.clone()), Command::SetQuota { project: project.clone(), quota });
    let command = conditions::guarded(&parts.headers, resource.clone(), command)?;
    let (revision, _) = api.propose(key, command).await?;
    let state = api.consensus.replica().state();
    Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, &view(&state, &project)))
}

fn check(project: &str) -> Result<(), Failure> {
    check_name(project, false).map_err(|form| Failure::field("project", "bad_format", form))
}
