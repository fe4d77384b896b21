//! Volumes. Those without a name are named volumes with a random name, because clients pass them on by that.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use blixard_api::application::{FOLDER_LABEL, OWNER_LABELS};
use blixard_api::storage::vm_of_disk;
use blixard_api::volume::{CreateVolume, NamedVolume, check_volume_name};
use blixard_api::{client, endpoint, moment};
use blixard_cli_base::remote::context::new_id;
use blixard_cli_base::units::parse_mib;
use blixard_workflow::error::unless;
use serde_json::{Value, json};

use crate::body::Body;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::fields::Fields;
use crate::filters::Labels;
use crate::gateway::{Gateway, Shared};
use crate::query::Query;
use crate::record;
use crate::version::Version;

/// Docker's label of a volume that was created without a name.
const ANONYMOUS: &str = "com.docker.volume.anonymous";

pub fn routes() -> Router<Arc<Gateway>> {
    Router::new()
        .route("/volumes", get(list))
        .route("/volumes/create", post(create))
        .route("/volumes/prune", post(prune))
        .route("/volumes/{name}", get(inspect).delete(remove))
}

/// A volume that a client asks for.
#[derive(Debug, Clone, Default)]
pub struct Wanted {
    pub name: String,
    pub labels: Labels,
    pub size_mib: Option<u64>,
    pub storage: Option<String>,
}

impl Wanted {
    pub fn anonymous(mut labels: Labels) -> Result<Self> {
        labels.insert(ANONYMOUS.into(), String::new());
        Ok(Self {
            name: format!("{:032x}{:032x}", client::random()?, client::random()?),
            labels,
            ..Self::default()
        })
    }

    pub fn is_anonymous(&self) -> bool {
        self.labels.contains_key(ANONYMOUS)
    }

    /// Creates it, unless one has this name.
    pub async fn ensure(&self, gateway: &Gateway) -> Result<NamedVolume> {
        if !self.is_anonymous()
            && let Some(known) = read(gateway, &self.name).await?
        {
            return Ok(known);
        }
        let mut request = CreateVolume {
            labels: self.labels.clone(),
            size_mib: self.size_mib,
            storage: self.storage.clone(),
            shared: gateway.shared_volumes && self.storage.is_none(),
            ..CreateVolume::new(new_id()?, &self.name)
        };
        request.labels.insert(record::KEY.into(), String::new());
        match gateway.client().call(endpoint::CreateVolume.at([gateway.project()]).json(&request)).await {
            // Compose creates containers at the same time.
            Err(error) if error.status() == Some(409) => read(gateway, &self.name).await?.ok_or(error.into()),
            other => Ok(other?),
        }
    }
}

async fn read(gateway: &Gateway, name: &str) -> Result<Option<NamedVolume>> {
    if check_volume_name(name).is_err() {
        return Ok(None);
    }
    Ok(unless(404, gateway.client().call(endpoint::GetVolume.at((gateway.project(), name))).await)?)
}

async fn find(gateway: &Gateway, name: &str) -> Result<NamedVolume> {
    let found = read(gateway, name).await?.filter(is_shown);
    found.ok_or_else(|| Error::not_found(format!("get {name}: no such volume")))
}

/// Snapshots, the disks of VMs and the folders of compose services are no volumes in Docker's sense.
fn is_shown(volume: &NamedVolume) -> bool {
    !volume.snapshot && vm_of_disk(&volume.name).is_none() && !volume.labels.contains_key(FOLDER_LABEL)
}

async fn all(gateway: &Gateway) -> Result<Vec<NamedVolume>> {
    let mut all = gateway.client().call(endpoint::ListVolumes.at([gateway.project()])).await?.items;
    all.retain(is_shown);
    Ok(all)
}

/// A running VM that keeps this container from one of its volumes, with that volume.
pub async fn holder(gateway: &Gateway, container: &Container) -> Result<Option<(String, String)>> {
    for mount in container.mounts() {
        let Some(volume) = read(gateway, &mount.volume).await?.filter(|it| !it.shared) else { continue };
        let mut others =
            volume.used_by.into_iter().filter(|user| user.active && user.vm != container.vm.name);
        if let Some(user) = others.find(|user| !(user.read_only && mount.read_only)) {
            return Ok(Some((user.vm, volume.name)));
        }
    }
    Ok(None)
}

/// Deletes those of these volumes that no container has.
pub async fn delete_unused(gateway: &Gateway, names: &[String]) -> Result<Vec<String>> {
    let containers = if names.is_empty() { Vec::new() } else { Container::all(gateway).await? };
    let mut deleted = Vec::new();
    for name in names.iter().filter(|name| users(&containers, name).next().is_none()) {
        let result = gateway.client().call(endpoint::DeleteVolume.at((gateway.project(), name))).await;
        deleted.extend(unless(404, unless(409, result))?.flatten().map(|volume| volume.name));
    }
    Ok(deleted)
}

fn users<'a>(containers: &'a [Container], volume: &'a str) -> impl Iterator<Item = &'a Container> {
    containers.iter().filter(move |it| it.mounts().any(|mount| mount.volume == volume))
}

fn labels(volume: &NamedVolume) -> Labels {
    volume.labels.clone().into_iter().filter(|(key, _)| !key.starts_with(OWNER_LABELS)).collect()
}

/// No path of a host shows the files of a volume.
fn view(volume: &NamedVolume) -> Value {
    json!({
        "Name": volume.name, "Driver": "local", "Scope": "local", "Mountpoint": "", "Options": null,
        "CreatedAt": moment::show(volume.created_at_ms), "Labels": labels(volume),
    })
}

/// The volumes for `/system/df`, where -1 is an unknown size.
pub async fn with_use(gateway: &Gateway, containers: &[Container]) -> Result<Vec<Value>> {
    let show = |volume: &NamedVolume| {
        let (mut view, count) = (view(volume), users(containers, &volume.name).count());
        blixard_api::update::merge(&mut view, json!({ "UsageData": { "Size": -1, "RefCount": count } }));
        view
    };
    Ok(all(gateway).await?.iter().map(show).collect())
}

async fn list(State(gateway): Shared, query: Query) -> Result<Json<Value>> {
    let filters = query.filters("dangling driver label name")?;
    let (names, dangling) = (filters.patterns("name")?, filters.flag("dangling")?);
    let containers = if dangling.is_some() { Container::all(&gateway).await? } else { Vec::new() };
    let mut all = all(&gateway).await?;
    // Scripts remove what is dangling, so that is only what a prune could delete.
    let dangles =
        |it: &NamedVolume| it.labels.contains_key(record::KEY) && users(&containers, &it.name).count() == 0;
    all.retain(|it| {
        names.allow(&it.name)
            && filters.allows_labels(&it.labels)
            && filters.allows("driver", |driver| driver == "local")
            && dangling.is_none_or(|wanted| wanted == dangles(it))
    });
    Ok(Json(json!({ "Volumes": Vec::from_iter(all.iter().map(view)), "Warnings": null })))
}

async fn create(
    State(gateway): Shared,
    Body(body, _place): Body<serde_json::Map<String, Value>>,
) -> Result<(StatusCode, Json<Value>)> {
    let mut fields = Fields::new(body);
    let labels = fields.take("Labels")?;
    let mut wanted = match fields.text("Name")? {
        Some(name) => Wanted { name, labels, ..Wanted::default() },
        None => Wanted::anonymous(labels)?,
    };
    // As in Docker, a driver that does not exist is not found.
    check_driver(&mut fields, "Driver").map_err(|error| Error::not_found(error.message))?;
    let mut options = fields.part("DriverOpts")?;
    let size = options.text("size")?.map(|size| parse_mib(&size)).transpose();
    (wanted.size_mib, wanted.storage) =
        (size.map_err(|why| options.wrong("size", &why))?, options.text("storage")?);
    options.finish()?;
    fields.finish()?;
    Ok((StatusCode::CREATED, Json(view(&wanted.ensure(&gateway).await?))))
}

pub fn check_driver(fields: &mut Fields, name: &str) -> Result<()> {
    let driver = fields.text(name)?.unwrap_or_default();
    blixard_manifest::syntax::container::volume_driver(&driver).map_err(|why| fields.wrong(name, &why))
}

async fn inspect(State(gateway): Shared, Path(name): Path<String>) -> Result<Json<Value>> {
    Ok(Json(view(&find(&gateway, &name).await?)))
}

async fn remove(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<StatusCode> {
    let volume = match find(&gateway, &name).await {
        Err(error) if error.is_not_found() && query.flag("force") => return Ok(StatusCode::NO_CONTENT),
        other => other?,
    };
    let containers = Container::all(&gateway).await?;
    let ids = Vec::from_iter(users(&containers, &volume.name).map(|it| it.id.as_str()));
    if !ids.is_empty() {
        return Err(Error::conflict(format!("remove {name}: volume is in use - [{}]", ids.join(", "))));
    }
    gateway.client().call(endpoint::DeleteVolume.at((gateway.project(), &volume.id.to_string()))).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn prune(
    State(gateway): Shared,
    Extension(version): Extension<Version>,
    query: Query,
) -> Result<Json<Value>> {
    let filters = query.filters("all label label!")?;
    let takes_named = filters.flag("all")?.unwrap_or(version < Version(42));
    let is_meant = |it: &NamedVolume| {
        it.labels.contains_key(record::KEY)
            && (takes_named || it.labels.contains_key(ANONYMOUS))
            && filters.allows_labels(&it.labels)
    };
    let names = Vec::from_iter(all(&gateway).await?.into_iter().filter(is_meant).map(|it| it.name));
    Ok(Json(json!({ "VolumesDeleted": delete_unused(&gateway, &names).await?, "SpaceReclaimed": 0 })))
}
