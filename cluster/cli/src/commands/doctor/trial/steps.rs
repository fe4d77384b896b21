//! The steps of a trial. A failure ends the trial only if later steps need the result.

use std::net::IpAddr;
use std::path::Path;

use blixard_api::attachments::Mount;
use blixard_api::endpoint;
use blixard_api::placement::{Condition, Constraint, Placement, Toleration};
use blixard_api::vm::{ForkVm, VmView};
use blixard_api::volume::CreateVolume;
use blixard_doctor::{BAD, WARNING};
use blixard_vmm_api::names::{NAMES_ADDRESS, NAMES_DOMAIN};

use super::guest::{DISK_MIB, new_id};
use super::state::{Trial, failure};
use super::{name, removal, warm};
use crate::error::CliError;
use crate::remote::context::{self, Context};

/// Where the guest mounts the volume.
const MOUNT_PATH: &str = "/volume";

/// The steps before the first VM. Returns what keeps VMs on the node.
pub async fn prepare(trial: &Trial<'_>, node: &str, folder: Option<&Path>) -> Result<Placement, CliError> {
    let client = &trial.context.client;
    let taints = client.call(endpoint::GetNodePolicy.at([node])).await?.taints;
    let placement = Placement {
        constraints: vec![Constraint { key: "node".into(), is: Condition::Equal(node.into()) }],
        tolerations: taints.into_iter().map(|taint| Toleration { key: taint.key, value: None }).collect(),
        ..Placement::default()
    };

    trial.begin("leftovers");
    match removal::remove(trial.context, &name::has_ended).await {
        Ok(0) => {}
        Ok(count) => trial.pass(&format!("objects of earlier trials that were removed: {count}")),
        Err(error) => trial.fail(WARNING, &error),
    }

    trial.begin("image");
    trial.create(client.import_image(blixard_api::image::COMMON, &trial.name, trial.image(folder)?)).await?;
    trial.pass("the node has imported an image");
    Ok(placement)
}

/// Runs the steps on a node. `folder` has the programs of Blixard, if the user named one.
pub async fn all(trial: &Trial<'_>, node: &str, folder: Option<&Path>) -> Result<(), CliError> {
    let placement = prepare(trial, node, folder).await?;

    trial.begin("cold start");
    let first = boot(trial, node, &placement).await?;

    trial.begin("volume");
    volume(trial, &first).await.unwrap_or_else(|error| trial.fail(BAD, &error));

    // The second VM has no volume, because such a VM cannot be forked.
    trial.begin("warm start");
    let second = warm::start(trial, &trial.vm("warm", &placement)?).await?;

    trial.begin("network");
    let workload = trial.call(&first, &second, IpAddr::is_ipv4).await?;
    trial.pass("one VM reaches another over IPv4");

    trial.begin("IPv6");
    match trial.call(&first, &second, IpAddr::is_ipv6).await {
        Ok(_) => trial.pass("one VM reaches another over IPv6"),
        Err(error) => trial.fail(WARNING, &error),
    }

    trial.begin("names");
    names(trial, &first, &second).await.unwrap_or_else(|error| trial.fail(BAD, &error));

    trial.begin("fork");
    fork(trial, &second, &workload).await
}

async fn boot(trial: &Trial<'_>, node: &str, placement: &Placement) -> Result<VmView, CliError> {
    let Context { client, project, .. } = trial.context;
    let mut request = trial.vm("cold", placement)?;
    let volume = CreateVolume {
        size_mib: Some(DISK_MIB),
        storage: trial.storage.clone(),
        labels: request.spec.labels.clone(),
        ..CreateVolume::new(context::new_id()?, &trial.name)
    };
    let volume = trial.create(client.call(endpoint::CreateVolume.at([project]).json(&volume))).await?.name;
    let mount =
        Mount { volume, path: MOUNT_PATH.into(), read_only: false, size_mib: None, ..Mount::default() };
    request.attachments.mounts.push(mount);
    request.spec.cold = true;
    let vm = trial.start(&request).await?;
    let release = trial.ask(&vm, &["read", "/proc/sys/kernel/osrelease"]).await?;
    trial.pass(&format!("Linux {release} boots on node {node}, and runs a command"));
    Ok(vm)
}

async fn volume(trial: &Trial<'_>, vm: &VmView) -> Result<(), CliError> {
    let read = trial.ask(vm, &["store", MOUNT_PATH, &trial.name]).await?;
    if read != trial.name {
        return Err(failure(format!("the guest wrote {:?} and read {read:?}", trial.name)));
    }
    trial.pass("the guest writes a file, flushes it and reads it back");
    Ok(())
}

async fn names(trial: &Trial<'_>, from: &VmView, of: &VmView) -> Result<(), CliError> {
    if !trial.ask(from, &["read", "/etc/resolv.conf"]).await?.contains(&NAMES_ADDRESS.to_string()) {
        let found = "not tried: blixard-names does not run on this host, so VMs find no others by name";
        trial.note(WARNING, found, Some("systemctl enable --now blixard-names"));
        return Ok(());
    }
    // The last dot keeps the resolver from trying the host's search domains.
    let name = format!("{}.{NAMES_DOMAIN}.", of.name);
    let found = trial.ask(from, &["resolve", &name]).await?;
    let is_right = |line: &str| line.parse().is_ok_and(|address| of.addresses.contains(&address));
    if found.is_empty() || !found.lines().all(is_right) {
        return Err(failure(format!("{name} resolves to {found:?} instead of {:?}", of.addresses)));
    }
    trial.pass("one VM resolves the name of another");
    Ok(())
}

async fn fork(trial: &Trial<'_>, parent: &VmView, workload: &str) -> Result<(), CliError> {
    let Context { client, project, .. } = trial.context;
    let name = Some(format!("{}-fork", trial.name));
    let request = ForkVm { stay: true, ..ForkVm::new(new_id()?, name) };
    let fork = trial.create(client.call(endpoint::ForkVm.at((project, &parent.name)).json(&request))).await?;
    let fork = trial.running(&fork).await?;
    if trial.call(parent, &fork, IpAddr::is_ipv4).await? != workload {
        return Err(failure("the fork does not have the memory of its parent".into()));
    }
    trial.pass("the fork continues its parent's workload with its own name and address");
    Ok(())
}
