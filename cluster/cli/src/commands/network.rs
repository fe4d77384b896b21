//! `network`: networks of a project, and who may reach them.

use std::net::{IpAddr, Ipv4Addr};

use blixard_api::network::{
    Cidr, CreateNetwork, NetworkAccess, NetworkView, NewSubnet, UpdateNetwork, split_name,
};
use blixard_api::nic::Nic;
use blixard_api::outbound::Ports;
use blixard_api::{ProjectStr, docker_names, endpoint, update};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::error::{CliError, code};
use crate::output::Table;
use crate::output::results::{change_each, created, inspect_each, list};
use crate::remote::context::Context;

/// `network …`
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Create a network in the project
    Create {
        /// IPv4 subnet, such as 10.20.0.0/16, or only its size, such as /16 [default: a free /20]
        ///
        /// A /20 has 4093 addresses for VMs.
        #[arg(long, value_name = "SUBNET")]
        subnet: Option<String>,
        /// Address of the host in the subnet [default: the first one]
        #[arg(long, value_name = "ADDRESS", requires = "subnet")]
        gateway: Option<Ipv4Addr>,
        /// Part of the subnet for VMs without --ip, such as 10.20.8.0/24
        #[arg(long, value_name = "SUBNET", requires = "subnet")]
        ip_range: Option<String>,
        /// Do not let its VMs reach the outside or their host
        #[arg(long)]
        internal: bool,
        /// For scripts that were written for Docker
        #[arg(short, long, hide = true, value_parser = ["bridge"])]
        driver: Option<String>,
        /// Let the names of its VMs also resolve to their IPv6 addresses [default: false]
        ///
        /// The option alone means `true`.
        #[arg(long, alias = "ipv6", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        ipv6_names: Option<bool>,
        /// Name
        name: String,
    },
    /// Give a network a further IPv4 subnet; its VMs keep running
    AddSubnet {
        /// Network of the project
        network: String,
        /// Such as 10.21.0.0/16, or only its size, such as /16 [default: a free one that doubles the network]
        subnet: Option<String>,
    },
    /// Change networks
    Update {
        /// Let the names of their VMs also resolve to their IPv6 addresses
        ///
        /// The option alone means `true`.
        #[arg(long, value_name = "BOOL", required_unless_present = "internal")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        ipv6_names: Option<bool>,
        /// Do not let their VMs reach the outside or their host
        ///
        /// The option alone means `true`.
        #[arg(long, value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        internal: Option<bool>,
        /// Names
        #[arg(required = true, value_name = "NETWORK", value_parser = not_a_truth_value)]
        names: Vec<String>,
    },
    /// List the networks of the project
    #[command(visible_alias = "list")]
    Ls,
    /// Remove networks without VMs
    #[command(visible_alias = "remove")]
    Rm {
        /// Names
        #[arg(required = true, value_name = "NETWORK")]
        names: Vec<String>,
    },
    /// Show all details of networks as a JSON array
    Inspect {
        /// Names
        #[arg(required = true, value_name = "NETWORK")]
        names: Vec<String>,
    },
    /// Add a stopped VM to a network
    Connect {
        /// IPv4 address in the network [default: a free one]
        #[arg(long, value_name = "ADDRESS")]
        ip: Option<IpAddr>,
        /// Further name of the VM in the network; can be repeated
        #[arg(long, value_name = "NAME")]
        alias: Vec<String>,
        /// Network of the project
        network: String,
        /// Name, id or unambiguous prefix of an id
        vm: String,
    },
    /// Take a stopped VM out of a network
    Disconnect {
        /// Network of the project
        network: String,
        /// Name, id or unambiguous prefix of an id
        vm: String,
    },
    /// Let the VMs of one network reach those of another
    Allow(AccessOptions),
    /// Withdraw the permission that `allow` gave; it ends existing connections too
    Deny(AccessOptions),
}

/// Two networks.
#[derive(Debug, Args)]
pub struct AccessOptions {
    /// Network whose VMs open connections; PROJECT/NAME for one of another project
    pub from: String,
    /// Network whose VMs are reached
    pub to: String,
    /// Only these ports: 5432, 53/udp or 8000-8100; can be repeated [default: all traffic]
    ///
    /// `allow` adds them to the ports that are allowed already, and `deny` removes them.
    #[arg(long, value_name = "PORT", value_delimiter = ',')]
    pub port: Vec<Ports>,
}

/// `network`.
pub async fn network(context: &Context, command: NetworkCommand) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.borrowed());
    match command {
        NetworkCommand::Connect { ip, alias, network, vm } => {
            let nic = Nic { address: ip, aliases: alias, ..Nic::of(&network) };
            change_nic(context, &vm, &network, Some(nic)).await
        }
        NetworkCommand::Disconnect { network, vm } => change_nic(context, &vm, &network, None).await,
        NetworkCommand::Create { subnet, gateway, ip_range, internal, driver: _, ipv6_names, name } => {
            let subnet = subnet.map(|subnet| with_gateway(subnet, gateway)).transpose()?;
            let request =
                CreateNetwork { name, subnet, ipv6_names, internal, ip_range, ..Default::default() };
            let view = client.call(endpoint::CreateNetwork.at([project]).json(&request)).await?;
            created(context.output, &view, &view.name)
        }
        NetworkCommand::AddSubnet { network, subnet } => {
            let (project, own) = split_name(project, &network);
            let view =
                client.call(endpoint::AddSubnet.at((project, own)).json(&NewSubnet { subnet })).await?;
            created(context.output, &view, &network)
        }
        NetworkCommand::Update { ipv6_names, internal, names } => {
            let update = async |name: String| {
                let (project, own) = split_name(project, &name);
                client
                    .call(
                        endpoint::UpdateNetwork
                            .at((project, own))
                            .json(&UpdateNetwork { ipv6_names, internal }),
                    )
                    .await?;
                Ok(name)
            };
            change_each(context.output, &names, update).await
        }
        NetworkCommand::Ls => {
            let networks = client.call(endpoint::ListNetworks.at([project])).await?.items;
            list(context.output, &networks, |network| network.name.clone(), |wide| table(&networks, wide))?;
            Ok(0)
        }
        NetworkCommand::Rm { names } => {
            let remove = async |name: String| {
                let (project, own) = split_name(project, &name);
                client.call(endpoint::DeleteNetwork.at((project, own)).unread()).await?;
                Ok(name)
            };
            change_each(context.output, &names, remove).await
        }
        NetworkCommand::Inspect { names } => {
            let get = async |name: String| {
                let (project, own) = split_name(project, &name);
                Ok(client.call(endpoint::GetNetwork.at((project, own))).await?)
            };
            inspect_each(context.output, &names, get).await
        }
        NetworkCommand::Allow(options) => {
            let (to, name, access) = access(project, &options);
            let view = client.call(endpoint::AllowNetwork.at((to, name)).json(&access)).await?;
            created(context.output, &view, &options.to)
        }
        NetworkCommand::Deny(options) => {
            let (to, name, access) = access(project, &options);
            let view = client.call(endpoint::DenyNetwork.at((to, name)).json(&access)).await?;
            created(context.output, &view, &options.to)
        }
    }
}

/// The API takes the gateway as the address of the subnet.
fn with_gateway(subnet: String, gateway: Option<Ipv4Addr>) -> Result<String, CliError> {
    let Some(gateway) = gateway else { return Ok(subnet) };
    let moved = subnet.parse::<Cidr>().ok().and_then(|subnet| subnet.with_host(gateway));
    moved.map(|subnet| subnet.to_string()).ok_or_else(|| CliError::Usage {
        message: format!("{gateway} is not the address of a host in {subnet}"),
        suggestion: "name such an address, or leave out --gateway".into(),
    })
}

/// Gives a VM the nic `new` in a network, or removes the one that it has there.
async fn change_nic(context: &Context, vm: &str, network: &str, new: Option<Nic>) -> Result<u8, CliError> {
    let view = context.client.call(endpoint::GetVm.at((&context.project, vm))).await?;
    let (mut spec, mut attachments) = (view.spec.clone(), view.attachments.clone());
    let mut nics = attachments.nics(&spec);
    let place = |name: &str| nics.iter().position(|nic| nic.network == name);
    let at = place(network).or_else(|| place(&docker_names::network(network).filter(|_| new.is_none())?));
    match (at, new) {
        (None, Some(nic)) => nics.push(nic),
        (Some(at), None) => drop(nics.remove(at)),
        (at, _) => {
            let state = if at.is_some() { "already" } else { "not" };
            return Err(CliError::Vm {
                message: format!("the VM {} is {state} in the network {network:?}", view.name),
                suggestion: format!("blixard inspect {} lists its nics", view.name),
                code: code::ERROR,
            });
        }
    }
    attachments.set_nics(&mut spec, nics);
    let attachments = update::difference(&json!(view.attachments), &json!(attachments));
    let patch = json!({ "spec": { "network": spec.network }, "attachments": attachments });
    let how = update::UpdateOptions { restart_grace_ms: None, if_generation: Some(view.generation) };
    let view = context.client.update_vm(&context.project, &view.id.to_string(), &patch, how).await?;
    created(context.output, &view, &view.name)
}

/// Without this check, `--ipv6-names false db` would turn the setting on for `db`.
fn not_a_truth_value(name: &str) -> Result<String, String> {
    match name {
        "true" | "false" => Err(format!("write --OPTION={name}, or PROJECT/{name} for such a network")),
        _ => Ok(name.to_owned()),
    }
}

/// The network that is reached, with its project, and the request about it.
fn access<'a>(
    project: &'a ProjectStr,
    options: &'a AccessOptions,
) -> (&'a ProjectStr, &'a str, NetworkAccess) {
    let (to, name) = split_name(project, &options.to);
    let (from, other) = split_name(project, &options.from);
    (to, name, NetworkAccess { from: format!("{from}/{other}"), ports: options.port.clone() })
}

/// The networks that may reach one, such as `ops,web:5432,web:53/udp`.
fn callers(network: &NetworkView) -> String {
    let mut all = network.allowed.clone();
    for (from, ranges) in &network.allowed_ports {
        all.extend(ranges.iter().map(|ports| format!("{from}:{ports}")));
    }
    all.join(",")
}

fn table(networks: &[NetworkView], wide: bool) -> String {
    let mut table = if wide {
        Table::new(&["NAME", "SUBNET", "VMS", "REACHED FROM", "GATEWAY", "MTU", "IPV6 NAMES"])
    } else {
        Table::new(&["NAME", "SUBNET", "VMS", "REACHED FROM"])
    };
    for network in networks {
        let shown = network.subnets.iter().filter(|subnet| wide || !subnet.contains(':'));
        let mut row = vec![
            network.name.clone(),
            shown.cloned().collect::<Vec<_>>().join(","),
            network.vms.to_string(),
            callers(network),
        ];
        if wide {
            row.push(network.gateways.iter().map(ToString::to_string).collect::<Vec<_>>().join(","));
            row.push(network.mtu.to_string());
            row.push(if network.ipv6_names { "yes" } else { "no" }.into());
        }
        table.row(row);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_from_where_a_network_can_be_reached() {
        let network = NetworkView {
            name: "db".into(),
            project: "shop".into(),
            subnets: vec!["10.64.16.0/20".into(), "fd12::/64".into()],
            gateways: vec!["10.64.16.1".parse().unwrap(), "fd12::1".parse().unwrap()],
            mtu: 1500,
            vms: 2,
            allowed: vec!["default".into(), "ops/default".into()],
            ipv6_names: false,
            ..NetworkView::default()
        };
        assert_eq!(
            table(std::slice::from_ref(&network), false),
            "NAME   SUBNET          VMS   REACHED FROM\ndb     10.64.16.0/20   2     default,ops/default\n"
        );
        let wide = table(&[network], true);
        assert!(wide.contains("10.64.16.0/20,fd12::/64") && wide.ends_with("1500   no\n"), "{wide}");
    }

    #[test]
    fn names_with_a_project_are_networks_of_other_projects() {
        let access = |from: &str, to: &str| {
            let options = AccessOptions { from: from.into(), to: to.into(), port: vec![] };
            let (project, name, access) = access("shop".into(), &options);
            format!("{} -> {project}/{name}", access.from)
        };
        assert_eq!(access("web", "db"), "shop/web -> shop/db");
        assert_eq!(access("ops/default", "db"), "ops/default -> shop/db");
        assert_eq!(access("web", "ops/logs"), "shop/web -> ops/logs");
    }
}
