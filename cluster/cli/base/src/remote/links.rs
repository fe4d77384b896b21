//! The variables that Docker sets for `--link` in its default network. Older images find their peers by them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use blixard_api::attachments::{Port, Protocol};
use blixard_api::endpoint;
use blixard_api::image::ImageConfig;
use blixard_api::nic::DEFAULT_NETWORK;
use blixard_api::vm::{CreateVm, VmView};
use blixard_manifest::syntax::network::split_link;

use crate::error::CliError;
use crate::remote::context::Context;
use crate::remote::images;

/// Adds the variables of these links. Those of the user win.
///
/// # Errors
/// A target does not exist, or is in another network.
pub async fn add_variables(
    context: &Context,
    links: &[String],
    request: &mut CreateVm,
) -> Result<(), CliError> {
    if !matches!(request.spec.network.as_deref(), None | Some(DEFAULT_NETWORK | "bridge")) {
        return Ok(());
    }
    for (alias, target) in links.iter().map(|link| split_link(link)) {
        let vm = context.client.call(endpoint::GetVm.at((&context.project, &target))).await?;
        let nic = vm.nics.iter().find(|nic| nic.network == DEFAULT_NETWORK);
        let address = nic.and_then(|nic| nic.addresses.first());
        let address = *address.ok_or_else(|| CliError::Usage {
            message: format!("--link: the VM {} is not in the network {DEFAULT_NETWORK}", vm.name),
            suggestion: "name its network with --network".into(),
        })?;
        let image =
            images::of_vm(&context.client, &context.project, &vm.spec.image, &vm.image_digest).await?;
        // A newer version may have replaced the image.
        let image = image.map(|image| image.config).unwrap_or_default();
        let own = request.name.clone().unwrap_or_else(|| request.id.to_string());
        let prefix = alias.to_ascii_uppercase().replace('-', "_");
        let all = variables(&vm, address, image).into_iter();
        for (name, value) in all.chain([("NAME".to_owned(), format!("/{own}/{alias}"))]) {
            request.spec.env.entry(format!("{prefix}_{name}")).or_insert(value);
        }
        // The target may be an id, which the name server does not know.
        if alias != vm.name {
            request.attachments.links.insert(alias, vm.name);
        }
    }
    Ok(())
}

/// The variables that describe a VM, without the prefix of the link.
fn variables(vm: &VmView, address: IpAddr, image: ImageConfig) -> BTreeMap<String, String> {
    let exposed = image.exposed_ports.iter().filter_map(|text| text.parse::<Port>().ok());
    let ports: BTreeSet<(Protocol, u16)> =
        exposed.chain(vm.attachments.ports.clone()).map(|port| (port.protocol, port.vm)).collect();
    let mut all = BTreeMap::new();
    for (protocol, port) in ports {
        let url = format!("{protocol}://{address}:{port}");
        all.entry("PORT".to_owned()).or_insert_with(|| url.clone());
        let name = format!("PORT_{port}_{protocol}").to_ascii_uppercase();
        all.insert(format!("{name}_ADDR"), address.to_string());
        all.insert(format!("{name}_PORT"), port.to_string());
        all.insert(format!("{name}_PROTO"), protocol.to_string());
        all.insert(name, url);
    }
    let env = image.env.into_iter().filter(|(name, _)| !vm.spec.process.unset_env.contains(name));
    let env = env.chain(vm.spec.env.clone());
    let env = env.filter(|(name, _)| !["HOME", "PATH"].contains(&name.as_str()));
    all.extend(env.map(|(name, value)| (format!("ENV_{name}"), value)));
    all
}
