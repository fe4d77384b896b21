//! `address`: addresses of the LAN for VMs and services.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use blixard_api::address::{AddressState, AddressView, NewAddress};
use blixard_api::endpoint;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::error::{CliError, code};
use crate::output::Table;
use crate::output::results::{change_each, created, list};
use crate::remote::context::Context;

/// Longest wait until an address works. It allows for the usual lease of a former host.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Pause between two looks at it.
const PAUSE: Duration = Duration::from_millis(200);

/// `address …`
#[derive(Debug, Subcommand)]
pub enum AddressCommand {
    /// Give a VM or a service an address of a pool, and wait until it works
    Add {
        /// Where it leads.
        #[command(flatten)]
        target: AddressTarget,
        /// Pool [default: any that the project may use]
        #[arg(long)]
        pool: Option<String>,
        /// Take an IPv6 address
        #[arg(short = '6', long)]
        ipv6: bool,
        /// Address [default: a free one]
        address: Option<IpAddr>,
    },
    /// Lead an address of the project to another VM or service
    Move {
        /// Where it leads.
        #[command(flatten)]
        target: AddressTarget,
        /// Address
        address: IpAddr,
    },
    /// List the addresses of the project
    #[command(visible_alias = "list")]
    Ls,
    /// Return addresses to their pools
    #[command(visible_alias = "rm")]
    Release {
        /// Addresses
        #[arg(required = true, value_name = "ADDRESS")]
        addresses: Vec<String>,
    },
}

/// A VM or a service.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct AddressTarget {
    /// VM to which all ports of the address lead
    #[arg(long)]
    vm: Option<String>,
    /// Service to which all ports of the address lead
    #[arg(long)]
    service: Option<String>,
}

/// `address`.
pub async fn address(context: &Context, command: AddressCommand) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.borrowed());
    match command {
        AddressCommand::Add { target: AddressTarget { vm, service }, pool, ipv6, address } => {
            add(context, &NewAddress { vm, service, address, pool, ipv6, reassign: false }).await
        }
        AddressCommand::Move { target: AddressTarget { vm, service }, address } => {
            let address = Some(address);
            add(context, &NewAddress { vm, service, address, reassign: true, ..NewAddress::default() }).await
        }
        AddressCommand::Ls => {
            let addresses = client.call(endpoint::ListAddresses.at([project])).await?.items;
            list(context.output, &addresses, |view| view.address.clone(), |_| table(&addresses))?;
            Ok(0)
        }
        AddressCommand::Release { addresses } => {
            let release = async |address: String| {
                client.call(endpoint::ReleaseAddress.at((project, &address)).unread()).await?;
                Ok(address)
            };
            change_each(context.output, &addresses, release).await
        }
    }
}

async fn add(context: &Context, new: &NewAddress) -> Result<u8, CliError> {
    let mut view = context.client.call(endpoint::AddAddress.at([&context.project]).json(new)).await?;
    let (address, end) = (view.address.clone(), Instant::now() + WAIT_MAX);
    while view.state == AddressState::Pending && Instant::now() < end {
        tokio::time::sleep(PAUSE).await;
        let all = context.client.call(endpoint::ListAddresses.at([&context.project])).await?.items;
        view = all.into_iter().find(|listed| listed.address == address).unwrap_or(view);
    }
    if view.state == AddressState::Active {
        return created(context.output, &view, &address);
    }
    let place = view.node.map(|node| format!(" on {node}")).unwrap_or_default();
    Err(CliError::Vm {
        message: format!("the address {address} does not work{place}: {}", view.reason.unwrap_or_default()),
        suggestion: format!("the cluster keeps trying; to give up: blixard address release {address}"),
        code: if view.state == AddressState::Pending { code::TIMEOUT } else { code::ERROR },
    })
}

fn table(addresses: &[AddressView]) -> String {
    let mut table = Table::new(&["ADDRESS", "POOL", "LEADS TO", "NODE", "STATE", "REASON"]);
    for view in addresses.iter().cloned() {
        let target =
            view.vm.map(|vm| format!("vm/{vm}")).or(view.service.map(|name| format!("service/{name}")));
        table.row(vec![
            view.address,
            view.pool,
            target.unwrap_or_default(),
            view.node.unwrap_or_default(),
            json!(view.state).as_str().unwrap_or_default().to_owned(),
            view.reason.unwrap_or_default(),
        ]);
    }
    table.render()
}
