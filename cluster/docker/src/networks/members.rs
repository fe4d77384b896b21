//! What a container asks of a network, and how a stopped one joins or leaves it.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use blixard_api::nic::{NO_NETWORK, Nic};
use blixard_manifest::syntax::network::split_link;
use blixard_workflow::exit::ended;
use serde_json::{Map, Value, json};

use super::network::Network;
use crate::body::Body;
use crate::container::{Container, join};
use crate::error::{Error, Result};
use crate::fields::Fields;
use crate::gateway::{Gateway, Shared};
use crate::record::Record;

/// What a client gets from `inspect` and may send back, and Docker ignores.
const REPORTED: &str = "NetworkID EndpointID Gateway IPAddress IPPrefixLen IPv6Gateway GlobalIPv6Address \
    GlobalIPv6PrefixLen DNSNames";

/// Reads Docker's settings of an endpoint: the nic without its network, and the links.
pub fn endpoint(mut fields: Fields) -> Result<(Nic, Vec<String>)> {
    let mut addresses = fields.part("IPAMConfig")?;
    let address = addresses.text("IPv4Address")?.map(|text| text.parse()).transpose();
    let mac = fields.text("MacAddress")?.map(|text| text.parse()).transpose();
    let mut nic = Nic {
        address: address.map_err(|why| addresses.wrong("IPv4Address", &why))?,
        mac: mac.map_err(|why| fields.wrong("MacAddress", &why))?,
        aliases: fields.take("Aliases")?,
        ..Nic::default()
    };
    nic.aliases.sort();
    nic.aliases.dedup();
    let links = fields.take("Links")?;
    fields.ignore(REPORTED);
    addresses.finish()?;
    fields.finish().map(|()| (nic, links))
}

/// A link in the form `NAME:ALIAS`. Clients also write an id, or `/NAME:/OWNER/ALIAS`.
pub async fn link(gateway: &Gateway, text: &str) -> Result<String> {
    let (alias, target) = split_link(text);
    let name = match Container::find(gateway, &target).await {
        Ok(found) => found.vm.name,
        // Outside the default network, a link may name an alias or a later container.
        Err(error) if error.is_not_found() => target.trim_prefix('/').to_owned(),
        Err(error) => return Err(error),
    };
    Ok(format!("{name}:{}", alias.rsplit('/').next().unwrap_or_default()))
}

pub async fn connect(
    State(gateway): Shared,
    Path(name): Path<String>,
    Body(body, _place): Body<Map<String, Value>>,
) -> Result<()> {
    let mut fields = Fields::new(body);
    let container = Container::find(&gateway, &fields.take::<String>("Container")?).await?;
    let network = Network::find(&gateway, &name).await?;
    let (mut nic, links) = endpoint(fields.part("EndpointConfig")?)?;
    fields.finish()?;
    nic.network.clone_from(&network.view.name);
    let mut nics = container.vm.attachments.nics(&container.vm.spec);
    let place = nics.iter().position(|known| known.network == nic.network);
    if nic.network == NO_NETWORK {
        return Err(Error::invalid(
            "a container cannot join the network none; disconnect it from the others",
        ));
    } else if place.is_some() && container.state().is_running() {
        let message = format!("endpoint with name {} already exists in network {name}", container.vm.name);
        return Err(Error::new(StatusCode::FORBIDDEN, message));
    }
    let mut record = container.record.clone();
    if record.is_own {
        record.addresses.remove(&nic.network);
        record.addresses.extend(nic.address.take().map(|address| (nic.network.clone(), address)));
    }
    match place.and_then(|place| nics.get_mut(place)) {
        Some(known) => *known = nic,
        None => nics.push(nic),
    }
    let mut named = Map::new();
    for text in links {
        let (alias, target) = split_link(&link(&gateway, &text).await?);
        named.extend((alias != target).then(|| (alias, target.into())));
    }
    change(&gateway, &container, &record, nics, json!({ "attachments": { "links": named } })).await
}

pub async fn disconnect(
    State(gateway): Shared,
    Path(name): Path<String>,
    Body(body, _place): Body<Map<String, Value>>,
) -> Result<()> {
    let container = Container::find(&gateway, &Fields::new(body).take::<String>("Container")?).await?;
    let network = Network::find(&gateway, &name).await?.view.name;
    let mut nics = container.vm.attachments.nics(&container.vm.spec);
    if nics.extract_if(.., |nic| nic.network == network).count() == 0 {
        return Err(Error::conflict(format!(
            "container {} is not connected to network {name}",
            container.id
        )));
    }
    let mut record = container.record.clone();
    record.addresses.remove(&network);
    // A start publishes them again.
    let ports = if nics.is_empty() && record.is_own {
        json!({ "attachments": { "ports": null } })
    } else {
        json!({})
    };
    change(&gateway, &container, &record, nics, ports).await
}

/// The merge patch that gives a container these nics.
pub fn nics_patch(container: &Container, nics: Vec<Nic>) -> Value {
    let (mut spec, mut all) = (container.vm.spec.clone(), container.vm.attachments.clone());
    all.set_nics(&mut spec, nics);
    let attachments =
        json!({ "address": all.address, "mac": all.mac, "aliases": all.aliases, "more_nics": all.more_nics });
    json!({ "spec": { "network": spec.network }, "attachments": attachments })
}

async fn change(
    gateway: &Gateway,
    container: &Container,
    record: &Record,
    nics: Vec<Nic>,
    mut patch: Value,
) -> Result<()> {
    if container.state().is_running() {
        return Err(Error::conflict(format!(
            "the networks of a running VM cannot change; stop {} first, or name all networks at its creation",
            container.vm.name
        )));
    }
    if !ended(&container.vm) {
        blixard_cli_base::remote::rescue::stop(&gateway.context, &container.vm).await?;
    }
    join(&mut patch, nics_patch(container, nics));
    if *record != container.record {
        join(&mut patch, record.patch());
    }
    container.patch(gateway, &patch).await.map(drop)
}
