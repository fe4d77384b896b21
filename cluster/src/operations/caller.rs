//! What a caller may do, and in which projects.

use std::collections::BTreeSet;

use blixard_api::project::ProjectView;
use blixard_api::rights::CallerView;
use blixard_api::{DEFAULT_PROJECT, Page, ProjectName, ProjectStr, endpoint};
use blixard_policy::Action;

use super::authz::{Target, lends_folders};
use super::options::{Freshness, ReadCaller};
use super::quotas::check_project;
use super::{Call, Operation, Replied, Reply};

impl Operation for endpoint::GetCaller {
    type Options = ReadCaller;

    async fn run(cx: &Call<Self>, ReadCaller { project, vm }: ReadCaller, (): ()) -> Replied<CallerView> {
        let (caller, project) = (&cx.caller, project.unwrap_or_default());
        if !project.is_empty() {
            check_project(&project)?;
        }
        let found = vm.and_then(|name| cx.api.find(&project, &name).ok());
        let vm = found.filter(|vm| caller.reads_vm(Some(vm.id), &project, &vm.name));
        let is_permitted = |action: &Action| {
            let mut resource = Target::named(*action, &project, "").resource;
            if let Some(vm) = vm.as_ref().filter(|_| action.kind() == blixard_policy::Kind::Vm) {
                resource = Target::named(*action, &project, &vm.name).resource;
                resource.labels.clone_from(&vm.spec.labels);
                if lends_folders(*action) && caller.user().check_vm(vm).is_err() {
                    return false;
                }
            }
            caller.may_on(*action, &resource)
        };
        let mut actions = Action::ALL.to_vec();
        caller.retain(&mut actions, is_permitted).await;
        Ok(Reply::new(CallerView {
            name: caller.principal().map(|principal| principal.name.clone()),
            rights: caller.principal().map(|principal| principal.rights.clone()).unwrap_or_default(),
            actions: actions.iter().map(|action| action.name().to_owned()).collect(),
        }))
    }
}

impl Operation for endpoint::ListProjects {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Page<ProjectView>> {
        cx.api.at_least(freshness).await?;
        let rights = cx.caller.principal().into_iter().flat_map(|principal| &principal.rights);
        let mut names: BTreeSet<ProjectName> = rights.flat_map(|rights| rights.projects.clone()).collect();
        let revision = {
            let state = cx.api.consensus.replica().state();
            names.extend(
                state.projects_in_use().into_iter().chain([DEFAULT_PROJECT]).map(ProjectStr::to_owned),
            );
            state.revision()
        };
        let mut items = names.into_iter().map(|name| ProjectView { name }).collect();
        cx.caller.retain(&mut items, |project| cx.caller.sees(&project.name)).await;
        Ok(Reply::at(revision, Page { items, cursor: None, revision }))
    }
}
