//! The first request of a build, which creates its builder.

use axum::Json;
use axum::http::StatusCode;
use blixard_api::expiry::{Expiry, ExpiryAction};
use blixard_api::image::PullImage;
use blixard_build::Builder;
use serde::Deserialize;
use serde_json::{Value, json};

use super::job::{self, Job, Status};
use super::{built, names};
use crate::body::JsonBody;
use crate::caller::Caller;
use crate::control::options::{self, Others};
use crate::error::Error;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NewBuild {
    /// Older SDKs call it `alias`.
    #[serde(alias = "alias")]
    name: String,
    tags: Option<Vec<String>>,
    cpu_count: Option<u8>,
    #[serde(rename = "memoryMB")]
    memory_mib: Option<u32>,
    #[serde(flatten)]
    others: Others,
}

pub async fn request(
    caller: Caller,
    JsonBody(wanted): JsonBody<NewBuild>,
) -> Result<(StatusCode, Json<Value>), Error> {
    options::refuse_others(&wanted.others)?;
    if wanted.cpu_count.is_some_and(|it| !(1..=32).contains(&it))
        || wanted.memory_mib.is_some_and(|it| it < 32)
    {
        return Err(Error::invalid("a sandbox needs 1 to 32 vCPUs, and at least 32 MiB of memory"));
    }
    let (template, tag) = names::split(&wanted.name);
    let mut tags: Vec<String> =
        tag.map(str::to_owned).into_iter().chain(wanted.tags.unwrap_or_default()).collect();
    if tags.is_empty() {
        tags.push(names::DEFAULT_TAG.into());
    }
    let job = Job {
        template: template.to_owned(),
        names: names::with_tags(template, &tags)?,
        vcpus: wanted.cpu_count,
        memory_mib: wanted.memory_mib,
        status: Status::Waiting,
        reason: None,
    };
    provide_image(&caller).await?;
    let mut spec = caller.gateway.settings.builder.spec();
    spec.labels.insert(blixard_build::LABEL.into(), job::KIND.into());
    spec.annotations.insert(job::KEY.into(), job.text());
    // The client reads the log and the result after the builder has stopped.
    spec.auto_remove = None;
    spec.expiry = Some(Expiry { ttl_ms: job::IDLE_MS, action: ExpiryAction::Remove });
    let (_, vm) = Builder::create(&caller.client, &caller.project, &spec, true).await?;
    let answer = json!({
        "templateID": template,
        "buildID": job::build_id(vm.id),
        "public": false,
        "names": [template],
        "aliases": [template],
        "tags": tags,
    });
    Ok((StatusCode::ACCEPTED, Json(answer)))
}

/// Pulls the builder's image if necessary. The pull continues if the client's time limit passes.
async fn provide_image(caller: &Caller) -> Result<(), Error> {
    let name = &caller.gateway.settings.builder.image;
    if built::image(caller, name).await?.is_some() {
        return Ok(());
    }
    let Caller { client, project, .. } = caller.clone();
    let wanted = PullImage { reference: name.clone(), always: false, platform: None, credentials: None };
    let pulled = tokio::spawn(async move { client.pull_image(&project, &wanted, |_| {}).await }).await;
    pulled.map_err(|error| Error::internal(error.to_string()))?.map(drop).map_err(|error| {
        let why = Error::from(error).message;
        Error::invalid(format!("the builder's image {name} cannot be pulled: {why}; import it instead"))
    })
}
