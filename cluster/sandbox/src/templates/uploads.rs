//! The archives of `COPY` steps. The builder keeps each in its cache, under the hash that the SDK computes.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use blixard_api::endpoint;
use blixard_api::expiry::RenewVm;
use blixard_api::token::ApiToken;
use blixard_api::vm::VmView;
use blixard_build::{Builder, CACHE};
use futures::StreamExt;
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt, DuplexStream};

use super::job::{self, Job};
use crate::caller::Caller;
use crate::error::Error;
use crate::gateway::Shared;
use crate::places;
use crate::seal::{Grant, Scope};
use crate::settings::Transport;

/// Most builds of one template that can wait for files at the same time.
const WAITING_MAX: usize = 8;
/// Bytes that may wait for each builder.
const PIPE_BYTES: usize = 256 << 10;
/// Longest pause of an upload.
const PAUSE_MAX: Duration = Duration::from_secs(60);

const FIND: &str = r#"[ ! -e "$1" ] || echo found"#;
/// A broken connection looks like the end of the input, so the length is compared.
const STORE: &str = r#"
mkdir -p "${1%/*}"
part=$(mktemp)
cat >"$part"
[ "$(wc -c <"$part")" -eq "$2" ] || { echo "the upload is incomplete" >&2; exit 1; }
mv "$part" "$1"
"#;

/// Where a builder has the archive with this hash.
pub fn path(hash: &str) -> Result<String, Error> {
    if hash.len() != 64 || !hash.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(Error::invalid("the hash of files must have 64 hexadecimal digits"));
    }
    Ok(format!("{CACHE}/uploads/{hash}"))
}

async fn waiting(caller: &Caller, template: &str) -> Result<Vec<VmView>, Error> {
    let mut all = Job::waiting(caller, template).await?;
    all.truncate(WAITING_MAX);
    if all.is_empty() {
        return Err(Error::not_found(format!("no build of {template:.255} waits for files; build it again")));
    }
    Ok(all)
}

/// The results of the builders that work. One that was abandoned may expire at any moment.
fn working<T>(results: Vec<Result<T, Error>>) -> Result<Vec<T>, Error> {
    let first_error = results.iter().find_map(|result| result.as_ref().err()).cloned();
    let good: Vec<T> = results.into_iter().flatten().collect();
    first_error.filter(|_| good.is_empty()).map_or(Ok(good), Err)
}

/// Says whether the archive is needed, and where it goes.
pub async fn link(
    caller: Caller,
    Path((template, hash)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<(StatusCode, Json<Value>), Error> {
    let (path, all) = (path(&hash)?, waiting(&caller, &template).await?);
    let found = working(join_all(all.iter().map(|vm| has(&caller, vm, &path))).await)?;
    let vm = all.first().ok_or_else(|| job::missing(&template))?.id;
    // The SDKs send no API key with the upload.
    let grant = Grant {
        token: caller.token.to_string(),
        project: caller.project.clone(),
        has_options: false,
        vm: None,
    };
    let sealed = caller.gateway.key.seal(Scope::Upload, vm, &grant);
    let sealed = sealed.map_err(|error| Error::internal(error.to_string()))?;
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let has_tls = matches!(caller.gateway.settings.transport, Transport::Tls { .. });
    let scheme = if has_tls || text("x-forwarded-proto") == Some("https") { "https" } else { "http" };
    let host = text("host").ok_or_else(|| Error::invalid("the request has no header Host"))?;
    let url = format!("{scheme}://{host}/uploads/{}/{hash}?{sealed}", job::build_id(vm));
    Ok((StatusCode::CREATED, Json(json!({ "present": !found.contains(&false), "url": url }))))
}

async fn has(caller: &Caller, vm: &VmView, path: &str) -> Result<bool, Error> {
    let builder = Builder::of(&caller.client, vm);
    builder.ready(&()).await?;
    Ok(!builder.script("look for the files", FIND, &[path], None, 16).await?.is_empty())
}

/// Passes an archive to each builder that waits for files of the template.
pub async fn upload(
    State(gateway): State<Shared>,
    Path((build, hash)): Path<(String, String)>,
    request: Request,
) -> Result<StatusCode, Error> {
    let (id, path) = (job::builder_id(&build)?, path(&hash)?);
    let grant = gateway.key.open(Scope::Upload, id, request.uri().query().unwrap_or_default());
    let Some((token, project)) =
        grant.and_then(|grant| Some((grant.token.parse::<ApiToken>().ok()?, grant.project)))
    else {
        return Err(Error::unauthenticated("this address for an upload is not valid"));
    };
    let caller = Caller { client: gateway.client(&token), project, token, gateway };
    let (_, job) = Job::find(&caller, id).await?.ok_or_else(|| job::missing(&build))?;
    let holder = caller.gateway.holders.of(&caller.token, &caller.client).await?;
    places::admit(request.extensions(), &holder)?;
    let length = request.headers().get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok());
    let length =
        length.ok_or_else(|| Error::invalid("an upload needs the header Content-Length"))?.to_owned();
    let all = waiting(&caller, &job.template).await?;
    let (writers, readers): (Vec<_>, Vec<_>) = all.iter().map(|_| tokio::io::duplex(PIPE_BYTES)).unzip();
    let stored = all.iter().zip(readers).map(|(vm, reader)| store(&caller, vm, [&path, &length], reader));
    let ((), stored) = tokio::join!(distribute(request.into_body(), writers), join_all(stored));
    working(stored).map(|_| StatusCode::OK)
}

async fn store(caller: &Caller, vm: &VmView, args: [&str; 2], mut reader: DuplexStream) -> Result<(), Error> {
    let builder = Builder::of(&caller.client, vm);
    let work = async {
        builder.ready(&()).await?;
        builder.script("store the files", STORE, &args, Some(&mut reader), 0).await
    };
    builder.kept_alive(work).await?;
    caller
        .client
        .call(endpoint::RenewVm.at((&caller.project, &vm.id.to_string())).json(&RenewVm::default()))
        .await?;
    Ok(())
}

/// After an error the builders get too few bytes, and refuse them.
async fn distribute(body: Body, mut writers: Vec<DuplexStream>) {
    let mut pieces = body.into_data_stream();
    while let Ok(Some(Ok(bytes))) = tokio::time::timeout(PAUSE_MAX, pieces.next()).await {
        let written = join_all(writers.iter_mut().map(|writer| writer.write_all(&bytes))).await;
        if written.iter().all(Result::is_err) {
            break;
        }
    }
}
