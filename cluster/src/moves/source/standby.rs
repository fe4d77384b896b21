//! Lets a move to the node of a standby begin with the copies there, instead of blank disks.

use std::collections::{BTreeMap, BTreeSet};

use blixard_agent_api::moves::{Manifest, Part, PartName};
use blixard_api::{StandbyId, VmId};

use super::Source;
use crate::disk::Range;
use crate::moves::link::{Link, Purpose, send};
use crate::moves::{Failure, READY_MAX};
use crate::standbys::loan::Loan;

/// What the target lacks of the disks that it has already.
pub(super) type Remainders = BTreeMap<VmId, Vec<Range>>;

/// The copies that the target has made parts of the move.
pub(super) struct Given {
    /// They last as long as the move, so that no cut goes to the blank copies that take their place.
    loans: Vec<(Loan, Vec<VmId>)>,
}

impl Source {
    /// The standbys of these parts that are on the target.
    pub(super) fn standbys(&self, parts: &[Part]) -> BTreeSet<StandbyId> {
        let state = self.sender.consensus.replica().state();
        let records = parts.iter().filter_map(|part| state.standby_of(disk_of(part)?));
        records.filter(|record| record.node == Some(self.record.to)).map(|record| record.id).collect()
    }

    /// Prepares the target, which takes those of these copies as parts that follow their disks.
    pub(super) async fn prepare_with(
        &self,
        standbys: BTreeSet<StandbyId>,
        manifest: Manifest,
    ) -> Result<(Link, Given), Failure> {
        let (mut reserved, mut loans) = (Vec::new(), Vec::new());
        for standby in standbys {
            let Some(loan) = Loan::of(&self.sender.standbys, standby).await else { continue };
            let Some((token, cut)) = loan.cut.as_ref().map(|cut| (cut.token, cut.number)) else { continue };
            let mut link = self.watched(self.target.open(Purpose::Copies { standby, token, cut })).await?;
            if self.within(READY_MAX, self.target.answer::<bool>(&mut link)).await? {
                reserved.push((loan, link));
            }
        }
        let requests = self.prepare(manifest).await?;
        for (loan, mut link) in reserved {
            send(&mut link, &()).await.map_err(|error| self.target.broken(&error))?;
            loans.push((loan, self.within(READY_MAX, self.target.answer(&mut link)).await?));
        }
        Ok((requests, Given { loans }))
    }

    /// Call this once the move itself records the guest's writes.
    pub(super) async fn remainders(&self, given: &Given) -> Result<Remainders, Failure> {
        let mut all = Remainders::new();
        for (loan, disks) in &given.loans {
            let unknown = |error| self.agent.cannot("find what the standby copy lacks", error);
            let mut ranges = loan.remainder().await.map_err(unknown)?;
            all.extend(disks.iter().map(|disk| (*disk, ranges.remove(disk).unwrap_or_default())));
        }
        Ok(all)
    }
}

pub(super) fn disk_of(part: &Part) -> Option<VmId> {
    match part.name {
        PartName::Disk(id) => Some(id),
        _ => None,
    }
}
