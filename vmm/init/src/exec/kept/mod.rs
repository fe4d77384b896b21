//! Processes that outlive their connection; [`blixard_vmm_api::guest::processes`] has the protocol. This file
//! has their table and answers requests. [`keeper`] is the thread of a process, [`process`] its state,
//! [`reader`] sends its output to a client, and [`writer`] takes input for it.

mod keeper;
mod process;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

use std::sync::{Arc, Mutex, MutexGuard};

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::{Frame, PAYLOAD_MAX};
use blixard_vmm_api::guest::processes::{
    ENDED_MAX, Failure, FailureKind, RUNNING_MAX, Reply, Request, Selector, Start,
};

use super::Executor;
use super::wire::{Wire, WireError};
use process::{Process, Subscription};

/// Longest request in bytes. The entry of a process in a list is a little longer, and must fit into a frame.
const REQUEST_MAX: usize = PAYLOAD_MAX - 1024;

/// Why a request ends early.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error(transparent)]
    Refused(#[from] Failure),
    #[error(transparent)]
    Wire(#[from] WireError),
}

/// The processes, the oldest first.
#[derive(Default)]
pub struct Table(Mutex<Vec<Arc<Process>>>);

impl Table {
    fn lock(&self) -> MutexGuard<'_, Vec<Arc<Process>>> {
        ignore_poison(self.0.lock())
    }

    fn find(&self, selector: &Selector) -> Result<Arc<Process>, Failure> {
        let found = self.lock().iter().rev().find(|process| process.is(selector)).cloned();
        found.ok_or_else(|| Failure::new(FailureKind::NotFound, format!("there is no {selector}")))
    }

    fn find_running(&self, selector: &Selector) -> Result<Arc<Process>, Failure> {
        let process = self.find(selector)?;
        process.check_running()?;
        Ok(process)
    }
}

/// Answers the request in the first frame of a stream.
///
/// # Errors
/// The connection broke.
pub fn serve(
    executor: &Arc<Executor>,
    workload: Command,
    json: &[u8],
    wire: &mut Wire,
) -> Result<(), WireError> {
    match answer(executor, workload, json, wire) {
        Ok(()) => {}
        Err(Stop::Refused(failure)) => reply(wire, &Reply::Failed(failure)),
        Err(Stop::Wire(error)) => return Err(error),
    }
    wire.drain()
}

fn answer(executor: &Arc<Executor>, workload: Command, json: &[u8], wire: &mut Wire) -> Result<(), Stop> {
    let table = &executor.kept;
    match parse(json)? {
        Request::Start(request) => {
            let is_detached = request.detached;
            let subscription = start(executor, workload, *request)?;
            if !is_detached {
                return Ok(reader::serve(subscription, wire)?);
            }
            reply(wire, &Reply::Attached(subscription.attached));
            subscription.leave(false);
            return Ok(());
        }
        Request::Attach(selector, from) => {
            let subscription = table.find(&selector)?.subscribe(from)?;
            return Ok(reader::serve(subscription, wire)?);
        }
        Request::Input(selector) => return writer::serve(&*table.find_running(&selector)?, wire),
        Request::List => {
            let processes = table.lock().clone();
            for process in processes {
                reply(wire, &Reply::Listed(Box::new(process.view())));
                if !wire.wants_output() {
                    wire.drain()?;
                }
            }
        }
        Request::Signal(selector, number) => {
            executor.children.signal_group(table.find_running(&selector)?.pid, number.into());
        }
        Request::Resize(selector, size) => table.find_running(&selector)?.resize(size)?,
        Request::Confirm | Request::Received(_) | Request::Leave(_) => {
            return Err(Failure::new(FailureKind::Invalid, "a stream cannot begin with this request").into());
        }
    }
    reply(wire, &Reply::Done);
    Ok(())
}

fn parse(json: &[u8]) -> Result<Request, Failure> {
    if json.len() > REQUEST_MAX {
        return Err(Failure::new(FailureKind::Invalid, "the command and its environment are too long"));
    }
    let request: Request = serde_json::from_slice(json).map_err(|_| {
        let message = "the VM's init does not know this request; the VM needs a restart";
        Failure::new(FailureKind::Invalid, message)
    })?;
    request.validate()?;
    Ok(request)
}

fn reply(wire: &mut Wire, reply: &Reply) {
    if let Ok(json) = serde_json::to_vec(reply) {
        wire.send(&Frame::Process(json));
    }
}

/// Starts a process, with the caller as its first reader.
fn start(executor: &Arc<Executor>, workload: Command, request: Start) -> Result<Subscription, Failure> {
    // The lock is held during the start, so that two clients cannot get the same tag or the last place.
    let mut table = executor.kept.lock();
    let running = || table.iter().filter(|process| !process.has_ended());
    if running().count() >= RUNNING_MAX {
        let message = format!("{RUNNING_MAX} processes are running already; end one of them");
        return Err(Failure::new(FailureKind::Exhausted, message));
    }
    if let Some(tag) = request.tag.clone().map(Selector::Tag)
        && running().any(|process| process.is(&tag))
    {
        return Err(Failure::new(FailureKind::Conflict, format!("{tag} is running already")));
    }
    let subscription = keeper::start(Arc::clone(executor), workload, request)?;
    table.retain(|process| process.pid != subscription.process.pid);
    forget_surplus(&mut table);
    table.push(Arc::clone(&subscription.process));
    Ok(subscription)
}

/// Removes ended processes over the limit. Those whose exit a client has seen go first, so that many short
/// commands do not displace the result of one in the background.
fn forget_surplus(table: &mut Vec<Arc<Process>>) {
    let mut ended: Vec<_> =
        table.iter().filter_map(|process| Some((process.worth()?, process.pid))).collect();
    while ended.len() > ENDED_MAX {
        let Some((_, least)) = ended.iter().min().copied() else { return };
        ended.retain(|(_, pid)| *pid != least);
        table.retain(|process| process.pid != least);
    }
}
