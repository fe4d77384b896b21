//! Answers the probes of other nodes, probes the paths to them, and tells the cluster when none works.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddrV4;
use std::time::Duration;

use blixard_netd_api::routing::PROBE_PORT;
use futures::future::join_all;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::operations::{Api, Shared};
use crate::paths::echo::Echo;
use crate::paths::probe::Path;
use crate::paths::{Listener, path, peers};
use crate::state::mesh::MeshCommand;
use crate::state::{Command, NodeId};

/// Time from one round of probes to the next.
const ROUND: Duration = Duration::from_secs(5);
/// How often the listener checks whether the tunnel address has appeared or changed.
const ADDRESS_CHECK: Duration = Duration::from_secs(1);
const ISOLATED: &str = "it reaches no other node through the mesh; blixard doctor --cluster finds the cause";

pub async fn run(api: Shared, stop: CancellationToken) {
    stop.run_until_cancelled(async { tokio::join!(listen(&api), probe(&api)) }).await;
}

fn address(api: &Api) -> Option<SocketAddrV4> {
    let mesh = api.consensus.replica().state().mesh_spec(api.consensus.node())?;
    Some(SocketAddrV4::new(mesh.address(mesh.index), PROBE_PORT))
}

async fn listen(api: &Api) {
    loop {
        let listener = match address(api) {
            Some(address) => listen_at(api, address).await,
            None => Listener::NoTunnel,
        };
        api.paths.set_listener(listener);
        api.consensus.clock().beat(ADDRESS_CHECK).await;
    }
}

/// Listens while the node has this address. Returns why it does not.
async fn listen_at(api: &Api, at: SocketAddrV4) -> Listener {
    let echo = match Echo::bind(at).await {
        Ok(echo) => echo,
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => return Listener::NoTunnel,
        Err(error) => return Listener::Failed(format!("cannot listen for probes at {at}: {error}")),
    };
    api.paths.set_listener(Listener::Listens);
    let changed = async {
        while address(api) == Some(at) {
            api.consensus.clock().beat(ADDRESS_CHECK).await;
        }
    };
    tokio::select! {
        () = echo.serve(&api.paths.arrivals) => {}
        () = changed => {}
    }
    Listener::NoTunnel
}

async fn probe(api: &Api) {
    loop {
        tokio::join!(round(api), sleep(ROUND));
    }
}

async fn round(api: &Api) {
    let probes = due(api).into_iter().map(|(peer, path)| async move { (peer, path.probe().await) });
    let results = join_all(probes).await;
    let Some(is_isolated) = api.paths.history().note(&results) else { return };
    let node = api.consensus.node();
    let recorded = api.consensus.replica().state().peer(node).is_some_and(|peer| peer.isolation.is_some());
    if is_isolated != recorded {
        let reason = is_isolated.then(|| ISOLATED.to_owned());
        super::propose(&api.consensus, vec![Command::Mesh(MeshCommand::Isolation { node, reason })]).await;
    }
}

fn due(api: &Api) -> Vec<(NodeId, Path)> {
    // A node that is cut off altogether could only report its failures when they are over.
    let (here, is_connected) = (api.consensus.node(), api.reaches_majority());
    let mut all = BTreeMap::new();
    {
        let state = api.consensus.replica().state();
        if let Some(mesh) = api.paths.mesh(&state, here).filter(|_| is_connected) {
            all.extend(peers(&state, here).map(|(node, peer)| (node, path(&mesh, &peer))));
        }
    }
    let due = api.paths.history().due(here, all.keys().copied());
    due.iter().filter_map(|node| all.remove_entry(node)).collect()
}
