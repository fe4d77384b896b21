//! The VMM's control socket.

use std::fs::File;
use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use blixard_vmm_api::ExitReason;
use blixard_vmm_api::control::{BootTimes, Event, FromVmm, Phase, Reply, Request, Status};
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::health::{Health, HealthState};
use blixard_vmm_api::migration::{Migration, Stage};
use blixard_vmm_api::snapshot::{DESCRIPTORS_MAX, SnapshotMade};
use nix::sys::socket::{self, ControlMessageOwned, MsgFlags};

use super::migration::Sending;
use super::{Vm, files, own};

#[derive(Default)]
pub struct State {
    pub is_paused: bool,
    pub migration: Option<Migration>,
    pub sending: Option<Sending>,
    subscribers: Vec<OwnedFd>,
}

impl Vm {
    pub(super) fn send_status(&self) {
        let state = self.control.lock().unwrap();
        for subscriber in &state.subscribers {
            send(subscriber, &FromVmm::Event(Event::Changed(status(self, &state))));
        }
    }
}

pub fn serve(vm: &'static Vm, connection: &OwnedFd) {
    while let Some((request, mut passed)) = receive(connection) {
        if vm.ask_standby(&request, &mut passed) {
            send(connection, &FromVmm::Reply(Reply::Done));
            continue;
        }
        let mut state = vm.control.lock().unwrap();
        let before = (state.is_paused, state.migration);
        let reply = match request {
            Request::Status => Reply::Status(status(vm, &state)),
            Request::Subscribe => {
                state.subscribers.push(connection.try_clone().unwrap());
                Reply::Status(status(vm, &state))
            }
            Request::Stop => match vm.workload()[..] {
                ["stubborn"] => Reply::Done,
                ["work"] => vm.shut_down(WorkloadExit::Code(0)),
                _ => vm.shut_down(WorkloadExit::Signal(15)),
            },
            Request::Kill => vm.end(ExitReason::Killed, None),
            Request::Migrate(request) => vm.migrate(&mut state, request, passed),
            Request::Resume if state.is_sealed() => Reply::Refused { reason: "the VM is sealed".into() },
            Request::Pause | Request::Resume | Request::Proceed => {
                state.migration.take_if(|it| it.stage == Stage::Received && request == Request::Resume);
                state.is_paused = request == Request::Pause;
                Reply::Done
            }
            Request::TakeWritten { id } => {
                Reply::Written { runs: vm.written.lock().unwrap().entry(id).or_default().take_pieces() }
            }
            Request::TakeChanges { id, token } => {
                Reply::Changes(vm.written.lock().unwrap().entry(id).or_default().take_changes(token))
            }
            Request::Snapshot(_) => snapshot(vm, &passed[1]),
            Request::Cpu => Reply::Cpu(vm.config.cpu.clone().unwrap_or_else(|| super::processor(true))),
            Request::Stats => Reply::Stats(Default::default()),
            _ => Reply::Refused { reason: "the stand-in cannot do this".into() },
        };
        send(connection, &FromVmm::Reply(reply));
        for subscriber in state.subscribers.iter().filter(|_| (state.is_paused, state.migration) != before) {
            send(subscriber, &FromVmm::Event(Event::Changed(status(vm, &state))));
        }
    }
}

fn snapshot(vm: &Vm, memory: &File) -> Reply {
    memory.set_len(u64::from(vm.config.memory_mib) << 20).unwrap();
    files::store(memory, &vm.cache.lock().unwrap());
    Reply::Snapshot(SnapshotMade { id: String::new(), memory_bytes: 4096, state_bytes: 0, pause_us: None })
}

fn status(vm: &Vm, state: &State) -> Status {
    let health = if vm.workload() == ["sick"] { HealthState::Unhealthy } else { HealthState::Healthy };
    Status {
        vm: vm.config.vm,
        phase: if state.is_paused { Phase::Paused } else { Phase::Running },
        guest_ready: true,
        workload: None,
        guest_problem: None,
        storage_problem: None,
        health: vm.guest().health.as_ref().map(|_| Health { state: health, output: String::new() }),
        times: BootTimes::default(),
        landlock: None,
        io_uring_errno: None,
        shortage: Default::default(),
        migration: state.migration,
        can_migrate: vm.workload() != ["pinned"],
        has_secrets: false,
        standby: vm.standby.lock().unwrap().tracking(),
    }
}

/// A request and the files that come with it, or nothing if the agent has closed the connection.
fn receive(connection: &OwnedFd) -> Option<(Request, Vec<File>)> {
    let (mut text, mut control) = ([0; 4096], nix::cmsg_space!([RawFd; DESCRIPTORS_MAX]));
    let mut slices = [IoSliceMut::new(&mut text)];
    let message =
        socket::recvmsg::<()>(connection.as_raw_fd(), &mut slices, Some(&mut control), MsgFlags::empty())
            .ok()?;
    let passed = match message.cmsgs().unwrap().next() {
        Some(ControlMessageOwned::ScmRights(numbers)) => {
            numbers.into_iter().map(own).map(File::from).collect()
        }
        _ => vec![],
    };
    let length = message.bytes;
    (length > 0).then(|| (serde_json::from_slice(&text[..length]).unwrap(), passed))
}

fn send(connection: &OwnedFd, message: &FromVmm) {
    // The agent may be gone.
    let _ =
        socket::send(connection.as_raw_fd(), &serde_json::to_vec(message).unwrap(), MsgFlags::MSG_NOSIGNAL);
}
