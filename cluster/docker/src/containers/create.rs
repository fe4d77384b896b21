//! Creates a container: a stopped VM, which has none of what another container may still use.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use blixard_api::application::OWNER_LABELS;
use blixard_api::client::{self, now_ms};
use blixard_api::expiry::AutoRemove;
use blixard_api::image::ImageView;
use blixard_api::nic::{DEFAULT_NETWORK, NO_NETWORK, Nic};
use blixard_api::vm::{CreateVm, VmView};
use blixard_api::{VmId, docker_names, endpoint, labels};
use blixard_cli_base::options::run_spec;
use blixard_cli_base::remote::local_mounts::{self, Receiver};
use blixard_cli_base::remote::{folders, links};
use blixard_manifest::local::folder::Folder;
use blixard_workflow::error::unless;
use serde_json::{Map, Value, json};

use super::mounts;
use super::request::{self, Request};
use crate::body::Body;
use crate::compose::BRIDGE;
use crate::container::Container;
use crate::error::{Error, Result};
use crate::gateway::{Gateway, Shared};
use crate::images::catalog::Catalog;
use crate::networks::members::link;
use crate::networks::network::Network;
use crate::query::Query;
use crate::record::{self, Record};
use crate::volumes::{self, Wanted};
use crate::{ids, pipe};

/// For a client that reads output and exit code. It bridges a restart of the node.
const ATTACHED: AutoRemove = AutoRemove { delay_ms: 10_000 };

pub async fn create(
    State(gateway): Shared,
    query: Query,
    Body(body, _place): Body<Map<String, Value>>,
) -> Result<(StatusCode, Json<Value>)> {
    let name = query.text("name").map(|name| name.trim_prefix('/').to_owned());
    if let Some(name) = &name {
        check_name(name)?;
    }
    if query
        .text("platform")
        .is_some_and(|it| !matches!(it, "linux" | "amd64") && !it.starts_with("linux/amd64"))
    {
        return Err(Error::invalid("platform: VMs run only linux/amd64"));
    }
    let mut request = request::read(body)?;
    let image = image(&gateway, &mut request).await?;
    resolve(&gateway, &mut request, &image).await.map_err(wrong_field)?;
    let id = VmId::from_parts(now_ms(), client::random()?);
    let (wanted, mut record) = (std::mem::take(&mut request.volumes), std::mem::take(&mut request.record));
    let (mut vm, copied) = translate(&gateway, id, name, request, &image).await.map_err(wrong_field)?;
    record.id = Some(id);
    record.anonymous = wanted.iter().filter(|it| it.is_anonymous()).map(|it| it.name.clone()).collect();
    hold_back_claims(&mut vm, &mut record);
    let created = async {
        let created = submit(&gateway, vm, record.clone(), &wanted).await?;
        deliver(&gateway, created, copied).await
    };
    if let Err(error) = created.await {
        volumes::delete_unused(&gateway, &record.anonymous).await.ok();
        return Err(error);
    }
    Ok((StatusCode::CREATED, Json(json!({ "Id": ids::of_vm(id), "Warnings": [] }))))
}

pub fn check_name(name: &str) -> Result<()> {
    docker_names::check(name)
        .map_err(|why| Error::invalid(format!("Invalid container name ({name}): it {why}")))
}

/// The error for a name that another container has, if one does.
pub async fn name_conflict(gateway: &Gateway, name: &str) -> Option<Error> {
    let other = Container::find(gateway, name).await.ok().filter(|other| other.vm.name == name)?;
    Some(Error::conflict(format!(
        "Conflict. The container name \"/{name}\" is already in use by container \"{}\"",
        other.id
    )))
}

/// Clients pull the image after this error, and try again.
async fn image(gateway: &Gateway, request: &mut Request) -> Result<ImageView> {
    let given = std::mem::take(&mut request.options.image);
    let name = Catalog::name_for(gateway, &given).await?;
    let mut found = unless(404, gateway.client().image(gateway.project(), &name, false).await)?;
    if found.is_none() {
        found = unless(404, gateway.client().image(gateway.project(), &name, true).await)?;
    }
    request.options.image = name;
    found.ok_or_else(|| Error::no_image(&given))
}

/// Completes the options with what depends on other objects.
async fn resolve(gateway: &Gateway, request: &mut Request, image: &ImageView) -> Result<()> {
    let Request { options, nics, links, volumes, volumes_from, declared, .. } = request;
    let settings = &mut options.settings;
    let is_built_in = |nic: &Nic| [DEFAULT_NETWORK, BRIDGE, NO_NETWORK].contains(&nic.network.as_str());
    let known = if nics.iter().all(is_built_in) { Vec::new() } else { Network::all(gateway).await? };
    for mut nic in std::mem::take(nics) {
        if !is_built_in(&nic) {
            nic.network = Network::among(&known, &nic.network)?.view.name.clone();
        } else if nic.network == BRIDGE {
            nic.network = DEFAULT_NETWORK.into();
        }
        // The settings of an endpoint follow the bare network of `NetworkMode`.
        match settings.network.network.iter_mut().find(|it| it.network == nic.network) {
            Some(bare) => *bare = nic,
            None => settings.network.network.push(nic),
        }
    }
    if settings.network.network == [Nic::of(DEFAULT_NETWORK)] {
        settings.network.network.clear();
    }
    for text in links.iter() {
        settings.names.link.push(link(gateway, text).await?);
    }
    for from in volumes_from.iter() {
        mounts::inherit(gateway, from, &mut settings.mounts).await?;
    }
    mounts::declare(&mut settings.mounts, declared.iter());
    // With `--rm` they stay folders of the VM's disk, so that the cluster removes them with it.
    if !options.rm {
        mounts::declare(&mut settings.mounts, image.config.volumes.iter());
        mounts::name_anonymous(&mut settings.mounts, volumes)?;
    }
    mounts::check_binds(&gateway.caller, &mut settings.mounts)
}

/// The VM, and the folders of which it gets copies.
async fn translate(
    gateway: &Gateway,
    id: VmId,
    name: Option<String>,
    request: Request,
    image: &ImageView,
) -> Result<(CreateVm, Vec<Folder>)> {
    let Request { options, workload, .. } = request;
    let (mut spec, mut attachments) = (run_spec::spec(&options)?, options.settings.attachments()?);
    workload.change(&mut spec);
    if options.rm {
        let is_attached = spec.stdio != blixard_api::vm::Stdio::Recorded;
        spec.auto_remove = Some(if is_attached { ATTACHED } else { AutoRemove::default() });
    }
    // An image must not make its VM a part of an application or a job.
    let is_plain = |label: &(&String, &String)| {
        !label.0.starts_with(OWNER_LABELS) && labels::problems([*label]).is_empty()
    };
    for (key, value) in image.config.labels.iter().filter(is_plain) {
        spec.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    // Programs in a container find its id in the host name.
    attachments.hostname.get_or_insert_with(|| ids::short(&ids::of_vm(id)).to_owned());
    let mut vm = CreateVm { id, name, spec, attachments, chose_node_loss: false };
    links::add_variables(&gateway.context, &options.settings.names.link, &mut vm).await?;
    if gateway.is_for_guest() {
        return Ok((vm, Vec::new()));
    }
    let folders = options.settings.mounts.folders()?;
    let receiver = Receiver {
        placement: &vm.spec.placement,
        on_node_loss: None,
        node: None,
        is_brief: false,
        is_dry_run: false,
    };
    let copied = local_mounts::attach(&gateway.context, &folders, &mut vm.attachments, receiver).await;
    Ok((vm, copied?))
}

/// After 404 a client would pull the image, and after 409 it would look for a container with the name.
fn wrong_field(error: Error) -> Error {
    if matches!(error.status, StatusCode::NOT_FOUND | StatusCode::CONFLICT) {
        Error::invalid(error.message)
    } else {
        error
    }
}

/// Moves ports and fixed addresses to the record. A start gives them to the VM.
fn hold_back_claims(vm: &mut CreateVm, record: &mut Record) {
    record.ports = std::mem::take(&mut vm.attachments.ports);
    let mut nics = vm.attachments.nics(&vm.spec);
    record.addresses =
        nics.iter_mut().filter_map(|nic| Some((nic.network.clone(), nic.address.take()?))).collect();
    vm.attachments.set_nics(&mut vm.spec, nics);
}

async fn submit(
    gateway: &Gateway,
    mut vm: CreateVm,
    mut record: Record,
    wanted: &[Wanted],
) -> Result<VmView> {
    let (mut is_busy, mut node) = (false, None);
    for mount in &vm.attachments.mounts {
        let plain = || Wanted {
            name: mount.volume.clone(),
            size_mib: mount.size_mib,
            storage: mount.storage.clone(),
            ..Wanted::default()
        };
        let volume = wanted
            .iter()
            .find(|it| it.name == mount.volume)
            .cloned()
            .unwrap_or_else(plain)
            .ensure(gateway)
            .await?;
        is_busy |= !volume.shared && volume.used_by.iter().any(|user| user.active);
        node = node.or(volume.node.filter(|_| volume.storage.is_none()));
    }
    loop {
        // Compose creates a replacement while the old container runs.
        if is_busy {
            record.waiting_mounts = std::mem::take(&mut vm.attachments.mounts);
            vm.spec
                .placement
                .constraints
                .extend(node.take().and_then(|node| format!("node={node}").parse().ok()));
        }
        vm.spec.annotations.insert(record::KEY.into(), record.text());
        let error = match gateway.client().create_stopped_vm(gateway.project(), &vm).await {
            Err(error) if error.status() == Some(409) => error,
            other => return Ok(other?),
        };
        if let Some(conflict) = name_conflict(gateway, vm.name.as_deref().unwrap_or_default()).await {
            return Err(conflict);
        }
        // Another VM may have started with a volume since it was read.
        is_busy = !vm.attachments.mounts.is_empty();
        if !is_busy {
            return Err(error.into());
        }
    }
}

async fn deliver(gateway: &Arc<Gateway>, created: VmView, copied: Vec<Folder>) -> Result<()> {
    if copied.is_empty() {
        return Ok(());
    }
    let (shared, vm) = (Arc::clone(gateway), created.clone());
    let work = async move || {
        let vm = Container::from(vm).prepare_for_files(&shared).await?.vm;
        Ok(folders::deliver_to_any(&shared.context, &vm, &copied).await?)
    };
    let delivered = pipe::on_thread(work).await;
    if delivered.is_err() {
        let key = created.id.to_string();
        let request =
            endpoint::DeleteVm.at((gateway.project(), &key)).flag("force", true).flag("volumes", true);
        gateway.client().call(request).await.ok();
    }
    delivered
}
