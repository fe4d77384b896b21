//! Standbys. The agent opens disks for the node, which carries all bytes.
//!
//! * `source`: the disks and the VMM of a VM that has a standby
//! * `copies`: this host's copies of the disks of other hosts
//! * `abandoned`: copies that no cluster knows any more

mod abandoned;
mod copies;
mod source;

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::fd::OwnedFd;

use blixard_agent_api::standby::{GroupPlan, OPENED_MAX, OpenCopy, StandbyReply, StandbyRequest};
use blixard_agent_api::{Problem, ProblemKind};
use blixard_vmm_api::{MoveId, VmId};

use crate::copy_files;
use crate::error::refused;
use crate::host::{Core, Host};
use crate::moves::Place;

pub use copies::dispatch;
pub use source::tell_vmm;

type Answer = Result<(StandbyReply, Vec<OwnedFd>), Problem>;

/// Carries out a request of the node.
///
/// # Errors
/// See [`StandbyRequest`].
pub fn handle(host: &Host, request: StandbyRequest) -> Answer {
    match request {
        StandbyRequest::Source { disks, knows_damage } => source::open_source(host, &disks, knows_damage),
        StandbyRequest::Settle { disks, period } => source::settle(host, &disks, period),
        StandbyRequest::Copies { group, skip } => open_copies(host, group, skip),
        StandbyRequest::GiveToMove { group, to } => offer(&mut host.core(), group, to),
    }
}

fn not_now(message: impl Into<String>) -> Problem {
    refused(ProblemKind::NotNow, message)
}

fn open(host: &Host, disk: VmId, writable: bool) -> Result<File, Problem> {
    let opened = Place::Volume(disk).open(host, writable);
    opened.map_err(|error| refused(ProblemKind::Host, format!("cannot open the disk {disk}: {error}")))
}

fn planned(core: &Core, group: VmId) -> Result<GroupPlan, Problem> {
    let found = core.plan.as_ref().and_then(|plan| plan.standby.groups.get(&group).cloned());
    found.ok_or_else(|| not_now(format!("the plan of this host does not list the standby {group}")))
}

/// The copies of one reply, without their sizes.
fn found(core: &Core, group: VmId, skip: usize) -> Result<Vec<OpenCopy>, Problem> {
    let GroupPlan { project, copies } = planned(core, group)?;
    let one = |id: VmId| match core.copies.found.get(&id).filter(|(record, _)| record.project == project) {
        Some((record, _)) => {
            Ok(OpenCopy { id, size_bytes: 0, birth: record.birth, was_blank: record.was_blank })
        }
        None => {
            Err(not_now(core.copies.problems.get(&id).map_or("a copy does not exist yet", String::as_str)))
        }
    };
    copies.iter().skip(skip).take(OPENED_MAX).map(|copy| one(copy.id)).collect()
}

fn open_copies(host: &Host, group: VmId, skip: usize) -> Answer {
    let failed = |error| refused(ProblemKind::Host, format!("cannot open the standby {group}: {error}"));
    let mut copies = found(&host.core(), group, skip)?;
    let mut files = copies.iter().map(|copy| open(host, copy.id, true)).collect::<Result<Vec<_>, _>>()?;
    let journal = copy_files::open_journal(host, group).map_err(failed)?;
    if abandoned::needs(host, &journal).map_err(failed)? {
        return Err(not_now("a copy that the cluster does not know needs the journal first"));
    }
    // One of these disks may have got another use meanwhile.
    if found(&host.core(), group, skip)? != copies {
        return Err(not_now("the copies have changed"));
    }
    for (copy, file) in copies.iter_mut().zip(&mut files) {
        copy.size_bytes = file.seek(SeekFrom::End(0)).map_err(failed)?;
    }
    Ok((StandbyReply::Copies(copies), files.into_iter().chain([journal]).map(OwnedFd::from).collect()))
}

fn offer(core: &mut Core, group: VmId, to: MoveId) -> Answer {
    let GroupPlan { project, copies } = planned(core, group)?;
    let moved = core
        .plan
        .iter()
        .flat_map(|plan| &plan.moves.incoming)
        .find(|it| it.id == to && it.project == project);
    let moved = moved
        .cloned()
        .ok_or_else(|| not_now(format!("the plan of this host does not list the move {to}")))?;
    let mut given = vec![];
    for copy in copies.iter().filter(|copy| moved.has(copy.of)) {
        let (_, is_given) = core.copies.offered.entry((to, copy.of)).or_insert((copy.id, false));
        given.extend(is_given.then_some(copy.of));
    }
    Ok((StandbyReply::Given(given), vec![]))
}
