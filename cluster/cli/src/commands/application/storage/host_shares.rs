//! Refuses to turn a shared folder into a copy. This may be another computer, whose folder has other files.
//!
//! `down` removes the VMs and the revisions, so the marker `APPLICATION.shares` records the shared folders.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::application::SHARES_LABEL;
use blixard_api::application_spec::ONE_OFF;
use blixard_api::endpoint;
use blixard_api::volume::CreateVolume;
use blixard_manifest::wanted::{ComposeService, Wanted};

use super::site::{MARKER_MIB, Obstacle, Site, shares_marker};
use crate::error::CliError;
use crate::remote::context::{Context, new_id};

/// Names a path of a service. A VM of `compose run` counts as its service.
pub fn key(service: &ComposeService, path: &str) -> String {
    format!("{}:{path}", service.spec.labels.get(ONE_OFF).unwrap_or(&service.name))
}

/// The name and the node of the share for each [`key`].
pub fn recorded(application: &str, site: &Site) -> BTreeMap<String, (String, Option<String>)> {
    let label = site.volumes.get(&shares_marker(application)).and_then(|it| it.labels.get(SHARES_LABEL));
    label.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Adds the writable shares of these services to the marker.
pub async fn record(context: &Context, arranged: &Wanted, site: &Site) -> Result<(), CliError> {
    let known = recorded(&arranged.name, site);
    let mut all = known.clone();
    for service in &arranged.services {
        let shares = service.attachments.shares.iter().filter(|share| !share.read_only);
        all.extend(shares.map(|it| (key(service, &it.path), (it.share.clone(), it.node.clone()))));
    }
    if all == known || !arranged.together {
        return Ok(());
    }
    let (client, project, name) = (&context.client, &context.project, shares_marker(&arranged.name));
    let labels = [(SHARES_LABEL.to_owned(), serde_json::to_string(&all).unwrap_or_default())].into();
    let replace = !known.is_empty() && !site.is_used(&name);
    // On a storage, each replacement would leave a snapshot.
    let storage = Some(blixard_api::storage::LOCAL.to_owned());
    let request = CreateVolume {
        size_mib: Some(MARKER_MIB),
        storage,
        labels,
        replace,
        ..CreateVolume::new(new_id()?, &name)
    };
    client.call(endpoint::CreateVolume.at([project]).json(&request)).await.inspect_err(|_| {
        context
            .note(&format!("The volume {name} must record the shared folders before a service gets them."));
    })?;
    Ok(())
}

/// `read` is the application before it was `arranged`.
pub fn check(read: &Wanted, arranged: &Wanted, site: &Site) -> Result<(), Obstacle> {
    let used: BTreeSet<&String> =
        arranged.services.iter().flat_map(|it| &it.attachments.mounts).map(|mount| &mount.volume).collect();
    let known = recorded(&read.name, site);
    for (at, (read, service)) in read.all_services().zip(arranged.all_services()).enumerate() {
        for (path, _) in read.details.iter().filter(|(_, details)| !details.is_copy) {
            // Once a volume exists, it also replaces the share of a service that does not take part.
            let mut mounts = service.attachments.mounts.iter();
            if at >= arranged.services.len()
                && !mounts.any(|it| it.path == *path && used.contains(&it.volume))
            {
                continue;
            }
            let mut of_vms = site.vms_of(service).into_iter().flat_map(|vm| &vm.attachments.shares);
            let old = of_vms.find(|it| it.path == *path && !it.read_only).map(|it| (&it.share, &it.node));
            let marked = known.get(&key(service, path)).map(|(share, node)| (share, node));
            let Some((share, node)) = old.or(marked) else { continue };
            let instead = match service.attachments.shares.iter().find(|it| it.path == *path) {
                None => "a copy",
                Some(new) if new.share != *share && new.node != *node => "the folder of another host",
                Some(_) => continue,
            };
            let down = old.map(|_| format!("blixard compose down {}", service.name));
            let forget = marked.map(|_| format!("blixard volume rm {}", shares_marker(&arranged.name)));
            return Err(Obstacle {
                cause: format!(
                    "{} has {path} from the share {share}, and would now get {instead}",
                    service.name
                ),
                step: format!(
                    "work on the host of the share (blixard share ls); for {instead}, first run: {}",
                    Vec::from_iter(down.into_iter().chain(forget)).join("; ")
                ),
            });
        }
    }
    Ok(())
}
