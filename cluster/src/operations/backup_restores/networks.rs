//! The networks that a restore creates. They get their former subnets if that is possible.

use std::collections::BTreeMap;

use blixard_api::DEFAULT_PROJECT;
use blixard_api::network::split_name;
use blixard_netd_api::Subnet;
use blixard_policy::Action;

use super::draft::{Draft, Rehearsal};
use crate::operations::Failure;
use crate::operations::networks::no_subnet;
use crate::state::network::{overlap, show};
use crate::state::{Command, DEFAULT_NETWORK, NetworkCommand, NetworkRecord};
use crate::subnet;

/// Length of the prefix of the largest subnet that every caller can get.
const PREFIX_MIN: u8 = 20;

fn create(network: &NetworkRecord, v4: Subnet, v6: Subnet) -> Command {
    let is_former = v4 == network.v4;
    Command::Network(NetworkCommand::Create {
        name: network.name.clone(),
        v4,
        v6,
        ipv4_names_only: network.ipv4_names_only,
        internal: !network.nat,
        ip_range: network.ip_range.filter(|_| is_former),
        grows: network.grows || !is_former,
        labels: network.labels.clone(),
        annotations: network.annotations.clone(),
    })
}

impl Draft<'_> {
    /// Adds the commands that create these networks.
    pub(super) async fn create_networks(
        &self,
        missing: Vec<&NetworkRecord>,
        rehearsal: &mut Rehearsal<'_>,
        notes: &mut Vec<String>,
    ) -> Result<(), Failure> {
        if missing.is_empty() {
            return Ok(());
        }
        let (api, caller) = (&self.cx.api, &self.cx.caller);
        if missing.iter().any(|network| network.own_name() != DEFAULT_NETWORK) {
            caller.need(Action::NetworkCreate)?;
        }
        let mut used = api.subnets_of_hosts().await;
        let may_choose = caller.need(Action::NetworkChooseAddresses).is_ok();
        let mut moved = Vec::new();
        for network in &missing {
            let is_free = !used.iter().any(|it| it.prefix >= network.v4.prefix && overlap(*it, network.v4));
            if !(may_choose && is_free && rehearsal.add(create(network, network.v4, network.v6)).is_ok()) {
                moved.push(network);
                continue;
            }
            for subnet in network.more_v4.iter().filter(|more| !used.iter().any(|it| overlap(*it, **more))) {
                let (name, subnet) = (network.name.clone(), *subnet);
                // Its VMs get other addresses if this is refused.
                rehearsal
                    .add(Command::Network(NetworkCommand::AddSubnet { name, subnet, if_full: false }))
                    .ok();
            }
            used.extend(network.subnets_v4());
        }
        for network in moved {
            let prefix = if may_choose { network.v4.prefix } else { network.v4.prefix.max(PREFIX_MIN) };
            let v4 = api.free_subnet(&used, prefix).ok_or_else(|| no_subnet(prefix))?;
            rehearsal.add(create(network, v4, subnet::random_v6()))?;
            used.push(v4);
            if show(v4) != show(network.v4) {
                let (name, new, former) = (network.own_name(), show(v4), show(network.v4));
                notes.push(format!(
                    "the network {name} has the subnet {new}, because {former} is not available"
                ));
            }
        }
        missing.into_iter().for_each(|network| self.allow_others(network, rehearsal, notes));
        Ok(())
    }

    fn allow_others(&self, network: &NetworkRecord, rehearsal: &mut Rehearsal<'_>, notes: &mut Vec<String>) {
        let (caller, own_name) = (&self.cx.caller, network.own_name());
        let whole = network.allowed.iter().map(|from| (from, None));
        for (from, ports) in
            whole.chain(network.allowed_ports.iter().map(|(from, ports)| (from, Some(ports))))
        {
            let (name, other) = (network.name.clone(), from.clone());
            let command = match ports.cloned() {
                Some(ports) => NetworkCommand::AllowPorts { name, from: other, ports, allowed: true },
                None => NetworkCommand::Allow { name, from: other, allowed: true },
            };
            let may = caller.sees(split_name(DEFAULT_PROJECT, from).0)
                && caller.need_for(Action::NetworkAllow, own_name, &BTreeMap::new()).is_ok();
            if !may || rehearsal.add(Command::Network(command)).is_err() {
                notes.push(format!("the network {own_name} no longer admits the VMs of the network {from}"));
            }
        }
    }
}
