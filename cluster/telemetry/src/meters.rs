//! All counters and histograms that grow with events. `docs/reference/metrics.md` lists them for users.

use prometheus::Registry;

use super::meter::{Counter, Histogram};
use super::text::Text;

/// Bounds in seconds: from a read in memory to a long wait.
const SECONDS: &[f64] = &[0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.1, 0.5, 2.5, 10.0, 60.0];
/// Bounds in seconds for a flush or a round trip.
const SHORT: &[f64] = &[0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0];
/// Bounds in seconds for a start or a download.
const LONG: &[f64] = &[0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 120.0, 600.0];
/// Bounds in seconds for the age of a standby copy.
const AGES: &[f64] = &[0.5, 0.75, 1.0, 1.25, 1.5, 2.0, 3.0, 5.0, 10.0, 30.0, 120.0, 600.0];
/// Bounds in bytes.
const BYTES: &[f64] = &[256.0, 1024.0, 4096.0, 16_384.0, 65_536.0, 1_048_576.0, 16_777_216.0, 268_435_456.0];

/// Defines a static for each family, with its help as its documentation, and the list of all of them.
macro_rules! families {
    ($list:ident of $kind:ident: $($id:ident = $name:literal, $help:literal, $($more:expr),+;)+) => {
        $(
            #[doc = $help]
            pub static $id: $kind = $kind::new($name, $help, $($more),+);
        )+
        static $list: &[&$kind] = &[$(&$id),+];
    };
}

families! { COUNTERS of Counter:
    REQUESTS = "blixard_requests_total", "Requests that have ended", &["method", "route", "status"];
    COMMANDS = "blixard_commands_total", "Commands proposed by requests", &["command", "done"];
    PROPOSALS = "blixard_raft_proposals_total", "Commands proposed by this node, by result", &["result"];
    PEER_MESSAGES = "blixard_peer_messages_total", "Messages to and from other nodes", &["direction", "type"];
    PEER_BYTES = "blixard_peer_message_bytes_total", "Bytes of the messages to and from other nodes",
        &["direction", "type"];
    PEER_FAILURES = "blixard_peer_call_failures_total", "Calls to other nodes without an answer", &["call"];
    DECISIONS = "blixard_scheduler_decisions_total", "Placements of new VMs, by result", &["result"];
    PULLS = "blixard_image_pulls_total", "Downloads and imports of images from registries", &["result"];
    PULLED_BYTES = "blixard_image_pulled_bytes_total", "Compressed size of the pulled images", &[];
    FETCHES = "blixard_image_fetches_total", "Copies of images and kernels from other nodes", &["result"];
    MOVES = "blixard_moves_total", "Moves from this node, by result", &["result"];
    MOVED_BYTES = "blixard_moved_bytes_total", "Bytes that ended moves have copied from this node", &["kind"];
    CUTS = "blixard_standby_cuts_total", "Cuts that this node has sent to standbys, by result", &["result"];
    STARTS = "blixard_vm_starts_total", "Starts of VMs on this host, by result", &["result"];
    VMM_FAILURES = "blixard_vmm_failures_total", "VMMs that ended by a fault of their own", &["reason"];
    AGENT_RESTARTS = "blixard_agent_restarts_total", "Restarts of the agent that this node has seen", &[];
    SPANS = "blixard_trace_spans_total", "Spans for the collector, by result", &["result"];
    POINTS = "blixard_metric_points_total", "Points of metrics for the collector, by result", &["result"];
}

families! { HISTOGRAMS of Histogram:
    REQUEST_TIME = "blixard_request_seconds", "Time until the response began, by route",
        &["method", "route"], SECONDS;
    REQUEST_SIZE = "blixard_request_size_bytes", "Bodies of requests that name their length", &["route"], BYTES;
    RESPONSE_SIZE = "blixard_response_size_bytes", "Bodies of responses other than streams", &["route"], BYTES;
    PROPOSAL_TIME = "blixard_raft_proposal_seconds", "Time until a proposed command was applied here", &[], SHORT;
    PEER_CALL_TIME = "blixard_peer_call_seconds", "Time until another node answered a call", &["call"], SHORT;
    WRITE_TIME = "blixard_storage_write_seconds", "Flushed writes to the log and the state", &["store"], SHORT;
    DECISION_TIME = "blixard_scheduler_decision_seconds", "Time to choose a node for a new VM", &[], SHORT;
    PULL_TIME = "blixard_image_pull_seconds", "Time to download and import an image", &[], LONG;
    MOVE_PAUSE = "blixard_move_pause_seconds", "Time for which a move has paused its guest", &[], SHORT;
    CUT_AGE = "blixard_standby_cut_age_seconds", "Age of a copy just before its next cut", &[], AGES;
    HOLD_TIME = "blixard_standby_hold_seconds", "Time for which a cut has held the writes of a guest", &[], SHORT;
    START_TIME = "blixard_vm_start_seconds", "Time from the agent's first step to a ready guest", &[], LONG;
    STEP_TIME = "blixard_vm_start_step_seconds", "Time of each step of a start", &["step"], SECONDS;
}

/// Checks all families, and gives the counters with known labels the value 0. Prometheus sees no increase in
/// the first value of a series, so an alert would miss the first event.
///
/// # Errors
/// A name is invalid or used twice: a bug in this program.
pub fn prepare() -> Result<(), prometheus::Error> {
    let registry = Registry::new();
    COUNTERS.iter().try_for_each(|family| registry.register(Box::new(family.make()?)))?;
    HISTOGRAMS.iter().try_for_each(|family| registry.register(Box::new(family.make()?)))?;
    let results: [(&Counter, &[&str]); 11] = [
        (&PROPOSALS, &["applied", "refused", "failed"]),
        (&DECISIONS, &["placed", "preempting", "no_room"]),
        (&PULLS, &["done", "failed"]),
        (&FETCHES, &["done", "failed"]),
        (&MOVES, &["done", "failed"]),
        (&CUTS, &["done", "failed"]),
        (&MOVED_BYTES, &["disk", "memory"]),
        (&STARTS, &["ready", "failed", "stopped"]),
        (&VMM_FAILURES, &["internal", "forbidden"]),
        (&SPANS, &["exported", "failed", "dropped"]),
        (&POINTS, &["exported", "failed"]),
    ];
    for (counter, results) in results {
        results.iter().for_each(|result| counter.add(&[result], 0));
    }
    PULLED_BYTES.add(&[], 0);
    AGENT_RESTARTS.add(&[], 0);
    Ok(())
}

/// The value of the label `result` for work that is done or has failed.
pub fn result<T, E>(result: &Result<T, E>) -> &'static str {
    if result.is_ok() { "done" } else { "failed" }
}

/// Writes all families. `began_ms` is the Unix time at which this process began to count.
pub fn write(text: &mut Text, began_ms: Option<u64>) {
    text.counted_since(began_ms);
    COUNTERS.iter().for_each(|family| family.write(text));
    HISTOGRAMS.iter().for_each(|family| family.write(text));
    text.counted_since(None);
}
