//! The model: a host with one VM, and its agent.

use std::collections::BTreeSet;

use blixard_agent::record::{Arrival, ProcessId, Record, Recorded, StartOutcome, fold};
use blixard_agent::steps::{
    self, Desired, Observed, Role, SnapshotState, Step, StopProgress, Stopping, has_history, steps,
};
use blixard_agent_api::{Epoch, HostPlan, ProjectName, Start};
use blixard_vmm_api::VmId;

use super::guest::Guest;

pub const DESIRED: Desired = Desired {
    epoch: Epoch(0),
    start: Start(0),
    run: false,
    nic: false,
    volume_bytes: 1 << 24,
    fork: false,
    has_volume: false,
    role: Role::Resident,
    inactive: None,
    may_sleep: false,
    stopping: Stopping::Graceful,
};

/// A host with one VM.
#[derive(Debug, Clone, Default)]
pub struct Host {
    /// The ledger, which survives the agent.
    pub records: Vec<Record>,
    pub vmms: u32,
    /// The starts for which VMMs were launched.
    pub launched: Vec<(Epoch, Start)>,
    pub volume: Option<Volume>,
    /// Kept disks, each with its placement.
    pub kept_volumes: Vec<(Epoch, Volume)>,
    /// Placements in which a VMM has run, according to the cluster.
    pub placements: BTreeSet<Epoch>,
    /// The rest of the stored plan.
    pub plan: HostPlan,
    pub half_volume: bool,
    pub nic: bool,
    pub cgroup: bool,
    pub sockets: bool,
    pub files: bool,
    pub boots: u32,
    /// The snapshot from which a fork continues, and in `volume_of` that of the volume, until a VMM has
    /// written to it.
    pub snapshot: Option<u32>,
    pub kept: bool,
    pub volume_of: Option<u32>,
    pub snapshots: u32,
    /// The number of records that survive a power loss.
    pub flushed: usize,
    pub guest: Guest,
    /// The moment of the volume.
    pub moment: u32,
    /// The files with saved memory, and its moment once they are complete.
    pub memory: Option<Option<u32>>,
    /// The stored plan says that the VM was handed over.
    pub departed: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct Volume {
    pub bytes: u64,
    /// The placement whose VMM has written to it.
    pub written: Option<Epoch>,
}

/// What the agent holds only while it lives.
#[derive(Debug, Clone, Default)]
pub struct Agent {
    pub tap: bool,
    pub stop: StopProgress,
    pub storage: bool,
    pub exited: bool,
    pub idle: bool,
    pub wanted: bool,
    pub listening: bool,
}

pub fn vm() -> VmId {
    VmId::from_u128(1)
}

impl Host {
    pub fn recorded(&self) -> Option<Recorded> {
        fold(self.records.clone()).remove(&vm())
    }

    pub fn observed(&self, agent: &Agent, desired: Option<Desired>, content: bool) -> Observed {
        let recorded = self.recorded();
        let unbegun =
            self.volume.is_none() && recorded.as_ref().is_none_or(|recorded| recorded.begun.is_none());
        let boot = recorded.as_ref().and_then(|k| k.launch.as_ref()).map(|l| l.boot.clone());
        Observed {
            vmm: self.vmms > 0,
            stop: agent.stop,
            launch_over: boot.is_some_and(|boot| boot != self.boots.to_string()),
            volume_bytes: self.volume.map(|volume| volume.bytes),
            storage: agent.storage || self.volume.is_some(),
            nic: recorded.as_ref().is_some_and(|k| k.nic),
            tap: agent.tap,
            cgroup: self.cgroup,
            sockets: self.sockets,
            files: self.files,
            content,
            network: true,
            snapshot: match self.snapshot {
                None => SnapshotState::Absent,
                Some(_) if self.kept => SnapshotState::Flushed,
                Some(_) => SnapshotState::Complete,
            },
            kept: desired.is_some_and(|desired| unbegun && self.kept_of(desired.epoch).is_some()),
            removed: desired.is_none() && self.plan.removed.contains(&vm()),
            departed: self.departed,
            exited: agent.exited,
            guest: match self.guest {
                Guest { moment: None, .. } => steps::Guest::Unknown,
                Guest { paused: true, .. } => steps::Guest::Paused,
                Guest { paused: false, .. } => steps::Guest::Running,
            },
            ready: true,
            same_machine: true,
            sends: self.guest.sends,
            memory: self.memory.is_some(),
            idle: agent.idle,
            wanted: agent.wanted,
            listening: agent.listening,
            ..Observed::default()
        }
    }

    pub fn kept_of(&self, epoch: Epoch) -> Option<usize> {
        self.kept_volumes.iter().rposition(|(of, _)| *of == epoch)
    }

    /// The desired state, with what the cluster knows.
    pub fn desired(&self, desired: Option<Desired>) -> Option<Desired> {
        desired.map(|desired| Desired { has_volume: self.placements.contains(&desired.epoch), ..desired })
    }

    pub fn next(&self, agent: &Agent, desired: Option<Desired>, content: bool) -> Vec<Step> {
        let desired = self.desired(desired);
        steps(desired, self.recorded().as_ref(), &self.observed(agent, desired, content))
    }

    /// Deletes the volume for good.
    pub fn delete_volume(&mut self) {
        let data = self.volume.take().and_then(|volume| volume.written);
        assert!(data.is_none() || self.plan.removed.contains(&vm()), "nobody removed the VM of this data");
    }

    /// A new agent observes the host, and records a VMM that is not recorded yet.
    pub fn look(&mut self) -> Agent {
        if let (1, Some(launch)) = (self.vmms, self.recorded().and_then(|k| k.launch))
            && launch.process.is_none()
        {
            let process = ProcessId { pid: 1, started: 1 };
            self.records.push(Record::Launched { vm: vm(), start: launch.start, process });
        }
        self.tell_placement();
        self.flush();
        Agent { storage: self.recorded().is_some(), ..Agent::default() }
    }

    pub fn tell_placement(&mut self) {
        let ran = self.recorded().filter(|recorded| recorded.ran && !self.plan.removed.contains(&vm()));
        self.placements.extend(ran.map(|recorded| recorded.epoch));
    }

    /// Carries out the first `part` parts of a step. Returns true if these were all.
    pub fn take(&mut self, agent: &mut Agent, desired: Option<Desired>, step: &Step, part: u32) -> bool {
        let whole = self.take_parts(agent, self.desired(desired), step, part);
        self.tell_placement();
        whole
    }

    pub fn take_parts(
        &mut self,
        agent: &mut Agent,
        desired: Option<Desired>,
        step: &Step,
        part: u32,
    ) -> bool {
        let desired = desired.unwrap_or(DESIRED);
        let vm = vm();
        let fork = desired.fork && !self.recorded().is_some_and(|recorded| recorded.ran);
        let mut left = part;
        let mut go = || {
            let goes = left > 0;
            left = left.saturating_sub(1);
            goes
        };
        macro_rules! part {
            ($change:expr) => {
                if !go() {
                    return false;
                }
                $change;
            };
        }
        match step {
            Step::Admit => {
                let ran = has_history(desired, &self.observed(agent, Some(desired), true));
                let arrival = match desired.role {
                    Role::Incoming { id, live } if self.volume.is_none() => {
                        Some(Arrival { id, live, prepared: false })
                    }
                    _ => None,
                };
                let admit = Record::Admit {
                    vm,
                    epoch: desired.epoch,
                    slot: 0,
                    ran,
                    project: ProjectName::default(),
                    image: None,
                    arrival,
                    saved: None,
                };
                part!(self.records.push(admit));
            }
            Step::Begin(start) => {
                let unseen =
                    self.recorded().and_then(|recorded| recorded.launch).filter(|l| l.process.is_none());
                if let Some(launch) = unseen.filter(|_| !fork) {
                    let process = ProcessId { pid: 0, started: 0 };
                    part!(self.records.push(Record::Launched { vm, start: launch.start, process }));
                }
                part!(self.records.push(Record::Begin { vm, start: *start, at_ms: 0, plan: None }));
            }
            Step::TakeSnapshot => {
                assert!(fork && self.snapshot.is_none());
                assert!(!self.recorded().unwrap().suspended, "a suspended VM has one instant");
                part!({
                    self.snapshots += 1;
                    (self.snapshot, self.kept) = (Some(self.snapshots), false);
                });
            }
            Step::FlushSnapshot => {
                assert!(self.snapshot.is_some());
                part!(self.kept = true);
                part!(self.records.push(Record::Suspended { vm }));
            }
            Step::MakeVolume => {
                assert!(!fork || self.snapshot.is_some(), "a fork has the volume of its snapshot");
                part!((agent.storage, self.half_volume) = (true, true));
                assert!(
                    self.volume.is_some() || !desired.has_volume,
                    "an empty volume in place of a lost one"
                );
                part!({
                    if fork {
                        self.delete_volume();
                    }
                    let new = Volume { bytes: desired.volume_bytes, written: None };
                    (self.half_volume, self.volume) = (false, self.volume.or(Some(new)));
                    self.volume_of = self.snapshot.filter(|_| fork);
                });
                part!(self.records.push(Record::Volume {
                    vm,
                    size_bytes: desired.volume_bytes,
                    spare: None
                }));
            }
            Step::GrowVolume => {
                assert!(!fork, "a fork begins with the disk of its snapshot");
                let size_bytes = desired.volume_bytes;
                part!(self.volume = self.volume.map(|volume| Volume { bytes: size_bytes, ..volume }));
                part!(self.records.push(Record::Volume { vm, size_bytes, spare: None }));
            }
            Step::MakeFolders => {
                part!(self.sockets = true);
                part!(self.files = true);
            }
            Step::OpenNic => {
                part!(self.records.push(Record::Nic { vm, exists: true }));
                agent.listening = false;
                part!(self.nic = true);
                part!(agent.tap = true);
            }
            Step::MakeCgroup => {
                part!(self.cgroup = true);
            }
            Step::Launch => {
                assert!(
                    self.volume.is_some() && self.cgroup && self.sockets && self.files,
                    "launched too early"
                );
                assert!(!desired.nic || (self.nic && agent.tap), "launched without its nic");
                if fork {
                    assert!(self.snapshot.is_some(), "a fork of nothing");
                    assert_eq!(self.volume_of, self.snapshot, "volume and memory of different instants");
                }
                part!({
                    agent.tap = false;
                    self.records.push(Record::Launching {
                        vm,
                        start: desired.start,
                        boot: self.boots.to_string(),
                        writes: vec![],
                    });
                    self.flush();
                });
                let written = self.volume.and_then(|volume| volume.written);
                assert!(
                    written.is_none_or(|epoch| epoch == desired.epoch),
                    "the volume of an older placement"
                );
                part!({
                    self.vmms += 1;
                    agent.idle = false;
                    self.guest = Guest { moment: Some(self.moment), ..Guest::default() };
                    agent.stop = StopProgress::NotAsked;
                    self.volume_of = None;
                    self.volume = self.volume.map(|volume| Volume { written: Some(desired.epoch), ..volume });
                    self.launched.push((desired.epoch, desired.start));
                    assert_eq!(self.vmms, 1, "two VMMs of one VM");
                });
                let process = ProcessId { pid: 1, started: 1 };
                part!(self.records.push(Record::Launched { vm, start: desired.start, process }));
            }
            Step::Fail(_) => {
                let end = Box::new(StartOutcome {
                    start: self
                        .recorded()
                        .filter(|it| it.saved.is_some())
                        .map_or(desired.start, |it| it.begun_start()),
                    fault: Some("x".into()),
                    ..StartOutcome::default()
                });
                part!(self.records.push(Record::Ended { vm, end }));
            }
            Step::AskToStop => {
                part!(agent.stop = StopProgress::Asked);
            }
            Step::Kill => {
                part!(agent.stop = StopProgress::Killed);
            }
            Step::RecordExit => {
                assert_eq!(self.vmms, 0);
                let recorded = self.recorded().unwrap();
                let start = recorded.launch.as_ref().map_or(recorded.begun_start(), |launch| launch.start);
                if recorded.launch.is_some_and(|launch| launch.process.is_none()) {
                    let process = ProcessId { pid: 0, started: 0 };
                    part!(self.records.push(Record::Launched { vm, start, process }));
                }
                let end = Box::new(StartOutcome { start, ..StartOutcome::default() });
                part!(self.records.push(Record::Ended { vm, end }));
                (agent.stop, agent.exited, agent.tap) = (StopProgress::NotAsked, false, false);
            }
            Step::RemoveNic => {
                assert_eq!(self.vmms, 0, "a nic in use is not removed");
                part!((agent.tap, agent.listening, self.nic) = (false, false, false));
                part!(if self.recorded().is_some() {
                    self.records.push(Record::Nic { vm, exists: false });
                });
            }
            Step::RemoveCgroup => {
                part!(self.cgroup = false);
            }
            Step::RemoveSockets => {
                part!(self.sockets = false);
            }
            Step::RemoveVolume => {
                assert_eq!(self.vmms, 0, "a volume in use is not removed");
                part!(self.records.push(Record::Discard { vm }));
                part!(self.half_volume = false);
                part!({
                    self.delete_volume();
                    agent.storage = false;
                });
            }
            Step::KeepVolume => {
                assert_eq!(self.vmms, 0, "a volume in use is not taken away");
                let epoch = self.recorded().unwrap().epoch;
                part!(self.records.push(Record::Discard { vm }));
                part!({
                    self.half_volume = false;
                    self.kept_volumes.extend(self.volume.take().map(|volume| (epoch, volume)));
                });
                part!(agent.storage = false);
            }
            Step::ReturnVolume => {
                part!({
                    let at = self.kept_of(desired.epoch).unwrap();
                    assert!(self.volume.is_none());
                    self.volume = Some(self.kept_volumes.remove(at).1);
                    agent.storage = true;
                });
                let size_bytes = self.volume.unwrap().bytes;
                part!(self.records.push(Record::Volume { vm, size_bytes, spare: None }));
            }
            Step::RemoveFiles => {
                part!((self.files, self.memory) = (false, None));
            }
            Step::Forget => {
                assert!(
                    !self.nic && !self.cgroup && self.volume.is_none() && !self.half_volume,
                    "forgotten too early"
                );
                part!(self.records.push(Record::Gone { vm }));
            }
            _ => return self.take_guest_parts(agent, desired, step, &mut go),
        }
        true
    }

    /// What happens without a step: a killed VMM ends, or the time of one that was asked to end is over.
    pub fn settle(&mut self, agent: &mut Agent) -> bool {
        if self.vmms > 0 && agent.stop == StopProgress::Killed {
            self.end_vmm(agent);
            return true;
        }
        if agent.stop == StopProgress::Asked {
            agent.stop = StopProgress::Overdue;
            return true;
        }
        false
    }

    pub fn end_vmm(&mut self, agent: &mut Agent) {
        agent.exited |= self.vmms > 0;
        self.vmms = 0;
    }

    /// Carries out the next step, or lets time pass if there is none. A guest that runs writes afterwards.
    pub fn work(&mut self, agent: &mut Agent, desired: Option<Desired>) {
        match self.next(agent, desired, true).first() {
            Some(step) => self.take(agent, desired, step, u32::MAX),
            None => self.settle(agent),
        };
        self.write();
    }

    /// The agent dies after `part` parts of the next step. Returns the next agent.
    pub fn crash(&mut self, mut agent: Agent, desired: Option<Desired>, part: u32) -> Agent {
        if let Some(step) = self.next(&agent, desired, true).first() {
            self.take(&mut agent, desired, step, part);
        }
        if agent.stop == StopProgress::Killed {
            self.vmms = 0;
        }
        self.write();
        self.look()
    }

    /// Carries out steps until there are none.
    pub fn finish(&mut self, agent: &mut Agent, desired: Option<Desired>, content: bool) {
        for _ in 0..60 {
            let list = self.next(agent, desired, content);
            match list.first() {
                Some(step) => assert!(self.take(agent, desired, &step.clone(), u32::MAX)),
                None if self.settle(agent) => {}
                None => return,
            }
        }
        panic!("no end: {:?}", self.next(agent, desired, content));
    }
}
