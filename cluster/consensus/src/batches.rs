//! Hands the leader's proposals to openraft in batches.
//!
//! Most of the cost of a write is per batch: on each voter a flush, messages, and the tasks that wake for a
//! new revision. So proposals wait while earlier batches are under way, and then go together. A single client
//! never waits.

use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use openraft::Raft;
use openraft::errors::Fatal;
use openraft::raft::{WriteOption, WriteResult};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::state_store::StateStore;
use crate::types::{Command, Types};

/// So many batches need not wait. While the disks flush one, the next one is already on its way to them.
const UNDER_WAY: usize = 2;
/// Longest wait for the earlier batches. With distant voters or slow disks, more are under way.
const WAIT_MAX: Duration = Duration::from_millis(2);
/// Most proposals that wait, and so the most of one batch.
const WAITING_MAX: usize = 4096;

type Written = Result<WriteResult<Types>, Fatal<Types>>;
type Waiting = (Command, oneshot::Sender<Written>);

/// The queue of proposals. Its task ends with the last clone.
#[derive(Clone)]
pub(super) struct Batches(mpsc::Sender<Waiting>);

impl Batches {
    pub(super) fn start(raft: Raft<Types, StateStore>) -> Self {
        let (sender, queue) = mpsc::channel(WAITING_MAX);
        tokio::spawn(run(raft, queue));
        Self(sender)
    }

    /// Returns when the command is applied. Commands enter the log in the order of the calls.
    pub(super) async fn write(&self, command: Command) -> Written {
        let (answer, answered) = oneshot::channel();
        self.0.send((command, answer)).await.map_err(|_| Fatal::Stopped)?;
        answered.await.map_err(|_| Fatal::Stopped)?
    }
}

async fn run(raft: Raft<Types, StateStore>, mut queue: mpsc::Receiver<Waiting>) {
    let (mut under_way, mut batch, mut due) = (FuturesUnordered::new(), Vec::new(), Instant::now());
    loop {
        let must_wait = under_way.len() >= UNDER_WAY;
        let next = async {
            if must_wait {
                sleep_until(due).await;
            }
            queue.recv_many(&mut batch, WAITING_MAX).await
        };
        tokio::select! {
            biased;
            Some(()) = under_way.next() => continue,
            count = next => if count == 0 { return },
        }
        due = Instant::now() + WAIT_MAX;
        let (commands, answers): (Vec<_>, Vec<_>) = batch.drain(..).unzip();
        match raft.client_write_many(commands, WriteOption::default()).await {
            Ok(results) => under_way.push(pass_on(results.fuse(), answers)),
            Err(fatal) => answers.into_iter().for_each(|answer| drop(answer.send(Err(fatal.clone())))),
        }
    }
}

async fn pass_on(mut results: impl Stream<Item = Written> + Unpin, answers: Vec<oneshot::Sender<Written>>) {
    // The results end with the first failure of consensus, which applies to the rest too.
    let mut fatal = Fatal::Stopped;
    for answer in answers {
        let result = results.next().await.unwrap_or_else(|| Err(fatal.clone()));
        if let Err(error) = &result {
            fatal = error.clone();
        }
        // The proposer may have given up.
        answer.send(result).ok();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::join_all;

    use crate::state::Answer;
    use crate::state::testing::{create, id};
    use crate::tests::{begin, open, proposal};

    #[tokio::test]
    async fn each_proposal_of_a_batch_gets_its_own_answer_even_if_an_earlier_proposer_has_left() {
        let folder = tempfile::tempdir().unwrap();
        let consensus = open(folder.path()).await;
        begin(&consensus).await;
        let propose = |n| consensus.propose(proposal(create(n, &format!("vm{n}"))));
        assert!(propose(1).now_or_never().is_none());
        let answers = join_all((2..=9).map(propose)).await;
        let first = answers[0].as_ref().unwrap().0;
        for ((n, revision), answer) in (2..).zip(first..).zip(answers) {
            assert!(
                matches!(answer, Ok((at, Ok(Answer::Vm { vm, .. }))) if (at, vm.id) == (revision, id(n)))
            );
        }
        assert!(consensus.replica().state().vm(id(1)).is_some());
    }
}
