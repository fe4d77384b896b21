//! Quotas: how much the VMs of a project may use together.

use std::collections::BTreeMap;

use blixard_api::project::{Quota, QuotaView};
use blixard_api::{Page, check_name, endpoint};
use blixard_policy::Action;
use http::StatusCode;

use super::authz::Grant;
use super::options::Freshness;
use super::{Api, Call, Failure, Input, Operation, Replied, Reply, conditions};
use crate::state::{Command, Resource, State as ClusterState};

fn view(state: &ClusterState, project: &str) -> QuotaView {
    let (quota, used) = (state.quota(project), state.usage(project));
    QuotaView { project: project.to_owned(), quota, used }
}

impl Operation for endpoint::ListQuotas {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Page<QuotaView>> {
        list(&cx.api, &cx.caller, freshness).await
    }
}

/// All projects with VMs or limits that the caller may see.
pub(super) async fn list(api: &Api, caller: &Grant, freshness: Freshness) -> Replied<Page<QuotaView>> {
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
        check(project)?;
        let state = cx.api.consensus.replica().state();
        Ok(conditions::read_answer(&state, &Resource::Quota(project.clone()), view(&state, project)))
    }
}

impl Operation for endpoint::PutQuota {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<Quota>) -> Replied<QuotaView> {
        let project = &cx.project;
        check(project)?;
        let quota: Quota = body.value()?;
        let key = cx.key(body.bytes())?;
        let (resource, command) =
            (Resource::Quota(project.clone()), Command::SetQuota { project: project.clone(), quota });
        let command = cx.guarded(resource.clone(), command)?;
        let (revision, _) = cx.api.propose(key, command).await?;
        let state = cx.api.consensus.replica().state();
        Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, view(&state, project)))
    }
}

fn check(project: &str) -> Result<(), Failure> {
    check_name(project, false).map_err(|form| Failure::field("project", "bad_format", form))
}
