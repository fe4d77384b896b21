//! Learns from the node which VMs there are, and which name servers the host has.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use blixard_api::watch::{Change, Kind};
use blixard_api::{Client, ClientError, endpoint};
use tokio::sync::watch;

use crate::forward::PORT;
use crate::known::Known;
use crate::table::{Table, Vm};

/// First and longest pause before the node is asked again.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Time between two reads of the file with the host's name servers.
const LOOK: Duration = Duration::from_secs(1);
/// Longest content of that file.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Follows the VMs until the future is dropped. While the node is down, the last state is kept.
pub async fn vms(client: &Client, known: &Known) {
    let (mut pause, mut logged) = (PAUSE.0, String::new());
    loop {
        let mut is_listed = false;
        let Err(error) = once(client, known, &mut is_listed).await;
        if is_listed {
            (pause, logged) = (PAUSE.0, String::new());
        }
        let error = error.to_string();
        if error != logged {
            tracing::info!("cannot get the list of VMs from the node: {error}");
        }
        logged = error;
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE.1);
    }
}

/// Lists all VMs, then follows their changes.
async fn once(client: &Client, known: &Known, is_listed: &mut bool) -> Result<!, ClientError> {
    let projects = client.call(endpoint::ListQuotas.at([])).await?;
    let mut table = Table::default();
    for project in &projects.items {
        let services = client.call(endpoint::ListServices.at([&project.project])).await?.items;
        for view in client.call(endpoint::ListNetworks.at([&project.project])).await?.items {
            table.reach.set(&view);
        }
        for view in &services {
            table.set(Vm::from(view));
        }
        for view in client.call(endpoint::ListVms.at([&project.project])).await?.items {
            table.set(Vm::from(&view));
        }
    }
    // The watch starts at the revision of the first list, so it misses no later change.
    let mut watch = client.watch(projects.revision);
    known.change(|now| {
        *now = table;
        true
    });
    *is_listed = true;
    tracing::info!(vms = known.table().vms().count(), "following the node");
    loop {
        match watch.next().await?.change {
            Change::Vm(view) => known.change(|table| table.set(Vm::from(view.as_ref()))),
            Change::VmGone { id, .. } => known.change(|table| table.remove(id)),
            Change::Service(view) => known.change(|table| table.set(Vm::from(view.as_ref()))),
            Change::Gone { kind: Kind::Service, project, name } => {
                known.change(|table| table.remove_service(&project, &name))
            }
            Change::Network(view) => known.change(|table| table.reach.set(&view)),
            Change::Gone { kind: Kind::Network, project, name } => {
                known.change(|table| table.reach.remove((&project, &name)))
            }
            _ => {}
        }
    }
}

/// Follows the setting `resolvers`, and the node's file while that list is empty, until the future is
/// dropped.
pub async fn servers(mut resolvers: watch::Receiver<Vec<SocketAddr>>, file: &Path, known: &Known) {
    loop {
        let own = resolvers.borrow_and_update().clone();
        let follow = async {
            if own.is_empty() {
                servers_of_node(file, known).await;
            } else {
                known.set_servers(own);
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = follow => {}
            Ok(()) = resolvers.changed() => {}
        }
    }
}

/// Follows the file in which the node names the host's servers, until the future is dropped. While the file
/// is missing, the last ones stay.
async fn servers_of_node(file: &Path, known: &Known) {
    let mut before = String::new();
    loop {
        if let Ok(text) = read(file).await
            && text != before
        {
            known.set_servers(parse(&text));
            before = text;
        }
        tokio::time::sleep(LOOK).await;
    }
}

async fn read(file: &Path) -> std::io::Result<String> {
    use tokio::io::AsyncReadExt;
    let mut text = String::new();
    tokio::fs::File::open(file).await?.take(FILE_BYTES_MAX).read_to_string(&mut text).await?;
    Ok(text)
}

fn parse(text: &str) -> Vec<SocketAddr> {
    let addresses = text.lines().filter_map(|line| line.strip_prefix("nameserver ")?.trim().parse().ok());
    addresses.map(|address: IpAddr| SocketAddr::new(address, PORT)).collect()
}
