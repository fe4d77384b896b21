//! What a node does instead of its start while its state is old: it takes part in consensus and sends
//! heartbeats. Its agent gets no plan, so the VMs of its host stay as they are.

use std::path::PathBuf;
use std::time::Duration;

use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::config::Config;
use super::{NodeError, RestartReason};
use crate::auth::tls::Tls;
use crate::background::heartbeats;
use crate::http::{self, port, serve};
use crate::images::blobs::BlobStore;
use crate::operations::Failure;
use crate::raft::peer::server::PeerServer;
use crate::raft::{Consensus, upgrade};
use crate::transfer::ContentServer;
use crate::watch;

/// After this time the node counts as started, so that the installation on the next host can begin.
const READY_AFTER: Duration = Duration::from_secs(5);

/// Waits until the cluster has converted its state. Meanwhile, users get the reason as an error.
pub(super) async fn convert(
    config: &Config,
    consensus: Consensus,
    tls: Option<Tls>,
    blobs: BlobStore,
    unix: UnixListener,
    stop: &CancellationToken,
    ready: impl FnOnce(),
) -> Result<Option<RestartReason>, NodeError> {
    const WHAT: &str =
        "this node serves nothing until the cluster has converted the state of the older version";
    tracing::warn!("{WHAT}");
    let serving = stop.child_token();
    let _serving = serving.clone().drop_guard();
    let is_alone = tls.is_none() || consensus.is_alone();
    if let Some(tls) = tls {
        let (identity, raft) = (tls.identity(), config.state.join("raft"));
        let listener = port::listen(identity.bind).await?;
        let (content, requests) = (ContentServer::new(blobs), mpsc::channel(1).0);
        let peers =
            PeerServer::new(consensus.clone(), identity.cluster, raft, content, requests, serving.clone());
        drop(port::open(listener, tls, peers, consensus.clone(), config.tuning.clone(), serving.clone()));
    }
    // Members with the older program would declare this node down, and start its VMs with empty disks.
    let beating = tokio::spawn(heartbeats::beat(consensus.clone(), serving.clone()));
    let message = watch::Sender::new(WHAT.to_owned());
    let shown = message.subscribe();
    let refuse = move || {
        let refusal = Failure::unavailable(shown.borrow().clone()).retryable();
        async {
            http::refused(refusal.suggest("install the new version on all hosts, and start their nodes"))
        }
    };
    let refusing = tokio::spawn(serve::serve(unix, http::probes::live().fallback(refuse), serving.clone()));
    let waits = |reason: String| {
        let next = format!("{WHAT}: {reason}");
        if *message.borrow() != next {
            tracing::warn!("{next}");
            message.send_replace(next);
        }
    };
    let tell = async {
        if !is_alone {
            tokio::time::sleep(READY_AFTER).await;
            ready();
        }
        std::future::pending().await
    };
    let result = tokio::select! {
        () = consensus.convert(waits) => Ok(Some(RestartReason::Replaced)),
        () = stop.cancelled() => Ok(None),
        reason = consensus.stopped() => Err(NodeError::Stopped(reason)),
        () = consensus.disk_hangs() => return Err(NodeError::Hangs),
        incarnation = consensus.outdated() => Ok(Some(RestartReason::Outdated(incarnation))),
        never = tell => never,
    };
    serving.cancel();
    refusing.await.ok();
    beating.await.ok();
    consensus.shutdown().await;
    std::fs::remove_file(&config.socket).ok();
    result
}

/// The task that ends an upgrade while the node serves. Runs until `stop`.
pub(super) async fn finish(consensus: Consensus, raft: PathBuf, stop: CancellationToken) {
    let expire = stop.run_until_cancelled(upgrade::copy::expire(&consensus, &raft));
    tokio::join!(upgrade::run(consensus.clone(), stop.clone()), expire);
}
