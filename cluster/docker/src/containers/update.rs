//! Changes the name, the size and the restart policy of a container.

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use blixard_api::update::spec_difference;
use serde_json::{Map, Value, json};

use super::create::{check_name, name_conflict};
use super::host_config;
use super::line::Line;
use crate::body::Body;
use crate::container::{Container, join};
use crate::error::{Error, Result};
use crate::fields::Fields;
use crate::gateway::Shared;
use crate::query::Query;

pub async fn rename(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<StatusCode> {
    let container = Container::find(&gateway, &name).await?;
    let new = query.text("name").unwrap_or_default().trim_prefix('/');
    check_name(new)?;
    if new == container.vm.name {
        return Err(Error::invalid("Renaming a container with the same name as its current name"));
    }
    match container.patch(&gateway, &json!({ "name": new })).await {
        Err(error) if error.status == StatusCode::CONFLICT => {
            Err(name_conflict(&gateway, new).await.unwrap_or(error))
        }
        other => other.map(|_| StatusCode::NO_CONTENT),
    }
}

pub async fn update(
    State(gateway): Shared,
    Path(name): Path<String>,
    Body(body, _place): Body<Map<String, Value>>,
) -> Result<Json<Value>> {
    let container = Container::find(&gateway, &name).await?;
    let (mut fields, mut line, mut record) = (Fields::new(body), Line::default(), container.record.clone());
    record.host.extend(fields.stated());
    host_config::resources(&mut fields, &mut line)?;
    fields.finish()?;
    let (before, mut after) = (&container.vm.spec, container.vm.spec.clone());
    line.parse()?.settings.change(&[], &mut after)?;
    let fixed = [
        ("Memory", before.memory_mib != after.memory_mib),
        ("NanoCpus", before.vcpus != after.vcpus),
        ("PidsLimit", before.process != after.process),
    ];
    if let Some((field, _)) = fixed.iter().find(|(_, differs)| *differs && container.state().is_running()) {
        return Err(Error::conflict(format!("{field}: a running VM keeps this; stop the container first")));
    }
    let mut patch = json!({ "spec": spec_difference(before, &after) });
    if record.is_own {
        join(&mut patch, record.patch());
    }
    container.patch(&gateway, &patch).await?;
    Ok(Json(json!({ "Warnings": [] })))
}
