//! Nodes: list, read, cordon, drain, declare down, remove, and what they offer to the scheduler.

mod drain_plan;
mod lost;
mod policy;
mod rebalance;
mod removal;
pub(super) mod view;

use blixard_api::cluster::NodeView;
use blixard_api::placement::{DrainNode, EVICTION_GRACE_MS, REBOOT_MS_MAX, RebootNode};
use blixard_api::{Page, endpoint};
use http::StatusCode;

use self::view::Roles;
use super::options::{Freshness, IgnoredOptions};
use super::vms::GRACE_MS_MAX;
use super::{Api, Call, Context, Failure, Input, Operation, Replied, Reply, conditions};
use crate::state::{Answer, Command, MemberCommand, NodeChange, NodeId, NodePolicy, Resource};

/// The failure for an unknown node.
pub fn no_node(name: &str) -> Failure {
    Failure::not_found(format!("there is no node {name:?}")).suggest("blixard node ls lists the nodes")
}

impl Operation for endpoint::ListNodes {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<Page<NodeView>> {
        let api = &cx.api;
        api.at_least(freshness).await?;
        let roles = Roles::of(api).with_paths(&api.local);
        let page = roles.page(&api.consensus.replica().state());
        Ok(Reply::at(page.revision, page))
    }
}

impl Operation for endpoint::GetNode {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<NodeView> {
        let api = &cx.api;
        api.at_least(freshness).await?;
        let roles = Roles::of(api).with_paths(&api.local);
        let state = api.consensus.replica().state();
        let node = state.node_named(&cx.name).ok_or_else(|| no_node(&cx.name))?;
        Ok(conditions::read_answer(&state, &Resource::Node(node.id), roles.view(&state, node)))
    }
}

impl Operation for endpoint::CordonNode {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Vec<u8>) -> Replied<NodeView> {
        cordon(cx, &body, true).await
    }
}

impl Operation for endpoint::UncordonNode {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Vec<u8>) -> Replied<NodeView> {
        cordon(cx, &body, false).await
    }
}

async fn cordon(cx: &Context, body: &[u8], cordoned: bool) -> Replied<NodeView> {
    let api = &cx.api;
    let key = cx.key(body)?;
    let node = api.node_id(&cx.name).await?;
    let command = Command::Member(Box::new(MemberCommand::Cordon { node, cordoned }));
    let command = cx.guarded(Resource::Node(node), command)?;
    let (revision, done) = api.propose(key, command).await?;
    api.node_answer(revision, &done)
}

impl Api {
    /// The number of the node with this name. Catches up with the leader if this node does not know it.
    pub(super) async fn node_id(&self, name: &str) -> Result<NodeId, Failure> {
        let known = || self.consensus.replica().state().node_named(name).map(|node| node.id);
        if let Some(node) = known() {
            return Ok(node);
        }
        self.catch_up().await?;
        known().ok_or_else(|| no_node(name))
    }

    fn node_answer(&self, revision: u64, done: &Answer) -> Replied<NodeView> {
        let Answer::Node(node) = done else {
            return Err(Failure::internal("the state returned something other than a node"));
        };
        let roles = Roles::of(self);
        let state = self.consensus.replica().state();
        let view = roles.view(&state, node);
        Ok(conditions::change_answer(&state, &Resource::Node(node.id), StatusCode::OK, revision, view))
    }
}

impl Operation for endpoint::PutNodePolicy {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<NodePolicy>) -> Replied<NodeView> {
        let policy: NodePolicy = body.value()?;
        let node = cx.api.node_id(&cx.name).await?;
        let stored = cx.api.consensus.replica().state().node(node).map(|node| node.offer.policy.clone());
        let details = policy::problems(&stored.unwrap_or_default(), &policy);
        if !details.is_empty() {
            return Err(Failure::invalid(details));
        }
        change(cx, body.bytes(), NodeChange::Policy(Box::new(policy))).await
    }
}

impl Operation for endpoint::GetNodePolicy {
    type Options = IgnoredOptions;

    async fn run(cx: &Call<Self>, _: IgnoredOptions, (): ()) -> Replied<NodePolicy> {
        let state = cx.api.consensus.replica().state();
        let node = state.node_named(&cx.name).ok_or_else(|| no_node(&cx.name))?;
        Ok(conditions::read_answer(&state, &Resource::Node(node.id), node.offer.policy.clone()))
    }
}

impl Operation for endpoint::DeclareNodeDown {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Vec<u8>) -> Replied<NodeView> {
        refuse_only_node(&cx.api, &cx.name).await?;
        change(cx, &body, NodeChange::ForceDown).await
    }
}

impl Operation for endpoint::DrainNode {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<DrainNode>) -> Replied<NodeView> {
        let drain = body.or_default()?;
        let grace_ms = drain.grace_ms.unwrap_or(EVICTION_GRACE_MS);
        if grace_ms > GRACE_MS_MAX {
            let text = format!("0 to {GRACE_MS_MAX} milliseconds are allowed");
            return Err(Failure::field("grace_ms", "out_of_range", text));
        }
        let drain = if drain.grace_ms.is_none() {
            NodeChange::DrainWithDefault { grace_ms }
        } else {
            NodeChange::Drain { grace_ms }
        };
        change(cx, body.bytes(), drain).await
    }
}

impl Operation for endpoint::AnnounceNodeReboot {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<RebootNode>) -> Replied<NodeView> {
        let RebootNode { for_ms } = body.value()?;
        if for_ms > REBOOT_MS_MAX {
            let text = format!("0 to {REBOOT_MS_MAX} milliseconds are allowed");
            return Err(Failure::field("for_ms", "out_of_range", text));
        }
        change(cx, body.bytes(), NodeChange::Reboot { for_ms }).await
    }
}

/// The only node serves this request, so it is not dead. Its VMs would lose their disks and have no host.
async fn refuse_only_node(api: &Api, name: &str) -> Result<(), Failure> {
    api.node_id(name).await?;
    if api.consensus.replica().state().nodes().count() > 1 {
        return Ok(());
    }
    Err(Failure::conflict(format!("{name} is the only node, and it is running"))
        .suggest(format!("to keep new VMs away from it: blixard node cordon {name}")))
}

async fn change(cx: &Context, body: &[u8], change: NodeChange) -> Replied<NodeView> {
    let api = &cx.api;
    let key = cx.key(body)?;
    let node = api.node_id(&cx.name).await?;
    let resource = Resource::Node(node);
    let command = cx.guarded(resource.clone(), Command::Node { node, change })?;
    let (revision, _) = api.propose(key, command).await?;
    let roles = Roles::of(api);
    let state = api.consensus.replica().state();
    let node = state.node(node).ok_or_else(|| no_node(&cx.name))?;
    Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, roles.view(&state, node)))
}
