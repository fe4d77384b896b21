//! Merges the steps of independent services into rounds. The steps of one round run at the same time.

use std::collections::{BTreeMap, HashMap};

use blixard_api::rollout::progress::{Step, Task};

/// The rounds of a stage, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Round {
    AwaitServices,
    AwaitFiles,
    /// A VM with a higher number may have to follow one with a lower number to its node.
    Create(usize),
    CopyFiles,
    Start,
    /// Checks the VMs that an earlier rollout has left on trial.
    VerifyEarlier,
    /// A part of the change of each service's VM with this number.
    Update(usize, Part),
    Balancer(usize),
}

/// The parts of the change of a VM, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Part {
    CheckReplicas,
    AwaitFiles,
    Prepare,
    Change,
    RenewVolume,
    CreateAgain,
    CopyFiles,
    Verify,
}

/// Steps by their rounds.
#[derive(Default)]
pub(super) struct Rounds(BTreeMap<Round, Vec<(String, Task)>>);

impl Rounds {
    pub fn add(&mut self, round: Round, name: &str, task: Task) {
        self.0.entry(round).or_default().push((name.to_owned(), task));
    }

    pub fn into_steps(self) -> impl Iterator<Item = Step> {
        self.0.into_values().flat_map(together)
    }
}

/// The steps of one round.
pub(super) fn together(tasks: impl IntoIterator<Item = (String, Task)>) -> Vec<Step> {
    let mut steps = Vec::<Step>::new();
    for (name, task) in tasks {
        let mut step = Step { name, task, parallel: false };
        step.parallel = steps.last().is_some_and(|last| !step.completes(last));
        steps.push(step);
    }
    steps
}

/// A reason why the node of one new VM depends on that of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Tie {
    Application,
    /// The services that `depends_on` links in a cluster without the mesh, by the number of their group.
    Linked(usize),
    /// The services that share files with each other, by the number of their group.
    Files(usize),
    /// Ports on a loopback address prefer the node of any earlier VM or volume.
    LocalPorts,
}

/// Numbers the rounds in which VMs are created. The first VM with a tie decides, and the others follow it.
#[derive(Default)]
pub(super) struct Leaders {
    /// The round after that of each tie's first VM.
    decided: HashMap<Tie, usize>,
    /// The number of rounds so far.
    count: usize,
}

impl Leaders {
    /// The round for the first new VM of a service.
    pub fn round(&mut self, ties: &[Tie]) -> usize {
        let earliest = |tie: &Tie| match (self.decided.get(tie), tie) {
            (Some(round), _) => *round,
            (None, Tie::LocalPorts) => self.count,
            (None, _) => 0,
        };
        let round = ties.iter().map(earliest).max().unwrap_or(0);
        for tie in ties {
            self.decided.entry(*tie).or_insert(round + 1);
        }
        self.count = self.count.max(round + 1);
        round
    }
}
