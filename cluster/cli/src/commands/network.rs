//! `network`: networks of a project, and who may reach them.

use blixard_api::network::{CreateNetwork, NetworkAccess, NetworkView, UpdateNetwork, split_name};
use clap::{ArgAction, Args, Subcommand};

use crate::error::CliError;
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
        /// Let the names of its VMs also resolve to their IPv6 addresses [default: false]
        ///
        /// The option alone means `true`. Below feature level 18 the default is `true`.
        #[arg(long, alias = "ipv6", value_name = "BOOL")]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        ipv6_names: Option<bool>,
        /// Name
        name: String,
    },
    /// Change networks
    Update {
        /// Let the names of their VMs also resolve to their IPv6 addresses
        ///
        /// The option alone means `true`.
        #[arg(long, alias = "ipv6", value_name = "BOOL", required = true, action = ArgAction::Set)]
        #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        ipv6_names: bool,
        /// Names
        #[arg(required = true, value_name = "NETWORK", value_parser = not_a_truth_value)]
        names: Vec<String>,
    },
    /// List the networks of the project
    #[command(visible_alias = "list")]
    Ls,
    /// Remove networks without VMs
    #[command(visible_alias = "remove", alias = "delete")]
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
    /// Let the VMs of one network reach those of another
    Allow(AccessOptions),
    /// Withdraw the permission that `allow` gave; existing connections may continue
    Deny(AccessOptions),
}

/// Two networks.
#[derive(Debug, Args)]
pub struct AccessOptions {
    /// Network whose VMs open connections; PROJECT/NAME for one of another project
    pub from: String,
    /// Network whose VMs are reached
    pub to: String,
}

/// `network`.
pub async fn network(context: &Context, command: NetworkCommand) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.as_str());
    match command {
        NetworkCommand::Create { subnet, ipv6_names, name } => {
            let view = client.create_network(project, &CreateNetwork { name, subnet, ipv6_names }).await?;
            created(context.output, &view, &view.name)
        }
        NetworkCommand::Update { ipv6_names, names } => {
            let update = async |name: String| {
                let (project, own) = split_name(project, &name);
                client.update_network(project, own, &UpdateNetwork { ipv6_names }).await?;
                Ok(name)
            };
            change_each(context.output, &names, update).await
        }
        NetworkCommand::Ls => {
            let networks = client.list_networks(project).await?.items;
            list(context.output, &networks, |network| network.name.clone(), |wide| table(&networks, wide))?;
            Ok(0)
        }
        NetworkCommand::Rm { names } => {
            let remove = async |name: String| {
                let (project, own) = split_name(project, &name);
                client.delete_network(project, own).await?;
                Ok(name)
            };
            change_each(context.output, &names, remove).await
        }
        NetworkCommand::Inspect { names } => {
            let get = async |name: String| {
                let (project, own) = split_name(project, &name);
                Ok(client.network(project, own).await?)
            };
            inspect_each(context.output, &names, get).await
        }
        NetworkCommand::Allow(options) => {
            let (to, name, access) = access(project, &options);
            let view = client.allow_network(to, name, &access).await?;
            created(context.output, &view, &options.to)
        }
        NetworkCommand::Deny(options) => {
            let (to, name, access) = access(project, &options);
            let view = client.deny_network(to, name, &access).await?;
            created(context.output, &view, &options.to)
        }
    }
}

/// Without this check, `--ipv6-names false db` would turn the setting on for `db`.
fn not_a_truth_value(name: &str) -> Result<String, String> {
    match name {
        "true" | "false" => Err(format!("write --ipv6-names={name}, or PROJECT/{name} for such a network")),
        _ => Ok(name.to_owned()),
    }
}

/// The network that is reached, with its project, and the request about it.
fn access<'a>(project: &'a str, options: &'a AccessOptions) -> (&'a str, &'a str, NetworkAccess) {
    let (to, name) = split_name(project, &options.to);
    let (from, other) = split_name(project, &options.from);
    (to, name, NetworkAccess { from: format!("{from}/{other}") })
}

fn table(networks: &[NetworkView], wide: bool) -> String {
    let mut table = if wide {
        Table::new(&["NAME", "SUBNET", "VMS", "REACHED FROM", "GATEWAY", "MTU", "IPV6 NAMES"])
    } else {
        Table::new(&["NAME", "SUBNET", "VMS", "REACHED FROM"])
    };
    for network in networks {
        let shown = if wide { network.subnets.len() } else { 1 };
        let mut row = vec![
            network.name.clone(),
            network.subnets.iter().take(shown).cloned().collect::<Vec<_>>().join(","),
            network.vms.to_string(),
            network.allowed.join(","),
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
            let options = AccessOptions { from: from.into(), to: to.into() };
            let (project, name, access) = access("shop", &options);
            format!("{} -> {project}/{name}", access.from)
        };
        assert_eq!(access("web", "db"), "shop/web -> shop/db");
        assert_eq!(access("ops/default", "db"), "ops/default -> shop/db");
        assert_eq!(access("web", "ops/logs"), "shop/web -> ops/logs");
    }
}
