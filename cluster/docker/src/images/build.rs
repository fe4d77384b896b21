//! The classic `POST /build`, carried out by Buildah in a VM of the project.

use std::collections::BTreeMap;
use std::io;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use blixard_api::endpoint;
use blixard_api::image::{ImageView, PullImage};
use blixard_api::platform::amd64_level;
use blixard_build::ignore::Rules;
use blixard_build::{Builder, CONTEXT, Log, Recipe, cache};
use blixard_cli_base::error::CliError;
use blixard_cli_base::local::upload;
use blixard_cli_base::options::builder::BuilderOptions;
use blixard_cli_base::remote::builds;
use blixard_workflow::error::unless;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};

use super::catalog::{id, joined, shown_name, untagged};
use super::pull::logins;
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::ids;
use crate::pipe::{self, Incoming, JSON, Pipe, on_thread};
use crate::query::Query;

/// Parameters that would change the result or its limits, and that the builder cannot honour.
const REFUSED: &str = "remote outputs cgroupparent cpushares cpusetcpus cpusetmems cpuperiod cpuquota memory \
    memswap ulimits securityopt";
/// Bytes of output that may wait, and of one message.
const LINE_BYTES: usize = 64 << 10;
const FIND: &str = r#"cd "$1"; shift; for name; do if [ -f "$name" ]; then echo "$name"; fi; done"#;
const REMOVE: &str = r#"rm -f "$1/$2""#;
const IGNORE_FILE: &str = ".dockerignore";

pub async fn build(State(gateway): Shared, query: Query, headers: HeaderMap, body: Body) -> Result<Response> {
    let mut recipe = recipe(&query)?;
    let (logins, settings) = (logins(&gateway, &headers)?, BuilderOptions::of_environment()?.settings());
    if unless(404, gateway.client().image(gateway.project(), &settings.image, false).await)?.is_none() {
        let pull =
            PullImage { reference: settings.image.clone(), always: false, platform: None, credentials: None };
        let failed =
            |error| Error::internal(format!("cannot pull the builder: {}", Error::from(error).message));
        gateway.client().pull_image(gateway.project(), &pull, |_| {}).await.map_err(failed)?;
    }
    let (file, is_quiet) = (query.text("dockerfile").map(str::to_owned), query.flag("q"));
    let mut input = Incoming::new(body, gateway.limits.upload().await?);
    let mut context = upload::piped(move |out| io::copy(&mut input, out).map(drop));
    Ok(pipe::respond(JSON, |pipe| {
        on_thread(async move || {
            let (mut log, output) = tokio::io::duplex(LINE_BYTES);
            let client = &pipe;
            let work = async move |builder: &Builder| {
                let work = async {
                    builder.add_archive(&mut context).await?;
                    run(builder, file.as_deref(), &mut recipe, logins, &mut log).await
                };
                // As in Docker, a build ends with its client.
                tokio::select! {
                    images = work => images,
                    () = client.closed() => Err(CliError::Output(io::ErrorKind::BrokenPipe.into())),
                }
            };
            let built = builds::with_builder(&gateway.context, &settings, work);
            match tokio::join!(built, show(output, &pipe, is_quiet)).0 {
                Ok(images) => finish(&images, &pipe, is_quiet).await,
                Err(error) => pipe.error_line(&error.into()).await,
            }
            Ok(())
        })
    }))
}

fn recipe(query: &Query) -> Result<Recipe> {
    if query.text("version") == Some("2") {
        return Err(Error::invalid("Blixard does not serve BuildKit; set DOCKER_BUILDKIT=0"));
    }
    let is_set = |name: &&str| query.all(name).any(|value| !["0", "null", "[]"].contains(&value));
    if let Some(name) = REFUSED.split_whitespace().find(is_set) {
        return Err(Error::invalid(format!("{name} is not possible for a build in Blixard")));
    }
    if let Some(platform) = query.text("platform").filter(|it| amd64_level(it) != Some(1)) {
        return Err(Error::invalid(format!("invalid platform {platform}: only linux/amd64 is possible")));
    }
    let offline = match query.text("networkmode") {
        None | Some("default" | "bridge" | "host") => false,
        Some("none") if query.text("extrahosts").is_none() => true,
        Some(other) => {
            return Err(Error::invalid(format!("networkmode {other} is not possible for this build")));
        }
    };
    let map = |name: &str| {
        let read: serde_json::Result<Option<BTreeMap<String, Option<String>>>> =
            serde_json::from_str(query.text(name).unwrap_or("null"));
        let given = read.map_err(|error| Error::invalid(format!("{name}: {error}")))?.unwrap_or_default();
        Ok::<_, Error>(given.into_iter().filter_map(|(key, value)| Some((key, value?))).collect())
    };
    let mut names: Vec<_> = query.all("t").map(|tag| Ok(joined(tag, None)?.name())).collect::<Result<_>>()?;
    if names.is_empty() {
        names.push(untagged()?);
    }
    let recipe = Recipe {
        names,
        args: map("buildargs")?,
        labels: map("labels")?,
        target: query.text("target").map(str::to_owned),
        no_cache: query.flag("nocache"),
        pull: query.flag("pull"),
        offline,
        hosts: query.all("extrahosts").map(str::to_owned).collect(),
        ..Recipe::default()
    };
    builds::check(&recipe)?;
    Ok(recipe)
}

async fn run(
    builder: &Builder,
    file: Option<&str>,
    recipe: &mut Recipe,
    mut logins: BTreeMap<String, blixard_api::image::Credentials>,
    log: Log<'_>,
) -> Result<Vec<ImageView>, CliError> {
    let wanted = file.unwrap_or("Dockerfile");
    let lower = if wanted == "Dockerfile" { "dockerfile" } else { wanted };
    let args = [CONTEXT, wanted, lower, IGNORE_FILE];
    let found = builder.script("find the Dockerfile", FIND, &args, None, LINE_BYTES).await?;
    let found: Vec<&str> = str::from_utf8(&found).unwrap_or_default().lines().collect();
    let wrong = |message| CliError::Usage { message, suggestion: "correct the context".into() };
    let name = *found
        .iter()
        .find(|name| **name != IGNORE_FILE)
        .ok_or_else(|| wrong(format!("Cannot locate specified Dockerfile: {wanted}")))?;
    let dockerfile = builds::parse(name, &builds::read_file(builder, name).await?, recipe)?;
    // Clients have left out all other ignored files.
    if found.contains(&IGNORE_FILE) {
        let rules = Rules::parse(&builds::read_file(builder, IGNORE_FILE).await?).map_err(wrong)?;
        for name in [name, IGNORE_FILE].into_iter().filter(|name| rules.ignores(name.trim_prefix("./"))) {
            builder.script("apply .dockerignore", REMOVE, &[CONTEXT, name], None, 0).await?;
        }
    }
    // Other users of the project can enter the builder, so it gets only what it needs.
    logins.retain(|registry, _| dockerfile.images().iter().any(|image| image.registry == *registry));
    recipe.credentials = logins;
    Ok(builder.build(&dockerfile, recipe, log).await?)
}

async fn show(output: impl AsyncRead + Unpin, pipe: &Pipe, is_quiet: bool) {
    let (mut output, mut line) = (BufReader::new(output), vec![]);
    while let Ok(1..) = (&mut output).take(LINE_BYTES as u64).read_until(b'\n', &mut line).await {
        if !is_quiet {
            pipe.line(json!({ "stream": String::from_utf8_lossy(&line) })).await;
        }
        line.clear();
    }
}

/// Clients take the id from these lines.
async fn finish(images: &[ImageView], pipe: &Pipe, is_quiet: bool) {
    let Some(id) = images.first().map(id) else { return };
    if is_quiet {
        return pipe.line(json!({ "stream": format!("{id}\n") })).await;
    }
    pipe.line(json!({ "aux": { "ID": id } })).await;
    let built = format!("Successfully built {}\n", ids::short(id.trim_prefix("sha256:")));
    let tagged = images.iter().filter_map(shown_name).map(|name| format!("Successfully tagged {name}\n"));
    for line in [built].into_iter().chain(tagged) {
        pipe.line(json!({ "stream": line })).await;
    }
}

/// Deletes the caches that no build uses.
pub async fn prune(State(gateway): Shared, query: Query) -> Result<Json<Value>> {
    let filters = query.filters("label label! until")?;
    // `docker system prune` passes its filters on. Caches have no labels, and their last use is unknown.
    if filters.until_ms()?.is_some() || !filters.allows_labels(&Default::default()) {
        return Ok(Json(json!({ "CachesDeleted": [], "SpaceReclaimed": 0 })));
    }
    if query.number::<u64>("keep-storage")?.is_some_and(|bytes| bytes > 0) {
        return Err(Error::invalid("keep-storage is not possible: Blixard deletes whole caches"));
    }
    Ok(Json(json!({ "CachesDeleted": delete_caches(&gateway).await?, "SpaceReclaimed": 0 })))
}

async fn delete_caches(gateway: &Gateway) -> Result<Vec<String>> {
    let mut deleted = vec![];
    for volume in cache::list(gateway.client(), gateway.project()).await? {
        if volume.used_by.is_empty() {
            gateway
                .client()
                .call(endpoint::DeleteVolume.at((gateway.project(), &volume.name)).unread())
                .await?;
            deleted.push(volume.name);
        }
    }
    Ok(deleted)
}
