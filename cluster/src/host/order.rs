//! The order in which the news of one report enter the log. Proposals that are in flight together can
//! overtake each other, and the cluster acts on each entry at once.

use std::collections::BTreeSet;

use futures::StreamExt;

use super::news::subject;
use crate::state::{Command, VmChange};

/// Most proposals in flight.
const AT_ONCE: usize = 64;

/// The news of a stage are applied before those of the next one are proposed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// A volume with data must be known as such before the end of its VM lets it move.
    Host,
    Reports,
    /// A VM that has run must be known to have a disk before it is released for another node.
    Confirmations,
}

impl Stage {
    fn of(command: &Command) -> Self {
        match command {
            Command::Vm { change: VmChange::Released, .. } | Command::ForgetVm { .. } => Self::Confirmations,
            Command::RecordReport { .. } | Command::Vm { .. } => Self::Reports,
            _ => Self::Host,
        }
    }
}

/// Returns whether all were proposed with success. After a failure, the later news of that VM are left out.
pub(super) async fn propose_all<F: Future<Output = bool>>(
    mut news: Vec<Command>,
    propose: impl Fn(Command) -> F,
) -> bool {
    let mut failed = BTreeSet::new();
    for stage in [Stage::Host, Stage::Reports, Stage::Confirmations] {
        let mut proposals = Vec::new();
        for command in news.extract_if(.., |command| Stage::of(command) == stage) {
            let vm = subject(&command);
            if vm.is_none() || !failed.contains(&vm) {
                let proposal = propose(command);
                proposals.push(async move { (vm, proposal.await) });
            }
        }
        let results: Vec<_> = futures::stream::iter(proposals).buffer_unordered(AT_ONCE).collect().await;
        failed.extend(results.into_iter().filter(|(_, is_done)| !is_done).map(|(vm, _)| vm));
    }
    failed.is_empty()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::state::testing::{id, volume_id};
    use crate::state::{NodeId, Observed, VolumeCommand};

    fn news() -> [Command; 4] {
        let (node, observed) = (NodeId(1), Box::new(Observed::nothing(1)));
        let released = |number| Command::Vm { id: id(number), epoch: 1, change: VmChange::Released };
        [
            Command::Volume(VolumeCommand::Report { id: volume_id(9), node, exists: true, problem: None }),
            Command::RecordReport { id: id(1), node, epoch: 1, observed },
            released(1),
            released(2),
        ]
    }

    /// Returns the result and the log. The earlier a command is in the news, the longer its proposal takes.
    async fn logged(fails: Option<usize>) -> (bool, Vec<usize>) {
        let log = &RefCell::new(Vec::new());
        let propose = |command: Command| async move {
            let position = news().iter().position(|it| *it == command).unwrap();
            for _ in position..3 {
                tokio::task::yield_now().await;
            }
            log.borrow_mut().extend(Some(position).filter(|it| Some(*it) != fails));
            Some(position) != fails
        };
        let is_done = propose_all(news().into(), propose).await;
        (is_done, log.take())
    }

    #[tokio::test]
    async fn a_release_overtakes_neither_the_report_of_its_vm_nor_that_of_a_volume() {
        assert_eq!(logged(None).await, (true, vec![0, 1, 3, 2]));
    }

    #[tokio::test]
    async fn a_vm_whose_report_is_lost_is_not_released() {
        assert_eq!(logged(Some(1)).await, (false, vec![0, 3]));
    }
}
