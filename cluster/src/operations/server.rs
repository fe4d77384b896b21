//! Requests about the node that answers them: version, health, and the description of its API.

use blixard_agent_api::reserve;
use blixard_api::server::{Health, NO_MAJORITY, Version};
use blixard_api::{ProjectStr, endpoint};
use blixard_policy::Action;
use http::StatusCode;

use super::{Api, Call, Operation, Replied, Reply};
use crate::host::local::Link;

impl Operation for endpoint::GetVersion {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Version> {
        let (revision, feature_level) = {
            let state = cx.api.consensus.replica().state();
            (state.revision(), state.feature_level())
        };
        let actions = [Action::ImageImport, Action::ImagePull, Action::ImagePrune].into_iter();
        let denied = actions.filter(|action| !cx.caller.may(*action, ProjectStr::NONE, ""));
        let version = Version {
            version: env!("CARGO_PKG_VERSION").into(),
            node: cx.api.node_name.clone(),
            feature_level,
            denied: denied.map(|action| action.name().to_owned()).collect(),
        };
        Ok(Reply::at(revision, version))
    }
}

/// The OpenAPI document, which the crate `blixard-openapi` generates.
const OPENAPI: &str = include_str!("../../../docs/openapi.json");

impl Operation for endpoint::GetOpenapi {
    type Options = ();

    async fn run(_: &Call<Self>, (): (), (): ()) -> Replied<&'static str> {
        Ok(Reply::new(OPENAPI))
    }
}

impl Operation for endpoint::GetHealth {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Health> {
        let health = cx.api.health();
        let status = if health.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let revision = cx.api.consensus.replica().state().revision();
        Ok(Reply::at(revision, health).with_status(status))
    }
}

impl Api {
    fn health(&self) -> Health {
        let has_majority = self.reaches_majority();
        let leader = self.consensus.leader().filter(|_| has_majority);
        let host = self.local.host();
        let mut problems = Vec::new();
        if !has_majority {
            problems.push(NO_MAJORITY.to_owned());
        } else if leader.is_none() {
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
        // A node without its agent is still ready. It shows the VMs of its host as unknown.
        Health {
            ready: leader.is_some(),
            leader,
            agent: host.link == Link::Up,
            lacks_majority: !has_majority,
            problems,
        }
    }
}
