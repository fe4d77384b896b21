//! The part of the model that pauses, saves and moves a guest.
//!
//! Each write of a guest begins a new *moment*, which its memory and its disk both have afterwards.

use blixard_agent::record::{Arrival, ProcessId, Record, Recorded, SavedMemory, StartOutcome};
use blixard_agent::steps::{Desired, Role, Step, StopProgress};
use blixard_agent_api::Inactive;
use blixard_vmm_api::MoveId;

use super::host::{Agent, Host, Volume, vm};

/// The guest of a VMM.
#[derive(Debug, Clone, Copy, Default)]
pub struct Guest {
    pub paused: bool,
    /// The moment of its memory; `None` while it is being received.
    pub moment: Option<u32>,
    pub sends: Option<MoveId>,
    pub sealed: bool,
}

const PROCESS: ProcessId = ProcessId { pid: 1, started: 1 };

impl Host {
    pub fn runs(&self) -> bool {
        self.vmms > 0 && !self.guest.paused
    }

    /// Lets a guest that runs write.
    pub fn write(&mut self) {
        if self.runs() {
            assert_eq!(self.guest.moment, Some(self.moment), "memory and disk of different moments");
            self.moment += 1;
            self.guest.moment = Some(self.moment);
        }
    }

    pub fn amend(&mut self, change: impl FnOnce(&mut Recorded)) {
        let mut recorded = self.recorded().unwrap();
        change(&mut recorded);
        self.records.push(recorded.admission(vm()));
    }

    pub fn flush(&mut self) {
        self.flushed = self.records.len();
    }

    /// The host loses power, and with it the records that were not flushed.
    pub fn lose_power(&mut self) -> Agent {
        self.records.truncate(self.flushed);
        self.boots += 1;
        (self.vmms, self.nic, self.cgroup, self.sockets) = (0, false, false, false);
        self.look()
    }

    fn resume(&mut self) {
        assert!(!self.guest.sealed, "a sealed guest is resumed");
        self.guest.paused = false;
    }

    fn launch_paused(&mut self, agent: &mut Agent, moment: Option<u32>) {
        assert_eq!(self.vmms, 0, "two VMMs of one VM");
        assert!(self.cgroup && self.sockets && self.files && self.volume.is_some(), "launched too early");
        self.vmms = 1;
        self.guest = Guest { paused: true, moment, ..Guest::default() };
        (agent.stop, agent.tap, agent.listening) = (StopProgress::NotAsked, false, false);
    }

    /// What `Prepare` does on the target with the recorded state of the source.
    pub fn prepare(&mut self, source: &Recorded) {
        let (vm, bytes) = (vm(), source.volume_bytes.unwrap());
        self.volume = Some(Volume { bytes, written: None });
        self.records.push(Record::Volume { vm, size_bytes: bytes, spare: None });
        self.records.push(Record::Begin { vm, start: source.begun_start(), at_ms: 0, plan: None });
        self.records.extend(source.end.clone().map(|end| Record::Ended { vm, end }));
        self.memory = source.saved.as_ref().map(|_| None);
        self.amend(|recorded| {
            recorded.arrival = recorded.arrival.map(|arrival| Arrival { prepared: true, ..arrival });
            recorded.saved.clone_from(&source.saved);
        });
        self.flush();
    }

    /// Like [`Self::take_parts`]. `go` says whether the agent lives for another part.
    pub fn take_guest_parts(
        &mut self,
        agent: &mut Agent,
        desired: Desired,
        step: &Step,
        go: &mut dyn FnMut() -> bool,
    ) -> bool {
        macro_rules! part {
            ($change:expr) => {
                if !go() {
                    return false;
                }
                $change;
            };
        }
        let (vm, start) = (vm(), self.recorded().unwrap_or_default().begun_start());
        match step {
            Step::Receive | Step::Wake => {
                assert!(!desired.nic || agent.tap, "launched without its nic");
                let moment = (*step == Step::Wake).then(|| self.memory.unwrap().unwrap());
                let boot = self.boots.to_string();
                part!(self.records.push(Record::Launching { vm, start, boot, writes: vec![] }));
                if *step == Step::Receive {
                    part!(self.flush());
                }
                part!(self.launch_paused(agent, moment));
                part!(self.records.push(Record::Launched { vm, start, process: PROCESS }));
            }
            Step::Arrive { resume } => {
                part!(self.amend(|recorded| recorded.arrival = None));
                part!(if *resume {
                    self.resume();
                });
                part!(self.flush());
            }
            Step::CancelMove => {
                assert!(!matches!(desired.role, Role::Outgoing { id, .. } if Some(id) == self.guest.sends));
                let paused = self.guest.paused && !self.guest.sealed;
                part!(self.guest = Guest { paused, sends: None, sealed: false, ..self.guest });
            }
            Step::Pause => {
                part!(self.guest.paused = true);
            }
            Step::Resume => {
                part!(self.resume());
            }
            Step::Suspend => {
                let asleep = desired.inactive != Some(Inactive::Suspended);
                let memory = SavedMemory { asleep, ..SavedMemory::default() };
                part!(self.memory = Some(None));
                self.write();
                part!(self.guest.paused = true);
                part!(self.memory = Some(self.guest.moment));
                part!(self.amend(|recorded| recorded.saved = Some(Box::new(memory))));
                part!(self.flush());
                (agent.idle, agent.wanted) = (false, false);
            }
            Step::CloseVmm => {
                assert!(self.guest.paused && self.memory == Some(self.guest.moment), "memory is lost");
                part!(agent.stop = StopProgress::Killed);
            }
            Step::ForgetVmm => {
                part!((agent.exited, agent.stop) = (false, StopProgress::NotAsked));
            }
            Step::Listen => {
                assert!(self.nic && agent.tap);
                part!(agent.listening = true);
            }
            Step::KeepMemory => {
                part!(self.amend(|recorded| recorded.saved.iter_mut().for_each(|it| it.asleep = false)));
                part!(self.flush());
            }
            Step::DropMemory => {
                part!(self.amend(|recorded| recorded.saved = None));
                part!(self.flush());
                agent.wanted = false;
            }
            Step::DiscardMemory => {
                part!(self.memory = None);
                (agent.tap, agent.listening) = (false, false);
                let end = Box::new(StartOutcome { start, ..StartOutcome::default() });
                part!(self.records.push(Record::Ended { vm, end }));
            }
            Step::RemoveMemory => {
                part!(self.memory = None);
            }
            _ => panic!("{step:?} is not about a guest"),
        }
        true
    }
}
