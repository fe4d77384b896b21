//! What was applied of applications.

use blixard_api::application::{Application, CONTENT_BYTES_MAX, KeepRevision};
use blixard_api::endpoint::body::Empty;
use blixard_api::watch::ApplicationChange;
use blixard_api::{Page, ProjectStr, check_name, endpoint};
use blixard_policy::Action;
use http::StatusCode;

use super::options::Freshness;
use super::secrets::digest_key;
use super::{Call, Context, Failure, Input, Operation, Replied, Reply, conditions, rollout_view};
use crate::state::{Command, Key, Resource, State as ClusterState};

impl Operation for endpoint::ListApplications {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Page<ApplicationChange>> {
        cx.api.at_least(freshness).await?;
        let project = &cx.project;
        let mut page = {
            let state = cx.api.consensus.replica().state();
            let newest = |name: String| {
                let (at_ms, complete) =
                    state.applied(project, &name).next().map(|it| (it.at_ms, it.complete))?;
                Some(ApplicationChange { project: project.clone(), name, at_ms, complete })
            };
            let items = state.applications_of(project).into_iter().filter_map(newest).collect();
            Page { items, cursor: None, revision: state.revision() }
        };
        cx.caller
            .retain(&mut page.items, |it| cx.caller.may(Action::ApplicationRead, project, &it.name))
            .await;
        Ok(Reply::at(page.revision, page))
    }
}

impl Operation for endpoint::GetApplication {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Application> {
        cx.api.at_least(freshness).await?;
        let (project, name) = (&cx.project, &cx.name);
        check(project, name)?;
        let digest_key = digest_key::for_caller(cx).await;
        let state = cx.api.consensus.replica().state();
        let application = Application { digest_key, ..view(cx, &state) };
        Ok(conditions::read_answer(
            &state,
            &Resource::Application(project.clone(), name.clone()),
            application,
        ))
    }
}

pub(super) fn view(cx: &Context, state: &ClusterState) -> Application {
    Application {
        name: cx.name.clone(),
        revisions: state.applied(&cx.project, &cx.name).cloned().collect(),
        runs_rollouts: true,
        spreads: state.spreads(&cx.project, &cx.name),
        defaults: state.defaults(&cx.project),
        digest_key: None,
        rollout: state
            .rollout(&cx.project, &cx.name)
            .map(|record| rollout_view::view(cx, record, usize::MAX)),
    }
}

impl Operation for endpoint::PutApplication {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<KeepRevision>) -> Replied<Empty> {
        check(&cx.project, &cx.name)?;
        let revision: KeepRevision = body.value()?;
        if revision.content.len() > CONTENT_BYTES_MAX {
            let text = format!("{} bytes, at most {CONTENT_BYTES_MAX} are allowed", revision.content.len());
            return Err(Failure::field("content", "out_of_range", text));
        }
        if let Some(application) = blixard_workflow::revision::wanted_in(&revision.content) {
            let state = cx.api.consensus.replica().state();
            cx.caller.user().check_application(&state, &cx.project, &application)?;
        }
        let key = cx.key(body.bytes())?;
        change(cx, key, Some(revision)).await
    }
}

impl Operation for endpoint::DeleteApplication {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Empty> {
        check(&cx.project, &cx.name)?;
        let key = cx.key(&[])?;
        change(cx, key, None).await
    }
}

async fn change(cx: &Context, key: Option<Key>, revision: Option<KeepRevision>) -> Replied<Empty> {
    let (project, application) = (cx.project.clone(), cx.name.clone());
    let resource = Resource::Application(project.clone(), application.clone());
    let command = Command::KeepRevision { project, application, revision };
    let command = cx.guarded(resource.clone(), command)?;
    let (revision, _) = cx.api.propose(key, command).await?;
    let state = cx.api.consensus.replica().state();
    Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, Empty {}))
}

pub(super) fn check(project: &ProjectStr, application: &str) -> Result<(), Failure> {
    for (field, name) in [("project", project.as_str()), ("name", application)] {
        check_name(name, false).map_err(|form| Failure::field(field, "bad_format", form))?;
    }
    Ok(())
}
