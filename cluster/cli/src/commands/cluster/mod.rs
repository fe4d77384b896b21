//! `cluster`: commands for the cluster as a whole.

mod backup;
mod difference;
mod mesh;
mod rebalance;
mod restore;
mod restore_from;

use std::time::Duration;

use blixard_api::cluster::{Authorities, DownLimit, InitCluster, RaiseLevel, TransferLeader};
use blixard_api::endpoint;
use clap::Subcommand;

use self::backup::StateBackupCommand;
use self::mesh::MeshOptions;
use self::restore::RestoreCommand;
use crate::commands::token::{self, JoinTokenCommand};
use crate::error::CliError;
use crate::options::addresses::{HostAddresses, OUTSIDE};
use crate::output::cluster::show_status;
use crate::remote::context::Context;
use crate::remote::mesh::warn_of_outsiders;
use crate::remote::poll::until;
use crate::units::{self, milliseconds};

/// `cluster …`
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Let other nodes join this one; creates the cluster's certificate authority
    Init {
        #[command(flatten)]
        addresses: HostAddresses,
        /// Leave WireGuard out; whoever is on the network between the hosts can read and forge packets of VMs
        #[arg(long)]
        trusted_network: bool,
    },
    /// Show leader, voters, feature level
    Status,
    /// Show or change the tunnels through which VMs on different hosts reach each other
    ///
    /// A change interrupts the traffic between hosts for a moment.
    Mesh(MeshOptions),
    /// Print the certificate of the cluster's authority, with which curl and other clients verify nodes
    Ca,
    /// Transfer leadership to another node
    TransferLeader {
        /// Name of the new leader [default: any other voter]
        #[arg(value_name = "NODE")]
        to: Option<String>,
    },
    /// Replace the cluster's certificate authority; all nodes switch to the new one by themselves
    RotateAuthority {
        /// Return at once, without waiting for the nodes
        #[arg(long)]
        no_wait: bool,
        /// Longest time to wait until it is done
        ///
        /// It is done when all nodes use the new authority.
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = units::parse_duration)]
        timeout: Duration,
    },
    /// Raise the feature level once all nodes run the new version; the old version cannot be used after that
    RaiseLevel {
        /// New feature level [default: the highest that the node supports]
        level: Option<u32>,
    },
    /// Limit how many nodes are declared down automatically; if more fall silent, an operator decides
    LimitDown {
        /// Percentage of the nodes; one node is always allowed, unless this is 0
        ///
        /// 0 to 100 are allowed.
        #[arg(long, value_parser = clap::value_parser!(u8).range(0..=100))]
        percent: u8,
        /// Period in which these nodes are counted
        #[arg(long, value_name = "TIME", default_value = "1m", value_parser = units::parse_duration)]
        within: Duration,
    },
    /// Propose moves that even out the load of the nodes
    ///
    /// Running VMs move live, to even out the memory and vCPUs that VMs have asked for. Stopped VMs and
    /// unused volumes even out the disks. No VM is restarted. Packed VMs, runs of jobs, and VMs with a port
    /// that only their own node publishes stay.
    Rebalance {
        /// Make these moves, three at a time, and wait for them
        #[arg(long)]
        apply: bool,
    },
    /// Backups of the cluster's state: list, create
    #[command(subcommand)]
    Backup(StateBackupCommand),
    /// Restore a cluster onto empty hosts, list what differs after a restore, and finish it
    #[command(subcommand)]
    Restore(RestoreCommand),
    /// Join tokens: create, list, revoke
    #[command(subcommand)]
    Token(JoinTokenCommand),
}

/// `cluster`.
pub async fn cluster(context: &Context, command: ClusterCommand) -> Result<u8, CliError> {
    let client = &context.client;
    let status = match command {
        ClusterCommand::Init { addresses, trusted_network } => {
            let address = addresses.address(OUTSIDE)?;
            client
                .call(endpoint::InitCluster.at([]).json(&InitCluster {
                    address,
                    bind: addresses.bind,
                    trusted_network,
                }))
                .await?;
            until(addresses.timeout, "the node does not serve at its address yet", async || {
                let nodes = client.call(endpoint::ListNodes.at([])).await.ok()?;
                nodes.items.iter().find(|node| node.address == Some(address))?;
                // A node that replaces its identity has this address before its restart too.
                client.call(endpoint::GetCluster.at([])).await.ok()
            })
            .await?
        }
        ClusterCommand::Status => client.call(endpoint::GetCluster.at([])).await?,
        ClusterCommand::Mesh(options) => return mesh::mesh(context, options).await,
        ClusterCommand::Ca => {
            let authorities = client.call(endpoint::GetAuthorities.at([])).await?;
            return show_authorities(context, &authorities).map(|()| 0);
        }
        ClusterCommand::TransferLeader { to } => {
            client.call(endpoint::TransferLeader.at([]).json(&TransferLeader { to })).await?
        }
        ClusterCommand::RotateAuthority { no_wait, timeout } => {
            let begun = client.call(endpoint::RotateAuthority.at([])).await?;
            if no_wait {
                begun
            } else {
                until(timeout, "some node still uses the old authority: blixard node ls", async || {
                    client.call(endpoint::GetCluster.at([])).await.ok().filter(|status| !status.rotating)
                })
                .await?
            }
        }
        ClusterCommand::RaiseLevel { level } => {
            let raised = client.call(endpoint::RaiseLevel.at([]).json(&RaiseLevel { level })).await?;
            if raised.nodes > 1 {
                warn_of_outsiders(context).await;
            }
            raised
        }
        ClusterCommand::LimitDown { percent, within } => {
            client
                .call(
                    endpoint::LimitDown.at([]).json(&DownLimit { percent, within_ms: milliseconds(within) }),
                )
                .await?
        }
        ClusterCommand::Rebalance { apply } => return rebalance::rebalance(context, apply).await,
        ClusterCommand::Backup(command) => return backup::backup(context, command).await,
        ClusterCommand::Restore(command) => return restore::restore(context, command).await,
        ClusterCommand::Token(command) => return token::join_token(context, command).await,
    };
    show_status(context.output, &status)?;
    Ok(0)
}

fn show_authorities(context: &Context, authorities: &Authorities) -> Result<(), CliError> {
    if context.output.structured() {
        return context.output.value(authorities);
    }
    authorities.certificates_pem.lines().try_for_each(|line| context.output.line(line))
}
