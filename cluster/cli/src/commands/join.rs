//! `join`: this node joins another cluster.

use blixard_api::cluster::{JoinCluster, Nat};
use blixard_api::endpoint;
use blixard_api::token::JoinToken;
use blixard_text::Text;
use clap::Args;

use crate::error::CliError;
use crate::options::addresses::{HostAddresses, OUTSIDE};
use crate::output::cluster::show_status;
use crate::remote::context::Context;
use crate::remote::mesh::warn_of_outsiders;
use crate::remote::poll::until;

/// Options of `join`.
#[derive(Debug, Args)]
pub struct JoinOptions {
    /// Token from `blixard cluster token create`; - reads it from standard input, which hides it from other
    /// users of this host
    // Its own id, because clap would take it for the global option `--token`.
    #[arg(id = "join_token", value_name = "TOKEN", env = "BLIXARD_JOIN_TOKEN", hide_env_values = true)]
    pub token: String,
    #[command(flatten)]
    pub addresses: HostAddresses,
    /// Other nodes cannot reach this host at an address, so connect it through relays and hole punching
    ///
    /// Without --address and --bind, a NAT gateway between this host and the cluster is detected. This option
    /// is for other cases, such as a firewall that stays closed.
    #[arg(long, conflicts_with = "address")]
    pub behind_nat: bool,
}

/// `join`.
pub async fn join(context: &Context, options: JoinOptions) -> Result<u8, CliError> {
    let text = if options.token == "-" { typed_token()? } else { options.token };
    let token: JoinToken = text.trim().parse().map_err(|error| CliError::Usage {
        message: format!("{error}"),
        suggestion: "blixard cluster token create, on a node of the cluster".into(),
    })?;
    let address = options.addresses.address(token.addresses.first().copied().unwrap_or(OUTSIDE))?;
    let HostAddresses { bind, timeout, address: named } = options.addresses;
    let nat =
        if options.behind_nat { Some(Nat::Assume) } else { named.or(bind).is_none().then_some(Nat::Detect) };
    let client = &context.client;
    let admission = client
        .call(endpoint::JoinCluster.at([]).json(&JoinCluster {
            token: token.to_string(),
            address,
            bind,
            nat,
        }))
        .await?;
    let (address, late) = if admission.contacts.is_empty() {
        let late = "the node has joined, but has not received the state of the cluster yet; the other hosts \
                    must reach its TCP port";
        (Some(address), late)
    } else {
        context
            .output
            .note("this host is behind NAT: other hosts reach it through blixard-link, and it does not vote");
        (None, "the node has joined, but the cluster has not reached it yet; blixard doctor shows the cause")
    };
    until(timeout, late, async || {
        let nodes = client.call(endpoint::ListNodes.at([])).await.ok()?;
        nodes.items.into_iter().find(|node| node.id == admission.node && node.address == address)
    })
    .await?;
    show_status(context.output, &client.call(endpoint::GetCluster.at([])).await?)?;
    warn_of_outsiders(context).await;
    Ok(0)
}

fn typed_token() -> Result<String, CliError> {
    let read = blixard_text::read(std::io::stdin(), 1).and_then(Text::intact);
    read.map_err(|source| CliError::local("cannot read the token from standard input", source))
}
