//! `/events`. New events follow from a watch of the VMs, which has their labels and exit codes. Those of the
//! past come from the node's history, which has neither.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use blixard_api::client::{EventsQuery, now_ms};
use blixard_api::event::{Event, RESCUE_REASON, Subject};
use blixard_api::watch::Change;
use blixard_api::{VmId, endpoint};
use serde_json::json;

use super::happenings::{Happening, between, die};
use super::logs::moment;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::filters::{Filters, Labels};
use crate::gateway::{Gateway, Shared};
use crate::ids;
use crate::pipe::{self, JSON, Pipe};
use crate::query::Query;

const FILTERS: &str = "container event image label type scope";
/// Filters for objects that have no events here.
const OTHERS: [&str; 8] = ["config", "daemon", "network", "node", "plugin", "secret", "service", "volume"];

type Known = BTreeMap<VmId, Container>;

pub async fn events(State(gateway): Shared, query: Query) -> Result<Response> {
    let filters = query.filters(&format!("{FILTERS} {}", OTHERS.join(" ")))?;
    let (since_ms, until_ms) = (moment(&query, "since")?, moment(&query, "until")?);
    if since_ms.zip(until_ms).is_some_and(|(since, until)| since > until) {
        return Err(Error::invalid("`since` time cannot be after `until` time"));
    }
    let list = gateway.client().call(endpoint::ListVms.at([gateway.project()])).await?;
    let known: Known = list.items.into_iter().map(|vm| (vm.id, vm.into())).collect();
    Ok(pipe::respond(JSON, async move |pipe| {
        let out = Out { pipe, filters };
        // As in Docker, either limit asks for the past.
        if since_ms.is_some() || until_ms.is_some() {
            let query = EventsQuery {
                since_ms,
                until_ms,
                project: Some(gateway.project()),
                ..EventsQuery::default()
            };
            past(&gateway, &query, list.revision, &known, &out).await?;
        }
        let left =
            until_ms.map_or(Duration::MAX, |until| Duration::from_millis(until.saturating_sub(now_ms())));
        if left.is_zero() {
            return Ok(());
        }
        let follow = follow(&gateway, list.revision, known, since_ms.unwrap_or(0), &out);
        tokio::time::timeout(left, follow).await.unwrap_or(Ok(()))
    }))
}

/// Fails after a gap, so that the client lists the containers again.
async fn follow(gateway: &Gateway, after: u64, mut known: Known, since_ms: u64, out: &Out) -> Result<()> {
    let mut watch = gateway.client().watch(after);
    loop {
        let (id, before) = match watch.next().await?.change {
            Change::Vm(vm) if vm.project == gateway.project() => (vm.id, known.insert(vm.id, (*vm).into())),
            Change::VmGone { id, .. } => (id, known.remove(&id)),
            _ => continue,
        };
        let (before, after, now) = (before.as_ref(), known.get(&id), now_ms());
        let Some(container) = after.or(before).filter(|_| now >= since_ms) else { continue };
        let Container { vm, .. } = container;
        for happening in between(before, after) {
            out.send(now, Actor { id, name: &vm.name, image: &vm.spec.image }, container.labels(), happening)
                .await;
        }
    }
}

async fn past(gateway: &Gateway, query: &EventsQuery<'_>, last: u64, known: &Known, out: &Out) -> Result<()> {
    let (mut events, mut rescued) = (gateway.client().events(query).await?, BTreeSet::new());
    while let Some(Event { revision, at_ms, subject, action, name, id, image, reason, .. }) =
        events.next().await?
    {
        let Some(id) = id.filter(|_| subject == Subject::Vm && revision <= last) else { continue };
        let container = known.get(&id);
        let happening: Happening = match &*action {
            "created" => "create".into(),
            "removed" => "destroy".into(),
            "renamed" => "rename".into(),
            "starting" | "restarted" => {
                if reason == RESCUE_REASON {
                    rescued.insert(id)
                } else {
                    rescued.remove(&id)
                };
                continue;
            }
            _ if rescued.contains(&id) => continue,
            "started" => "start".into(),
            "ended" | "failed" => {
                let run = container.and_then(Container::run).filter(|run| run.ended_at_ms == Some(at_ms));
                run.map_or_else(|| "die".into(), |run| die(run.exit_code))
            }
            "paused" | "suspended" => "pause".into(),
            "resumed" => "unpause".into(),
            "healthy" => "health_status: healthy".into(),
            "unhealthy" => "health_status: unhealthy".into(),
            "oom" => "oom".into(),
            _ => continue,
        };
        let labels = container.map(Container::labels).unwrap_or_default();
        out.send(at_ms, Actor { id, name: &name, image: &image }, labels, happening).await;
    }
    Ok(())
}

struct Actor<'a> {
    id: VmId,
    name: &'a str,
    image: &'a str,
}

struct Out {
    pipe: Pipe,
    filters: Filters,
}

impl Out {
    async fn send(&self, at_ms: u64, actor: Actor<'_>, mut attributes: Labels, happening: Happening) {
        let (Actor { id, name, image }, Happening { action, attribute }) = (actor, happening);
        let (id, filters) = (ids::of_vm(id), &self.filters);
        let own = [("name", name.to_owned()), ("image", image.to_owned())].into_iter().chain(attribute);
        attributes.extend(own.map(|(key, value)| (key.to_owned(), value)));
        let starts =
            |text: &str, wanted: &str| text.strip_prefix(wanted).is_some_and(|rest| rest.starts_with(':'));
        let is_wanted = filters.allows("type", |it| it == "container")
            && filters.allows("scope", |it| it == "local")
            && filters.allows("event", |it| it == action || starts(action, it))
            && filters.allows("container", |it| id.starts_with(it) || name.starts_with(it))
            && filters.allows("image", |it| it == image || starts(image, it))
            && filters.allows_labels(&attributes)
            && OTHERS.iter().all(|key| filters.values(key).is_empty());
        if is_wanted {
            let event = json!({
                "Type": "container", "Action": action, "Actor": { "ID": id, "Attributes": attributes },
                "status": action, "id": id, "from": image, "scope": "local",
                "time": at_ms / 1000, "timeNano": at_ms.saturating_mul(1_000_000),
            });
            self.pipe.line(event).await;
        }
    }
}
