//! Limits the uploads and downloads of each project. Each one may use the whole rest of a quota.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use blixard_api::image::COMMON;
use blixard_api::{ProjectName, ProjectStr};
use blixard_util::locks::ignore_poison;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::UPLOADS_MAX;

/// Leaves one place for the imports of others.
const TURNS_MAX: usize = UPLOADS_MAX - 1;

/// The projects that transfer images now. Clones share them.
#[derive(Clone, Default)]
pub struct Turns(Arc<Mutex<BTreeMap<ProjectName, Arc<Semaphore>>>>);

impl Turns {
    /// Waits until an owner may transfer another image. Common images need no turn.
    pub async fn take(&self, owner: &ProjectStr) -> Option<OwnedSemaphorePermit> {
        if owner == COMMON {
            return None;
        }
        let turns = {
            let mut all = ignore_poison(self.0.lock());
            all.retain(|_, turns| Arc::strong_count(turns) > 1);
            Arc::clone(all.entry(owner.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(TURNS_MAX))))
        };
        turns.acquire_owned().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_project_waits_only_for_its_own_transfers() {
        let turns = Turns::default();
        let held = [turns.take("a".into()).await, turns.take("a".into()).await];
        assert!(turns.take("a".into()).now_or_never().is_none());
        assert!(turns.take("b".into()).now_or_never().is_some());
        drop(held);
        assert!(turns.take("a".into()).now_or_never().is_some());
    }
}
