//! The networks at the top level of a compose file.

use std::collections::BTreeMap;

use blixard_api::application_spec::NetworkSpec;
use blixard_api::docker_names;
use blixard_api::network::{Cidr, PREFIXES};
use blixard_api::nic::{DEFAULT_NETWORK, NO_NETWORK};

use crate::fields::{items, map, parsed, text, truth};
use crate::notes::Notes;
use crate::tree::{Entry, Node, Problem, Value, problem};

/// A network of the file.
#[derive(Debug, Default)]
pub struct Network {
    pub spec: NetworkSpec,
    pub is_external: bool,
    /// The file chooses its name, so another application may have created it.
    pub is_named: bool,
    /// Why it is not possible. As in Docker, that counts only if a service uses it.
    pub refusal: Option<Problem>,
}

/// The networks of a file by their keys, always with `default`.
///
/// # Errors
/// A name has the wrong form.
pub fn declared(document: &Node, app: &str, notes: &mut Notes) -> Result<BTreeMap<String, Network>, Problem> {
    let mut all = BTreeMap::new();
    for entry in document.get("networks").map(|node| map(node, "networks")).transpose()?.unwrap_or_default() {
        let mut network = named(entry, app)?;
        network.refusal = settings(&mut network, entry, notes).err();
        all.insert(entry.key.clone(), network);
    }
    // A proxy often has the name of the network that it shares. Its own network must stay another one.
    let is_taken = all.values().any(|network| network.spec.name == app);
    let default = all.entry(DEFAULT_NETWORK.to_owned()).or_default();
    if !default.is_named {
        default.spec.name = if is_taken { format!("{app}-{DEFAULT_NETWORK}") } else { app.to_owned() };
    }
    Ok(all)
}

fn named(Entry { key, node, .. }: &Entry, app: &str) -> Result<Network, Problem> {
    let external = node.get("external");
    let is_external = match external {
        Some(node) => matches!(node.value, Value::Map(_)) || truth(node, "external")?,
        None => false,
    };
    // Older files have the name below `external`.
    let given = external.and_then(|node| node.get("name")).or_else(|| node.get("name"));
    let name = match given {
        Some(name) => text(name, "name")?.to_owned(),
        None if is_external => key.clone(),
        None => format!("{app}-{}", docker_names::plain(key)),
    };
    let spec = NetworkSpec { name, ..NetworkSpec::default() };
    Ok(Network { spec, is_external, is_named: is_external || given.is_some(), refusal: None })
}

fn settings(network: &mut Network, entry: &Entry, notes: &mut Notes) -> Result<(), Problem> {
    let (place, spec) = (format!("networks.{}", entry.key), &mut network.spec);
    docker_names::check(&spec.name)
        .map_err(|why| problem(entry.line, format!("{place}: the name {:?} {why}", spec.name)))?;
    if spec.name == NO_NETWORK {
        return Err(problem(entry.line, format!("{place}: use `network_mode: none` in the services")));
    }
    for Entry { key, node, line, .. } in map(&entry.node, &place)? {
        let field = format!("{place}.{key}");
        let refuse = |why: &str| Err(problem(*line, format!("{field} is not possible: {why}")));
        match key.as_str() {
            "name" | "external" | "labels" | "attachable" => {}
            _ if network.is_external || key.starts_with("x-") || node.value == Value::Null => {}
            "internal" => spec.internal = truth(node, &field)?,
            "enable_ipv6" => match truth(node, &field) {
                Ok(enabled) => spec.ipv6_names = Some(enabled),
                Err(_) => notes.add(*line, &field, "is left out: it is not true or false"),
            },
            "enable_ipv4" if truth(node, &field)? => {}
            "enable_ipv4" => return refuse("each VM has an IPv4 address; leave it out"),
            "driver" => match text(node, &field)? {
                "bridge" | "" => {}
                "overlay" => notes.add(*line, &field, "counts as `bridge`: networks do not connect hosts"),
                _ => {
                    return refuse(
                        "VMs are behind their host, as with `bridge`; use that, and publish ports",
                    );
                }
            },
            "driver_opts" => driver_options(node, &field, notes)?,
            "ipam" => ipam(spec, node, &field, notes)?,
            _ => notes.unknown(*line, &place, key),
        }
    }
    Ok(())
}

/// Refuses the options that change who reaches whom.
fn driver_options(node: &Node, place: &str, notes: &mut Notes) -> Result<(), Problem> {
    for Entry { key, node, line, .. } in map(node, place)? {
        let value = text(node, key).unwrap_or_default().to_ascii_lowercase();
        let is_off = ["false", "f", "0"].contains(&value.as_str());
        let instead = match key.rsplit('.').next().unwrap_or_default() {
            "enable_icc" if is_off => "give the services separate networks",
            "enable_ip_masquerade" if is_off => "use `internal: true`",
            "host_binding_ipv4" if value != "0.0.0.0" => "write the address into `ports`",
            "gateway_mode_ipv4" | "gateway_mode_ipv6" if value != "nat" => "leave it out, and publish ports",
            "host_ipv4" | "host_ipv6" => "leave it out; the routes of the host choose the address",
            _ => {
                notes.add(*line, place, "is left out: the cluster configures the interfaces of hosts");
                continue;
            }
        };
        return Err(problem(*line, format!("{place}: {key} is not possible; {instead}")));
    }
    Ok(())
}

fn ipam(spec: &mut NetworkSpec, node: &Node, place: &str, notes: &mut Notes) -> Result<(), Problem> {
    if let Some(driver) = node.get("driver").filter(|it| text(it, place).is_ok_and(|it| it != "default")) {
        return Err(problem(driver.line, format!("{place}.driver: only `default` is possible")));
    }
    for config in node.get("config").map(items).unwrap_or_default() {
        let Some(given) = config.get("subnet") else { continue };
        let wrong = |why: String| problem(given.line, format!("{place}: {why}"));
        let written = text(given, "subnet")?;
        if written.contains(':') {
            notes.add(given.line, place, "has an IPv6 subnet, which is left out: the cluster chooses it");
            continue;
        }
        if spec.subnet.replace(written.to_owned()).is_some() {
            return Err(wrong("a network has one IPv4 subnet; use two networks".into()));
        }
        let size = written.rsplit_once('/').and_then(|(_, size)| size.parse::<u8>().ok());
        if !size.is_some_and(|size| PREFIXES.contains(&size)) {
            return Err(wrong(format!(
                "{written:?} must end with /{} to /{}",
                PREFIXES.start(),
                PREFIXES.end()
            )));
        }
        // As for `network create`, a size alone stands for any free subnet.
        if written.starts_with('/') {
            continue;
        }
        let subnet: Cidr = parsed(given, "subnet", str::parse)?;
        if let Some(gateway) = config.get("gateway") {
            let moved = subnet.with_host(parsed(gateway, "gateway", str::parse)?);
            let moved = moved.ok_or_else(|| wrong(format!("the gateway must be a host of {subnet}")))?;
            spec.subnet = Some(moved.to_string());
        }
        if let Some(range) = config.get("ip_range") {
            let range: Cidr = parsed(range, "ip_range", str::parse)?;
            if !subnet.covers(range) {
                return Err(wrong(format!("ip_range {range} must be a part of {subnet}")));
            }
            spec.ip_range = Some(range.to_string());
        }
        if let Some(reserved) = config.get("aux_addresses") {
            notes.add(reserved.line, "aux_addresses", "is left out: `ip_range` keeps addresses free");
        }
    }
    Ok(())
}
