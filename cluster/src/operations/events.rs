//! What happened in the cluster, one JSON text per line.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::event::{Event, Subject};
use blixard_api::{ProjectName, endpoint};
use blixard_policy::Action;
use bytes::Bytes;
use futures::stream;
use tokio::time::Instant;

use super::authz::Grant;
use super::options::ReadEvents;
use super::{Call, Operation, Replied, Reply, Shared};
use crate::byte_stream::ByteStream;
use crate::watch::Receiver;

/// Time after which a client that follows gets an empty line, which shows that the connection works.
const BEAT: Duration = Duration::from_secs(10);
/// Events that are sent in one piece.
const BATCH: usize = 256;

impl Operation for endpoint::ListEvents {
    type Options = ReadEvents;

    async fn run(cx: &Call<Self>, options: ReadEvents, (): ()) -> Replied<ByteStream> {
        let reader = Reader {
            revisions: cx.api.consensus.replica().revisions(),
            caller: cx.caller.clone(),
            follow: options.follow,
            after: options.after,
            since_ms: options.since_ms.unwrap_or(0),
            until_ms: options.until_ms.unwrap_or(u64::MAX),
            project: options.project,
            ready: VecDeque::new(),
            api: Arc::clone(&cx.api),
        };
        let parts = stream::unfold(reader, |mut reader| async move {
            let part = reader.next().await?;
            Some((Ok::<Bytes, std::io::Error>(part), reader))
        });
        Ok(Reply::new(ByteStream::new(parts)))
    }
}

struct Reader {
    api: Shared,
    caller: Grant,
    revisions: Receiver<u64>,
    follow: bool,
    after: u64,
    since_ms: u64,
    until_ms: u64,
    project: Option<ProjectName>,
    ready: VecDeque<Arc<Event>>,
}

impl Reader {
    /// The next lines; `None` at the end.
    async fn next(&mut self) -> Option<Bytes> {
        let beat = Instant::now() + BEAT;
        loop {
            while !self.ready.is_empty() {
                self.caller.renew();
                let count = self.ready.len().min(BATCH);
                let mut batch: Vec<Arc<Event>> = self.ready.drain(..count).collect();
                self.caller.retain(&mut batch, |event| self.is_wanted(event)).await;
                let mut text = Vec::new();
                for event in &batch {
                    serde_json::to_writer(&mut text, event.as_ref()).ok()?;
                    text.push(b'\n');
                }
                if !text.is_empty() {
                    return Some(text.into());
                }
            }
            drop(self.revisions.borrow_and_update());
            self.ready.extend(self.api.consensus.replica().events().after(self.after));
            if let Some(last) = self.ready.back() {
                self.after = last.revision;
                continue;
            }
            let now_ms = self.api.consensus.clock().now_ms();
            if !self.follow || now_ms >= self.until_ms {
                return None;
            }
            let end = Instant::now() + Duration::from_millis(self.until_ms.saturating_sub(now_ms)).min(BEAT);
            tokio::select! {
                () = self.api.stop.cancelled() => return None,
                changed = self.revisions.changed() => changed.ok()?,
                () = tokio::time::sleep_until(beat.min(end)) => {
                    if Instant::now() >= beat {
                        return Some(Bytes::from_static(b"\n"));
                    }
                }
            }
        }
    }

    fn is_wanted(&self, event: &Event) -> bool {
        let is_visible = match event.subject {
            Subject::Vm => {
                self.project.as_ref().is_none_or(|wanted| *wanted == event.project)
                    && self.caller.reads_vm(event.id, &event.project, &event.name)
            }
            Subject::Node => self.caller.sees_nodes(),
            Subject::Service => {
                let service =
                    self.api.consensus.replica().state().service(&event.project, &event.name).cloned();
                let labels = service.map(|it| it.spec.labels.clone()).unwrap_or_default();
                self.project.as_ref().is_none_or(|wanted| *wanted == event.project)
                    && self.caller.reads(Action::ServiceRead, &event.project, &event.name, &labels)
            }
            Subject::Volume => {
                let volume =
                    self.api.consensus.replica().state().volume_named(&event.project, &event.name).cloned();
                let labels = volume.map(|it| it.labels.clone()).unwrap_or_default();
                self.project.as_ref().is_none_or(|wanted| *wanted == event.project)
                    && self.caller.reads(Action::VolumeRead, &event.project, &event.name, &labels)
            }
            Subject::Image if !event.project.is_empty() => {
                self.project.as_ref().is_none_or(|wanted| *wanted == event.project)
                    && self.caller.may(Action::ProjectImageRead, &event.project, "")
            }
            // Everyone with a token may see common images.
            Subject::Image | Subject::History | Subject::Other => true,
        };
        is_visible && (self.since_ms..self.until_ms).contains(&event.at_ms)
    }
}
