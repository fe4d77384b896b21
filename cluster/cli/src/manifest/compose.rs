//! Reads a compose file: <https://github.com/compose-spec/compose-spec/blob/main/spec.md>.
//!
//! An application `shop` gets a network `shop`, in which its VMs find each other by the names of their
//! services. Its service `web` runs in the VM `shop-web-1`, and its volume `data` is called `shop-data`.

use std::collections::BTreeMap;

use blixard_api::check_name;

use super::fields::{map, text};
use super::merge::merge_services;
use super::names::{plain, usual_image};
use super::networks::{self, Membership};
use super::notes::Notes;
use super::order::sort;
use super::service::{Draft, Format, Reader};
use super::storage::{secrets, volumes};
use super::tree::{Entry, Node, Problem, Value, problem};
use super::wanted::{Service, Wanted};
use super::{jobs, variables};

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
    let volumes = volumes::declared(&document, &name, &mut notes)?;
    let networks = networks::declared(&document, &name, &mut notes)?;
    let secrets = secrets::sources(&document)?;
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
    let mut wanted = Wanted { name: name.clone(), inactive, together: true, ..Wanted::default() };
    let mut members = drafts.into_iter().map(|draft| service(draft, &name)).collect::<Result<Vec<_>, _>>()?;
    wanted.networks = networks::connect(&mut members, &networks, &name, &mut reader.notes)?;
    let mut services: Vec<Service> = members.into_iter().map(|(service, _)| service).collect();
    wanted.volumes = volumes::attach(&mut services, volumes)?;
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

/// Names the VMs of a service.
fn service(draft: Draft, app: &str) -> Result<(Service, Membership), Problem> {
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
    Ok((service, draft.membership))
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
