//! VMs that are to continue from their saved memory on another node, because their own has no room.
//!
//! Such a VM stays suspended, so it cannot run twice. Its record names the other node, which holds room for
//! it. The leader moves it there like any other VM, and then lets it continue: see `moves/resume.rs`.

use std::borrow::Cow;

use blixard_api::VmId;
use blixard_api::moves::MoveFailure;
use blixard_api::vm::{Desired, Phase};
use serde::{Deserialize, Serialize};

use super::fork::Forked;
use crate::scheduler::{self, Data, Request};
use crate::{Command, NodeId, Outcome, Refusal, State, VmRecord, scheduling};

/// After so many failed moves, a further failure without a known cause rules out its target.
const TRIES_MAX: u32 = 3;
/// The resumption is given up after so many failed moves, even if only changes of the group have ended them.
const FAILURES_MAX: u32 = 32;
/// Longest reason that is recorded, in characters.
const REASON_MAX: usize = 1024;

/// A request to continue that waits for a move, or that was given up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resumption {
    /// How it stands.
    pub course: Course,
    /// The suspended fork from which the VM is restored. Absent: it has its own memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<VmId>,
    /// The nodes that have not taken it, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfit: Vec<(NodeId, String)>,
    /// How many of its moves have failed.
    #[serde(default)]
    pub failures: u32,
    /// When the last one has, in milliseconds of Unix time.
    #[serde(default)]
    pub failed_at_ms: u64,
}

/// How a resumption stands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Course {
    /// This node holds room for the VM.
    To(NodeId),
    /// The VM stays as it is for this reason.
    GivenUp(String),
}

/// What the leader does about a resumption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResumptionStep {
    /// The VM continues on the node that has it.
    Continue,
    /// It goes to the first of these nodes that has room.
    Redirect(Vec<NodeId>),
    /// It stays as it is for this reason.
    GiveUp(String),
}

impl VmRecord {
    /// The node that holds room for it, while it waits to continue there.
    pub fn resumes_on(&self) -> Option<NodeId> {
        match self.upkeep.resumption.as_ref()?.course {
            Course::To(node) => Some(node),
            Course::GivenUp(_) => None,
        }
    }

    /// Why it has not continued, although that was requested.
    pub fn why_not_resumed(&self) -> Option<&str> {
        match &self.upkeep.resumption.as_ref()?.course {
            Course::To(_) => None,
            Course::GivenUp(why) => Some(why),
        }
    }

    /// Its phase for users. They take a stopped VM for one whose work is done.
    pub fn shown_phase(&self) -> Phase {
        let has_stopped = matches!(self.observed.phase, Phase::Stopped | Phase::Failed);
        if has_stopped && self.resumes_on().is_some() { Phase::Pending } else { self.observed.phase }
    }

    /// Whether it would continue from memory on its host's disk, which may still be being saved.
    pub fn waits_with_memory(&self) -> bool {
        let is_fork = self.start == 0 && self.never_forked() && self.desired == Desired::Stopped;
        self.stays_suspended() || (is_fork && self.observed.phase != Phase::Failed)
    }

    pub(crate) fn resume_on(&mut self, node: NodeId, snapshot: Option<VmId>) {
        let (course, unfit) = (Course::To(node), Vec::new());
        let resumption = Resumption { course, snapshot, unfit, failures: 0, failed_at_ms: 0 };
        self.upkeep.resumption = Some(Box::new(resumption));
    }

    /// Ends a resumption when the VM no longer waits. Called for each record that is stored.
    pub(crate) fn forget_resumption(&mut self) {
        let waits = match self.upkeep.resumption.as_ref().and_then(|it| it.snapshot) {
            Some(_) => self.has_ended() && self.desired != Desired::Gone,
            None => self.waits_with_memory(),
        };
        if !waits {
            self.upkeep.resumption = None;
        }
        self.upkeep.needs_only_disk &= self.start == 0;
    }
}

impl State {
    /// Applies [`Command::Anywhere`].
    pub(crate) fn run_anywhere(&mut self, nodes: &[NodeId], command: &Command, now_ms: u64) -> Outcome {
        let full = match self.run(command, now_ms) {
            Err(full @ Refusal::NoRoom { .. }) if !nodes.is_empty() => full,
            outcome => return outcome,
        };
        let (id, snapshot) = match command.unconditional() {
            Command::ForkVm { id, project, name, of, with, suspended: false, own } => {
                let wanted = Forked { of: *of, with: *with, suspended: true, own, elsewhere: nodes };
                return self.fork_vm(*id, project, name, wanted, now_ms);
            }
            Command::StartVm { id, .. } | Command::SetInactive { id, inactive: None } => (*id, None),
            Command::RestoreVm { id, snapshot, .. } => (*id, Some(*snapshot)),
            _ => return Err(full),
        };
        let mut vm = self.changeable(id, None)?;
        if vm.resumes_on().is_some()
            && vm.upkeep.resumption.as_ref().is_some_and(|it| it.snapshot == snapshot)
        {
            return Self::unchanged(vm);
        }
        if snapshot.is_none() && !vm.waits_with_memory() {
            return Err(full);
        }
        let node = self.first_with_room(&vm, nodes)?;
        vm.resume_on(node, snapshot);
        vm.generation = vm.generation.saturating_add(1);
        self.changed_vm(vm)
    }

    /// The first of these other nodes on which a VM can run.
    pub(crate) fn first_with_room(&self, vm: &VmRecord, nodes: &[NodeId]) -> Result<NodeId, Refusal> {
        let mut view = Cow::Borrowed(&self.view);
        if !vm.spec.placement.anti_affinity.is_empty() || vm.resumes_on().is_some() {
            for node in vm.resumes_on().into_iter().chain([vm.node]) {
                view.to_mut().take(node, vm.id);
            }
        }
        let size = scheduling::placed_whole(vm).size;
        let request = Request { size, data: Data::Anywhere, avoid: &[], ..scheduling::request(vm) };
        let mut refusal = Refusal::NoNode(vm.node);
        for node in nodes.iter().copied().filter(|node| *node != vm.node) {
            let Some(reason) = scheduler::refuses(&view, &request, node) else { return Ok(node) };
            let why = self.refusal_words(node, reason, &vm.spec.placement);
            refusal = Refusal::NoRoom { node: self.node_name(node), why };
        }
        Err(refusal)
    }

    pub(crate) fn advance_resumption(&mut self, mut vm: VmRecord, step: &ResumptionStep) -> Outcome {
        let Some(on) = vm.resumes_on().filter(|_| self.moving(vm.id).is_none()) else {
            return Self::unchanged(vm);
        };
        let course = match step {
            ResumptionStep::Continue => {
                let outcome = match vm.upkeep.resumption.as_ref().and_then(|it| it.snapshot) {
                    Some(snapshot) => self.restore_vm(vm.id, snapshot, None, self.now_ms),
                    None => self.start_vm(vm.id, None),
                };
                match outcome {
                    // Another VM has been faster, and the other node still holds its room.
                    Err(Refusal::NoRoom { .. }) if on != vm.node => return outcome,
                    Err(refusal) => given_up(&refusal.to_string()),
                    Ok(_) => return outcome,
                }
            }
            ResumptionStep::Redirect(nodes) => Course::To(self.first_with_room(&vm, nodes)?),
            ResumptionStep::GiveUp(why) => given_up(why),
        };
        if let Some(resumption) = &mut vm.upkeep.resumption {
            resumption.course = course;
        }
        self.changed_vm(vm)
    }

    /// Records that the move of a resumption to this node has failed.
    pub(crate) fn note_failed_resumption(&mut self, id: VmId, to: NodeId, kind: MoveFailure, why: &str) {
        let Some(mut vm) = self.changeable(id, None).ok().filter(|vm| vm.resumes_on() == Some(to)) else {
            return;
        };
        if let Some(it) = &mut vm.upkeep.resumption {
            (it.failures, it.failed_at_ms) = (it.failures.saturating_add(1), self.now_ms);
            let is_lasting = matches!(kind, MoveFailure::Incompatible | MoveFailure::NoRoom);
            if kind == MoveFailure::Cancelled || it.failures >= FAILURES_MAX {
                it.course = given_up(&format!("its move has failed: {why}"));
            } else if is_lasting || (kind != MoveFailure::Changed && it.failures >= TRIES_MAX) {
                it.unfit.push((to, why.chars().take(REASON_MAX).collect()));
            }
        }
        self.put_vm(vm);
    }

    /// Gives up the resumptions of a restored state. Their VMs may have run and been suspended again since.
    pub(crate) fn drop_resumptions(&mut self) {
        let waiting = self.vms().filter(|vm| vm.resumes_on().is_some());
        for mut vm in waiting.map(|vm| VmRecord::clone(vm)).collect::<Vec<_>>() {
            if let Some(resumption) = &mut vm.upkeep.resumption {
                resumption.course = given_up("the cluster was restored");
            }
            self.put_vm(vm);
        }
    }
}

fn given_up(why: &str) -> Course {
    Course::GivenUp(why.chars().take(REASON_MAX).collect())
}
