//! The parts that the list of containers and `inspect` have in common.

use std::net::IpAddr;

use blixard_api::attachments::{Port, Protocol};
use blixard_api::image::ImageConfig;
use blixard_api::nic::NO_NETWORK;
use blixard_api::vm::Phase;
use serde_json::{Map, Value, json};

use super::mounts::SOCKET;
use crate::container::{Container, State};
use crate::error::Result;
use crate::gateway::Gateway;
use crate::images::catalog::Catalog;
use crate::networks::network::{Network, id_of};
use crate::{compose, ids};

/// The images and networks of the project.
pub struct Surroundings {
    pub catalog: Catalog,
    pub networks: Vec<Network>,
}

static NO_IMAGE: std::sync::LazyLock<ImageConfig> = std::sync::LazyLock::new(ImageConfig::default);

impl Surroundings {
    pub async fn read(gateway: &Gateway) -> Result<Self> {
        let (catalog, networks) = tokio::try_join!(Catalog::read(gateway), Network::all(gateway))?;
        Ok(Self { catalog, networks })
    }

    /// The id and the settings of a container's image.
    pub fn image(&self, container: &Container) -> (String, &ImageConfig) {
        let id = self.catalog.id_of(&container.vm);
        let config = self.catalog.images.iter().find(|image| image.id == id).map(|it| &it.first.config);
        (id, config.unwrap_or(&NO_IMAGE))
    }

    /// `NetworkSettings.Networks`. As in Docker, only a running container shows addresses.
    pub fn endpoints(&self, container: &Container) -> Map<String, Value> {
        let (vm, mut all) = (&container.vm, Map::new());
        for nic in &vm.nics {
            let network = self.networks.iter().find(|it| it.view.name == nic.network);
            let place = |is_wanted: fn(&IpAddr) -> bool| {
                let address = nic
                    .addresses
                    .iter()
                    .copied()
                    .find(is_wanted)
                    .filter(|_| container.state().is_running())?;
                let (gateway, prefix) = network.and_then(|it| it.route(address)).unzip();
                Some((
                    address.to_string(),
                    gateway.map(|it| it.to_string()).unwrap_or_default(),
                    prefix.unwrap_or(0),
                ))
            };
            let v4 = place(IpAddr::is_ipv4).unwrap_or_default();
            let v6 = place(IpAddr::is_ipv6).filter(|_| !nic.ipv4_names_only).unwrap_or_default();
            let id = network.map_or_else(|| id_of(&vm.project, &nic.network), |it| it.id.clone());
            let fixed = container.record.addresses.get(&nic.network);
            let mac = vm
                .attachments
                .nics(&vm.spec)
                .into_iter()
                .find(|it| it.network == nic.network)
                .and_then(|it| it.mac);
            let links =
                Vec::from_iter(vm.attachments.links.iter().map(|(alias, to)| format!("{to}:{alias}")));
            let endpoint = json!({
                "EndpointID": ids::digest(&format!("{} {id}", container.id)), "NetworkID": id,
                "IPAddress": v4.0, "Gateway": v4.1, "IPPrefixLen": v4.2,
                "GlobalIPv6Address": v6.0, "IPv6Gateway": v6.1, "GlobalIPv6PrefixLen": v6.2,
                "MacAddress": mac.map(|mac| mac.to_string()).unwrap_or_default(),
                "Aliases": (!nic.aliases.is_empty()).then_some(&nic.aliases), "DriverOpts": null,
                "Links": (!links.is_empty()).then_some(links),
                "IPAMConfig": fixed.map(|address| json!({ "IPv4Address": address })),
            });
            all.insert(compose::network_name(&nic.network, &vm.spec.labels), endpoint);
        }
        if vm.nics.is_empty() {
            all.insert(
                NO_NETWORK.into(),
                json!({ "NetworkID": id_of(&vm.project, NO_NETWORK), "IPAddress": "" }),
            );
        }
        all
    }
}

/// `HostConfig.NetworkMode`.
pub fn network_mode(container: &Container) -> String {
    let named = |network| compose::network_name(network, &container.vm.spec.labels);
    container.vm.spec.network.as_deref().map_or_else(|| compose::BRIDGE.to_owned(), named)
}

/// The entry point and its arguments.
pub fn command<'a>(container: &'a Container, image: &'a ImageConfig) -> (&'a [String], &'a [String]) {
    let spec = container.vm.present_spec();
    (spec.entrypoint.as_ref().unwrap_or(&image.entrypoint), spec.command.as_ref().unwrap_or(&image.command))
}

/// The result of its health check. A VM that takes no requests counts as starting, so that proxies spare it.
pub fn health_word(container: &Container) -> Option<String> {
    let vm = &container.vm;
    let is_booting = matches!(vm.phase, Phase::Pending | Phase::Preparing | Phase::Starting);
    match container.state() {
        State::Running if vm.withheld || is_booting => Some("starting".into()),
        State::Running | State::Paused => vm.health.as_ref().map(|health| health.state.to_string()),
        _ => None,
    }
}

/// A port of a container, and where it is published.
pub struct Opening {
    pub port: u16,
    pub protocol: Protocol,
    pub published: Option<(IpAddr, u16)>,
}

/// Its published ports while it runs, and the exposed ones.
pub fn openings(container: &Container, image: &ImageConfig) -> Vec<Opening> {
    let present = container.vm.running.as_ref().map_or(&container.vm.attachments, |it| &it.attachments);
    let mut all = Vec::new();
    for it in present.ports.iter().filter(|_| container.state().is_running()) {
        let address = it.address.unwrap_or(IpAddr::from([0; 4]));
        let pairs = (it.vm..=it.last_vm()).zip(it.host..=it.last_host());
        all.extend(pairs.map(|(port, host)| Opening {
            port,
            protocol: it.protocol,
            published: Some((address, host)),
        }));
    }
    for it in
        image.exposed_ports.iter().chain(&container.record.exposed).filter_map(|it| it.parse::<Port>().ok())
    {
        if !all.iter().any(|known| (known.port, known.protocol) == (it.vm, it.protocol)) {
            all.extend((it.vm..=it.last_vm()).map(|port| Opening {
                port,
                protocol: it.protocol,
                published: None,
            }));
        }
    }
    all
}

/// `Mounts`.
pub fn mounts(container: &Container) -> Vec<Value> {
    let (all, mut shown) = (&container.vm.attachments, Vec::new());
    let mut add = |kind: &str, source: &str, path: &str, read_only: bool| {
        let mode = if read_only { "ro" } else { "rw" };
        let mut mount =
            json!({ "Type": kind, "Destination": path, "RW": !read_only, "Mode": mode, "Propagation": "" });
        let more = match kind {
            "volume" => json!({ "Name": source, "Source": "", "Driver": "local" }),
            "bind" => json!({ "Source": source, "Propagation": "rprivate" }),
            _ => json!({ "Source": source }),
        };
        blixard_api::update::merge(&mut mount, more);
        shown.push(mount);
    };
    container.mounts().for_each(|it| add("volume", &it.volume, &it.path, it.read_only));
    all.anonymous.iter().for_each(|path| add("volume", "", path, false));
    all.shares
        .iter()
        .for_each(|it| add("bind", &it.offered_path().unwrap_or_default(), &it.path, it.read_only));
    all.copies.iter().for_each(|it| add("bind", "", &it.path, it.read_only));
    all.docker_sockets.iter().for_each(|it| add("bind", SOCKET, &it.path, it.read_only));
    // Docker lists only those of `Mounts`.
    let of_tmpfs = container.record.host.get("Tmpfs");
    let listed =
        container.tmpfs().iter().filter(|it| of_tmpfs.is_none_or(|paths| paths.get(&it.path).is_none()));
    listed.for_each(|it| add("tmpfs", "", &it.path, it.read_only));
    shown
}
