//! `address-pool`: ranges of the LAN from which VMs and services get addresses.

use blixard_api::address::{AddressPoolSpec, AddressPoolView};
use blixard_api::{ProjectName, endpoint};
use clap::Subcommand;

use crate::error::{CliError, code};
use crate::output::Table;
use crate::output::results::{change_each, created, list};
use crate::remote::context::Context;

/// `address-pool …`
#[derive(Debug, Subcommand)]
pub enum AddressPoolCommand {
    /// Offer unused addresses of the hosts' LAN
    Create {
        /// Project that may use the pool; can be repeated [default: all]
        #[arg(long, value_name = "PROJECT")]
        for_project: Vec<ProjectName>,
        /// Name
        name: String,
        /// Such as 192.0.2.64/28, 192.0.2.10-192.0.2.19 or 2001:db8::5
        #[arg(required = true, value_name = "RANGE")]
        ranges: Vec<String>,
    },
    /// Replace the ranges or the projects of a pool
    Update {
        /// Project that may use the pool; can be repeated
        #[arg(long, value_name = "PROJECT")]
        for_project: Vec<ProjectName>,
        /// Let all projects use the pool
        #[arg(long, conflicts_with = "for_project")]
        for_all: bool,
        /// Name
        name: String,
        /// All its ranges [default: the present ones]
        #[arg(value_name = "RANGE", required_unless_present_any = ["for_project", "for_all"])]
        ranges: Vec<String>,
    },
    /// List the pools
    #[command(visible_alias = "list")]
    Ls,
    /// Remove pools whose addresses are free
    #[command(visible_alias = "remove")]
    Rm {
        /// Names
        #[arg(required = true, value_name = "POOL")]
        names: Vec<String>,
    },
}

/// `address-pool`.
pub async fn address_pool(context: &Context, command: AddressPoolCommand) -> Result<u8, CliError> {
    let client = &context.client;
    match command {
        AddressPoolCommand::Create { for_project: projects, name, ranges } => {
            if client
                .call(endpoint::ListAddressPools.at([]))
                .await?
                .items
                .iter()
                .any(|pool| pool.name == name)
            {
                return Err(CliError::Vm {
                    message: format!("there is an address pool {name:?} already"),
                    suggestion: format!("blixard address-pool update {name} RANGE"),
                    code: code::CONFLICT,
                });
            }
            let view = client
                .call(endpoint::PutAddressPool.at([&name]).json(&AddressPoolSpec { ranges, projects }))
                .await?;
            created(context.output, &view, &name)
        }
        AddressPoolCommand::Update { for_project, for_all, name, ranges } => {
            let known = client.call(endpoint::GetAddressPool.at([&name])).await?;
            let spec = AddressPoolSpec {
                ranges: if ranges.is_empty() { known.ranges } else { ranges },
                projects: if for_project.is_empty() && !for_all { known.projects } else { for_project },
            };
            created(
                context.output,
                &client.call(endpoint::PutAddressPool.at([&name]).json(&spec)).await?,
                &name,
            )
        }
        AddressPoolCommand::Ls => {
            let pools = client.call(endpoint::ListAddressPools.at([])).await?.items;
            list(context.output, &pools, |pool| pool.name.clone(), |_| table(&pools))?;
            Ok(0)
        }
        AddressPoolCommand::Rm { names } => {
            let remove = async |name: String| {
                client.call(endpoint::DeleteAddressPool.at([&name]).unread()).await?;
                Ok(name)
            };
            change_each(context.output, &names, remove).await
        }
    }
}

fn table(pools: &[AddressPoolView]) -> String {
    let mut table = Table::new(&["NAME", "RANGES", "USED", "FREE", "PROJECTS"]);
    for pool in pools {
        let projects = if pool.projects.is_empty() { "(all)".into() } else { pool.projects.join(",") };
        table.row(vec![
            pool.name.clone(),
            pool.ranges.join(","),
            pool.used.to_string(),
            pool.free.to_string(),
            projects,
        ]);
    }
    table.render()
}
