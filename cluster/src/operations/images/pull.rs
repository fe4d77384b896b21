//! Pulls of images. The leader pulls for all nodes, so that a registry sees one pull per cluster.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::endpoint::{self, Endpoint};
use blixard_api::image::{COMMON, ImageSource, ImageView, PullEvent, PullImage, PullProgress};
use blixard_api::reference::Reference;
use blixard_api::{DEFAULT_PROJECT, IDEMPOTENCY_HEADER, ProjectName, ProjectStr, check_name, is_loopback};
use blixard_policy::Action;
use blixard_registry::{Kind, RegistryError, Wanted};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream;
use http::Method;
use tokio::time::Instant;

use super::content::{Content, sweep_after};
use super::uploads;
use crate::byte_stream::ByteStream;
use crate::errors::chain;
use crate::images::pull::PullFailure;
use crate::images::{FREE_BYTES_MIN, ImportFailure};
use crate::member_client::Question;
use crate::operations::audit::witness;
use crate::operations::authz::{Grant, delegation};
use crate::operations::{
    Api, Conditions, Context, Failure, Input, Replied, Reply, Shared, conditions, images,
};
use crate::state::{Answer, Command, Expected, ImageRecord, Key, NodeId, Refusal, Resource};
use crate::watch;

/// Shortest time between two lines.
const PAUSE: Duration = Duration::from_millis(200);
/// Longest time between two lines, and until the first one.
const BEAT: Duration = Duration::from_secs(10);

/// For whom an image is pulled.
struct Target {
    owner: ProjectName,
    /// The condition on the list of images.
    expected: Option<Expected>,
}

pub(super) async fn pull(cx: &Context, body: Input<PullImage>) -> Replied<ByteStream> {
    let api = &cx.api;
    let wanted = parse(&body)?;
    if let Ok(reference) = reference(&wanted) {
        witness::about(&reference.name());
    }
    let key = key(&cx.conditions, &wanted)?;
    if key.is_some() {
        // The first attempt may have ended at another node. A known image needs no majority.
        api.catch_up().await.ok();
    }
    let expected = cx.expected()?;
    api.recall_or_check(key.as_ref(), expected, Resource::images(&cx.project)).await?;
    if let Some(first) = api.recall_pull(key.as_ref())? {
        return Ok(Reply::new(ByteStream::Whole(line(&done(first)))));
    }
    if !wanted.always
        && let Some(image) = api.usable_image(&cx.project, &wanted.reference).await?
    {
        let image = api.keep_pull(key, &image).await?;
        return Ok(Reply::new(ByteStream::Whole(line(&done(image)))));
    }
    let reference = reference(&wanted)?;
    match api.puller(&reference) {
        Some(leader) => {
            let path = if cx.project == COMMON {
                endpoint::PullImage.path([])
            } else {
                endpoint::PullProjectImage.path([&cx.project])
            };
            let question = Question::new(Method::POST, path)
                .header(IDEMPOTENCY_HEADER, key.map(|key| key.text))
                .header("if-match", expected.map(conditions::text))
                .body(ByteStream::Whole(Bytes::copy_from_slice(body.bytes())));
            api.forward_stream("images are pulled by", leader, question).await
        }
        None => {
            // In a cluster of several nodes, only names such as `localhost` mean a registry on this host.
            // Names that resolve to a loopback address do not: usually another node pulls the image.
            let is_here =
                is_loopback(&reference.registry) || api.consensus.replica().state().nodes().count() == 1;
            let target = Target { owner: cx.project.clone(), expected };
            pull_here(
                Arc::clone(api),
                &cx.caller,
                key,
                target,
                wanted,
                reference,
                is_here && cx.caller.is_host(),
            )
            .await
        }
    }
}

/// A pull that another member has passed on. This node does it even if it does not lead any more: then the
/// worst case is a second download.
pub(crate) async fn for_member(
    api: Shared,
    caller: &Grant,
    owner: ProjectName,
    conditions: Conditions,
    body: Input<PullImage>,
) -> Replied<ByteStream> {
    let wanted = parse(&body)?;
    let reference = reference(&wanted)?;
    let key = key(&conditions, &wanted)?;
    let expected = conditions.expected.transpose()?;
    pull_here(api, caller, key, Target { owner, expected }, wanted, reference, false).await
}

/// The idempotency key. Its fingerprint omits the credentials, because all nodes store it, and a password
/// could be guessed from it.
fn key(conditions: &Conditions, wanted: &PullImage) -> Result<Option<Key>, Failure> {
    let asked = serde_json::json!([wanted.reference, wanted.always, wanted.platform]);
    conditions.key_for(asked.to_string().as_bytes())
}

fn parse(body: &Input<PullImage>) -> Result<PullImage, Failure> {
    let mut parsed = body.parse()?;
    // The usual message quotes the value, and messages are logged.
    for detail in parsed.details.iter_mut().filter(|detail| detail.field.starts_with("credentials")) {
        detail.message =
            "must be {\"password\": {\"username\": …, \"password\": …}} or {\"identity_token\": …}".into();
    }
    parsed.complete()
}

fn reference(wanted: &PullImage) -> Result<Reference, Failure> {
    let wrong = |text: String| Failure::field("reference", "bad_format", text);
    let reference: Reference = wanted.reference.parse().map_err(|error| wrong(chain(&error)))?;
    check_name(&reference.name(), true).map_err(wrong)?;
    Ok(reference)
}

async fn pull_here(
    api: Shared,
    caller: &Grant,
    key: Option<Key>,
    target: Target,
    wanted: PullImage,
    reference: Reference,
    local: bool,
) -> Replied<ByteStream> {
    let wanted = Wanted {
        reference,
        platform: wanted.platform,
        credentials: wanted.credentials,
        local,
        confined: target.owner != COMMON && !caller.may(Action::ImagePull, COMMON, ""),
        free_bytes: FREE_BYTES_MIN,
    };
    let progress = watch::Sender::new(PullProgress::default());
    let seen = progress.subscribe();
    // After the first line, the body of the response drives the work.
    let work = Box::pin(delegation::carry(Arc::clone(&api).pulled_once(key, target, wanted, progress)));
    let mut pull = Pull { api, work, progress: seen, last: Instant::now() };
    let first = pull.next().await?;
    let lines = stream::unfold((Some(first), Some(pull)), |(ready, pull)| async move {
        let mut pull = pull?;
        let event = match ready {
            Some(event) => event,
            None => pull.next().await.unwrap_or_else(failed),
        };
        let rest = matches!(event, PullEvent::Progress(_)).then_some(pull);
        Some((Ok::<Bytes, io::Error>(line(&event)), (None, rest)))
    });
    Ok(Reply::new(ByteStream::new(lines)))
}

fn line(event: &PullEvent) -> Bytes {
    let mut text = serde_json::to_vec(event).unwrap_or_default();
    text.push(b'\n');
    text.into()
}

fn done(image: ImageView) -> PullEvent {
    PullEvent::Done(Box::new(image))
}

fn failed(failure: Failure) -> PullEvent {
    PullEvent::Failed { status: failure.status.as_u16(), error: *failure.body }
}

/// A pull for one client. Dropping it ends the pull, unless others wait for the same image.
struct Pull {
    api: Shared,
    work: BoxFuture<'static, Result<ImageView, Failure>>,
    progress: watch::Receiver<PullProgress>,
    /// When the last line was sent.
    last: Instant,
}

impl Pull {
    async fn next(&mut self) -> Result<PullEvent, Failure> {
        let mut due = self.last + BEAT;
        loop {
            tokio::select! {
                biased;
                ended = &mut self.work => return ended.map(done),
                () = self.api.stop.cancelled() => {
                    return Err(Failure::unavailable("the node that pulls the image is stopping").suggest("try again"));
                }
                Ok(()) = self.progress.changed() => due = due.min(self.last + PAUSE),
                () = tokio::time::sleep_until(due) => {
                    self.last = Instant::now();
                    return Ok(PullEvent::Progress(*self.progress.borrow()));
                }
            }
        }
    }
}

impl Api {
    /// The other node that pulls this image, if this one does not. A registry on a loopback address is
    /// another one on each host.
    fn puller(&self, reference: &Reference) -> Option<NodeId> {
        let leader = self.consensus.leader_id().filter(|leader| *leader != self.consensus.node())?;
        (!is_loopback(&reference.registry)).then_some(leader)
    }

    /// The result of an earlier pull with this key.
    fn recall_pull(&self, key: Option<&Key>) -> Result<Option<ImageView>, Failure> {
        Ok(match self.recall(key)? {
            Some((_, Answer::Image(image))) => Some(images::view(&image)),
            Some((_, Answer::Response(kept))) => serde_json::from_str(&kept.body).ok(),
            _ => None,
        })
    }

    /// Keeps the result of a pull that has changed nothing, so that a repetition changes nothing either.
    /// Returns the first result for the key.
    async fn keep_pull(&self, key: Option<Key>, image: &ImageRecord) -> Result<ImageView, Failure> {
        let view = images::view(image);
        if self.recall(key.as_ref())?.is_none() {
            self.keep_value(key.clone(), &view).await.ok();
        }
        Ok(self.recall_pull(key.as_ref())?.unwrap_or(view))
    }

    /// Pulls an image. Of several attempts with one key, all return the result of the first that ends.
    async fn pulled_once(
        self: Arc<Self>,
        key: Option<Key>,
        target: Target,
        wanted: Wanted,
        progress: watch::Sender<PullProgress>,
    ) -> Result<ImageView, Failure> {
        let pulled = Arc::clone(&self).pulled(key.clone(), target, wanted, progress).await;
        match pulled {
            Ok(image) => self.keep_pull(key, &image).await,
            Err(failure) => self.recall_pull(key.as_ref())?.ok_or(failure),
        }
    }

    /// Pulls an image and records it. The record and the key are one entry of the log.
    async fn pulled(
        self: Arc<Self>,
        key: Option<Key>,
        target: Target,
        wanted: Wanted,
        progress: watch::Sender<PullProgress>,
    ) -> Result<Arc<ImageRecord>, Failure> {
        let pulls = self.importer.pulls().ok_or_else(|| Failure::internal("this node pulls no images"))?;
        let Target { owner, expected } = target;
        let name = self.name_for(&owner, &wanted.reference.canonical());
        let room = self.room_for_image(&owner, &name).await?;
        // Held to the end, so that later requests for this name get the same image.
        let mut question = pulls.resolve(&self.importer, &wanted);
        let resolved = ended(question.end(|_| ()).await)?;
        let source = ImageSource { reference: wanted.reference.canonical(), digest: resolved.digest.clone() };
        let one = pulls.recording.lock().await;
        if let Some(known) = self.known(key.clone(), expected, &owner, &name, &source).await? {
            return Ok(known);
        }
        drop(one);
        self.check_below_image_limit::<ImageRecord>(&owner, &name).await?;
        let mut content = pulls.fetch(&self.importer, wanted, resolved, &owner, room);
        let pulled = ended(content.end(|now| progress.send_replace(now)).await)?;
        let image = ImageRecord { name, project: owner, source: Some(source), ..pulled.image.clone() };
        let one = pulls.recording.lock().await;
        let same = |known: &&Arc<ImageRecord>| ImageRecord { ext4: known.ext4, ..image.clone() } == ***known;
        let known =
            self.consensus.replica().state().image_of(&image.project, &image.name).filter(same).cloned();
        let image = match known {
            Some(known) => known,
            None => {
                let put = Command::PutImage(Box::new(image.clone()));
                let held = self.check_image_limit(&put, (content, pulled)).await?;
                let recorded = self.record(key, expected, image).await;
                self.discard_if_refused(recorded, &put, held).await?
            }
        };
        // Other pulls need not wait for this.
        drop(one);
        self.prepare_new(&image).await;
        Ok(image)
    }

    /// The image, if its owner has the content of this source already. Images of others do not count: a
    /// registry that sends their manifest need not have their layers.
    async fn known(
        self: &Arc<Self>,
        key: Option<Key>,
        expected: Option<Expected>,
        owner: &ProjectStr,
        name: &str,
        source: &ImageSource,
    ) -> Result<Option<Arc<ImageRecord>>, Failure> {
        let same = |image: &&Arc<ImageRecord>| {
            image.source.as_ref().is_some_and(|known| known.digest == source.digest)
        };
        let (named, other) = {
            let state = self.consensus.replica().state();
            // A common image is recorded again, so that it gets its name back from the default project.
            let is_hidden = owner == COMMON && state.own_image_called(DEFAULT_PROJECT, name).is_some();
            (
                state.image_of(owner, name).filter(same).filter(|_| !is_hidden).cloned(),
                state.images_of(owner).find(same).cloned(),
            )
        };
        // A node that was lost may have had the only copy of the content.
        let blobs = self.importer.blobs();
        if let Some(named) = named
            && self.transfers.has_content(named.blob.digest, blobs).await
        {
            return Ok(Some(named));
        }
        let Some(other) = other else { return Ok(None) };
        if !self.transfers.has_content(other.blob.digest, blobs).await {
            return Ok(None);
        }
        // Once the content has this name too, it stays when the other name is removed.
        let tag = Command::TagImage { image: other.key(), name: name.to_owned() };
        match self.propose_raw(None, conditions::only_if(expected, Resource::images(owner), tag)).await? {
            (_, Ok(Answer::Image(tagged))) => {
                let image = ImageRecord { source: Some(source.clone()), ..tagged.as_ref().clone() };
                self.record(key, None, image).await.map(Some)
            }
            (_, Err(refusal @ Refusal::Version { .. })) => Err(refusal.into()),
            _ => Ok(None),
        }
    }

    async fn record(
        self: &Arc<Self>,
        key: Option<Key>,
        expected: Option<Expected>,
        image: ImageRecord,
    ) -> Result<Arc<ImageRecord>, Failure> {
        let put = conditions::only_if(
            expected,
            Resource::images(&image.project),
            Command::PutImage(Box::new(image)),
        );
        let (_, done) = self.propose(key, put).await?;
        sweep_after(self, &done);
        let Answer::Image(image) = done else {
            return Err(Failure::internal("the state answered with something else than an image"));
        };
        tracing::info!(name = image.name, digest = %image.blob.digest, "image pulled");
        Ok(image)
    }
}

fn ended<T>(end: Option<Result<T, Arc<PullFailure>>>) -> Result<T, Failure> {
    let end = end.ok_or_else(|| Failure::unavailable("the pull was interrupted").suggest("try again"))?;
    end.map_err(|failure| refused(&failure))
}

fn refused(failure: &PullFailure) -> Failure {
    match failure {
        PullFailure::Registry(error) => refused_by_registry(error),
        PullFailure::Import(cause @ ImportFailure::Image(_)) if !cause.is_full_disk() => {
            Failure::unprocessable(chain(cause))
        }
        PullFailure::Import(cause) => uploads::refused(cause),
        // Another node would ask this one.
        PullFailure::Busy => uploads::busy("try again when one of them has ended"),
        PullFailure::Unexpected(_) => Failure::internal(failure.to_string()),
    }
}

fn refused_by_registry(error: &RegistryError) -> Failure {
    let text = error.to_string();
    let mut failure = match error.kind() {
        Kind::NotFound => Failure::not_found(text),
        Kind::TooManyRequests { retry_after_s } => {
            Failure { retry_after_s, ..Failure::too_many_requests(text) }
        }
        Kind::Unavailable | Kind::Damaged => Failure::unavailable(text),
        Kind::NoSpace => Failure::no_capacity(text),
        Kind::TooLarge => Failure::too_large(text),
        // Not 401 or 403: those are about the user's rights in the cluster.
        Kind::Invalid | Kind::Denied | Kind::NoPlatform | Kind::NotAllowed => Failure::unprocessable(text),
    };
    // The node has repeated its requests already, and clients repeat retryable ones at once.
    failure.body.retryable = false;
    error.suggestion().into_iter().fold(failure, Failure::suggest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_about_credentials_does_not_contain_them() {
        let body = r#"{"reference":"a","credentials":"secret"}"#;
        let failure = parse(&Input::from_json(body.into())).unwrap_err();
        assert_eq!(failure.body.details[0].field, "credentials");
        assert!(!format!("{:?}", failure.body).contains("secret"), "{:?}", failure.body);
    }
}
