//! Lists and describes images.

use axum::Json;
use axum::extract::State;
use blixard_api::health::HealthSpec;
use blixard_api::image::ImageConfig;
use blixard_api::moment;
use serde_json::{Map, Value, json};

use super::catalog::{Catalog, Image, repository};
use crate::error::Result;
use crate::gateway::Shared;
use crate::query::Query;

pub async fn list(State(gateway): Shared, query: Query) -> Result<Json<Vec<Value>>> {
    let filters = query.filters("before dangling label label! reference since until")?;
    let catalog = Catalog::read(&gateway).await?;
    let (dangling, mut times) = (filters.flag("dangling")?, 0..filters.until_ms()?.unwrap_or(u64::MAX));
    for name in filters.values("before") {
        times.end = times.end.min(catalog.find(&gateway, name).await?.0.first.created_at_ms);
    }
    for name in filters.values("since") {
        times.start = times.start.max(catalog.find(&gateway, name).await?.0.first.created_at_ms + 1);
    }
    // Early versions of Docker's API have the reference in the parameter `filter`.
    let patterns: Vec<&str> =
        filters.values("reference").iter().map(String::as_str).chain(query.all("filter")).collect();
    let is_named =
        |name: &String| patterns.iter().any(|it| matches(it, name) || matches(it, repository(name)));
    let mut listed = vec![];
    for image in &catalog.images {
        let (mut tags, mut digests) = (image.tags(), Vec::from_iter(image.digests()));
        let is_wanted = dangling.is_none_or(|wanted| wanted == tags.is_empty())
            && times.contains(&image.first.created_at_ms)
            && filters.allows_labels(&image.first.config.labels);
        if !patterns.is_empty() {
            tags.retain(is_named);
            digests.retain(is_named);
        }
        if is_wanted && (patterns.is_empty() || tags.len() + digests.len() > 0) {
            listed.push(entry(image, &tags, &digests));
        }
    }
    Ok(Json(listed))
}

/// Whether a name fits a pattern in which `*` and `?` stand for anything but a slash.
fn matches(pattern: &str, name: &str) -> bool {
    let regex = regex_lite::escape(pattern).replace(r"\*", "[^/]*").replace(r"\?", "[^/]");
    regex_lite::Regex::new(&format!("^{regex}$")).is_ok_and(|regex| regex.is_match(name))
}

/// An image in a list.
pub fn summary(image: &Image) -> Value {
    entry(image, &image.tags(), &Vec::from_iter(image.digests()))
}

fn entry(image: &Image, tags: &[String], digests: &[String]) -> Value {
    let record = &image.first;
    json!({
        "Id": image.id, "ParentId": "", "RepoTags": tags, "RepoDigests": digests,
        "Created": record.created_at_ms / 1000, "Size": record.size_bytes, "VirtualSize": record.size_bytes,
        "SharedSize": -1, "Containers": -1, "Labels": record.config.labels,
    })
}

pub fn details(image: &Image) -> Value {
    let record = &image.first;
    json!({
        "Id": image.id, "RepoTags": image.tags(), "RepoDigests": image.digests(), "Parent": "", "Comment": "",
        "Created": moment::show(record.created_at_ms), "DockerVersion": "", "Author": "",
        "Config": config(&record.config), "Architecture": "amd64", "Os": "linux",
        "Size": record.size_bytes, "VirtualSize": record.size_bytes,
        "GraphDriver": { "Name": record.fs, "Data": {} },
        "RootFS": { "Type": "layers", "Layers": [record.digest] }, "Metadata": {},
    })
}

/// An image has one layer, and no record of its steps.
pub fn history(image: &Image) -> Value {
    let (created, size) = (image.first.created_at_ms / 1000, image.first.size_bytes);
    json!([{
        "Id": image.id, "Created": created, "CreatedBy": "", "Tags": image.tags(), "Size": size, "Comment": "",
    }])
}

fn config(config: &ImageConfig) -> Value {
    let set = |keys: &[String]| {
        (!keys.is_empty()).then(|| keys.iter().map(|key| (key.clone(), json!({}))).collect::<Map<_, _>>())
    };
    let list = |words: &[String]| (!words.is_empty()).then(|| words.to_vec());
    json!({
        "User": config.user, "WorkingDir": config.cwd, "Labels": config.labels, "OnBuild": null,
        "Env": config.env.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>(),
        "Cmd": list(&config.command), "Entrypoint": list(&config.entrypoint), "StopSignal": config.stop_signal,
        "ExposedPorts": set(&config.exposed_ports), "Volumes": set(&config.volumes),
        "Healthcheck": config.health.as_ref().map(health),
    })
}

fn health(health: &HealthSpec) -> Value {
    let ns = |ms: Option<u64>| ms.unwrap_or(0).saturating_mul(1_000_000);
    let test = match health.command.as_deref() {
        None => vec![],
        Some([]) => vec!["NONE"],
        Some([shell, option, line]) if shell == "/bin/sh" && option == "-c" => vec!["CMD-SHELL", line],
        Some(words) => ["CMD"].into_iter().chain(words.iter().map(String::as_str)).collect(),
    };
    json!({
        "Test": test, "Interval": ns(health.interval_ms), "Timeout": ns(health.timeout_ms),
        "StartPeriod": ns(health.start_period_ms), "Retries": health.retries.unwrap_or(0),
    })
}
