//! Pulls images into the project, with the credentials of the request and no others.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::HeaderMap;
use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use blixard_api::client::ClientError;
use blixard_api::image::{Credentials, ImageView, PullImage, PullProgress};
use blixard_api::reference::Reference;
use blixard_cli_base::remote::pull::is_private;
use blixard_cli_base::units::show_bytes;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::catalog::{id, joined, repository, shown_name};
use crate::error::{Error, Result};
use crate::gateway::Gateway;
use crate::ids;
use crate::pipe::{self, JSON};
use crate::query::Query;

/// Go reads these names in any case.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Login {
    #[serde(alias = "Username")]
    username: Option<String>,
    #[serde(alias = "Password")]
    password: Option<String>,
    #[serde(alias = "IdentityToken")]
    identitytoken: Option<String>,
}

impl Login {
    fn credentials(self, gateway: &Gateway) -> Result<Option<Credentials>> {
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        let password = |(username, password)| Credentials::Password { username, password };
        let found = given(self.identitytoken).map(Credentials::IdentityToken);
        let found = found.or_else(|| given(self.username).zip(self.password).map(password));
        if found.is_some() && !is_private(gateway.client().host()) {
            return Err(Error::invalid(
                "credentials are not sent to a node without encryption; use https://",
            ));
        }
        Ok(found)
    }
}

/// As in Docker, a header that cannot be read counts as absent.
fn header<T: DeserializeOwned + Default>(headers: &HeaderMap, name: &str) -> T {
    let read = || {
        let text =
            headers.get(name)?.to_str().ok()?.trim_end_matches('=').replace('+', "-").replace('/', "_");
        serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok()
    };
    read().unwrap_or_default()
}

/// The credentials of a build, by the names of their registries.
pub fn logins(gateway: &Gateway, headers: &HeaderMap) -> Result<BTreeMap<String, Credentials>> {
    let mut found = BTreeMap::new();
    for (address, login) in header::<BTreeMap<String, Login>>(headers, "x-registry-config") {
        let host = address.rsplit("://").next().and_then(|rest| rest.split('/').next()).unwrap_or_default();
        let registry =
            format!("{host}/any").parse::<Reference>().ok().filter(|it| it.repository.ends_with("any"));
        let is_host = host.contains(['.', ':']) || host == "localhost";
        found.extend(registry.filter(|_| is_host).map(|it| it.registry).zip(login.credentials(gateway)?));
    }
    Ok(found)
}

pub async fn pull(
    gateway: Arc<Gateway>,
    image: &str,
    query: &Query,
    headers: &HeaderMap,
) -> Result<Response> {
    let reference = joined(image, query.text("tag"))?;
    if query.text("tag").is_none() && repository(image) == image {
        return Err(Error::not_served(format!(
            "Blixard does not pull all tags; name one, as in {image}:latest"
        )));
    }
    let wanted = PullImage {
        reference: reference.name(),
        always: true,
        platform: query.text("platform").map(str::to_owned),
        credentials: header::<Login>(headers, "x-registry-auth").credentials(&gateway)?,
    };
    let name = reference.name();
    let before = gateway.client().image(gateway.project(), &name, false).await.ok().map(|it| id(&it));
    let (report, mut progress) = watch::channel(PullProgress::default());
    let mut pulling = Box::pin(async move {
        let shown = |now| {
            report.send_replace(now);
        };
        let pulled = gateway.client().pull_image(gateway.project(), &wanted, shown).await;
        pulled.map_err(|error| explain(&wanted.reference, error))
    });
    // The status can still tell of a missing image until the first progress.
    let mut pulled = tokio::select! {
        biased;
        pulled = &mut pulling => Some(pulled?),
        _ = progress.changed() => None,
    };
    let layer = ids::short(&ids::digest(&name)).to_owned();
    Ok(pipe::respond(JSON, async move |pipe| {
        let status = format!("Pulling from {}", reference.repository);
        pipe.line(json!({ "status": status, "id": reference.digest.or(reference.tag) })).await;
        let image = loop {
            if let Some(image) = pulled.take() {
                break image;
            }
            let now = *progress.borrow_and_update();
            pipe.line(bar(&layer, now)).await;
            tokio::select! {
                biased;
                result = &mut pulling => match result {
                    Ok(image) => pulled = Some(image),
                    Err(error) => {
                        pipe.error_line(&error).await;
                        return Ok(());
                    }
                },
                _ = progress.changed() => {}
            }
        };
        for line in last_lines(&image, &layer, before == Some(id(&image))) {
            pipe.line(line).await;
        }
        Ok(())
    }))
}

fn explain(name: &str, error: ClientError) -> Error {
    let error = Error::from(error);
    if error.is_not_found() { Error::no_image(&format!("{name}: {}", error.message)) } else { error }
}

/// The node counts all layers together, so there is one bar.
fn bar(layer: &str, progress: PullProgress) -> Value {
    let PullProgress { received_bytes, total_bytes, importing } = progress;
    json!({
        "status": if importing { "Extracting" } else { "Downloading" }, "id": layer,
        "progressDetail": { "current": received_bytes, "total": total_bytes },
        "progress": format!("{}/{}", show_bytes(received_bytes), show_bytes(total_bytes)),
    })
}

fn last_lines(image: &ImageView, layer: &str, was_there: bool) -> Vec<Value> {
    let name = shown_name(image).unwrap_or_default();
    let result = if was_there { "Image is up to date" } else { "Downloaded newer image" };
    let complete =
        (!was_there).then(|| json!({ "status": "Pull complete", "id": layer, "progressDetail": {} }));
    let digest =
        image.source.as_ref().map(|source| json!({ "status": format!("Digest: {}", source.digest) }));
    complete
        .into_iter()
        .chain(digest)
        .chain([json!({ "status": format!("Status: {result} for {name}") })])
        .collect()
}
