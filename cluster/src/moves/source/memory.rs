//! Passes the stream of the sending VMM on to the target, and reads the answers of the receiving VMM.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use blixard_api::moves::MoveFailure;
use blixard_vmm_api::migration::{ANSWER_BYTES_MAX, Answer};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::moves::Failure;
use crate::moves::link::{Link, relay};

/// The stream between two VMMs. Dropping it closes both ends.
pub(super) struct Memory {
    answers: mpsc::Receiver<io::Result<Answer>>,
    /// Name of the target.
    target: String,
    _tasks: JoinSet<()>,
}

impl Memory {
    /// Begins to pass bytes on. `sent` will count them.
    pub fn start(mut vmm: UnixStream, link: Link, target: String, sent: Arc<AtomicU64>) -> Self {
        let (from_target, mut to_target) = tokio::io::split(link);
        let (answered, answers) = mpsc::channel(4);
        let forth = async move {
            let count = |bytes| {
                sent.fetch_add(bytes, Ordering::Relaxed);
            };
            // The answers end too if the link breaks, or if the receiver misses the rest of the stream.
            if relay(&mut vmm, &mut to_target, count).await.is_err() {
                to_target.shutdown().await.ok();
            }
        };
        let back = async move {
            let mut lines = BufReader::new(from_target);
            loop {
                let answer = read_answer(&mut lines).await;
                let is_last = answer.is_err();
                if answered.send(answer).await.is_err() || is_last {
                    return;
                }
            }
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(async {
            tokio::join!(forth, back);
        });
        Self { answers, target, _tasks: tasks }
    }

    /// Waits for the next answer, which must be this one.
    pub async fn expect(&mut self, expected: Answer) -> Result<(), Failure> {
        match self.answers.recv().await {
            Some(Ok(answer)) if answer == expected => Ok(()),
            other => Err(self.failure(other)),
        }
    }

    /// Waits for a failure while no answer is due. It can be cancelled.
    pub async fn broken(&mut self) -> Failure {
        let answer = self.answers.recv().await;
        self.failure(answer)
    }

    fn failure(&self, answer: Option<io::Result<Answer>>) -> Failure {
        let target = &self.target;
        match answer {
            Some(Ok(Answer::Refused { reason, incompatible: true })) => Failure {
                kind: MoveFailure::Incompatible,
                reason: format!("the VM cannot continue on node {target}: {reason}"),
                is_refusal: true,
            },
            Some(Ok(Answer::Refused { reason, .. })) => Failure {
                kind: MoveFailure::Other,
                reason: format!("the VMM on node {target} cannot receive the VM: {reason}"),
                is_refusal: true,
            },
            Some(Ok(other)) => {
                Failure::other(format!("the VMM on node {target} has sent an unexpected answer: {other:?}"))
            }
            Some(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => {
                Failure::other(format!("the stream to the VMM on node {target} has failed: {error}"))
            }
            _ => Failure::other(format!("the VMM on node {target} has ended, or its connection was closed")),
        }
    }
}

async fn read_answer(lines: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Answer> {
    let mut line = Vec::new();
    lines.take(ANSWER_BYTES_MAX as u64).read_until(b'\n', &mut line).await?;
    Ok(serde_json::from_slice(&line)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bytes_reach_the_target_and_a_refusal_keeps_its_reason_and_kind() {
        let ((mut vmm, ours), (link, mut far)) = (UnixStream::pair().unwrap(), tokio::io::duplex(64));
        let sent = Arc::new(AtomicU64::new(0));
        let mut memory = Memory::start(ours, Box::new(link), "n2".into(), Arc::clone(&sent));
        vmm.write_all(&[7; 1000]).await.unwrap();
        far.read_exact(&mut [0; 1000]).await.unwrap();
        assert_eq!(sent.load(Ordering::Relaxed), 1000);
        for answer in [Answer::Accepted, Answer::Refused { reason: "no avx2".into(), incompatible: true }] {
            far.write_all(format!("{}\n", serde_json::to_string(&answer).unwrap()).as_bytes()).await.unwrap();
        }
        drop(far);
        memory.expect(Answer::Accepted).await.unwrap();
        let failure = memory.expect(Answer::Loaded).await.unwrap_err();
        assert_eq!(failure.kind, MoveFailure::Incompatible);
        assert_eq!(failure.reason, "the VM cannot continue on node n2: no avx2");
        assert!(memory.broken().await.reason.contains("has ended"));
        drop(memory);
        assert_eq!(vmm.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn a_refusal_names_a_cause_and_a_closed_connection_does_not() {
        let ((_vmm, ours), (link, mut far)) = (UnixStream::pair().unwrap(), tokio::io::duplex(1024));
        let mut memory = Memory::start(ours, Box::new(link), "n2".into(), Arc::default());
        let answer = Answer::Refused { reason: "the stream is damaged".into(), incompatible: false };
        far.write_all(format!("{}\n", serde_json::to_string(&answer).unwrap()).as_bytes()).await.unwrap();
        drop(far);
        assert!(memory.broken().await.names_cause());
        assert!(!memory.broken().await.names_cause());
    }
}
