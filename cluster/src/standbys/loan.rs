//! Takes a copy out of use, for a move to its node.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use blixard_api::{StandbyId, VmId};
use blixard_standby::Cut;
use blixard_vmm_api::standby::Request;
use tokio::sync::oneshot;

use super::vmm::Channel;
use super::{Standbys, blocking};
use crate::disk::Range;

/// A request to the task of a group.
pub(super) type Wish = oneshot::Sender<Loan>;

/// While it exists, the log calls the copy behind, and the source makes no cut.
pub(crate) struct Loan {
    /// The copy's last cut, if [`Self::remainder`] has all later writes.
    pub cut: Option<Cut>,
    pub(super) channel: Option<Arc<Channel>>,
    pub(super) disks: Vec<VmId>,
    /// The task sees when this is dropped.
    pub(super) _lasts: oneshot::Sender<()>,
}

impl Loan {
    /// Waits until the log calls the copy behind. `None`: this node has no task for the group.
    pub async fn of(standbys: &Standbys, id: StandbyId) -> Option<Self> {
        let lender = standbys.entries().get(&id)?.lender.clone()?;
        let (wish, loan) = oneshot::channel();
        lender.send(wish).await.ok()?;
        loan.await.ok()
    }

    /// The ranges of each disk that were written between the cut and this call.
    pub async fn remainder(&self) -> io::Result<BTreeMap<VmId, Vec<Range>>> {
        let mut ranges: BTreeMap<VmId, Vec<Range>> = BTreeMap::new();
        if let Some(channel) = self.channel.clone() {
            let _taker = Arc::clone(&channel.taker).lock_owned().await;
            for extent in
                blocking(move || channel.grants(Request::Rewind).and_then(|_| channel.take())).await?
            {
                if let Some(disk) = self.disks.get(extent.disk) {
                    ranges.entry(*disk).or_default().push((extent.offset, extent.length));
                }
            }
        }
        Ok(ranges)
    }
}
