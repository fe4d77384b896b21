//! Serves the requests of moves. The nodes carry all bytes, so the agent only lists, creates and opens parts.
//! [`moving`](crate::moving) has the life cycle of the VMs in a move.
//!
//! * `source`: describes a group, and passes requests on to the VMM that sends
//! * `target`: creates blank parts; `manifest`: checks them against the plan
//! * `part`: where a part is, and which of its ranges have data; `archive`: the files of shared volumes
//! * `marks`: keeps what a move has brought, or deletes it

use std::os::fd::OwnedFd;
use std::sync::Arc;

use blixard_agent_api::moves::{Connection, Manifest, MoveReply, MoveRequest, Part};
use blixard_agent_api::{MovePlan, Problem, ProblemKind};
use blixard_vmm_api::{MoveId, VmId};

use crate::error::{refused, sentence};
use crate::host::{Core, Host};

mod archive;
mod manifest;
mod marks;
mod part;
mod source;
mod target;

pub use marks::{before_plan, dispatch, load};
pub use part::Place;

/// Carries out one step of a move.
///
/// # Errors
/// See [`MoveRequest`].
pub fn handle(host: &Host, id: MoveId, request: MoveRequest) -> Result<(MoveReply, Vec<OwnedFd>), Problem> {
    let plain = |reply| (reply, vec![]);
    let done = |()| (MoveReply::Done, vec![]);
    let stream = |file: OwnedFd| (MoveReply::Stream, vec![file]);
    match request {
        MoveRequest::Describe => source::describe(host, id).map(MoveReply::Manifest).map(plain),
        MoveRequest::Read { part } => source::read(host, id, part).map(stream),
        MoveRequest::Used { part, from } => source::used(host, id, part, from).map(plain),
        MoveRequest::Send => source::send(host, id).map(stream),
        MoveRequest::Written { part } => source::written(host, id, part).map(plain),
        MoveRequest::Vmm(request) => source::ask(host, id, request).map(MoveReply::Progress).map(plain),
        MoveRequest::Connections => export(host, id).map(MoveReply::Connections).map(plain),
        MoveRequest::Prepare(manifest) => target::prepare(host, id, manifest).map(done),
        MoveRequest::Write { part } => target::write(host, id, part).map(stream),
        MoveRequest::ReadBack { part } => target::read_back(host, id, part).map(stream),
        MoveRequest::Receive => target::receive(host, id).map(stream),
        MoveRequest::Adopt(connections) => import(host, id, connections).map(done),
        MoveRequest::Complete => target::complete(host, id).map(done),
    }
}

/// Which end of a move this host is.
#[derive(Debug, Clone, Copy)]
enum End {
    Source,
    Target,
}

/// A move that the plan lists.
fn planned(core: &Core, end: End, id: MoveId) -> Result<MovePlan, Problem> {
    let mut moves = core.plan.iter().flat_map(|plan| match end {
        End::Source => &plan.moves.outgoing,
        End::Target => &plan.moves.incoming,
    });
    let found = moves.find(|moved| moved.id == id).cloned();
    found.ok_or_else(|| not_now(format!("the plan of this host does not list the move {id}")))
}

/// A planned move, and the manifest that this run of the agent has described or prepared for it.
fn begun(core: &Core, end: End, id: MoveId) -> Result<(MovePlan, Arc<Manifest>), Problem> {
    let moved = planned(core, end, id)?;
    let manifest = core.moves.manifests.get(&id).cloned().ok_or_else(restarted)??;
    Ok((moved, manifest))
}

fn part_of(manifest: &Manifest, index: u32) -> Result<Part, Problem> {
    let part = usize::try_from(index).ok().and_then(|index| manifest.parts.get(index));
    part.copied().ok_or_else(|| refused(ProblemKind::Invalid, format!("the move has no part {index}")))
}

fn live(moved: &MovePlan) -> Result<VmId, Problem> {
    moved.live.ok_or_else(|| refused(ProblemKind::Invalid, "no VM runs during this move"))
}

fn not_now(message: impl Into<String>) -> Problem {
    refused(ProblemKind::NotNow, message)
}

fn failed(message: impl Into<String>) -> Problem {
    refused(ProblemKind::Host, message)
}

fn restarted() -> Problem {
    failed("the agent has not begun this move, or was restarted during it")
}

fn unknown_guest(id: MoveId) -> Problem {
    refused(ProblemKind::NotFound, format!("this host knows no running VM of the move {id}"))
}

fn export(host: &Host, id: MoveId) -> Result<Vec<Connection>, Problem> {
    let (_, addresses) = host.core().moves.guest(id).ok_or_else(|| unknown_guest(id))?;
    if addresses.is_empty() {
        return Ok(vec![]);
    }
    let exported = host.netd.export_connections(&addresses);
    exported.map_err(|error| failed(format!("cannot read the VM's connections: {}", sentence(&error))))
}

fn import(host: &Host, id: MoveId, connections: Vec<Connection>) -> Result<(), Problem> {
    let guest = {
        let core = host.core();
        core.moves.guest(id).filter(|(vm, _)| core.planned.contains_key(vm))
    };
    let (_, addresses) = guest.ok_or_else(|| unknown_guest(id))?;
    if connections.is_empty() {
        return Ok(());
    }
    let imported = host.netd.import_connections(&addresses, connections);
    imported.map_err(|error| failed(format!("cannot take over the VM's connections: {}", sentence(&error))))
}
