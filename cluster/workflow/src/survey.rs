//! Asks the cluster what exists of an application.

use std::collections::{BTreeSet, HashMap};

use blixard_api::Client;
use blixard_api::application::{APP_LABEL, Application};
use blixard_api::application_spec::ApplicationSpec;
use blixard_api::client::{self, ClientError};
use blixard_api::job::JobView;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::Order;
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use blixard_api::{ProjectStr, endpoint};

use crate::error::{Error, Kind, unless};
use crate::plan::compare::{Plan, unmounted};
use crate::plan::present::{Images, Present};
use crate::plan::steps::Facts;
use crate::upgrade::{NodeLoss, may_meet_old_leader};
use crate::{owner, revision};

/// What exists. Each kind takes one request.
///
/// # Errors
/// The node does not answer or refuses, or VMs of others have names from the file.
pub async fn present(client: &Client, project: &ProjectStr, order: &Order) -> Result<Present, Error> {
    let (wanted, is_removal) = (&order.application, order.goal == Goal::Remove);
    // First, because a rollout that has ended by now has made all its changes.
    let application = application(client, project, &wanted.name).await?;
    let (vms, images, jobs) = futures::try_join!(
        vms(client, project, &wanted.name),
        images(client, project),
        jobs(client, project, order)
    )?;
    let mut present = Present { application, vms, images, jobs, ..Present::default() };
    if let Some(known) = present.application.as_ref().filter(|_| order.goal == Goal::Rollback) {
        present.released_jobs = revision::released_jobs(known, &present.jobs);
    }
    let listed = client
        .call(endpoint::ListServices.at([project]).labelled(&[format!("{APP_LABEL}={}", wanted.name)]))
        .await;
    present.balancers = unless(403, listed)?.map(|page| page.items).unwrap_or_default();
    let needs_volumes = if is_removal {
        order.options.volumes && !wanted.volumes.is_empty()
    } else {
        let mut mounts = wanted.services.iter().chain(&wanted.jobs).flat_map(|it| &it.attachments.mounts);
        unmounted(wanted).next().is_some()
            || wanted.volumes.iter().any(|volume| volume.size_mib.is_some() || volume.storage.is_some())
            || mounts.any(|mount| mount.storage.is_some())
    };
    if needs_volumes {
        let page = client.call(endpoint::ListVolumes.at([project])).await?;
        present.volumes = page.items.into_iter().map(|volume| (volume.name.clone(), volume)).collect();
    } else if wanted.together {
        // Its VMs may have anonymous volumes.
        present.volumes =
            volumes(client, project).await?.into_iter().map(|it| (it.name.clone(), it)).collect();
    }
    if is_removal {
        return Ok(present);
    }
    if !wanted.networks.is_empty() {
        let networks = client.call(endpoint::ListNetworks.at([project])).await?.items;
        present.networks = networks.into_iter().map(|network| (network.name.clone(), network)).collect();
    }
    if wanted.quota.is_some() {
        present.quota = client.call(endpoint::GetQuota.at([project])).await?.quota;
    }
    let others = owner::taken_over(client, project, order, &present.vms).await?;
    present.vms.extend(others);
    Ok(present)
}

/// What else the steps of a plan depend on.
///
/// # Errors
/// The node does not answer, or an external volume or network is missing.
pub async fn facts(
    client: &Client,
    project: &ProjectStr,
    order: &Order,
    plan: &Plan<'_>,
) -> Result<Facts, Error> {
    check_external(client, project, &order.application, plan).await?;
    let mut facts = Facts {
        project: project.to_owned(),
        now_ms: client::now_ms(),
        seed: client::random()?,
        ..Facts::default()
    };
    if !plan.leaving().is_empty() {
        facts.node_loss = NodeLoss::ask(client).await?;
    }
    if plan.services.len() > 1 {
        facts.one_service_at_a_time = may_meet_old_leader(client).await?;
    }
    let new = plan.new_vms();
    if !new.is_empty() {
        // The caller may lack the right to list them, and the plan does not depend on them.
        let mut all = client.list_volumes(project, None).await.map(|list| list.items).unwrap_or_default();
        if all.iter().any(|disk| disk.project == project)
            && let Ok(view) = client.call(endpoint::GetQuota.at([project])).await
        {
            let limit = plan.quota.unwrap_or(view.quota).disk_mib;
            facts.kept_disks_count = limit.is_some() && view.kept_mib.is_some();
        }
        all.retain(|disk| !disk.named && disk.project == project);
        all.sort_by_key(|disk| disk.kept_at_ms);
        let mut newest: HashMap<_, _> = all.into_iter().map(|disk| (disk.vm_name.clone(), disk)).collect();
        facts.earlier_disks = new.into_iter().filter_map(|name| newest.remove(name)).collect();
    }
    Ok(facts)
}

/// Checks that the volumes and networks exist that a compose file uses and does not own. The cluster would
/// create an empty volume, and would refuse a network only after other VMs have changed.
async fn check_external(
    client: &Client,
    project: &ProjectStr,
    wanted: &ApplicationSpec,
    plan: &Plan<'_>,
) -> Result<(), Error> {
    if !wanted.together {
        return Ok(());
    }
    let (mut volumes, mut networks) = (BTreeSet::new(), BTreeSet::new());
    let services = plan.services.iter().map(|(service, _)| service);
    for service in services.chain(plan.jobs.put.iter().map(|(job, _)| job)) {
        volumes.extend(service.attachments.mounts.iter().map(|mount| mount.volume.as_str()));
        networks.extend(service.attachments.nics(&service.spec).into_iter().map(|nic| nic.network));
    }
    volumes.retain(|name| wanted.volumes.iter().all(|own| own.name != *name));
    networks.retain(|name| wanted.networks.iter().all(|own| own.name != *name));
    for name in volumes {
        exists("volume", name, client.call(endpoint::GetVolume.at((project, name))).await)?;
    }
    for name in networks {
        let meant = blixard_api::docker_names::network(&name);
        // The cluster creates this network when it is needed.
        if meant.as_ref().unwrap_or(&name) == blixard_api::nic::DEFAULT_NETWORK {
            continue;
        }
        let found = match (client.call(endpoint::GetNetwork.at((project, &name))).await, meant) {
            (Err(error), Some(meant)) if error.status() == Some(404) => {
                client.call(endpoint::GetNetwork.at((project, &meant))).await
            }
            (found, _) => found,
        };
        exists("network", &name, found)?;
    }
    Ok(())
}

fn exists<T>(kind: &str, name: &str, answer: Result<T, ClientError>) -> Result<(), Error> {
    // A user may be allowed to use it, and not to read it.
    unless(404, unless(403, answer))?.map(drop).ok_or_else(|| Error::State {
        message: format!("nothing was changed: the external {kind} {name:?} does not exist"),
        suggestion: format!("check its name with blixard {kind} ls, or blixard {kind} create {name}"),
        kind: Kind::NotFound,
    })
}

/// The VMs of an application.
///
/// # Errors
/// The node does not answer, or refuses.
pub async fn vms(client: &Client, project: &ProjectStr, name: &str) -> Result<Vec<VmView>, ClientError> {
    Ok(client.call(endpoint::ListVms.at([project]).labelled(&[format!("{APP_LABEL}={name}")])).await?.items)
}

/// The volumes of a project, if the caller may list them.
pub(crate) async fn volumes(client: &Client, project: &ProjectStr) -> Result<Vec<NamedVolume>, ClientError> {
    Ok(unless(403, client.call(endpoint::ListVolumes.at([project])).await)?
        .map(|page| page.items)
        .unwrap_or_default())
}

/// The images that a project can use, if the caller may list them.
///
/// # Errors
/// The node does not answer.
pub async fn images(client: &Client, project: &ProjectStr) -> Result<Images, ClientError> {
    Ok(Images(unless(403, client.list_images(project).await)?.map(|page| page.items).unwrap_or_default()))
}

/// What the cluster keeps of an application, if it shows that to the caller.
///
/// # Errors
/// The node does not answer.
pub async fn application(
    client: &Client,
    project: &ProjectStr,
    name: &str,
) -> Result<Option<Application>, ClientError> {
    unless(403, client.call(endpoint::GetApplication.at((project, name))).await)
}

pub(crate) async fn jobs(
    client: &Client,
    project: &ProjectStr,
    order: &Order,
) -> Result<Vec<JobView>, ClientError> {
    if order.goal == Goal::Scale {
        return Ok(vec![]);
    }
    Ok(client.call(endpoint::ListJobs.at([project])).await?.items)
}
