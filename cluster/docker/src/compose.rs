//! The labels and names that Docker Compose would have given the VMs of an application. The rules of reverse
//! proxies use them.

use blixard_api::application::{APP_LABEL, COMPOSE_LABEL};
use blixard_api::application_spec::{ONE_OFF, SERVICE};
use blixard_api::nic::DEFAULT_NETWORK;
use blixard_api::vm::VmView;
use blixard_manifest::names::docker_project;

use crate::filters::Labels;

/// Docker's name for the default network.
pub const BRIDGE: &str = "bridge";

fn project(labels: &Labels) -> Option<String> {
    let application = labels.get(APP_LABEL)?;
    Some(docker_project(labels.get(COMPOSE_LABEL).unwrap_or(application)))
}

/// There is no `config-hash`, so Docker Compose does not take these VMs for its own.
pub fn labels(vm: &VmView) -> Labels {
    let mut labels = vm.spec.labels.clone();
    let Some(project) = project(&labels) else { return labels };
    let one_off = labels.get(ONE_OFF);
    let number = vm.name.rsplit_once('-').map(|(_, it)| it).filter(|it| it.parse::<u32>().is_ok());
    let derived = [
        ("project", project),
        ("service", one_off.or(labels.get(SERVICE)).cloned().unwrap_or_default()),
        ("oneoff", if one_off.is_some() { "True" } else { "False" }.to_owned()),
        ("container-number", number.unwrap_or("1").to_owned()),
    ];
    for (key, value) in derived {
        labels.entry(format!("com.docker.compose.{key}")).or_insert(value);
    }
    labels
}

/// Docker's name for a network of a VM with these labels.
pub fn network_name(network: &str, labels: &Labels) -> String {
    let composed = || {
        let key = match network.strip_prefix(labels.get(APP_LABEL)?.as_str())? {
            "" => "default",
            rest => rest.strip_prefix('-')?,
        };
        Some(format!("{}_{key}", project(labels)?))
    };
    if network == DEFAULT_NETWORK {
        BRIDGE.to_owned()
    } else {
        composed().unwrap_or_else(|| network.to_owned())
    }
}
