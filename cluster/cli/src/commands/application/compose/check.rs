//! Finds what the cluster would refuse, before anything is created.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use blixard_api::attachments::Attachments;
use blixard_api::docker_names;
use blixard_api::endpoint;
use blixard_api::vm::VmView;
use blixard_manifest::wanted::Wanted;
use blixard_workflow::error::unless;
use blixard_workflow::exit::runs;
use blixard_workflow::plan::balancers::split_ports;

use crate::error::{CliError, code};
use crate::remote::context::Context;

/// Checks the names of the VMs, and that no two of them need the same port or address.
pub fn conflicts(wanted: &Wanted) -> Result<(), CliError> {
    let mut ports = BTreeMap::<_, Vec<(Option<IpAddr>, &String)>>::new();
    let mut addresses = HashMap::new();
    // The VMs of other files may be on different hosts.
    let services = wanted.services.iter().filter(|_| wanted.together);
    for (service, vm) in services.flat_map(|service| service.vms.iter().map(move |vm| (service, vm))) {
        docker_names::check(vm).map_err(|form| CliError::Usage {
            message: format!("{vm:?} cannot be the name of a VM: {form}"),
            suggestion: format!("give the service {} another `container_name`", service.name),
        })?;
        let both = |other: &String, what: String, suggestion: &str| CliError::Vm {
            message: format!("{other} and {vm} would both have the {what}"),
            suggestion: suggestion.into(),
            code: code::CONFLICT,
        };
        // The first replica stands for the service in front of them all.
        let (common, own) = split_ports(service);
        let common = common.iter().filter(|_| service.vms.first() == Some(vm));
        for port in common.chain(&own).filter(|port| port.host != 0 && port.choice == 0) {
            for number in port.host..=port.last_host() {
                let users = ports.entry((port.protocol, number)).or_default();
                let overlaps =
                    |at: Option<IpAddr>| at.is_none() || port.address.is_none() || at == port.address;
                if let Some((_, other)) = users.iter().find(|(at, other)| *other != vm && overlaps(*at)) {
                    let what = format!("port {number}/{} of the host", port.protocol);
                    return Err(both(
                        other,
                        what,
                        "change `ports`; with `mode: host`, replicas need a range such as 8080-8089",
                    ));
                }
                users.push((port.address, vm));
            }
        }
        if let Some(address) = service.attachments.address
            && let Some(other) = addresses.insert((&service.spec.network, address), vm)
        {
            return Err(both(other, format!("address {address}"), "change `ipv4_address`, or leave it out"));
        }
    }
    Ok(())
}

/// A volume that a VM with these attachments cannot get now, and the name of the VM that has it.
pub async fn held_volume(
    context: &Context,
    attachments: &Attachments,
    vms: &[VmView],
) -> Result<Option<(String, String)>, CliError> {
    for mount in &attachments.mounts {
        let holds = |vm: &&VmView| {
            let mut others = vm.attachments.mounts.iter();
            runs(vm) && others.any(|it| it.volume == mount.volume && !(it.read_only && mount.read_only))
        };
        let Some(holder) = vms.iter().find(holds) else { continue };
        let volume = unless(
            403,
            context.client.call(endpoint::GetVolume.at((&context.project, &mount.volume))).await,
        )?;
        if volume.is_some_and(|volume| !volume.shared) {
            return Ok(Some((mount.volume.clone(), holder.name.clone())));
        }
    }
    Ok(None)
}
