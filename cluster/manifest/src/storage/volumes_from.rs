//! Gives a service the volumes and folders of those in its `volumes_from`. Their anonymous volumes depend on
//! images, so they are added when the cluster is known.

use std::collections::{HashMap, HashSet};

use blixard_api::application_spec::CopiedFiles;
use blixard_api::attachments::{DockerSocket, Mount};
use blixard_api::mounts::ANONYMOUS_SUFFIX;

use crate::fields::texts;
use crate::tree::{Entry, Problem, problem};
use crate::wanted::ComposeService;

/// Afterwards `volumes_from` also lists the indirect sources, and the one that takes precedence first.
pub(super) fn inherit(services: &mut [ComposeService]) -> Result<(), Problem> {
    let named: HashSet<&String> =
        services.iter().flat_map(|it| &it.volumes_from).map(|(name, _)| name).collect();
    let sources = services.iter().filter(|service| named.contains(&service.name));
    let sources: HashMap<String, ComposeService> = sources.map(|it| (it.name.clone(), it.clone())).collect();
    for service in services {
        let (mut waiting, mut seen) = (std::mem::take(&mut service.volumes_from), HashSet::new());
        while let Some((name, read_only)) = waiting.pop() {
            let missing = || problem(service.line, format!("volumes_from: there is no service {name:?}"));
            let source = sources.get(&name).ok_or_else(missing)?;
            if seen.insert(name.clone()) {
                waiting.extend(
                    source.volumes_from.iter().map(|(name, only)| (name.clone(), read_only || *only)),
                );
                add(service, source, read_only);
                service.volumes_from.push((name, read_only));
            }
        }
    }
    Ok(())
}

/// The names of the volumes that a service whose profile is off would get from these.
pub(crate) fn of_inactive(entry: &Entry, services: &[ComposeService]) -> Vec<String> {
    let listed = entry.node.get("volumes_from").and_then(|node| texts(node, "volumes_from").ok());
    let is_listed = |name: &str| listed.iter().flatten().any(|it| it.split(':').next() == Some(name));
    let mut names = vec![];
    for source in services.iter().filter(|source| is_listed(&source.name)) {
        names.extend(source.attachments.mounts.iter().map(|mount| mount.volume.clone()));
        names.extend(source.vms.first().map(|vm| format!("{vm}{ANONYMOUS_SUFFIX}")));
    }
    names
}

fn add(service: &mut ComposeService, source: &ComposeService, read_only: bool) {
    for mount in &source.attachments.mounts {
        if !service.mounts_at(&mount.path) {
            service
                .attachments
                .mounts
                .push(Mount { read_only: read_only || mount.read_only, ..mount.clone() });
        }
    }
    for socket in &source.attachments.docker_sockets {
        if !service.mounts_at(&socket.path) {
            let socket = DockerSocket { read_only: read_only || socket.read_only, ..socket.clone() };
            service.attachments.docker_sockets.push(socket);
        }
    }
    for (files, details) in source.each_file() {
        if !service.mounts_at(&files.to) && details.content.is_none() {
            let files = CopiedFiles { read_only: read_only || files.read_only, ..files.clone() };
            service.add_files(files, details.clone());
        }
    }
}
