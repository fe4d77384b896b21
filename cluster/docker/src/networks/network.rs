//! A network as Docker's clients see it.

use std::net::IpAddr;

use blixard_api::network::{Cidr, NetworkView};
use blixard_api::nic::{DEFAULT_NETWORK, NO_NETWORK};
use blixard_api::{ProjectStr, endpoint, moment};
use serde_json::{Map, Value, json};

use crate::compose::{self, BRIDGE};
use crate::container::Container;
use crate::error::{Error, Result};
use crate::filters::Labels;
use crate::gateway::Gateway;
use crate::{ids, record};

/// Docker's form of an unknown time.
pub const NEVER: &str = "0001-01-01T00:00:00Z";

#[derive(Debug, Clone)]
pub struct Network {
    pub id: String,
    /// Docker's name.
    pub name: String,
    pub view: NetworkView,
}

pub fn id_of(project: &ProjectStr, network: &str) -> String {
    ids::digest(&format!("network {project} {network}"))
}

impl Network {
    pub async fn all(gateway: &Gateway) -> Result<Vec<Self>> {
        let mut views = gateway.client().call(endpoint::ListNetworks.at([gateway.project()])).await?.items;
        // A project gets its default network only with its first VM.
        for name in [DEFAULT_NETWORK, NO_NETWORK] {
            if views.iter().all(|view| view.name != name) {
                views.push(NetworkView { name: name.into(), ..NetworkView::default() });
            }
        }
        let of = |view: NetworkView| Self {
            id: id_of(gateway.project(), &view.name),
            name: compose::network_name(&view.name, &Labels::new()),
            view,
        };
        Ok(views.into_iter().map(of).collect())
    }

    pub async fn find(gateway: &Gateway, name: &str) -> Result<Self> {
        Self::among(&Self::all(gateway).await?, name).cloned()
    }

    /// The one with this name, id or beginning of an id.
    pub fn among<'a>(all: &'a [Self], name: &str) -> Result<&'a Self> {
        let mut by_id = all.iter().filter(|it| ids::is_prefix(name) && it.id.starts_with(name));
        match (all.iter().find(|it| it.name == name || it.view.name == name), by_id.next(), by_id.next()) {
            (Some(one), ..) | (None, Some(one), None) => Ok(one),
            (None, None, _) => Err(Error::not_found(format!("network {name} not found"))),
            _ => Err(Error::invalid(format!("network {name} is ambiguous"))),
        }
    }

    pub fn is_built_in(&self) -> bool {
        self.name == BRIDGE || self.name == NO_NETWORK
    }

    /// Whether a prune may delete it: the gateway has created it, and no VM is in it.
    pub fn dangles(&self) -> bool {
        self.view.vms == 0 && self.created_ms().is_some()
    }

    /// Only the gateway records this.
    pub fn created_ms(&self) -> Option<u64> {
        self.view.annotations.get(record::KEY)?.parse().ok()
    }

    pub fn driver(&self) -> &'static str {
        if self.name == NO_NETWORK { "null" } else { "bridge" }
    }

    /// The gateway and the length of the prefix for an address in it.
    pub fn route(&self, address: IpAddr) -> Option<(IpAddr, u8)> {
        self.view.subnets.iter().zip(&self.view.gateways).find_map(|(subnet, gateway)| {
            let has_it = match address {
                IpAddr::V4(address) => subnet.parse::<Cidr>().ok()?.with_host(address).is_some(),
                IpAddr::V6(_) => gateway.is_ipv6(),
            };
            has_it.then_some((*gateway, subnet.rsplit_once('/')?.1.parse().ok()?))
        })
    }

    /// Stopped containers are listed too, because they keep their addresses.
    pub fn show(&self, containers: &[Container]) -> Value {
        let view = &self.view;
        let member = |container: &Container| {
            let nic = container.vm.nics.iter().find(|nic| nic.network == view.name)?;
            let address = |is_wanted: fn(&IpAddr) -> bool| {
                let address = nic.addresses.iter().copied().find(is_wanted)?;
                Some(format!("{address}/{}", self.route(address)?.1))
            };
            let endpoint = json!({
                "Name": container.vm.name,
                "EndpointID": ids::digest(&format!("{} {}", container.id, self.id)),
                "IPv4Address": address(IpAddr::is_ipv4).unwrap_or_default(),
                "IPv6Address": address(IpAddr::is_ipv6).filter(|_| view.ipv6_names).unwrap_or_default(),
            });
            Some((container.id.clone(), endpoint))
        };
        let subnets =
            view.subnets.iter().zip(&view.gateways).filter(|(_, it)| it.is_ipv4() || view.ipv6_names);
        let mut subnets =
            Vec::from_iter(subnets.map(|(subnet, it)| json!({ "Subnet": subnet, "Gateway": it })));
        if let (Some(Value::Object(first)), Some(range)) = (subnets.first_mut(), &view.ip_range) {
            first.insert("IPRange".into(), range.as_str().into());
        }
        json!({
            "Name": self.name, "Id": self.id, "Scope": "local", "Driver": self.driver(),
            "Created": self.created_ms().map_or(NEVER.into(), moment::show),
            "EnableIPv6": view.ipv6_names, "Internal": view.internal,
            "Attachable": false, "Ingress": false, "ConfigOnly": false, "ConfigFrom": { "Network": "" },
            "IPAM": { "Driver": "default", "Options": null, "Config": subnets },
            "Containers": Map::from_iter(containers.iter().filter_map(member)),
            "Options": {}, "Labels": view.labels,
        })
    }
}
