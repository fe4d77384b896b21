//! `blixard-node --restore`: replaces the state of a stopped node by that of a chosen time.
//!
//! The new state is built in another folder and needs nothing from the folder `raft`. Like
//! `--force-new-cluster` it begins a new incarnation, which adopts what the hosts run.

mod backups;
mod options;
pub(super) mod tokens;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use futures::{StreamExt, stream};

use self::backups::Backups;
pub use self::options::RestoreOptions;
use super::config::Config;
use super::damaged::{member_addresses, remove_folder};
use crate::auth::identity::Keys;
use crate::auth::tls::{CONNECT_MAX, Tls};
use crate::clock;
use crate::raft::archive::{Until, moment};
use crate::raft::{FIRST_NODE, recover};
use crate::state::{NodeId, State, invariants};

/// Nodes that are called at once.
const NODES_AT_ONCE: usize = 64;

/// Keeps a restore from replacing the state in this folder while the result lives.
pub(super) fn hold(state: &Path) -> Result<Option<File>, super::NodeError> {
    let Ok(folder) = File::open(state) else { return Ok(None) };
    match folder.try_lock_shared() {
        Err(TryLockError::WouldBlock) => Err(super::NodeError::Restoring),
        // A file system without locks must not keep the node from running.
        _ => Ok(Some(folder)),
    }
}

/// Lists the backups, or restores one.
pub(super) async fn run(config: &Config) -> anyhow::Result<()> {
    let (folder, options) = (config.state.as_path(), &config.restore);
    let tls = Keys::load(folder)?.map(Tls::new).transpose()?;
    let identity = tls.as_ref().map(Tls::identity);
    if options.list_backups {
        for period in Backups::list(folder, options, identity.as_ref()).await?.periods() {
            writeln!(io::stdout(), "{} to {}", moment(period.from_ms), moment(period.until_ms))?;
        }
        return Ok(());
    }
    let _alone = lock(folder)?;
    let backups = Backups::list(folder, options, identity.as_ref()).await?;
    let (source, keys) = backups.open(folder, options.at).await?;
    let mut backup = source.replay(Until::Time(options.at))?;
    let (mut voters, mut others) = (source.head.voters.clone(), addresses(&backup.state));
    // The node would refuse to start on such a state.
    let broken = invariants::broken(&backup.state);
    ensure!(
        broken.is_empty(),
        "these invariants do not hold for the backup: {}; choose an earlier time, or use `blixard cluster \
         restore from` on empty hosts",
        broken.join("; ")
    );
    let mut backed_up = backup.state.position();
    if options.at.is_some()
        && let Some((state, newest_voters, is_newest)) = backups.latest(folder).await
        && state.trust().is_some_and(|new| backup.state.trust().is_none_or(|old| old.cluster == new.cluster))
    {
        voters = newest_voters;
        others.extend(addresses(&state));
        // The nodes' certificates are from the present authority, and a replaced one may have been exposed.
        backup.state.take_trust_from(&state);
        backup.state.take_revocations_from(&state);
        backed_up = backed_up.max(state.position());
        if !is_newest {
            tracing::warn!(
                "the newest backup is damaged, so a replaced authority may return; if you have replaced it \
                 lately, run blixard cluster rotate-authority again"
            );
        }
    }
    let node = own_number(config, &backup.state, tls.as_ref())?;
    others.extend(member_addresses(config, tls.as_ref()).into_iter().flat_map(|known| known.others));
    others.remove(&node);
    check_voters(config, node, &voters, &others).await?;
    tokens::follow_log(folder, node, backed_up, &mut backup.state).await;

    let (at_ms, next) = (backup.at_ms, folder.join("raft.restoring"));
    remove_folder(&next).with_context(|| format!("cannot remove {}", next.display()))?;
    let replace = async {
        keys.iter().try_for_each(|key| key.store(folder))?;
        let done = recover::create_from(&next, node, backup).await?;
        anyhow::Ok((done, swap(folder, &next).context("cannot replace the folder raft")?))
    };
    let (done, aside) = replace.await.inspect_err(|_| drop(remove_folder(&next)))?;
    tracing::warn!(removed = ?done.removed, "the state of {} was restored, and this node is the only voter", moment(at_ms));
    if let Some(aside) = aside {
        tracing::warn!("the replaced state is in {}", aside.display());
    }
    tracing::warn!(
        "schedules and failover are paused: start the node, and see blixard cluster restore status"
    );
    Ok(())
}

fn lock(folder: &Path) -> anyhow::Result<File> {
    let file = File::open(folder).with_context(|| format!("cannot open {}", folder.display()))?;
    ensure!(
        file.metadata()?.uid() == nix::unistd::geteuid().as_raw(),
        "{} belongs to another user, who could not read the restored files; use sudo -u blixard",
        folder.display()
    );
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            bail!("the node is running; stop it first: systemctl stop blixard-node")
        }
        locked => locked.with_context(|| format!("cannot lock {}", folder.display()))?,
    }
    Ok(file)
}

fn addresses(state: &State) -> BTreeMap<NodeId, SocketAddr> {
    state.nodes().filter_map(|node| Some((node.id, node.address?))).collect()
}

/// The number of this node, if the backup has it.
fn own_number(config: &Config, state: &State, tls: Option<&Tls>) -> anyhow::Result<NodeId> {
    const ELSE: &str = "`blixard cluster restore from` restores a cluster onto empty hosts";
    let Some(identity) = tls.map(Tls::identity) else {
        let first =
            state.node(FIRST_NODE).filter(|node| node.name == config.name || state.nodes().count() == 1);
        ensure!(
            first.is_some(),
            "without the folder identity, only the cluster's first node can be restored, and --name must be its \
             name; {ELSE}"
        );
        return Ok(FIRST_NODE);
    };
    ensure!(
        state.trust().is_none_or(|trust| trust.cluster == identity.cluster),
        "the backup is of another cluster than this node; if the node has created a new one after the loss of its \
         folder, move the folder identity away; {ELSE}"
    );
    ensure!(
        state.node(identity.node).is_some(),
        "this node was no member at that time; restore on one that was, or choose a later time"
    );
    Ok(identity.node)
}

/// Refuses a restore that would make other voters give up a newer state, unless the operator insists.
async fn check_voters(
    config: &Config,
    node: NodeId,
    voters: &BTreeSet<NodeId>,
    others: &BTreeMap<NodeId, SocketAddr>,
) -> anyhow::Result<()> {
    // Of three nodes, the others may have begun to vote after the last backup.
    if voters.iter().all(|voter| *voter == node) && others.len() < 2 {
        return Ok(());
    }
    // No handshake is needed, and none would work without the folder identity.
    let call = |address: SocketAddr| async move {
        let connected = tokio::time::timeout(CONNECT_MAX, tokio::net::TcpStream::connect(address)).await;
        matches!(connected, Ok(Ok(_))).then(|| address.to_string())
    };
    let calls: Vec<_> = others.values().copied().map(call).collect();
    let answers: Vec<_> = stream::iter(calls).buffered(NODES_AT_ONCE).collect().await;
    let running: Vec<String> = answers.into_iter().flatten().collect();
    ensure!(
        running.is_empty(),
        "other nodes vote and have the whole state, and these are running: {}; a node whose state is lost gets \
         theirs when it starts; to take the whole cluster back, stop all nodes and add --force-new-cluster",
        running.join(", ")
    );
    ensure!(
        config.force_new_cluster,
        "other nodes vote, and may have a newer state; start them, or add --force-new-cluster to replace theirs too"
    );
    Ok(())
}

/// Puts the new folder in the place of `raft`. Returns where the old one is now.
fn swap(state: &Path, next: &Path) -> io::Result<Option<PathBuf>> {
    let raft = state.join("raft");
    let aside = raft.exists().then(|| state.join(format!("raft.replaced-{}", clock::now_ms())));
    aside.iter().try_for_each(|aside| fs::rename(&raft, aside))?;
    if let Err(error) = fs::rename(next, &raft) {
        aside.iter().try_for_each(|aside| fs::rename(aside, &raft))?;
        return Err(error);
    }
    File::open(state)?.sync_all()?;
    Ok(aside)
}
