//! Two agents, and the part of their nodes that moves a group at rest from one to the other.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use blixard_agent_api::moves::{Manifest, MoveReply, MoveRequest, PartName};
use blixard_agent_api::{
    AgentError, Epoch, Generation, HostPlan, MovePlan, MovesPlan, NamedVolumePlan, Problem, ProblemKind,
    ProjectName, VmPlan,
};
use blixard_tests::patience::Patience;
use blixard_vmm_api::MoveId;

use super::agent::{Agent, files, with_content};
use super::moved_files::{archive, unpack};

/// The steps of a move, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    Plan,
    Describe,
    Prepare,
    Copy,
    Complete,
    HandOver,
    Arrive,
    Clean,
}

pub const STEPS: [Step; 8] = [
    Step::Plan,
    Step::Describe,
    Step::Prepare,
    Step::Copy,
    Step::Complete,
    Step::HandOver,
    Step::Arrive,
    Step::Clean,
];

/// The VMs and volumes of a plan.
#[derive(Debug, Clone, Default)]
pub struct Group {
    pub vms: Vec<VmPlan>,
    pub volumes: Vec<NamedVolumePlan>,
}

impl Group {
    fn and(&self, other: &Self) -> Self {
        Self {
            vms: [&self.vms[..], &other.vms].concat(),
            volumes: [&self.volumes[..], &other.volumes].concat(),
        }
    }

    /// The group as the target gets it.
    pub fn moved(&self) -> Self {
        let next = |vm: &VmPlan| VmPlan { epoch: Epoch(vm.epoch.0 + 1), ..vm.clone() };
        let exists = |volume: &NamedVolumePlan| NamedVolumePlan { exists: true, ..volume.clone() };
        Self { vms: self.vms.iter().map(next).collect(), volumes: self.volumes.iter().map(exists).collect() }
    }
}

/// An agent and its node.
pub struct Side {
    pub agent: Agent,
    /// What its plans have beside the group that moves.
    pub others: Group,
    generation: u64,
}

impl Side {
    fn new() -> Self {
        let agent = Agent::new();
        with_content(&agent);
        Self { agent, others: Group::default(), generation: 0 }
    }

    pub fn plan(&mut self, group: &Group, more: HostPlan) {
        self.generation += 1;
        let Group { vms, volumes } = self.others.and(group);
        let plan = HostPlan { generation: Generation(self.generation), vms, volumes, ..more };
        self.agent.client.apply(plan).unwrap();
    }

    pub fn run(&mut self, group: &Group) {
        self.plan(group, HostPlan::default());
    }

    /// Repeats a request until it is no longer refused for now.
    pub fn ask(&self, id: MoveId, request: &MoveRequest) -> Result<(MoveReply, Option<File>), Problem> {
        let mut patience = Patience::new(Duration::from_secs(20));
        loop {
            match self.agent.client.move_request(id, request.clone()) {
                Ok((reply, file)) => return Ok((reply, file.map(File::from))),
                Err(AgentError::Refused(problem)) if problem.kind != ProblemKind::NotNow => {
                    return Err(problem);
                }
                Err(error) => assert!(!patience.is_over(), "{error:?}\n{}", self.agent.log()),
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// The files of its VMs, volumes, snapshots and moves.
    pub fn files(&self) -> BTreeSet<String> {
        let mut found = files(&self.agent);
        for folder in ["state/named", "state/kept", "state/snapshots/kept", "state/incoming"] {
            let entries = fs::read_dir(self.agent.path(folder)).into_iter().flatten();
            found.extend(entries.map(|entry| format!("{folder}/{}", entry.unwrap().file_name().display())));
        }
        found
    }

    #[track_caller]
    pub fn until_empty(&self) {
        let report = self
            .agent
            .until("empty", |it| it.vms.is_empty() && it.volumes.is_empty() && it.arriving.is_empty());
        assert_eq!(report.kept, []);
        let mut patience = Patience::new(Duration::from_secs(20));
        while !self.files().is_empty() {
            assert!(!patience.is_over(), "{:?} is left\n{}", self.files(), self.agent.log());
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

pub struct Pair {
    pub source: Side,
    pub target: Side,
    /// The group that moves, as the source has it.
    pub group: Group,
    /// The newest move.
    pub id: MoveId,
    pub manifest: Manifest,
}

impl Pair {
    pub fn new() -> Self {
        let (id, manifest) = (MoveId::from_parts(1_795_000_000_000, 5000), Manifest::default());
        Self { source: Side::new(), target: Side::new(), group: Group::default(), id, manifest }
    }

    pub fn moves(&self) -> Vec<MovePlan> {
        let vms = self.group.vms.iter().map(|vm| vm.vm).collect();
        let volumes = self.group.volumes.iter().map(|volume| volume.id).collect();
        vec![MovePlan {
            id: self.id,
            project: ProjectName::default(),
            vms,
            volumes,
            stored: vec![],
            live: None,
        }]
    }

    /// Carries out the steps from the first one to `last`.
    pub fn up_to(&mut self, last: Step) {
        STEPS.into_iter().filter(|step| *step <= last).for_each(|step| self.take(step).unwrap());
    }

    /// Carries out the steps after `last`.
    pub fn after(&mut self, last: Step) -> Result<(), Problem> {
        STEPS.into_iter().filter(|step| *step > last).try_for_each(|step| self.take(step))
    }

    pub fn take(&mut self, step: Step) -> Result<(), Problem> {
        let with = |moves| HostPlan { moves, ..HostPlan::default() };
        let none = MovesPlan::default;
        match step {
            Step::Plan => {
                self.id = MoveId::from_u128(self.id.to_u128() + 1);
                let moves = self.moves();
                self.source.plan(&self.group, with(MovesPlan { outgoing: moves.clone(), ..none() }));
                self.target.plan(&self.group.moved(), with(MovesPlan { incoming: moves, ..none() }));
            }
            Step::Describe => {
                let (MoveReply::Manifest(manifest), _) = self.source.ask(self.id, &MoveRequest::Describe)?
                else {
                    panic!("no manifest")
                };
                self.manifest = manifest;
            }
            Step::Prepare => drop(self.target.ask(self.id, &MoveRequest::Prepare(self.manifest.clone()))?),
            Step::Copy => (0..).zip(&self.manifest.parts).try_for_each(|(index, part)| match part.name {
                PartName::Shared(_) => self.copy_files(index),
                _ => self.copy(index),
            })?,
            Step::Complete => drop(self.target.ask(self.id, &MoveRequest::Complete)?),
            Step::HandOver => {
                let departed = self.moves();
                self.source.plan(&Group::default(), with(MovesPlan { departed, ..none() }));
                self.target.run(&self.group.moved());
            }
            Step::Arrive => drop(self.target.agent.until("arrived", |report| report.arriving.is_empty())),
            Step::Clean => {
                let removed = self.moves().iter().flat_map(MovePlan::ids).collect();
                self.source.plan(&Group::default(), HostPlan { removed, ..HostPlan::default() });
            }
        }
        Ok(())
    }

    fn copy_files(&self, part: u32) -> Result<(), Problem> {
        let sent = archive(&self.source, self.id, &MoveRequest::Read { part })?;
        unpack(self, part, &sent)?;
        assert!(sent == archive(&self.target, self.id, &MoveRequest::ReadBack { part })?, "the copy differs");
        Ok(())
    }

    fn copy(&self, part: u32) -> Result<(), Problem> {
        let from = self.source.ask(self.id, &MoveRequest::Read { part })?.1.unwrap();
        let to = self.target.ask(self.id, &MoveRequest::Write { part })?.1.unwrap();
        assert!(from.write_all_at(b"x", 0).is_err(), "the source's parts are read-only");
        let mut next = Some(0);
        while let Some(at) = next {
            let (MoveReply::Ranges { ranges, next: more }, _) =
                self.source.ask(self.id, &MoveRequest::Used { part, from: at })?
            else {
                panic!("no ranges")
            };
            for (offset, length) in ranges {
                let mut bytes = vec![0; usize::try_from(length).unwrap()];
                from.read_exact_at(&mut bytes, offset).unwrap();
                to.write_all_at(&bytes, offset).unwrap();
            }
            next = more;
        }
        Ok(())
    }

    /// Ends the move as a failure.
    pub fn fail(&mut self) {
        self.source.run(&self.group);
        self.target.run(&Group::default());
    }

    /// Makes the target of a finished move the source of the next one.
    pub fn turn(&mut self) {
        std::mem::swap(&mut self.source, &mut self.target);
        self.group = self.group.moved();
    }
}
