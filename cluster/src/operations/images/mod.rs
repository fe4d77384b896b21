//! Images: further names, and the removal of those that nothing needs.

pub(super) mod content;
mod convert;
mod endpoints;
mod limit;
pub(crate) mod pull;
pub(super) mod save;
pub(super) mod uploads;

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;

use blixard_api::image::{COMMON, ImageView, PruneImages, TagImage};
use blixard_api::reference::Reference;
use blixard_api::{Page, ProjectName, ProjectStr, check_name};
use http::{Method, StatusCode};

use self::content::{Content, content_answer, sweep_after};
use super::{Api, Context, Failure, Input, Replied, Reply, Shared, conditions};
use crate::images::{Import, ImportFailure};
use crate::state::{
    Answer, Command, Expected, ImageRecord, Key, Refusal, Resource, State as ClusterState, image_key,
};

pub(super) fn view(image: &ImageRecord) -> ImageView {
    ImageView {
        name: image.name.clone(),
        project: image.project.clone(),
        digest: image.blob.digest.to_string(),
        size_bytes: image.blob.size_bytes,
        fs: image.fs.clone(),
        created_at_ms: image.created_at_ms,
        config: image.config.clone(),
        source: image.source.clone(),
        nodes: vec![],
        kernel: None,
    }
}

impl Content for ImageRecord {
    type View = ImageView;
    const IS_IMAGE: bool = true;

    fn all<'a>(state: &'a ClusterState, project: &'a ProjectStr) -> impl Iterator<Item = &'a Arc<Self>> {
        state.images_in(project)
    }

    fn find<'a>(state: &'a ClusterState, owner: &ProjectStr, name: &str) -> Option<&'a Arc<Self>> {
        state.own_image_called(owner, name)
    }

    fn missing(name: &str) -> Refusal {
        Refusal::NoImage(name.to_owned())
    }

    fn resource(name: &str) -> Resource {
        Resource::Image(name.to_owned())
    }

    fn in_answer(done: Answer) -> Option<Arc<Self>> {
        if let Answer::Image(record) = done { Some(record) } else { None }
    }

    fn key(&self) -> String {
        image_key(&self.project, &self.name)
    }

    fn view(&self) -> ImageView {
        view(self)
    }

    fn details(&self, state: &ClusterState) -> ImageView {
        let keepers = state.keepers(self.blob.digest).into_iter().filter_map(|node| state.node(node));
        ImageView {
            nodes: keepers.map(|node| node.name.clone()).collect(),
            kernel: state.kernel_of(self.blob.digest).map(|kernel| kernel.name.clone()),
            ..view(self)
        }
    }

    fn import(
        import: &mut Import,
        owner: ProjectName,
        name: String,
        source: &mut dyn Read,
    ) -> Result<Self, ImportFailure> {
        Ok(Self { project: owner, ..import.image(name, source)? })
    }

    fn put(self) -> Command {
        Command::PutImage(Box::new(self))
    }

    fn delete(name: String) -> Command {
        Command::DeleteImage { name }
    }
}

async fn tag(cx: &Context, body: Input<TagImage>) -> Replied<ImageView> {
    let api = &cx.api;
    let wanted: TagImage = body.value()?;
    check_name(&wanted.name, true).map_err(|form| Failure::field("name", "bad_format", form))?;
    let key = cx.key(body.bytes())?;
    let (revision, done) = match api.recall(key.as_ref())? {
        Some(kept) => kept,
        None => {
            let found = api.find_content::<ImageRecord>(&cx.project, &cx.name).await?;
            let image = found.ok_or_else(|| Refusal::NoImage(cx.name.clone()))?.key();
            let name = api.name_for(&cx.project, &wanted.name);
            let resource = Resource::Image(image.clone());
            let command = cx.guarded(resource, Command::TagImage { image, name })?;
            api.propose(key, command).await?
        }
    };
    sweep_after(api, &done);
    content_answer::<ImageRecord>(api, StatusCode::OK, revision, done)
}

async fn prune(cx: &Context, body: Input<PruneImages>) -> Replied<Page<ImageView>> {
    let wanted: PruneImages = body.value()?;
    let key = cx.key(body.bytes())?.filter(|_| !wanted.dry_run);
    let expected = cx.expected()?;
    cx.api.remembered(key.clone(), remove_unused(&cx.api, &cx.project, key.as_ref(), expected, wanted)).await
}

/// The first removal carries the condition, and changes the list. Each later one then requires that its image
/// is still the one that was in that list.
async fn remove_unused(
    api: &Shared,
    owner: &ProjectStr,
    key: Option<&Key>,
    expected: Option<Expected>,
    wanted: PruneImages,
) -> Replied<Page<ImageView>> {
    api.catch_up().await?;
    let (mut chosen, versions) = {
        let state = api.consensus.replica().state();
        conditions::check(&state, expected, &Resource::images(owner))?;
        let chosen: Vec<ImageView> = state
            .unneeded_images(owner)
            .iter()
            .map(|image| view(image))
            .filter(|image| !wanted.cache_only && (wanted.all == Some(true) || !image.has_name()))
            .collect();
        let version = |name: &str| Expected::Version(state.version(&Resource::Image(image_key(owner, name))));
        let versions: BTreeMap<String, Expected> =
            chosen.iter().map(|image| (image.name.clone(), version(&image.name))).collect();
        (chosen, versions)
    };
    let (mut removed, mut has_begun) = (Vec::new(), false);
    if let Some(first) = api.earlier_intent::<Vec<ImageView>>(key) {
        chosen.retain(|image| first.iter().any(|one| one.name == image.name && one.digest == image.digest));
        let state = api.consensus.replica().state();
        removed.extend(first.into_iter().filter(|image| state.image_of(owner, &image.name).is_none()));
    } else if !chosen.is_empty() {
        api.keep_intent(key, &chosen).await?;
    }
    for image in chosen {
        if !wanted.dry_run {
            let delete = Command::DeleteImage { name: image_key(owner, &image.name) };
            let command = if has_begun {
                let seen = expected.and(versions.get(&image.name).copied());
                conditions::only_if(seen, Resource::Image(image_key(owner, &image.name)), delete)
            } else {
                conditions::only_if(expected, Resource::images(owner), delete)
            };
            match api.propose_raw(None, command).await? {
                (_, Ok(done)) => {
                    has_begun = true;
                    sweep_after(api, &done);
                }
                (_, Err(Refusal::Version { .. })) if has_begun => continue,
                // Meanwhile a VM was created from it, or a user removed it.
                (_, Err(Refusal::InUse { .. } | Refusal::NoImage(_))) => continue,
                (_, Err(refusal)) => return Err(refusal.into()),
            }
        }
        removed.push(image);
    }
    if !wanted.dry_run && owner == COMMON {
        // Each node that has been the leader may have layers.
        tokio::join!(api.clear_layers(), api.tell_others(Method::POST, "/v1/images:prune"));
    }
    let revision = *api.consensus.replica().revisions().borrow();
    Ok(Reply::at(revision, Page { items: removed, cursor: None, revision }))
}

impl Api {
    /// Empties this node's cache of layers.
    pub(crate) async fn clear_layers(&self) {
        let layers = self.importer.blobs().layers().clone();
        tokio::task::spawn_blocking(move || layers.clear()).await.ok();
    }

    /// The image that a user means by this name in a project. Another node may just have added it.
    async fn usable_image(
        &self,
        project: &ProjectStr,
        name: &str,
    ) -> Result<Option<Arc<ImageRecord>>, Failure> {
        let known = || self.consensus.replica().state().image_called(project, name).cloned();
        if known().is_none() {
            self.catch_up().await?;
        }
        Ok(known())
    }

    /// The name under which an image is stored that a user calls by this name.
    pub(super) fn name_for(&self, owner: &ProjectStr, name: &str) -> String {
        let known =
            self.consensus.replica().state().own_image_called(owner, name).map(|image| image.name.clone());
        known.unwrap_or_else(|| {
            name.parse::<Reference>().map_or_else(|_| name.to_owned(), |reference| reference.name())
        })
    }
}

#[cfg(test)]
mod tests {
    use blixard_api::vm::{Phase, VmSpec};

    use super::*;
    use crate::state::testing::{Cluster, blob, create, id, image};
    use crate::state::{NodeId, Observed, VmUpdate};

    #[test]
    fn the_image_with_which_a_changed_vm_still_runs_is_in_use() {
        let mut cluster = Cluster::new(16);
        let vm = cluster.vm(create(1, "a"));
        let observed = Observed { phase: Phase::Running, guest_ready: true, ..Observed::nothing(1) };
        let report =
            Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed: Box::new(observed) };
        cluster.run(report).unwrap();
        let newer = ImageRecord { blob: blob(7), ..image("newer") };
        cluster.run(Command::PutImage(Box::new(newer))).unwrap();
        let update = VmUpdate {
            name: vm.name,
            spec: VmSpec { image: "newer".into(), ..VmSpec::clone(&vm.spec) },
            attachments: vm.attachments.as_ref().clone(),
            renew_image: false,
            renew_kernel: false,
            restart_grace_ms: None,
            takes_schedules: false,
        };
        let update = Command::UpdateVm { id: id(1), update: Box::new(update), if_generation: None };
        cluster.run(update).unwrap();
        assert!(cluster.state.unneeded_images(COMMON).is_empty());
    }
}
