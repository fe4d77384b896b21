//! Quotas: how much the VMs of a project may use together.

use std::collections::BTreeMap;

use blixard_api::project::{ImageQuota, Quota, QuotaView};
use blixard_api::{Page, ProjectStr, check_name, endpoint};
use blixard_policy::Action;
use http::StatusCode;

use super::authz::Grant;
use super::options::Freshness;
use super::{Api, Call, Context, Failure, Input, Operation, Replied, Reply, conditions};
use crate::state::{Command, Resource, State as ClusterState};

pub(super) fn view(state: &ClusterState, project: &ProjectStr) -> QuotaView {
    let (quota, mut used, kept_mib) = (state.quota(project), state.usage(project), state.kept_mib(project));
    used.disk_mib = used.disk_mib.saturating_add(kept_mib).saturating_add(state.standby_mib(project));
    QuotaView {
        project: project.to_owned(),
        quota,
        used,
        kept_mib: (kept_mib > 0).then_some(kept_mib),
        images_limit_mib: state.image_quota(project),
        images_used_mib: Some(state.image_usage(project)).filter(|mib| *mib > 0),
    }
}

impl Operation for endpoint::ListQuotas {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Page<QuotaView>> {
        list(&cx.api, &cx.caller, freshness).await
    }
}

/// All projects with VMs or limits that the caller may see.
async fn list(api: &Api, caller: &Grant, freshness: Freshness) -> Replied<Page<QuotaView>> {
    api.at_least(freshness).await?;
    let mut page = {
        let state = api.consensus.replica().state();
        let items: Vec<QuotaView> = state.projects().into_iter().map(|name| view(&state, name)).collect();
        Page { items, cursor: None, revision: state.revision() }
    };
    // This may parse the policies of all projects, and no entry could be applied while the state is locked.
    let reads = |item: &QuotaView| caller.reads(Action::QuotaRead, &item.project, "", &BTreeMap::new());
    caller.retain(&mut page.items, reads).await;
    Ok(Reply::at(page.revision, page))
}

/// Every project exists, also without VMs and limits.
impl Operation for endpoint::GetQuota {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<QuotaView> {
        let project = &cx.project;
        cx.api.at_least(freshness).await?;
        check_project(project)?;
        let state = cx.api.consensus.replica().state();
        Ok(conditions::read_answer(&state, &Resource::Quota(project.clone()), view(&state, project)))
    }
}

impl Operation for endpoint::PutQuota {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<Quota>) -> Replied<QuotaView> {
        check_project(&cx.project)?;
        set(cx, body.bytes(), Command::SetQuota { project: cx.project.clone(), quota: body.value()? }).await
    }
}

impl Operation for endpoint::PutImageQuota {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<ImageQuota>) -> Replied<QuotaView> {
        check_project(&cx.project)?;
        let quota: ImageQuota = body.value()?;
        set(cx, body.bytes(), Command::SetImageQuota { project: cx.project.clone(), mib: quota.limit_mib })
            .await
    }
}

async fn set(cx: &Context, body: &[u8], command: Command) -> Replied<QuotaView> {
    let (key, resource) = (cx.key(body)?, Resource::Quota(cx.project.clone()));
    let command = cx.guarded(resource.clone(), command)?;
    let (revision, _) = cx.api.propose(key, command).await?;
    let state = cx.api.consensus.replica().state();
    Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, view(&state, &cx.project)))
}

pub(super) fn check_project(project: &ProjectStr) -> Result<(), Failure> {
    check_name(project, false).map_err(|form| Failure::field("project", "bad_format", form))
}
