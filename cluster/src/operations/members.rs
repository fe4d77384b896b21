//! Forwards requests about VMs, volumes and hosts of other nodes, such as logs, exec and console, and pulls
//! of images. Any node takes such a request, forwards it to the right node over a connection between members,
//! and returns the answer. A request is forwarded only once: if the VM has moved meanwhile, the client
//! gets a conflict, and a second attempt finds the VM.

use std::io;
use std::time::Duration;

use blixard_api::{BODY_BYTES_MAX, ProjectStr, REVISION_HEADER, UPGRADE, VmId};
use http::{Method, StatusCode};
use serde::de::DeserializeOwned;

use super::authz::delegation::{self, REFUSAL_HEADER};
use super::{Api, Failure, Replied, Reply, conditions};
use crate::byte_stream::ByteStream;
use crate::member_client::{MemberResponse, Question, Upgraded};
use crate::raft::peer::Stream;
use crate::state::{NodeId, NodeStatus, VmRecord};
use crate::telemetry::trace::{Span, SpanKind, TRACEPARENT, TraceContext};
use crate::tuning::ms;

/// Header of each answer: the id of the request, also in the log of the node that has served it.
pub const REQUEST_ID_HEADER: &str = "blixard-request-id";
/// Longest wait of the other node until it has reached the revision of the sending node.
const KNOW_MAX: Duration = Duration::from_secs(5);

impl Api {
    /// Waits until this node has reached the revision of the sending node.
    pub(crate) async fn know(&self, known: u64) -> Result<(), Failure> {
        let mut revisions = self.consensus.replica().revisions();
        let reached = revisions.wait_for(|revision| *revision >= known);
        match tokio::time::timeout(KNOW_MAX, reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Failure::timeout(format!("this node has not reached revision {known} yet"))),
        }
    }

    /// The VM about which another member asks this node.
    pub(crate) fn find_here(&self, project: &ProjectStr, name: &str) -> Result<VmId, Failure> {
        let vm = self.find(project, name)?;
        if vm.node != self.consensus.node() {
            return Err(Failure::conflict(format!("the VM {name:?} has moved to another node"))
                .suggest("try again")
                .retryable());
        }
        Ok(vm.id)
    }

    /// The node that the VM is on, if it is not this one.
    pub fn elsewhere(&self, vm: &VmRecord) -> Option<NodeId> {
        (vm.node != self.consensus.node()).then_some(vm.node)
    }

    /// Longest wait for the head of another node's answer.
    fn answer_max(&self) -> Duration {
        ms(self.controls.tuning.get().timeouts.request_ms)
    }

    /// Connects to a node through its circuit breaker. Nothing has been sent yet, so trying again is safe.
    async fn connect(&self, node: NodeId, name: &str) -> io::Result<Box<dyn Stream>> {
        let tuning = self.controls.tuning.get();
        let attempt = self.controls.breakers.admit("peer", name, tuning.breaker).map_err(io::Error::other)?;
        let seed = self.consensus.clock().boottime_ms() ^ self.consensus.node().0.rotate_left(32);
        // A node that restarts refuses connections for a moment. After a timeout the user has waited enough.
        let is_transient = |error: &io::Error| error.kind() != io::ErrorKind::TimedOut;
        let tries = tuning.retry.run_seeded(seed, || self.consensus.requests_to(node), is_transient);
        let stream = tokio::time::timeout(ms(tuning.timeouts.connect_ms), tries).await;
        let stream = stream.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        match &stream {
            Ok(_) => attempt.succeeded(),
            Err(error) => attempt.failed(error),
        }
        stream
    }

    /// Has another node serve a call whose reply is JSON.
    pub(super) async fn forward_json<T: DeserializeOwned>(
        &self,
        relation: &str,
        node: NodeId,
        question: Question,
    ) -> Replied<T> {
        let (reply, answer) = self.forward(relation, node, question).await?;
        let text = text_of(answer, self.answer_max())
            .await
            .map_err(|failure| Failure::unknown(failure.body.message))?;
        reply.map(|()| text).decoded()
    }

    /// The same for a long reply, which this node does not read.
    pub(super) async fn forward_stream(
        &self,
        relation: &str,
        node: NodeId,
        question: Question,
    ) -> Replied<ByteStream> {
        let (reply, answer) = self.forward(relation, node, question).await?;
        Ok(reply.map(|()| answer.stream()))
    }

    /// Opens exec or the console of a VM at its node.
    pub(super) async fn forward_upgrade(&self, node: NodeId, path: String) -> Replied<Upgraded> {
        let question = Question::new(Method::POST, path)
            .header("connection", Some("upgrade"))
            .header("upgrade", Some(UPGRADE));
        let (reply, answer) = self.forward("the VM is on", node, question).await?;
        let stream = answer.upgrade().await.map_err(|_| broken_off(reply.status))?;
        Ok(reply.map(|()| stream))
    }

    /// Like [`Self::exchange`], but an error of the other node is an error of this call.
    async fn forward(
        &self,
        relation: &str,
        node: NodeId,
        question: Question,
    ) -> Result<(Reply<()>, MemberResponse), Failure> {
        let answer = self.exchange(relation, node, question).await?;
        let status = answer.status();
        if !status.is_success() && status != StatusCode::SWITCHING_PROTOCOLS {
            return Err(failure_of(answer, self.answer_max()).await);
        }
        let reply = Reply {
            status,
            revision: revision_of(&answer),
            version: answer.header("etag").and_then(conditions::version),
            request_id: answer.header(REQUEST_ID_HEADER).map(str::to_owned),
            ..Reply::new(())
        };
        Ok((reply, answer))
    }

    /// Sends a request to another node in the name of the current caller. `relation` begins error messages,
    /// and says what the node has to do with it, such as "the volume is on".
    pub(crate) async fn exchange(
        &self,
        relation: &str,
        node: NodeId,
        question: Question,
    ) -> Result<MemberResponse, Failure> {
        let (name, down, revision) = {
            let state = self.consensus.replica().state();
            let record = state.node(node);
            let name = record.map_or_else(|| format!("number {node}"), |record| record.name.clone());
            let down = record.is_some_and(|record| record.offer.status == NodeStatus::Down);
            (name, down, state.revision())
        };
        let failed = |what: &str| {
            Failure::unavailable(format!("{relation} node {name}, which {what}")).suggest("blixard node ls")
        };
        if down {
            return Err(failed("is down"));
        }
        let mut span = Span::child(TraceContext::current(), SpanKind::Client, "forward");
        span.text("blixard.peer", &name);
        let stream = self.connect(node, &name).await;
        let stream = stream.map_err(|error| failed(&format!("cannot be reached: {error}")))?;
        let longest = question.time.unwrap_or_else(|| self.answer_max());
        let question = question
            .header(REVISION_HEADER, Some(revision))
            .header(delegation::CALLER_HEADER, delegation::caller_header()?)
            .header(TRACEPARENT, span.context());
        let answer = tokio::time::timeout(longest, question.send(node, stream)).await;
        let answer = answer.map_err(|_| failed("does not answer"))?;
        let answer = answer.map_err(|error| failed(&format!("does not answer: {error}")))?;
        let Some(detail) = answer.header(REFUSAL_HEADER).map(str::to_owned) else { return Ok(answer) };
        let failure = failure_of(answer, self.answer_max()).await.into_own();
        Err(delegation::note_refusal(&detail, failure))
    }
}

async fn text_of(answer: MemberResponse, time: Duration) -> Result<String, Failure> {
    let status = answer.status();
    match tokio::time::timeout(time, answer.bytes(BODY_BYTES_MAX)).await {
        Ok(Ok(bytes)) => Ok(String::from_utf8_lossy_owned(bytes.into())),
        _ => Err(broken_off(status)),
    }
}

/// Reads the error with which another node has answered.
async fn failure_of(answer: MemberResponse, time: Duration) -> Failure {
    let (status, revision) = (answer.status(), revision_of(&answer));
    let retry_after_s = answer.header("retry-after").and_then(|seconds| seconds.parse().ok());
    let Ok(text) = text_of(answer, time).await else { return broken_off(status) };
    // A node that lacks the route sends no body.
    let plain = |_| Failure::malformed(format!("another node answered {status}")).body;
    Failure { status, body: serde_json::from_str(&text).unwrap_or_else(plain), retry_after_s, revision }
}

fn broken_off(status: StatusCode) -> Failure {
    Failure::unavailable(format!("the answer of another node breaks off after {status}"))
}

fn revision_of(answer: &MemberResponse) -> Option<u64> {
    answer.header(REVISION_HEADER)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

    use super::*;

    /// The failure for a member that sends this response and closes the connection.
    async fn relayed(response: &'static str) -> Failure {
        let (near, far) = tokio::io::duplex(4096);
        tokio::spawn(async move {
            let mut lines = BufReader::new(far).lines();
            while lines.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
            lines.get_mut().write_all(response.as_bytes()).await.unwrap();
        });
        let answer = Question::new(Method::GET, "/v1/newer").send(NodeId(2), near).await.unwrap();
        failure_of(answer, Duration::from_secs(20)).await
    }

    #[tokio::test]
    async fn an_error_without_a_body_keeps_its_status_and_one_that_breaks_off_can_be_retried() {
        let empty = relayed("HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n").await;
        assert_eq!((empty.status, empty.body.retryable), (StatusCode::NOT_FOUND, false));
        assert_eq!(empty.body.message, "another node answered 404 Not Found");
        let cut = relayed("HTTP/1.1 404 Not Found\r\ncontent-length: 9\r\n\r\n{").await;
        assert_eq!((cut.status, cut.body.retryable), (StatusCode::SERVICE_UNAVAILABLE, true));
    }
}
