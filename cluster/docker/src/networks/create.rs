//! Creates a network.

use std::net::Ipv4Addr;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use blixard_api::client::now_ms;
use blixard_api::endpoint;
use blixard_api::network::{Cidr, CreateNetwork};
use serde_json::{Map, Value, json};

use super::network::id_of;
use crate::body::Body;
use crate::error::{Error, Result};
use crate::fields::Fields;
use crate::gateway::Shared;
use crate::record;

pub async fn create(
    State(gateway): Shared,
    Body(body, _place): Body<Map<String, Value>>,
) -> Result<(StatusCode, Json<Value>)> {
    let request = read(Fields::new(body))?;
    let name = &request.name;
    if ["bridge", "default", "host", "none"].contains(&name.as_str()) {
        let message = format!("{name} is a pre-defined network and cannot be created");
        return Err(Error::new(StatusCode::FORBIDDEN, message));
    }
    let (client, project) = (gateway.client(), gateway.project());
    if let Err(error) = client.call(endpoint::CreateNetwork.at([project]).json(&request)).await {
        let exists = error.status() == Some(409)
            && client.call(endpoint::GetNetwork.at((project, name))).await.is_ok();
        return Err(if exists {
            Error::conflict(format!("network with name {name} already exists"))
        } else {
            error.into()
        });
    }
    Ok((StatusCode::CREATED, Json(json!({ "Id": id_of(project, name), "Warning": "" }))))
}

fn read(mut fields: Fields) -> Result<CreateNetwork> {
    let mut request = CreateNetwork {
        name: fields.take("Name")?,
        internal: fields.take("Internal")?,
        ipv6_names: Some(fields.take("EnableIPv6")?),
        labels: fields.take("Labels")?,
        annotations: [(record::KEY.to_owned(), now_ms().to_string())].into(),
        ..CreateNetwork::default()
    };
    only(
        &mut fields,
        "Driver",
        &["bridge", "default"],
        "each network is a routed one that reaches all hosts",
    )?;
    only(&mut fields, "Scope", &["local"], "there is no swarm")?;
    if fields.optional("EnableIPv4")? == Some(false) {
        return Err(fields.wrong("EnableIPv4", &"each network has IPv4"));
    }
    fields.ignore("CheckDuplicate Attachable");
    fields.part("Options")?.finish()?;
    let mut addresses = fields.part("IPAM")?;
    only(&mut addresses, "Driver", &["default"], "the cluster gives out the addresses")?;
    addresses.part("Options")?.finish()?;
    for mut pool in addresses.parts("Config")? {
        let Some(subnet) = pool.text("Subnet")? else {
            pool.finish()?;
            continue;
        };
        let block: Cidr = subnet.parse().map_err(|why: &str| pool.wrong("Subnet", &why))?;
        if request.subnet.replace(subnet).is_some() {
            return Err(pool.wrong("Subnet", &"a new network has one IPv4 subnet"));
        }
        let first = Ipv4Addr::from_bits(block.bounds().0.saturating_add(1)).to_string();
        only(&mut pool, "Gateway", &[&first], "the gateway is the first address of the subnet")?;
        request.ip_range = pool.text("IPRange")?;
        pool.finish()?;
    }
    addresses.finish()?;
    fields.finish().map(|()| request)
}

fn only(fields: &mut Fields, name: &str, possible: &[&str], why: &str) -> Result<()> {
    match fields.text(name)? {
        Some(text) if !possible.contains(&text.as_str()) => {
            Err(fields.wrong(name, &format!("{why}; leave out {text}")))
        }
        _ => Ok(()),
    }
}
