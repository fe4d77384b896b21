//! The simulated agent's standbys. Its guests never write, so all disks rest, and read as zeros.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use blixard_agent_api::HostPlan;
use blixard_agent_api::standby::{CopyReport, OPENED_MAX, OpenCopy, StandbyReply, StandbyRequest};
use blixard_vmm_api::VmId;

/// The files of copies and journals, and the disks that the node has settled.
#[derive(Debug, Default)]
pub(super) struct Standbys {
    files: BTreeMap<VmId, File>,
    settled: BTreeSet<VmId>,
}

pub(super) fn report(plan: &HostPlan) -> BTreeMap<VmId, CopyReport> {
    let copies = plan.standby.groups.values().flat_map(|group| &group.copies);
    copies.map(|copy| (copy.id, CopyReport { size_bytes: copy.size_bytes, problem: None })).collect()
}

impl Standbys {
    fn open(&mut self, id: VmId, size_bytes: u64) -> io::Result<OwnedFd> {
        let file = self.files.remove(&id).map_or_else(tempfile::tempfile, Ok)?;
        file.set_len(size_bytes.max(file.metadata()?.len()))?;
        let opened =
            File::options().read(true).write(true).open(format!("/proc/self/fd/{}", file.as_raw_fd()));
        self.files.insert(id, file);
        opened.map(Into::into)
    }

    /// Fails if the plan lacks what the request names.
    pub(super) fn answer(
        &mut self,
        plan: &HostPlan,
        request: StandbyRequest,
    ) -> io::Result<(StandbyReply, Vec<OwnedFd>)> {
        match request {
            StandbyRequest::Source { disks, .. } => {
                let own = plan.vms.iter().map(|vm| (vm.vm, vm.volume.size_bytes));
                let sizes: BTreeMap<_, _> =
                    own.chain(plan.volumes.iter().map(|it| (it.id.untyped(), it.size_bytes))).collect();
                let has_cut = disks.iter().all(|disk| self.settled.contains(disk));
                let files = disks
                    .iter()
                    .map(|disk| self.open(*disk, *sizes.get(disk).ok_or(io::ErrorKind::NotFound)?));
                Ok((StandbyReply::Resting { period: 1, has_cut }, files.collect::<io::Result<_>>()?))
            }
            StandbyRequest::Settle { disks, .. } => {
                self.settled.extend(disks);
                Ok((StandbyReply::Done, vec![]))
            }
            StandbyRequest::Copies { group, skip } => {
                let planned = plan.standby.groups.get(&group).ok_or(io::ErrorKind::NotFound)?.copies.iter();
                let wanted = planned.skip(skip).take(OPENED_MAX).map(|copy| (copy.id, copy.size_bytes));
                let copies = wanted.clone().map(|(id, size_bytes)| OpenCopy {
                    id,
                    size_bytes,
                    birth: 1,
                    was_blank: true,
                });
                let files = wanted.chain([(group, 0)]).map(|(id, size_bytes)| self.open(id, size_bytes));
                Ok((StandbyReply::Copies(copies.collect()), files.collect::<io::Result<_>>()?))
            }
            StandbyRequest::GiveToMove { .. } => Ok((StandbyReply::Given(vec![]), vec![])),
        }
    }
}
