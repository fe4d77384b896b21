//! The named volumes of a simulated host. As on a real one, a volume that exists is never created again, and
//! it is deleted only if the plan lists it as removed and no VM uses it.

use std::collections::BTreeMap;

use blixard_agent_api::{HostPlan, VolumeReport};
use blixard_vmm_api::{VmId, VolumeId};
use tokio::time::Instant;

use crate::dice::Dice;

/// Longest time in which a volume is created or copied.
const CREATE_MS_MAX: u64 = 400;

#[derive(Debug, Clone, Copy)]
struct Volume {
    size_bytes: u64,
    /// When it is complete.
    ready: Instant,
}

/// The named volumes of one host.
#[derive(Debug, Default)]
pub struct Volumes {
    there: BTreeMap<VolumeId, Volume>,
    reports: Vec<VolumeReport>,
}

/// What happened to the volumes of a host.
#[derive(Debug, Default)]
pub struct Changes {
    /// The report about them differs from the last one.
    pub is_news: bool,
    /// Volumes that were created.
    pub created: Vec<VmId>,
    /// Volumes that were deleted.
    pub deleted: Vec<VmId>,
    /// A volume that should exist is not there, or has no original.
    pub wrong: Option<String>,
}

impl Volumes {
    /// Creates and deletes volumes as planned. `uses` says whether a VM has a volume attached, and `disk`
    /// whether a VM has a disk here that can be copied.
    pub fn look(
        &mut self,
        plan: &HostPlan,
        dice: &mut Dice,
        uses: impl Fn(VolumeId) -> bool,
        disk: impl Fn(VmId) -> bool,
    ) -> Changes {
        let mut changes = Changes::default();
        if plan.volumes.is_empty() && self.there.is_empty() && self.reports.is_empty() {
            return changes;
        }
        for wanted in &plan.volumes {
            if let Some(volume) = self.there.get_mut(&wanted.id) {
                volume.size_bytes = volume.size_bytes.max(wanted.size_bytes);
                continue;
            }
            if wanted.exists {
                changes.wrong = Some(format!("the volume {} {} is lost", wanted.name, wanted.id));
            }
            if let Some(of) =
                wanted.copy_of.filter(|of| !disk(*of) && !self.is_complete(VolumeId::from_untyped(*of)))
            {
                changes.wrong = Some(format!("the original {of} of volume {} is not there", wanted.name));
            }
            changes.created.push(wanted.id.untyped());
            let ready = Instant::now() + dice.millis(5..=CREATE_MS_MAX);
            self.there.insert(wanted.id, Volume { size_bytes: wanted.size_bytes, ready });
        }
        let is_planned = |id: &VolumeId| plan.volumes.iter().any(|wanted| wanted.id == *id);
        let is_deleted =
            |id: &VolumeId| !is_planned(id) && plan.removed.contains(&id.untyped()) && !uses(*id);
        changes.deleted =
            self.there.extract_if(.., |id, _| is_deleted(id)).map(|(id, _)| id.untyped()).collect();
        let is_listed = |id: &VolumeId| {
            is_planned(id)
                || plan.removed.contains(&id.untyped())
                || plan.moves.departed_of(id.untyped()).is_some()
        };
        let size = |id: &VolumeId, volume: &Volume| if self.is_complete(*id) { volume.size_bytes } else { 0 };
        let reports = self.there.iter().filter(|(id, _)| is_listed(id));
        let reports: Vec<VolumeReport> = reports
            .map(|(id, volume)| VolumeReport {
                id: *id,
                copied_at_ms: None,
                size_bytes: size(id, volume),
                problem: None,
                lost: false,
            })
            .collect();
        changes.is_news = reports != self.reports;
        self.reports = reports;
        changes
    }

    /// Adds a volume that a move has brought.
    pub fn receive(&mut self, id: VolumeId, size_bytes: u64) {
        self.there.insert(id, Volume { size_bytes, ready: Instant::now() });
    }

    /// Whether a volume is there and complete.
    pub fn is_complete(&self, id: VolumeId) -> bool {
        self.there.get(&id).is_some_and(|volume| volume.ready <= Instant::now())
    }

    /// What the agent reports about them.
    pub fn reports(&self) -> Vec<VolumeReport> {
        self.reports.clone()
    }
}
