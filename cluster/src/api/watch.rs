//! Changes as they happen, one JSON text per line.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse, Response};
use blixard_api::REVISION_HEADER;
use blixard_api::watch::{self, Event};
use blixard_policy::Action;
use futures::stream;
use tokio::time::Instant;

use super::Shared;
use super::error::Failure;
use super::names::without_secrets;
use super::permit::Grant;
use super::query::Parameters;
use super::view::view;
use crate::raft::replica::{Change, Changed, Compacted};
use crate::watch::Receiver;

/// Time after which an idle connection gets a heartbeat: less than the 15 s that the API promises.
const BEAT: Duration = Duration::from_secs(10);
/// Changes that are taken from the history at once; more if one revision has more.
const BATCH: usize = 256;

/// `GET /v1/watch`
pub async fn watch(
    State(api): State<Shared>,
    Extension(caller): Extension<Grant>,
    request: Request,
) -> Result<Response, Failure> {
    let parameters = Parameters::of(request.uri(), &["after"])?;
    let revisions = api.consensus.replica().revisions();
    let now = *revisions.borrow();
    let after = parameters.number("after", 0, u64::MAX)?.unwrap_or(now);
    let gone = |Compacted { forgotten }: Compacted| {
        Failure::compacted(format!(
            "some changes after revision {after} are no longer kept; those after {forgotten} are"
        ))
        .suggest("list the VMs, then watch from the revision of that list")
    };
    api.consensus.replica().changes_after(after, 1).map_err(gone)?;
    if after > now {
        // The client has a later revision than this node: from before a restore, or from another cluster.
        return Err(Failure::compacted(format!("this node has reached revision {now}, not {after}"))
            .suggest("list the VMs, then watch from the revision of that list"));
    }
    let (ready, beat) = (VecDeque::new(), Instant::now() + BEAT);
    let watcher = Watcher { api: Arc::clone(&api), caller, revisions, after, ready, beat };
    let lines = stream::unfold(watcher, |mut watcher| async move {
        let line = watcher.next().await?;
        Some((Ok::<Bytes, std::io::Error>(line), watcher))
    });
    let mut response = Body::from_stream(lines).into_response();
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/x-ndjson"));
    response.headers_mut().insert(HeaderName::from_static(REVISION_HEADER), after.into());
    Ok(response)
}

struct Watcher {
    api: Shared,
    /// It gets only changes of VMs that it may read.
    caller: Grant,
    revisions: Receiver<u64>,
    after: u64,
    ready: VecDeque<Change>,
    /// When the next heartbeat is due.
    beat: Instant,
}

impl Watcher {
    /// The next line. `None` ends the answer: the node stops, or the client was too slow and must restart.
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            self.caller.pace().await;
            if let Some(change) = self.ready.pop_front() {
                self.after = change.revision;
                let is_last = self.ready.front().is_none_or(|next| next.revision != self.after);
                if is_visible(&self.caller, &change) {
                    self.beat = Instant::now() + BEAT;
                    let mut event = self.event(change);
                    // A client that is interrupted here continues after this revision, and must get the rest.
                    if !is_last {
                        event.revision = event.revision.saturating_sub(1);
                    }
                    return line(&event);
                }
                // Not between two changes of one revision: a heartbeat says that all of them were sent.
                if is_last && Instant::now() >= self.beat {
                    return self.heartbeat();
                }
                continue;
            }
            let known = *self.revisions.borrow_and_update();
            let changes = self.api.consensus.replica().changes_after(self.after, BATCH).ok()?;
            if !changes.is_empty() {
                self.caller.renew();
                self.ready.extend(changes);
                continue;
            }
            tokio::select! {
                () = self.api.stop.cancelled() => return None,
                changed = self.revisions.changed() => changed.ok()?,
                () = tokio::time::sleep_until(self.beat) => {
                    self.after = known;
                    return self.heartbeat();
                }
            }
        }
    }

    /// A heartbeat. All changes up to its revision have been sent, so the client may continue there.
    fn heartbeat(&mut self) -> Option<Bytes> {
        self.beat = Instant::now() + BEAT;
        line(&Event { revision: self.after, change: watch::Change::Beat })
    }

    fn event(&self, Change { revision, what }: Change) -> Event {
        let change = match what {
            Changed::Vm(vm) => {
                let host = self.api.local.host();
                let state = self.api.consensus.replica().state();
                let view = view(&self.api, &state, &host, &vm);
                let is_names = self.caller.is_names();
                watch::Change::Vm(Box::new(if is_names { without_secrets(view) } else { view }))
            }
            Changed::VmGone(vm) => {
                watch::Change::VmGone { project: vm.project.clone(), name: vm.name.clone(), id: vm.id }
            }
        };
        Event { revision, change }
    }
}

fn is_visible(caller: &Grant, change: &Change) -> bool {
    let (Changed::Vm(vm) | Changed::VmGone(vm)) = &change.what;
    caller.reads(Action::VmRead, &vm.project, &vm.name, &vm.spec.labels)
}

fn line(event: &Event) -> Option<Bytes> {
    let mut text = serde_json::to_vec(event).ok()?;
    text.push(b'\n');
    Some(text.into())
}
