//! `cluster mesh`: shows and changes the tunnels between hosts.

use std::net::IpAddr;

use blixard_api::endpoint;
use blixard_api::mesh::{MeshView, UpdateMesh};
use clap::Args;

use crate::error::CliError;
use crate::output::{Output, Table, printable};
use crate::remote::context::Context;
use crate::remote::mesh::settled;

/// `cluster mesh`
#[derive(Debug, Args)]
pub struct MeshOptions {
    /// Leave WireGuard out; whoever is on the network between the hosts can read and forge packets of VMs
    #[arg(long, conflicts_with = "encrypted")]
    trusted_network: bool,
    /// Encrypt with WireGuard, which the kernels of all hosts must have
    #[arg(long)]
    encrypted: bool,
    /// UDP port of VXLAN on all hosts
    #[arg(long, value_name = "PORT")]
    vxlan_port: Option<u16>,
    /// UDP port of WireGuard on all hosts
    #[arg(long, value_name = "PORT")]
    wireguard_port: Option<u16>,
    /// Private IPv4 addresses for the tunnels, such as 10.47.192.0/18
    #[arg(long, value_name = "ADDRESS/18")]
    range: Option<String>,
}

/// `cluster mesh`.
pub async fn mesh(context: &Context, options: MeshOptions) -> Result<u8, CliError> {
    let MeshOptions { trusted_network, encrypted, vxlan_port, wireguard_port, range } = options;
    let encrypted = (encrypted || trusted_network).then_some(encrypted);
    let change = UpdateMesh { encrypted, range, vxlan_port, wireguard_port };
    let mesh = if change == UpdateMesh::default() {
        context.client.call(endpoint::GetMesh.at([])).await?
    } else {
        let changed = context.client.call(endpoint::UpdateMesh.at([]).json(&change)).await?;
        settled(context).await.unwrap_or(changed)
    };
    show(context.output, &mesh).map(|()| 0)
}

fn show(output: Output, mesh: &MeshView) -> Result<(), CliError> {
    if output.structured() {
        return output.value(mesh);
    }
    if output.names_only() {
        return mesh.nodes.iter().filter(|node| node.in_mesh).try_for_each(|node| output.line(&node.name));
    }
    if let Some(settings) = &mesh.settings {
        let encryption = if settings.encrypted { "WireGuard" } else { "none (trusted network)" };
        for (what, value) in [
            ("encryption", encryption.to_owned()),
            ("WireGuard port", format!("{}/udp", settings.wireguard_port)),
            ("VXLAN port", format!("{}/udp", settings.vxlan_port)),
            ("range", format!("{}, {}", settings.range, settings.range6)),
        ] {
            output.line(&format!("{what:<15} {value}"))?;
        }
        output.line("")?;
    }
    if mesh.nodes.len() < 2 {
        return output.line("A single node has no tunnels. The mesh forms when another node joins.");
    }
    let address = |address: Option<IpAddr>| address.map_or_else(|| "-".to_owned(), |it| it.to_string());
    let yes = |is: bool| if is { "yes" } else { "no" }.to_owned();
    let mut table = Table::new(&["NODE", "ENDPOINT", "ADDRESS", "EDGE", "IN MESH"]);
    for it in &mesh.nodes {
        table.row(vec![
            it.name.clone(),
            address(it.endpoint),
            address(it.address),
            yes(it.edge),
            yes(it.in_mesh),
        ]);
    }
    output.text(&table.render())?;
    let mut problems =
        mesh.nodes.iter().filter_map(|it| Some(format!("{}: {}", it.name, it.problem.as_ref()?)));
    problems.try_for_each(|line| output.line(&printable(&line)))
}
