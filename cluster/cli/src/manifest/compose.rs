//! Reads a compose file: <https://github.com/compose-spec/compose-spec/blob/main/spec.md>.
//!
//! An application `shop` gets a network `shop`, in which its VMs find each other by the names of their
//! services. Its service `web` runs in the VM `shop-web-1`, and its volume `data` is called `shop-data`.

use std::collections::BTreeMap;

use blixard_api::application_spec::{NetworkSpec, VolumeSpec};
use blixard_api::check_name;

use super::fields::{self, map, mib, text, truth};
use super::merge::merge_services;
use super::names::{plain, usual_image};
use super::notes::Notes;
use super::order::sort;
use super::service::{Draft, Format, Reader, Source};
use super::tree::{Entry, Node, Problem, Value, problem};
use super::wanted::{Service, Wanted};
use super::{jobs, variables};
use crate::local::folder;

/// Size of a volume if the file does not say it. Docker has no limit. Unused space takes none on the disk.
const VOLUME_MIB: u64 = 8 << 10;
/// Longest chain of services that extend each other.
const EXTENDS_MAX: usize = 16;

/// Where a file is read, and with what.
pub struct Surroundings<'a> {
    /// Name of the application, if the user gave one.
    pub name: Option<&'a str>,
    /// Name of the folder.
    pub folder: &'a str,
    /// Services of these profiles take part.
    pub profiles: &'a [String],
    /// The environment of this process and the file `.env`.
    pub variables: &'a dyn Fn(&str) -> Option<String>,
}

/// A network or volume of the file.
struct Shared {
    name: String,
    is_external: bool,
    size_mib: Option<u64>,
    subnet: Option<String>,
    ipv6_names: Option<bool>,
}

/// Reads a compose file.
///
/// # Errors
/// The first value that is not possible.
pub fn read(mut document: Node, surroundings: &Surroundings<'_>) -> Result<Wanted, Problem> {
    let missing = variables::replace(&mut document, surroundings.variables)?;
    let given = document.get("name").map(|node| text(node, "name")).transpose()?;
    let name = plain(surroundings.name.or(given).unwrap_or(surroundings.folder));
    check_name(&name, false).map_err(|why| {
        problem(1, format!("the name of the application {why}; give one with --project-name"))
    })?;
    let mut notes = Notes::default();
    for (line, variable) in missing {
        notes.add(line, &format!("the variable {variable}"), "is not set and counts as empty");
    }
    let volumes = shared(&document, "volumes", &name, &mut notes)?;
    let networks = shared(&document, "networks", &name, &mut notes)?;
    let secrets = sources(&document)?;
    let mut reader = Reader { format: Format::Compose, variables: surroundings.variables, secrets, notes };
    for entry in map(&document, "the file")? {
        match entry.key.as_str() {
            "name" | "version" | "services" | "networks" | "volumes" | "secrets" | "configs" => {}
            key if key.starts_with("x-") => {}
            key => reader.notes.unknown(entry.line, "the file", key),
        }
    }
    let services = document.get("services").ok_or_else(|| problem(1, "the file has no services"))?;
    let (mut drafts, mut inactive) = (vec![], BTreeMap::new());
    for entry in map(services, "services")? {
        let node = extended(entry, services, 0)?;
        let draft = reader.service(&entry.key, entry.line, &node)?;
        let is_asked = |profile: &String| profile == "*" || surroundings.profiles.contains(profile);
        if draft.profiles.is_empty()
            || draft.profiles.iter().any(is_asked)
            || surroundings.profiles.iter().any(|p| p == "*")
        {
            drafts.push(draft);
        } else {
            inactive.extend([draft.service.as_inactive()]);
        }
    }
    let one = drafts.iter().find(|draft| draft.networks.as_ref().is_some_and(|names| names.len() > 1));
    if let Some(draft) = one {
        let what =
            format!("is in several networks, but a VM is in one: all services share the network {name}");
        reader.notes.add(draft.service.line, &format!("the service {}", draft.service.name), &what);
    }
    let is_joined = one.is_some();
    // A link gives another service a further name.
    for (service, alias) in drafts.iter().flat_map(|draft| draft.links.clone()).collect::<Vec<_>>() {
        for draft in drafts.iter_mut().filter(|draft| draft.service.name == service) {
            draft.service.attachments.aliases.push(alias.clone());
        }
    }
    let mut wanted = Wanted { name: name.clone(), inactive, together: true, ..Wanted::default() };
    let mut used = BTreeMap::new();
    let mut services = vec![];
    for draft in drafts {
        let network = network(&draft, is_joined, &networks, &name)?;
        if let Some(NetworkSpec { name, .. }) = &network.0 {
            used.insert(name.clone(), network.clone());
        }
        services.push(service(draft, network.0, &volumes, &name)?);
    }
    wanted.networks =
        used.into_values().filter_map(|(network, is_external)| network.filter(|_| !is_external)).collect();
    let own = volumes.into_values().filter(|volume| !volume.is_external);
    wanted.volumes = own.map(|volume| VolumeSpec { name: volume.name, size_mib: volume.size_mib }).collect();
    // A service whose profile is not asked for cannot be waited for.
    let present: Vec<String> = services.iter().map(|service| service.name.clone()).collect();
    let declared = |name: &str| document.get("services").and_then(|all| all.get(name)).is_some();
    for service in &mut services {
        service.after.retain(|after| present.contains(&after.service) || !declared(&after.service));
    }
    let services = jobs::take(services, &mut wanted.jobs)?;
    wanted.services = sort(services)?;
    wanted.warnings = reader.notes.lines();
    Ok(wanted)
}

/// The network of a service, and whether another user created it. `None`: it has none.
fn network(
    draft: &Draft,
    is_joined: bool,
    known: &BTreeMap<String, Shared>,
    app: &str,
) -> Result<(Option<NetworkSpec>, bool), Problem> {
    if draft.service.spec.network.is_some() {
        return Ok((None, false));
    }
    // One network that replaces all others has IPv6 names if any of them asks for that.
    let ipv6_names = known.values().filter_map(|shared| shared.ipv6_names).max().filter(|_| is_joined);
    let usual = NetworkSpec { name: app.to_owned(), subnet: None, ipv6_names };
    let named = draft.networks.as_ref().and_then(|names| names.first()).filter(|_| !is_joined);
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
            draft.service.line,
            format!("the network {key:?} is not in the file; add it under `networks`"),
        )),
        _ => Ok((Some(usual), false)),
    }
}

fn service(
    draft: Draft,
    network: Option<NetworkSpec>,
    volumes: &BTreeMap<String, Shared>,
    app: &str,
) -> Result<Service, Problem> {
    let mut service = draft.service;
    let replicas = draft.replicas.unwrap_or(1);
    service.vms = match draft.own_name {
        Some(name) if replicas == 1 => vec![plain(&name)],
        _ => {
            let series = format!("{app}-{}-", plain(&service.name));
            let vms = (1..=replicas).map(|number| format!("{series}{number}")).collect();
            service.series = Some(series);
            vms
        }
    };
    if service.spec.image.is_empty() {
        service.spec.image = usual_image(app, &service.name);
    }
    for vm in &service.vms {
        check_name(vm, false)
            .map_err(|why| problem(service.line, format!("the name of the VM {vm} {why}")))?;
    }
    if let Some(network) = network {
        service.spec.network = Some(network.name);
        let aliases = &mut service.base.attachments.aliases;
        aliases.insert(0, service.base.name.clone());
        let mut known = std::collections::HashSet::new();
        aliases.retain(|alias| known.insert(alias.clone()));
    }
    for mount in &mut service.attachments.mounts {
        let Some(volume) = volumes.get(&mount.volume) else {
            let text = format!("the volume {:?} is not in the file; add it under `volumes`", mount.volume);
            return Err(problem(service.line, text));
        };
        mount.volume.clone_from(&volume.name);
        mount.size_mib = mount.size_mib.or(volume.size_mib);
    }
    Ok(service)
}

/// The networks or volumes of the file.
fn shared(
    document: &Node,
    kind: &str,
    app: &str,
    notes: &mut Notes,
) -> Result<BTreeMap<String, Shared>, Problem> {
    let mut all = BTreeMap::new();
    let Some(node) = document.get(kind) else { return Ok(all) };
    for entry in map(node, kind)? {
        let usual = match (kind, entry.key.as_str()) {
            ("networks", "default") => app.to_owned(),
            (_, key) => format!("{app}-{}", plain(key)),
        };
        let size_mib = (kind == "volumes").then_some(VOLUME_MIB);
        let mut one = Shared { name: usual, is_external: false, size_mib, subnet: None, ipv6_names: None };
        for setting in map(&entry.node, &entry.key)? {
            let node = &setting.node;
            match setting.key.as_str() {
                "name" => one.name = text(node, "name")?.to_owned(),
                "external" => {
                    one.is_external = matches!(node.value, Value::Map(_)) || truth(node, "external")?;
                    let name = node.get("name").or_else(|| entry.node.get("name"));
                    one.name = name.map_or(Ok(entry.key.as_str()), |name| text(name, "name"))?.to_owned();
                }
                "driver_opts" if kind == "volumes" => {
                    if let Some(size) = node.get("size") {
                        one.size_mib = Some(mib(size, "size")?);
                    }
                    if node.get("device").is_some() {
                        let note = "is left out: the volume begins empty, on a disk of the cluster";
                        notes.add(setting.line, &format!("volumes.{}.driver_opts.device", entry.key), note);
                    }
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
                other => notes.unknown(setting.line, &format!("{kind}.{}", entry.key), other),
            }
        }
        all.insert(entry.key.clone(), one);
    }
    Ok(all)
}

/// Where secrets and configs come from.
fn sources(document: &Node) -> Result<BTreeMap<String, Source>, Problem> {
    let mut all = BTreeMap::new();
    for kind in ["secrets", "configs"] {
        let Some(node) = document.get(kind) else { continue };
        for entry in map(node, kind)? {
            if let Some(file) = entry.node.get("file") {
                let file = text(file, "file")?;
                let is_path = folder::is_path(file);
                let file = if is_path { file.to_owned() } else { format!("./{file}") };
                all.insert(entry.key.clone(), Source::File(file));
            } else if let Some(external) = entry.node.get("external").filter(|_| kind == "secrets") {
                // Older files have the name below `external`.
                let name = entry.node.get("name").or_else(|| external.get("name"));
                let name = name.map_or(Ok(entry.key.as_str()), |name| text(name, "name"))?;
                if external.get("name").is_some() || truth(external, "external")? {
                    all.insert(entry.key.clone(), Source::Secret(name.to_owned()));
                }
            }
        }
    }
    Ok(all)
}

/// The service with what it takes over from another one of the file.
fn extended(entry: &Entry, services: &Node, depth: usize) -> Result<Node, Problem> {
    let Some(extends) = entry.node.get("extends") else { return Ok(entry.node.clone()) };
    if let Some(file) = extends.get("file") {
        return Err(problem(
            file.line,
            "extends: another file is not possible; copy the service into this one",
        ));
    }
    let name = text(extends.get("service").unwrap_or(extends), "extends")?;
    let all = map(services, "services")?;
    let base = all.iter().find(|service| service.key == name);
    let base = base.ok_or_else(|| problem(extends.line, format!("extends: there is no service {name:?}")))?;
    if depth >= EXTENDS_MAX {
        return Err(problem(extends.line, "extends: services extend each other in a circle"));
    }
    let mut node = merge_services(extended(base, services, depth + 1)?, entry.node.clone());
    if let Value::Map(entries) = &mut node.value {
        entries.retain(|entry| entry.key != "extends");
    }
    Ok(node)
}

#[cfg(test)]
#[path = "compose_test.rs"]
mod tests;
