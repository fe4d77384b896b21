//! Translates the model of a compose project to VMs, networks and volumes.
//!
//! An application `shop` gets a network `shop`, in which its VMs find each other by the names of their
//! services. Its service `web` runs in the VM `shop-web-1`, and its volume `data` is called `shop-data`.

use std::collections::BTreeMap;

use blixard_api::application_spec::{DiskData, InactiveService};
use blixard_api::check_name;

use super::compose_service::{Draft, Format, Reader};
use super::fields::map;
use super::model::project::Model;
use super::names::{plain, series, usual_image};
use super::networks::{self, Membership};
use super::storage::{files, secrets, sockets, volumes, volumes_from};
use super::tree::{Entry, Problem, problem};
use super::wanted::{ComposeService, Wanted};
use super::{dependencies, extension, jobs};

/// Translates a project.
///
/// # Errors
/// All values that cannot be read, together with the refusals of all services.
pub fn read(model: &Model) -> Result<Wanted, Problem> {
    let mut refusals = Vec::new();
    translate(model, &mut refusals).or_else(|error| {
        Problem::check(refusals.into_iter().chain([error.clone()]))?;
        Err(error)
    })
}

/// Goes on after a problem as far as later steps do not depend on what was left out.
fn translate(model: &Model, refusals: &mut Vec<Problem>) -> Result<Wanted, Problem> {
    let (document, name) = (&model.document, model.application.clone());
    check_name(&name, false).map_err(|why| {
        problem(1, format!("the name of the application {why}; give one with --project-name"))
    })?;
    let mut notes = model.inputs.reading.notes.clone();
    let variables = &|name: &str| model.inputs.variables.get(name).cloned();
    let volumes = volumes::declared(document, &name, &mut notes);
    let networks = networks::declared(document, &name, &mut notes);
    let mut problems =
        Vec::from_iter(volumes.as_ref().err().into_iter().chain(networks.as_ref().err()).cloned());
    let secrets = secrets::sources(document, variables)?;
    let mut reader = Reader { format: Format::Compose, variables, secrets, notes };
    for entry in map(document, "the file")? {
        match entry.key.as_str() {
            "name" | "version" | "services" | "networks" | "volumes" | "secrets" | "configs" => {}
            // A service that uses one is refused.
            "models" => {}
            extension::KEY => {
                reader.notes.add(entry.line, extension::KEY, "counts only in a service or a volume")
            }
            key if key.starts_with("x-") => {}
            key => reader.notes.unknown(entry.line, "", key),
        }
    }
    let mut drafts = vec![];
    for entry in &model.active {
        let mut node = entry.node.clone();
        // The model reads these files.
        node.retain(|field| field.key != "env_file" && field.key != "label_file");
        match reader.service(&entry.key, entry.line, &node) {
            Ok(draft) => drafts.push(draft),
            Err(error) => problems.push(error),
        }
    }
    for mut service in drafts.iter().map(|draft| draft.service.clone()) {
        files::judge_host_paths(&mut service, &model.inputs.folder);
        refusals.extend(service.problems());
    }
    Problem::check(problems)?;
    let (volumes, networks) = (volumes?, networks?);
    let inactive = model.inactive.iter().map(|entry| inactive(entry, &mut reader, &volumes)).collect();
    let mut wanted = Wanted { name: name.clone(), inactive, together: true, ..Wanted::default() };
    let mut members = drafts.into_iter().map(|draft| service(draft, &name)).collect::<Result<Vec<_>, _>>()?;
    wanted.networks = networks::connect(&mut members, &networks, &name, &mut reader.notes)?;
    let mut services: Vec<ComposeService> = members.into_iter().map(|(service, _)| service).collect();
    wanted.volumes = volumes::attach(&mut services, volumes)?;
    for entry in &model.inactive {
        if let Some(known) = wanted.inactive.get_mut(&entry.key) {
            known.volumes.extend(volumes_from::of_inactive(entry, &services));
        }
    }
    sockets::refuse(&mut services);
    dependencies::leave_out_inactive(&mut services, model)?;
    let services = jobs::take(services, &mut wanted.jobs)?;
    wanted.services = dependencies::sorted(services, model)?;
    wanted.declared.clone_from(&wanted.services);
    wanted.warnings = reader.notes.lines();
    wanted.notes = reader.notes;
    wanted.compose_name = Some(model.name.clone());
    Ok(wanted)
}

/// Names the VMs of a service.
fn service(draft: Draft, app: &str) -> Result<(ComposeService, Membership), Problem> {
    let mut service = draft.service;
    let replicas = draft.replicas.unwrap_or(1);
    service.vms = match &draft.own_name {
        Some(name) if replicas == 1 => vec![plain(name)],
        _ => {
            let series = series(app, &service.name);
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
    Ok((service, Membership { own_name: draft.own_name, ..draft.membership }))
}

/// What the cluster needs to know about a service whose profile is off. Such a service is not judged.
fn inactive(
    entry: &Entry,
    reader: &mut Reader<'_>,
    declared: &BTreeMap<String, volumes::Volume>,
) -> (String, InactiveService) {
    let mut node = entry.node.clone();
    node.retain(|field| ["image", "build", "volumes", "stop_grace_period"].contains(&field.key.as_str()));
    let notes = std::mem::take(&mut reader.notes);
    let draft = reader.service(&entry.key, entry.line, &node);
    reader.notes = notes;
    // If its volumes cannot be read, its disks may have any data.
    let unknown = InactiveService { data_on_disk: Some(DiskData::Folder), ..InactiveService::default() };
    let (name, mut known) =
        draft.map_or_else(|_| (entry.key.clone(), unknown), |draft| draft.service.as_inactive());
    known.volumes = known.volumes.iter().filter_map(|key| declared.get(key)?.name()).collect();
    (name, known)
}

#[cfg(test)]
#[path = "compose_test.rs"]
mod tests;
