//! The list of containers. It takes three requests, however many there are.

use std::cmp::Reverse;

use axum::Json;
use axum::extract::State;
use blixard_api::attachments::Port;
use blixard_api::client::now_ms;
use blixard_cli_base::options::filter::is_image;
use serde_json::{Value, json};

use super::describe::{self, Opening, Surroundings};
use crate::compose;
use crate::container::{self, Container};
use crate::error::{Error, Result};
use crate::filters::Filters;
use crate::gateway::{Gateway, Shared};
use crate::networks::network::id_of;
use crate::query::Query;

const KEYS: &str =
    "ancestor before exited expose health id is-task label name network publish since status volume";
const VALUES: [(&str, &str); 2] = [
    ("status", "created restarting running removing paused exited dead"),
    ("health", "starting healthy unhealthy none"),
];

pub async fn list(State(gateway): Shared, query: Query) -> Result<Json<Vec<Value>>> {
    let filters = query.filters(KEYS)?;
    for (key, possible) in VALUES {
        if let Some(value) =
            filters.values(key).iter().find(|it| !possible.split(' ').any(|word| word == *it))
        {
            return Err(Error::invalid(format!("invalid filter '{key}={value}'")));
        }
    }
    let limit = query.number::<i64>("limit")?.and_then(|it| usize::try_from(it).ok()).filter(|it| *it > 0);
    let shows_all = query.flag("all") || limit.is_some() || !filters.values("status").is_empty();
    let (mut all, around) = tokio::try_join!(Container::all(&gateway), Surroundings::read(&gateway))?;
    let place = |it: &Container| (it.vm.created_at_ms, it.vm.id);
    for (key, is_before) in [("before", true), ("since", false)] {
        for name in filters.values(key).iter().map(String::as_str).chain(query.text(key)) {
            let bound = place(&Container::find(&gateway, name).await?);
            all.retain(|it| if is_before { place(it) < bound } else { place(it) > bound });
        }
    }
    let (names, is_task) = (filters.patterns("name")?, filters.flag("is-task")? == Some(true));
    all.retain(|it| {
        (shows_all || it.state().is_running())
            && !is_task
            && (names.allow(&it.vm.name) || names.allow(&format!("/{}", it.vm.name)))
            && passes(it, &filters, &around)
    });
    all.sort_by_key(|it| Reverse(place(it)));
    Ok(Json(all.iter().take(limit.unwrap_or(usize::MAX)).map(|it| summary(it, &around)).collect()))
}

pub async fn summaries(gateway: &Gateway, all: &[Container]) -> Result<Vec<Value>> {
    let around = Surroundings::read(gateway).await?;
    Ok(all.iter().map(|it| summary(it, &around)).collect())
}

fn passes(it: &Container, filters: &Filters, around: &Surroundings) -> bool {
    let vm = &it.vm;
    let has_port = |text: &str, of: fn(&Opening) -> Option<u16>| {
        let Ok(wanted) = text.parse::<Port>() else { return false };
        let fits = |opening: &Opening| {
            of(opening).is_some_and(|port| (wanted.vm..=wanted.last_vm()).contains(&port))
        };
        describe::openings(it, around.image(it).1).iter().any(|it| it.protocol == wanted.protocol && fits(it))
    };
    let is_in = |network: &str, text: &str| {
        text == network
            || text == compose::network_name(network, &vm.spec.labels)
            || id_of(&vm.project, network).starts_with(text)
    };
    let is_mounted = |mount: &Value, text: &str| {
        ["Name", "Source", "Destination"].iter().any(|key| mount.get(key).is_some_and(|it| it == text))
    };
    let exit_code = it.run().filter(|_| it.state() == container::State::Exited).map(|run| run.exit_code);
    (filters.values("label").is_empty() || filters.allows_labels(&it.labels()))
        && filters.allows("id", |id| it.id.starts_with(id))
        && filters.allows("status", |status| status == it.state().word())
        && filters.allows("exited", |code| exit_code.is_some() && code.parse().ok() == exit_code)
        && filters.allows("health", |word| word == describe::health_word(it).as_deref().unwrap_or("none"))
        && filters.allows("network", |text| vm.nics.iter().any(|nic| is_in(&nic.network, text)))
        && filters.allows("volume", |text| describe::mounts(it).iter().any(|mount| is_mounted(mount, text)))
        && filters.allows("expose", |text| has_port(text, |it| Some(it.port)))
        && filters.allows("publish", |text| has_port(text, |it| Some(it.published?.1)))
        && filters.allows("ancestor", |image| {
            let id = around.image(it).0;
            is_image(&vm.spec.image, image)
                || id.trim_prefix("sha256:").starts_with(image.trim_prefix("sha256:"))
        })
}

fn summary(container: &Container, around: &Surroundings) -> Value {
    let (vm, (image_id, image)) = (&container.vm, around.image(container));
    let (entrypoint, arguments) = describe::command(container, image);
    let quoted = |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
    let port = |it: Opening| match it.published {
        Some((address, host)) => {
            json!({ "PrivatePort": it.port, "Type": it.protocol, "IP": address, "PublicPort": host })
        }
        None => json!({ "PrivatePort": it.port, "Type": it.protocol }),
    };
    let openings =
        describe::openings(container, image).into_iter().filter(|_| container.state().is_running());
    json!({
        "Id": container.id,
        "Names": [format!("/{}", vm.name)],
        "Image": vm.spec.image,
        "ImageID": image_id,
        "Command": Vec::from_iter(entrypoint.iter().chain(arguments).map(quoted)).join(" "),
        "Created": vm.created_at_ms / 1000,
        "Ports": Vec::from_iter(openings.map(port)),
        "Labels": container.labels(),
        "State": container.state().word(),
        "Status": status(container),
        "HostConfig": { "NetworkMode": describe::network_mode(container) },
        "NetworkSettings": { "Networks": around.endpoints(container) },
        "Mounts": describe::mounts(container),
    })
}

/// Scripts and Compose look for these words.
fn status(container: &Container) -> String {
    let run = container.run().unwrap_or_default();
    let since =
        |ms: Option<u64>| age(now_ms().saturating_sub(ms.unwrap_or(container.vm.created_at_ms)) / 1000);
    let health = match describe::health_word(container).as_deref() {
        Some("starting") => " (health: starting)".to_owned(),
        other => other.map(|word| format!(" ({word})")).unwrap_or_default(),
    };
    match container.state() {
        container::State::Created => "Created".into(),
        container::State::Running => format!("Up {}{health}", since(run.started_at_ms)),
        container::State::Paused => format!("Up {} (Paused)", since(run.started_at_ms)),
        container::State::Restarting => {
            format!("Restarting ({}) {} ago", run.exit_code, since(run.ended_at_ms))
        }
        container::State::Exited => format!("Exited ({}) {} ago", run.exit_code, since(run.ended_at_ms)),
        container::State::Removing => "Removal In Progress".into(),
        container::State::Dead => container.vm.unknown.as_ref().map(ToString::to_string).unwrap_or_default(),
    }
}

fn age(seconds: u64) -> String {
    let units = [
        (365 * 86_400, "years"),
        (30 * 86_400, "months"),
        (7 * 86_400, "weeks"),
        (86_400, "days"),
        (3600, "hours"),
        (60, "minutes"),
        (1, "seconds"),
    ];
    let fitting = units.into_iter().find(|(length, _)| seconds >= 2 * length);
    let short = || if seconds == 0 { "Less than a second" } else { "1 second" }.to_owned();
    fitting.map_or_else(short, |(length, unit)| format!("{} {unit}", seconds / length))
}
