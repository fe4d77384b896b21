//! What images and kernels have in common: list, read, upload, delete.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use blixard_agent_api::BlobRef;
use blixard_api::{Page, ProjectName, ProjectStr};
use http::StatusCode;

use super::uploads;
use crate::byte_stream::ByteStream;
use crate::images::{Import, ImportFailure};
use crate::operations::options::{Freshness, Listing};
use crate::operations::{Api, Context, Failure, Replied, Reply, Shared, conditions, items};
use crate::state::{Answer, Command, Refusal, Resource, State as ClusterState};

/// Most images about which one sweep asks other nodes.
const SPARE_MAX: usize = 100;

/// An image or a kernel.
pub trait Content: Sized + Send + Sync + 'static {
    /// What users see.
    type View: Send;
    /// Whether it has the name of an image.
    const IS_IMAGE: bool;
    /// Those that a project can use, in order of key.
    fn all<'a>(state: &'a ClusterState, project: &'a ProjectStr) -> impl Iterator<Item = &'a Arc<Self>>;
    /// The one of this owner that a user calls by this name.
    fn find<'a>(state: &'a ClusterState, owner: &ProjectStr, name: &str) -> Option<&'a Arc<Self>>;
    /// The refusal when there is none of this name.
    fn missing(name: &str) -> Refusal;
    /// The one whose record has this key, for conditions.
    fn resource(name: &str) -> Resource;
    /// The one that a command has stored or removed.
    fn in_answer(done: Answer) -> Option<Arc<Self>>;
    /// How commands refer to it.
    fn key(&self) -> String;
    /// What users see of it in a list.
    fn view(&self) -> Self::View;
    /// What users see when they ask for this one only.
    fn details(&self, _state: &ClusterState) -> Self::View {
        self.view()
    }
    /// Reads an upload.
    ///
    /// # Errors
    /// See [`ImportFailure`].
    fn import(
        import: &mut Import,
        owner: ProjectName,
        name: String,
        source: &mut dyn Read,
    ) -> Result<Self, ImportFailure>;
    /// The command that stores it.
    fn put(self) -> Command;
    /// The command that deletes it.
    fn delete(name: String) -> Command;
}

/// The answer with an image or a kernel.
pub(in crate::operations) fn content_answer<C: Content>(
    api: &Api,
    status: StatusCode,
    revision: u64,
    done: Answer,
) -> Replied<C::View> {
    let state = api.consensus.replica().state();
    let record = C::in_answer(done)
        .ok_or_else(|| Failure::internal("the state answered with something else than content"))?;
    Ok(conditions::change_answer(&state, &C::resource(&record.key()), status, revision, record.view()))
}

pub async fn list<C: Content>(
    cx: &Context,
    listing: Listing,
    is_shown: impl Fn(&C) -> bool + Send,
) -> Replied<Page<C::View>> {
    cx.api.at_least(listing.freshness).await?;
    let (limit, after) = (listing.limit, listing.after.as_deref());
    let state = cx.api.consensus.replica().state();
    let records =
        C::all(&state, &cx.project).filter(|record| is_shown(record)).map(|record| (record.key(), record));
    let records = records.filter(|(key, _)| after.is_none_or(|after| key.as_str() > after));
    let Page { items, cursor, revision } = items::page(records, limit, state.revision(), |(key, _)| key);
    let views =
        Page { items: items.into_iter().map(|(_, record)| record.view()).collect(), cursor, revision };
    let version =
        if C::IS_IMAGE { conditions::list_tag(&state, &Resource::images(&cx.project), after) } else { None };
    Ok(Reply::at(revision, views).tagged(version))
}

pub async fn get<C: Content>(cx: &Context, freshness: Freshness) -> Replied<C::View> {
    cx.api.at_least(freshness).await?;
    let state = cx.api.consensus.replica().state();
    let record = C::find(&state, &cx.project, &cx.name).ok_or_else(|| C::missing(&cx.name))?;
    Ok(conditions::read_answer(&state, &C::resource(&record.key()), record.details(&state)))
}

pub async fn delete<C: Content>(cx: &Context) -> Replied<C::View> {
    let api = &cx.api;
    let key = cx.key(&[])?;
    if let Some((revision, kept)) = api.recall(key.as_ref())? {
        return content_answer::<C>(api, StatusCode::OK, revision, kept);
    }
    let (revision, done) =
        match api.find_content::<C>(&cx.project, &cx.name).await?.map(|record| record.key()) {
            Some(name) => {
                let command = cx.guarded(C::resource(&name), C::delete(name))?;
                api.propose(key, command).await?
            }
            // An earlier attempt of this request may have removed it.
            None => api.recall(key.as_ref())?.ok_or_else(|| C::missing(&cx.name))?,
        };
    sweep_after(api, &done);
    content_answer::<C>(api, StatusCode::OK, revision, done)
}

pub async fn upload<C: Content>(cx: &Context, name: String, body: ByteStream) -> Replied<C::View> {
    let api = &cx.api;
    uploads::check(api, &name, body.length().unwrap_or(0), C::IS_IMAGE).await?;
    let (key, expected) = (cx.key(&[])?, cx.expected()?);
    if let Some((revision, kept)) = api.recall(key.as_ref())?.filter(|(_, kept)| api.has_content(kept)) {
        return content_answer::<C>(api, StatusCode::CREATED, revision, kept);
    }
    api.check_below_image_limit::<C>(&cx.project, &name).await?;
    let _turn = api.importer.turns.take(&cx.project).await;
    let room = api.room_for_image(&cx.project, &name).await?;
    room.check(body.length().unwrap_or(0)).map_err(|failure| uploads::refused(&failure))?;
    let owner = cx.project.clone();
    let read = move |import: &mut Import, source: &mut dyn Read| {
        import.room = room;
        C::import(import, owner, name, source)
    };
    let (record, kept) = uploads::import(api, body, read).await?;
    tracing::info!(name = record.key(), "upload imported");
    let resource = C::resource(&record.key());
    let put = record.put();
    let kept = api.check_image_limit(&put, kept).await?;
    let proposed = api.propose(key, conditions::only_if(expected, resource, put.clone())).await;
    let (revision, done) = api.discard_if_refused(proposed, &put, kept).await?;
    sweep_after(api, &done);
    match &done {
        Answer::Image(image) => api.prepare_new(image).await,
        Answer::Kernel(kernel) => api.convert_for_jobs(&kernel.name).await,
        _ => {}
    }
    content_answer::<C>(api, StatusCode::CREATED, revision, done)
}

/// The content of the image or kernel in an answer.
fn contents(answer: &Answer) -> Vec<BlobRef> {
    match answer {
        Answer::Image(image) => image.blobs().collect(),
        Answer::Kernel(kernel) => kernel.blobs().collect(),
        _ => Vec::new(),
    }
}

/// Removes content that is no longer needed, after this image or kernel was recorded or removed.
pub(in crate::operations) fn sweep_after(api: &Shared, done: &Answer) {
    api.importer.blobs().note_named(contents(done).into_iter().map(|blob| blob.digest));
    tokio::spawn(Api::sweep(Arc::clone(api)));
}

impl Api {
    /// The image or kernel of an owner that a user calls by this name. Another node may just have added it.
    pub(in crate::operations) async fn find_content<C: Content>(
        &self,
        owner: &ProjectStr,
        name: &str,
    ) -> Result<Option<Arc<C>>, Failure> {
        let known = || C::find(&self.consensus.replica().state(), owner, name).cloned();
        if let Some(known) = known() {
            return Ok(Some(known));
        }
        self.catch_up().await?;
        Ok(known())
    }

    /// Whether this node has the content of a kept answer. If not, the answer is not repeated, and the
    /// content must be uploaded again.
    fn has_content(&self, answer: &Answer) -> bool {
        contents(answer).iter().all(|blob| self.importer.blobs().has(blob.digest))
    }

    /// Removes content that no record needs any more. Waits first until this node has applied everything that
    /// was acknowledged before its start.
    pub async fn sweep(api: Shared) {
        let consensus = api.consensus.clone();
        if consensus.replayed().await.is_err() {
            return;
        }
        let keeps_all = {
            let state = consensus.replica().state();
            state.awaits_operator() || state.is_unheard(consensus.node())
        };
        if keeps_all {
            return;
        }
        let needed = move || consensus.replica().state().needed_on(consensus.node());
        let mut have = BTreeSet::new();
        let elsewhere = needed().elsewhere;
        if !elsewhere.is_empty() {
            let spare = api.importer.spare().await.into_iter().filter(|digest| elsewhere.contains(digest));
            for digest in spare.take(SPARE_MAX) {
                if api.transfers.is_kept(digest).await {
                    have.insert(digest);
                }
            }
        }
        api.importer.sweep(needed, have).await;
    }
}
