//! The audit log in the API.
//!
//! * [`witness`]: describes requests and their commands
//! * [`notes`]: requests that change nothing
//! * [`comparison`]: whether other nodes have the same chain

pub mod comparison;
pub mod notes;
pub mod witness;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_api::audit::{Chains, Entry, NodeChain};
use blixard_api::{ProjectName, endpoint};
use blixard_policy::Action;
use bytes::Bytes;
use futures::stream;
use tokio::time::Instant;

use super::options::ReadAudit;
use super::{Api, Call, Failure, Operation, Replied, Reply, Shared};
use crate::audit::AuditLog;
use crate::byte_stream::ByteStream;

/// Time after which a client that gets no line gets an empty one.
const BEAT: Duration = Duration::from_secs(10);
/// How often a client that follows looks for new lines.
const LOOK: Duration = Duration::from_millis(250);
const OUTCOMES: [&str; 4] = ["done", "failed", "allowed", "denied"];

/// Uses the files on a thread that may block.
pub(crate) async fn with_log<T: Send + 'static>(
    api: &Api,
    work: impl FnOnce(&AuditLog) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let replica = Arc::clone(api.consensus.replica());
    tokio::task::spawn_blocking(move || work(replica.audit())).await.map_err(io::Error::other)?
}

/// Why the files take no more lines, if that is so.
pub fn obstacle(api: &Api) -> Option<Failure> {
    let trouble = api.consensus.replica().audit().trouble()?;
    let (node, retention) = (&api.node_name, api.controls.tuning.get().retention);
    if let Some(error) = &trouble.error {
        let text = format!("node {node} cannot write its audit log: {error}");
        let advice = "on that node, free space on the disk of the state folder, or repair raft/audit in it";
        return Some(Failure::unavailable(text).suggest(advice));
    }
    trouble.is_full(retention).then(|| {
        let mib = retention.audit_mib;
        let text = format!("the audit log of node {node} has reached {mib} MiB (retention.audit-mib)");
        Failure::unavailable(text).suggest(
            "on that node, raise retention.audit-mib or lower retention.audit-days, and run blixard config \
             reload",
        )
    })
}

/// Checks that a request which gets a line may go on.
///
/// # Errors
/// 503, if the retention is strict and the files take no more lines.
pub fn check_strict(api: &Api, action: Action) -> Result<(), Failure> {
    let Some(mut failure) = obstacle(api) else { return Ok(()) };
    // A reload is how an admin ends the refusals, and a test of policies is a read.
    let is_exempt = matches!(action, Action::ConfigReload | Action::PolicyTest);
    if is_exempt || !api.controls.tuning.get().retention.is_strict() {
        return Ok(());
    }
    failure.body.message.push_str("; with retention.audit-strict it refuses changes and sessions");
    Err(failure)
}

pub(crate) fn own_chain(api: &Api) -> NodeChain {
    NodeChain { node: api.node_name.clone(), head: api.consensus.replica().state().audit_head() }
}

impl Operation for endpoint::GetAuditChains {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Chains> {
        let api = &cx.api;
        let (mut nodes, unanswered) = api.ask_others(None, "/v1/audit/chain").await;
        // So that this node has the lines that the others name. Without a majority it says how far it is.
        api.catch_up().await.ok();
        nodes.insert(0, own_chain(api));
        Ok(Reply::new(Chains { nodes, unanswered }))
    }
}

/// Which lines a client wants.
#[derive(Debug, Default, PartialEq, Eq)]
struct Filter {
    project: Option<ProjectName>,
    since_ms: Option<u64>,
    until_ms: Option<u64>,
    by: Option<String>,
    action: Option<String>,
    name: Option<String>,
    outcome: Option<String>,
}

impl Filter {
    fn passes(&self, line: &str) -> bool {
        // This includes damaged lines, so that a verification finds them.
        if *self == Self::default() {
            return true;
        }
        let Ok(Entry { at_ms, outcome, activity, .. }) = serde_json::from_str(line) else { return false };
        let is = |wanted: &Option<String>, values: &[&str]| {
            wanted.as_deref().is_none_or(|one| values.contains(&one))
        };
        let (_, who) = activity.by.split_once(':').unwrap_or(("", &activity.by));
        let (kind, _) = activity.action.split_once(':').unwrap_or((&activity.action, ""));
        (self.since_ms.unwrap_or(0)..self.until_ms.unwrap_or(u64::MAX)).contains(&at_ms)
            && self.project.as_ref().is_none_or(|project| *project == activity.project)
            && is(&self.by, &[&activity.by, who])
            && is(&self.action, &[&activity.action, kind])
            && is(&self.name, &[&activity.name])
            && is(&self.outcome, &[&outcome])
    }
}

impl Operation for endpoint::ReadClusterAudit {
    type Options = ReadAudit;

    async fn run(cx: &Call<Self>, options: ReadAudit, (): ()) -> Replied<ByteStream> {
        read(&cx.api, None, options)
    }
}

impl Operation for endpoint::ReadProjectAudit {
    type Options = ReadAudit;

    async fn run(cx: &Call<Self>, options: ReadAudit, (): ()) -> Replied<ByteStream> {
        read(&cx.api, Some(cx.project.clone()), options)
    }
}

fn read(api: &Shared, project: Option<ProjectName>, options: ReadAudit) -> Replied<ByteStream> {
    let ReadAudit { follow, after, since_ms, until_ms, by, action, name, outcome } = options;
    let filter = Filter { project, since_ms, until_ms, by, action, name, outcome };
    if filter.outcome.as_deref().is_some_and(|outcome| !OUTCOMES.contains(&outcome)) {
        return Err(Failure::field("outcome", "bad_format", format!("use one of {}", OUTCOMES.join(", "))));
    }
    let end = (!follow).then(|| api.consensus.replica().state().audit_head().seq);
    let reader = Reader { api: Arc::clone(api), filter: Arc::new(filter), after, end };
    let parts = stream::try_unfold(reader, |mut reader| async move {
        reader.next().await.map(|part| part.map(|part| (part, reader)))
    });
    Ok(Reply::new(ByteStream::new(parts)))
}

struct Reader {
    api: Shared,
    filter: Arc<Filter>,
    after: u64,
    /// The newest line when the request came, unless the client follows.
    end: Option<u64>,
}

impl Reader {
    /// The next lines; `None` at the end.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        let beat = Instant::now() + BEAT;
        while self.end.is_none_or(|end| self.after < end) {
            if Instant::now() >= beat {
                return Ok(Some(Bytes::from_static(b"\n")));
            }
            let (after, filter) = (self.after, Arc::clone(&self.filter));
            let read = with_log(&self.api, move |log| {
                Ok(log.read(after, filter.since_ms.unwrap_or(0))?.map(|(lines, last)| {
                    let wanted = lines.iter().filter(|line| filter.passes(line));
                    (wanted.flat_map(|line| [line.as_str(), "\n"]).collect::<String>(), last)
                }))
            });
            match read.await.inspect_err(|error| tracing::error!(%error, "cannot read the audit log"))? {
                Some((text, last)) => {
                    self.after = last;
                    if !text.is_empty() {
                        return Ok(Some(text.into()));
                    }
                }
                None if self.end.is_some()
                    || self.filter.until_ms.is_some_and(|until| self.now_ms() >= until) =>
                {
                    break;
                }
                None => {
                    let waited = self.api.stop.run_until_cancelled(tokio::time::sleep(LOOK)).await;
                    // An error, so that a client that ships the lines does not take this for the end.
                    waited.ok_or_else(|| io::Error::other("the node stops"))?;
                }
            }
        }
        Ok(None)
    }

    fn now_ms(&self) -> u64 {
        self.api.consensus.clock().now_ms()
    }
}
