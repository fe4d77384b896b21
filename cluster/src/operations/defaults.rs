//! Reads and sets the default sizes of the cluster and of projects.

use blixard_api::sizes::{Defaults, Sizes};
use blixard_api::{ProjectStr, endpoint};
use http::StatusCode;

use super::error::detail;
use super::options::Freshness;
use super::quotas::check_project;
use super::vms::validate;
use super::{Call, Context, Failure, Input, Operation, Replied, conditions};
use crate::state::{Command, Resource};

impl Operation for endpoint::GetDefaults {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Defaults> {
        read(cx, Some(&cx.project), freshness).await
    }
}

impl Operation for endpoint::GetClusterDefaults {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Defaults> {
        read(cx, None, freshness).await
    }
}

impl Operation for endpoint::PutDefaults {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<Sizes>) -> Replied<Defaults> {
        set(cx, Some(&cx.project), body).await
    }
}

impl Operation for endpoint::PutClusterDefaults {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<Sizes>) -> Replied<Defaults> {
        set(cx, None, body).await
    }
}

/// The defaults of a project have the version of its quota.
pub(super) fn resource(project: Option<&ProjectStr>) -> Result<Resource, Failure> {
    let Some(project) = project else { return Ok(Resource::Cluster) };
    check_project(project).map(|()| Resource::Quota(project.to_owned()))
}

async fn read(cx: &Context, project: Option<&ProjectStr>, freshness: Freshness) -> Replied<Defaults> {
    cx.api.at_least(freshness).await?;
    let state = cx.api.consensus.replica().state();
    let defaults = state.defaults(project.unwrap_or_default()).unwrap_or_default();
    Ok(conditions::read_answer(&state, &resource(project)?, defaults))
}

async fn set(cx: &Context, project: Option<&ProjectStr>, body: Input<Sizes>) -> Replied<Defaults> {
    let resource = resource(project)?;
    let mut parsed = body.parse()?;
    let sizes = parsed.value.unwrap_or_default();
    validate::sizes(sizes, &mut |field, code, text| parsed.details.push(detail(field, code, text)));
    let command =
        Command::SetDefaults { project: project.map(ProjectStr::to_owned), sizes: parsed.complete()? };
    cx.api.check_standby_ms("standby_ms", sizes.standby_ms)?;
    let (key, command) = (cx.key(body.bytes())?, cx.guarded(resource.clone(), command)?);
    let (revision, _) = cx.api.propose(key, command).await?;
    let state = cx.api.consensus.replica().state();
    let defaults = state.defaults(project.unwrap_or_default()).unwrap_or_default();
    Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, defaults))
}
