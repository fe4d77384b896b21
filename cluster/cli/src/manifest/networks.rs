//! Reads the networks of a compose file, and connects its services to them.

use std::collections::BTreeMap;

use blixard_api::application_spec::NetworkSpec;

use super::fields::{self, map, parsed, text, texts, truth};
use super::names::plain;
use super::notes::Notes;
use super::tree::{Entry, Node, Problem, Value, problem};
use super::wanted::Service;

/// A network of the file.
pub struct Network {
    name: String,
    is_external: bool,
    subnet: Option<String>,
    ipv6_names: Option<bool>,
}

/// What a service says about its networks.
#[derive(Debug, Default)]
pub struct Membership {
    /// Networks by their names in the file. `None`: the usual one.
    pub networks: Option<Vec<String>>,
    /// Links to other services: the name of the service, and the alias that this one uses for it.
    pub links: Vec<(String, String)>,
}

/// The networks that the file defines.
///
/// # Errors
/// A setting has the wrong form.
pub fn declared(document: &Node, app: &str, notes: &mut Notes) -> Result<BTreeMap<String, Network>, Problem> {
    let mut all = BTreeMap::new();
    let Some(node) = document.get("networks") else { return Ok(all) };
    for entry in map(node, "networks")? {
        let name =
            if entry.key == "default" { app.to_owned() } else { format!("{app}-{}", plain(&entry.key)) };
        let mut one = Network { name, is_external: false, subnet: None, ipv6_names: None };
        for setting in map(&entry.node, &entry.key)? {
            let node = &setting.node;
            match setting.key.as_str() {
                "name" => one.name = text(node, "name")?.to_owned(),
                "external" => {
                    one.is_external = matches!(node.value, Value::Map(_)) || truth(node, "external")?;
                    let name = node.get("name").or_else(|| entry.node.get("name"));
                    one.name = name.map_or(Ok(entry.key.as_str()), |name| text(name, "name"))?.to_owned();
                }
                "ipam" => {
                    let config = node.get("config").map(fields::items).unwrap_or_default();
                    let subnet = config.into_iter().find_map(|config| config.get("subnet"));
                    one.subnet =
                        subnet.map(|subnet| text(subnet, "subnet").map(str::to_owned)).transpose()?;
                }
                "enable_ipv6" => match truth(node, "enable_ipv6") {
                    Ok(enabled) => one.ipv6_names = Some(enabled),
                    Err(_) => notes.add(
                        setting.line,
                        "networks: enable_ipv6",
                        "is left out: it is not true or false",
                    ),
                },
                "driver" | "labels" | "attachable" | "driver_opts" | "enable_ipv4" => {}
                "internal" if truth(node, "internal")? => {
                    notes.add(
                        setting.line,
                        "networks: internal",
                        "is left out: the VMs can reach other networks",
                    );
                }
                "internal" => {}
                other => notes.unknown(setting.line, &format!("networks.{}", entry.key), other),
            }
        }
        all.insert(entry.key.clone(), one);
    }
    Ok(all)
}

/// Reads a field of a service that concerns networks. Returns false for anything else.
///
/// # Errors
/// It is not possible in a VM, or has another form.
pub fn read(
    service: &mut Service,
    membership: &mut Membership,
    place: &str,
    entry: &Entry,
    notes: &mut Notes,
) -> Result<bool, Problem> {
    let (key, node) = (entry.key.as_str(), &entry.node);
    match key {
        "networks" => networks(service, membership, node, notes)?,
        "network_mode" => match text(node, key)? {
            "none" => service.spec.network = Some("none".into()),
            "bridge" | "default" => {}
            other => {
                let why = "a VM has a network of its own; leave it out, and publish ports";
                return Err(problem(
                    entry.line,
                    format!("{place}.network_mode: {other:?} is not possible: {why}"),
                ));
            }
        },
        "links" => {
            let links = texts(node, key)?;
            let named = links.iter().filter_map(|link| link.split_once(':'));
            membership.links.extend(named.map(|(service, name)| (service.to_owned(), name.to_owned())));
        }
        _ => return Ok(false),
    }
    Ok(true)
}

fn networks(
    service: &mut Service,
    membership: &mut Membership,
    node: &Node,
    notes: &mut Notes,
) -> Result<(), Problem> {
    if let Value::List(_) = node.value {
        membership.networks = Some(texts(node, "networks")?);
        return Ok(());
    }
    let mut names = vec![];
    for network in map(node, "networks")? {
        names.push(network.key.clone());
        let attachments = &mut service.attachments;
        for entry in map(&network.node, &network.key)? {
            match entry.key.as_str() {
                "aliases" => attachments.aliases.extend(texts(&entry.node, "aliases")?),
                "ipv4_address" => {
                    attachments.address = Some(parsed(&entry.node, "ipv4_address", str::parse)?);
                }
                "priority" | "gw_priority" => {}
                other => notes.unknown(entry.line, "networks", other),
            }
        }
    }
    membership.networks = Some(names);
    Ok(())
}

/// Gives each service its network and its names there. Returns the networks that belong to the application.
///
/// # Errors
/// A service uses a network that the file does not define.
pub fn connect(
    services: &mut [(Service, Membership)],
    known: &BTreeMap<String, Network>,
    app: &str,
    notes: &mut Notes,
) -> Result<Vec<NetworkSpec>, Problem> {
    let one =
        services.iter().find(|(_, member)| member.networks.as_ref().is_some_and(|names| names.len() > 1));
    if let Some((service, _)) = one {
        let what =
            format!("is in several networks, but a VM is in one: all services share the network {app}");
        notes.add(service.line, &format!("the service {}", service.name), &what);
    }
    let is_joined = one.is_some();
    // A link gives another service a further name.
    for (name, alias) in services.iter().flat_map(|(_, member)| member.links.clone()).collect::<Vec<_>>() {
        for (service, _) in services.iter_mut().filter(|(service, _)| service.name == name) {
            service.attachments.aliases.push(alias.clone());
        }
    }
    let mut used = BTreeMap::new();
    for (service, membership) in services {
        let (network, is_external) = network(service, membership, is_joined, known, app)?;
        if let Some(network) = network {
            used.insert(network.name.clone(), (!is_external).then(|| network.clone()));
            service.spec.network = Some(network.name);
            let aliases = &mut service.base.attachments.aliases;
            aliases.insert(0, service.base.name.clone());
            let mut known = std::collections::HashSet::new();
            aliases.retain(|alias| known.insert(alias.clone()));
        }
    }
    Ok(used.into_values().flatten().collect())
}

/// The network of a service, and whether another user created it. `None`: it has none.
fn network(
    service: &Service,
    membership: &Membership,
    is_joined: bool,
    known: &BTreeMap<String, Network>,
    app: &str,
) -> Result<(Option<NetworkSpec>, bool), Problem> {
    if service.spec.network.is_some() {
        return Ok((None, false));
    }
    // One network that replaces all others has IPv6 names if any of them asks for that.
    let ipv6_names = known.values().filter_map(|shared| shared.ipv6_names).max().filter(|_| is_joined);
    let usual = NetworkSpec { name: app.to_owned(), subnet: None, ipv6_names };
    let named = membership.networks.as_ref().and_then(|names| names.first()).filter(|_| !is_joined);
    let key = named.map_or("default", String::as_str);
    match known.get(key) {
        Some(shared) if !is_joined => Ok((
            Some(NetworkSpec {
                name: shared.name.clone(),
                subnet: shared.subnet.clone(),
                ipv6_names: shared.ipv6_names,
            }),
            shared.is_external,
        )),
        None if key != "default" => Err(problem(
            service.line,
            format!("the network {key:?} is not in the file; add it under `networks`"),
        )),
        _ => Ok((Some(usual), false)),
    }
}
