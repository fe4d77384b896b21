//! Fetches the keys of secrets, authorities and backups that the state names from other nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::operations::Shared;

/// Least time between two looks for missing keys.
const LOOK_PAUSE: Duration = Duration::from_millis(200);
/// Longest pause after a key was not found on any node.
const PAUSE_MAX: Duration = Duration::from_secs(30);

fn trust_version(api: &Shared) -> Option<u64> {
    api.consensus.replica().state().trust().map(|trust| trust.version)
}

/// Fetches the keys that this node lacks until `stop`, so that it has them when the others are away.
pub async fn run(api: Shared, stop: CancellationToken) {
    let mut revisions = api.consensus.replica().revisions();
    let work = async {
        let (mut held, mut pause) = (BTreeSet::<String>::new(), LOOK_PAUSE);
        loop {
            revisions.mark_unchanged();
            let version = trust_version(&api);
            let wanted: Vec<String> = {
                let state = api.consensus.replica().state();
                let mut names = state.secret_keys();
                names.extend(state.recovery_key());
                names.retain(|name| !held.contains(*name));
                // These are checked each time, because the renewal of certificates only reads the folder.
                names.extend(state.trust().into_iter().flat_map(|trust| trust.sealing_keys()));
                names.into_iter().map(str::to_owned).collect()
            };
            let mut lacks = false;
            for name in wanted {
                // A key that was fetched is not stored if the disk is full.
                if api.find_key(&name).await.is_some() && api.stored_key(&name).await.is_some() {
                    held.insert(name);
                    continue;
                }
                lacks = true;
                if pause == LOOK_PAUSE || pause == PAUSE_MAX {
                    tracing::warn!(
                        key = name,
                        "cannot fetch or store this key; joins or VMs with secrets may need it: \
                         see blixard doctor and blixard secret ls"
                    );
                }
            }
            pause = if lacks { (pause * 2).min(PAUSE_MAX) } else { LOOK_PAUSE };
            tokio::time::sleep(LOOK_PAUSE).await;
            if lacks {
                // A key that is lost must not delay the key of a new authority.
                let changed = revisions.wait_for(|_: &u64| trust_version(&api) != version);
                if tokio::time::timeout(pause, changed).await.is_ok() {
                    pause = LOOK_PAUSE;
                }
            } else if revisions.changed().await.is_err() {
                return;
            }
        }
    };
    stop.run_until_cancelled(work).await;
}
