//! Changes as they happen, one JSON text per line.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use blixard_api::attachments::Attachments;
use blixard_api::endpoint;
use blixard_api::project::QuotaView;
use blixard_api::vm::{VmSpec, VmView};
use blixard_api::watch::{self, Event, Kind};
use blixard_policy::Action;
use bytes::Bytes;
use futures::stream;
use tokio::time::Instant;

use super::authz::Grant;
use super::nodes::view::Roles;
use super::options::WatchChanges;
use super::unknown::Sight;
use super::vms::view::{view, view_for_names};
use super::{
    Api, Call, Failure, Operation, Replied, Reply, Shared, images, jobs, kernels, moves, networks, secrets,
    services, tokens, volumes,
};
use crate::byte_stream::ByteStream;
use crate::raft::replica::Compacted;
use crate::state::changes::{Change, Changed, Item};
use crate::watch::Receiver;

/// Time after which an idle connection gets a heartbeat: less than the 15 s that the API promises.
const BEAT: Duration = Duration::from_secs(10);
/// Time between two looks at the [`Sight`] of this node, which changes without an entry in the log.
const LOOK: Duration = Duration::from_secs(1);
/// Changes that are taken from the history at once; more if one revision has more.
const BATCH: usize = 256;

impl Operation for endpoint::Watch {
    type Options = WatchChanges;

    async fn run(cx: &Call<Self>, options: WatchChanges, (): ()) -> Replied<ByteStream> {
        follow(&cx.api, cx.caller.clone(), options).await
    }
}

/// The changes that the caller may read.
pub(super) async fn follow(
    api: &Shared,
    caller: Grant,
    WatchChanges { after, kinds }: WatchChanges,
) -> Replied<ByteStream> {
    let revisions = api.consensus.replica().revisions();
    let mut now = *revisions.borrow();
    let after = after.unwrap_or(now);
    if after > now {
        // The client may come from a node that is ahead of this one.
        api.catch_up().await?;
        now = *revisions.borrow();
    }
    let gone = |text: String| {
        Failure::compacted(text).suggest("list the resources, then watch from the revision of that list")
    };
    if after > now {
        // The revision is from before a restore, or from another cluster.
        return Err(gone(format!("the cluster has reached revision {now}, not {after}")));
    }
    api.consensus.replica().changes_after(after, 1).map_err(|Compacted { forgotten }| {
        gone(format!("some changes after revision {after} are no longer kept; those after {forgotten} are"))
    })?;
    let (ready, beat) = (VecDeque::new(), Instant::now() + BEAT);
    let (api, sight, again) = (Arc::clone(api), sight(api), VecDeque::new());
    let watcher = Watcher { api, caller, kinds, revisions, after, ready, beat, sight, again };
    let lines = stream::unfold(watcher, |mut watcher| async move {
        let line = watcher.next().await?;
        Some((Ok::<Bytes, std::io::Error>(line), watcher))
    });
    Ok(Reply::at(after, ByteStream::new(lines)))
}

fn sight(api: &Api) -> Sight {
    let host = api.local.host();
    api.sight(&api.consensus.replica().state(), &host)
}

struct Watcher {
    api: Shared,
    /// It gets only changes of resources that it may read.
    caller: Grant,
    kinds: BTreeSet<Kind>,
    revisions: Receiver<u64>,
    /// The changes up to this revision are sent or in `ready`.
    after: u64,
    ready: VecDeque<Change>,
    /// When the next heartbeat is due.
    beat: Instant,
    /// The sight with which the client knows the resources.
    sight: Sight,
    /// Resources that look different since the sight has changed. They are sent with the revision `after`.
    again: VecDeque<Changed>,
}

impl Watcher {
    /// The next line. `None` ends the answer: the node stops, or the client was too slow and must restart.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            if let Some(Change { revision, what }) = self.ready.pop_front() {
                // A client that is interrupted here continues after this revision, and must get the rest.
                let has_more = self.ready.front().is_some_and(|next| next.revision == revision);
                let revision = revision.saturating_sub(u64::from(has_more));
                let change = self.shown(&what).await?;
                return self.line(revision, change);
            }
            if let Some(what) = self.again.pop_front() {
                let change = self.shown(&what).await?;
                return self.line(self.after, change);
            }
            let known = *self.revisions.borrow_and_update();
            let mut changes = self.api.consensus.replica().changes_after(self.after, BATCH).ok()?;
            if let Some(last) = changes.last() {
                self.after = last.revision;
                self.caller.renew();
                self.caller.retain(&mut changes, |change| self.is_wanted(&change.what)).await;
                if changes.is_empty() && Instant::now() >= self.beat {
                    return self.line(self.after, watch::Change::Beat);
                }
                self.ready.extend(changes);
                continue;
            }
            let mut again = self.look();
            if !again.is_empty() {
                self.caller.renew();
                self.caller.retain(&mut again, |what| self.is_wanted(what)).await;
                self.again.extend(again);
                continue;
            }
            tokio::select! {
                () = self.api.stop.cancelled() => return None,
                changed = self.revisions.changed() => changed.ok()?,
                () = tokio::time::sleep(LOOK), if !self.caller.is_names() => {}
                () = tokio::time::sleep_until(self.beat) => {
                    self.after = self.after.max(known);
                    return self.line(self.after, watch::Change::Beat);
                }
            }
        }
    }

    /// The resources that look different because this node has lost or regained its majority or its agent.
    fn look(&mut self) -> Vec<Changed> {
        let now = sight(&self.api);
        let before = std::mem::replace(&mut self.sight, now);
        if now == before || self.caller.is_names() {
            return Vec::new();
        }
        let (state, here) = (self.api.consensus.replica().state(), self.api.consensus.node());
        let concerns_all = now.is_cut_off != before.is_cut_off;
        let vms = state.vms().filter(|vm| vm.depends_on_reports() && (concerns_all || vm.node == here));
        let mut all: Vec<Changed> = vms.cloned().map(Changed::Vm).collect();
        if concerns_all {
            let items = state.nodes().cloned().map(Item::Node).chain(state.cluster_items());
            all.extend(items.map(Changed::Item));
        }
        all
    }

    fn line(&mut self, revision: u64, change: watch::Change) -> Option<Bytes> {
        self.beat = Instant::now() + BEAT;
        let event = Event { revision, change };
        let mut text = serde_json::to_string(&event).ok()?;
        text.push('\n');
        Some(text.into())
    }

    fn is_wanted(&self, what: &Changed) -> bool {
        match what {
            Changed::Vm(vm) | Changed::VmGone(vm) => {
                self.kinds.contains(&Kind::Vm)
                    && self.caller.reads(Action::VmRead, &vm.project, &vm.name, &vm.spec.labels)
            }
            Changed::Item(Item::Named(Kind::Move, project, id)) => {
                self.kinds.contains(&Kind::Move) && moves::is_readable(&self.api, &self.caller, project, id)
            }
            // Its VMs and volumes decide who may know of a move, and they are not known any more.
            Changed::ItemGone(Item::Named(Kind::Move, ..)) => false,
            Changed::Item(item) | Changed::ItemGone(item) => {
                self.kinds.contains(&item.place().0) && may_read(&self.caller, item)
            }
        }
    }

    async fn shown(&self, what: &Changed) -> Option<watch::Change> {
        Some(match what {
            Changed::Vm(vm) => {
                let host = self.api.local.host();
                let state = self.api.consensus.replica().state();
                watch::Change::Vm(Box::new(if self.caller.is_names() {
                    without_secrets(view_for_names(&self.api, &state, &host, vm))
                } else {
                    view(&self.api, &state, &host, vm)
                }))
            }
            Changed::VmGone(vm) => {
                watch::Change::VmGone { project: vm.project.clone(), name: vm.name.clone(), id: vm.id }
            }
            Changed::Item(Item::Service(service)) if self.caller.is_names() => watch::Change::Service(
                Box::new(services::names_view(&self.api.consensus.replica().state(), service)),
            ),
            Changed::Item(item) => item_view(&self.api, &self.caller, item).await?,
            Changed::ItemGone(item) => {
                let (kind, project, name) = item.place();
                let name = match item {
                    Item::JoinToken(token) => tokens::join_token_view(token).name,
                    _ => name.to_owned(),
                };
                watch::Change::Gone { kind, project: project.to_owned(), name }
            }
        })
    }
}

/// Whether the caller could read the item with a `GET`.
fn may_read(caller: &Grant, item: &Item) -> bool {
    let (_, project, name) = item.place();
    let reads = |action| caller.reads(action, project, name, &BTreeMap::new());
    // `Grant::reads` is only for actions that viewers, and no others, may take.
    let may = |action| caller.may(action, project, name);
    match item {
        Item::Volume(volume) => caller.reads(Action::VolumeRead, project, name, &volume.labels),
        Item::Job(job) => caller.reads(Action::JobRead, project, name, &job.spec.labels),
        Item::Service(service) => caller.reads(Action::ServiceRead, project, name, &service.spec.labels),
        Item::Network(_) => reads(Action::NetworkRead),
        Item::Secret(_) => reads(Action::SecretRead),
        Item::Application(..) => reads(Action::ApplicationRead),
        Item::Quota(..) => reads(Action::QuotaRead),
        Item::Node(_) => reads(Action::NodeRead),
        Item::Cluster { .. } => reads(Action::ClusterRead),
        Item::Image(_) if !project.is_empty() => may(Action::ProjectImageRead),
        Item::Image(_) => may(Action::ImageRead),
        Item::Kernel(_) => may(Action::KernelRead),
        Item::Policy(_) => may(Action::PolicyRead),
        Item::Token(_) => may(Action::TokenList),
        Item::JoinToken(_) => may(Action::JoinTokenList),
        Item::Named(kind, ..) => match kind {
            Kind::BackupTarget => may(Action::BackupTargetList),
            Kind::Backup | Kind::BackupRestore => reads(Action::BackupRead),
            Kind::Schedule => reads(Action::ScheduleRead),
            Kind::Anomaly if project.is_empty() => caller.sees_nodes(),
            Kind::Anomaly => caller.reads_vm(name.parse().ok(), project, name),
            Kind::Rollout => reads(Action::ApplicationRead),
            Kind::KeptDisk if project.is_empty() => reads(Action::KeptVolumeList),
            Kind::KeptDisk => reads(Action::KeptDiskList),
            _ => false,
        },
    }
}

async fn item_view(api: &Api, caller: &Grant, item: &Item) -> Option<watch::Change> {
    let state = || api.consensus.replica().state();
    Some(match item {
        Item::Volume(volume) if state().owner_of_disk(volume).is_some() => return None,
        Item::Volume(volume) => watch::Change::Volume(Box::new(volumes::view(&state(), volume))),
        Item::Network(network) => watch::Change::Network(Box::new(networks::view(&state(), network))),
        Item::Job(job) => watch::Change::Job(Box::new(jobs::view(&state(), job))),
        Item::Service(service) => {
            let service = services::Unfiltered::of(&state(), service);
            watch::Change::Service(Box::new(service.shown_to(caller).await))
        }
        Item::Secret(secret) => {
            let (mut views, _) = secrets::views(&state(), &secret.project, std::slice::from_ref(secret));
            watch::Change::Secret(Box::new(views.pop()?))
        }
        Item::Application(application, _) => watch::Change::Application(Box::new(application.clone())),
        Item::Quota(project, quota, images_mib) => {
            let now = super::quotas::view(&state(), project);
            watch::Change::Quota(Box::new(QuotaView { quota: *quota, images_limit_mib: *images_mib, ..now }))
        }
        Item::Image(image) => watch::Change::Image(Box::new(images::view(image))),
        Item::Kernel(kernel) => watch::Change::Kernel(Box::new(kernels::view(kernel))),
        Item::Node(node) => {
            let roles = Roles::of(api);
            watch::Change::Node(Box::new(roles.view(&state(), node)))
        }
        Item::Policy(policy) => watch::Change::Policy(Box::new(policy.as_ref().clone())),
        Item::Token(token) => watch::Change::Token(Box::new(tokens::api_token_view(token))),
        Item::JoinToken(token) => watch::Change::JoinToken(Box::new(tokens::join_token_view(token))),
        Item::Cluster { .. } => watch::Change::Cluster(Box::new(api.status())),
        Item::Named(kind, project, name) => {
            watch::Change::Updated { kind: *kind, project: project.clone(), name: name.clone() }
        }
    })
}

/// The view without what users give their workloads.
pub fn without_secrets(view: VmView) -> VmView {
    // A new field must not get here: it may be secret.
    let spec = VmSpec { network: view.spec.network, ..VmSpec::of_image(&view.spec.image) };
    let Attachments { aliases, hostname, dns, links, outbound, isolated, .. } = view.attachments;
    let attachments =
        Attachments { aliases, hostname, dns, links, outbound, isolated, ..Attachments::default() };
    let health = view.health.map(|health| blixard_api::health::Health { output: String::new(), ..health });
    VmView {
        spec,
        attachments,
        secrets: Vec::new(),
        kernel_parameters: Vec::new(),
        health,
        running: None,
        reason: None,
        migration: None,
        standby: None,
        ..view
    }
}
