//! The gauges that are read for each scrape: consensus, storage, the cluster, leases, limits and the agent.

use std::collections::BTreeMap;

use blixard_api::vm::Phase;
use blixard_daemon::log;
use blixard_vmm_api::health::HealthState;

use crate::auth::certificate::validity;
use crate::host::local::{Host, Link};
use crate::operations::Api;
use crate::raft::file_names::{LOG, STATE};
use crate::raft::storage::JOURNAL;
use crate::resilience::BreakerState;
use crate::state::{NodeId, NodeStatus, State};
use crate::telemetry::sample::from_ms;
use crate::telemetry::text::Text;

const PHASES: [Phase; 9] = [
    Phase::Pending,
    Phase::Preparing,
    Phase::Starting,
    Phase::Running,
    Phase::Paused,
    Phase::Suspended,
    Phase::Stopping,
    Phase::Stopped,
    Phase::Failed,
];

/// Writes all of them.
pub(in crate::operations) fn write(api: &Api, text: &mut Text) {
    consensus(api, text);
    storage(api, text);
    agent(api, text);
    leases(api, text);
    limits(api, text);
    let host = api.local.host();
    let state = api.consensus.replica().state();
    let help = "1 until an operator finishes the restore of the cluster";
    text.single("blixard_cluster_restored", help, u8::from(state.awaits_operator()));
    nodes(api, &state, text);
    workloads(api, &host, &state, text);
    super::job_metrics::write(&state, text);
    room(api, &state, text);
}

fn consensus(api: &Api, text: &mut Text) {
    let raft = api.consensus.numbers();
    let all = [
        ("applied", raft.applied),
        ("committed", raft.committed),
        ("last_log", raft.last_log),
        ("leads", u64::from(raft.leads)),
        ("proposals", raft.proposals),
        ("purged", raft.purged),
        ("snapshot", raft.snapshot),
        ("term", raft.term),
    ];
    text.by_label("blixard_raft", "Raft: term, indexes of log, leads, proposals", "what", all);
    let (voters, heard) = api.consensus.standing();
    let has_leader = api.reaches_majority() && api.consensus.leader_id().is_some();
    for (name, help, value) in [
        ("blixard_raft_term", "Term of Raft, which grows with each election", raft.term),
        ("blixard_raft_is_leader", "1 if this node leads", raft.leads.into()),
        (
            "blixard_raft_has_leader",
            "1 if this node knows a leader and reaches a majority",
            has_leader.into(),
        ),
        ("blixard_raft_voters", "Nodes that vote", voters.len() as u64),
        ("blixard_raft_last_index", "Index of the newest log entry here", raft.last_log),
        ("blixard_raft_committed_index", "Index of the newest committed entry", raft.committed),
        ("blixard_raft_applied_index", "Index of the newest applied entry", raft.applied),
        ("blixard_raft_snapshot_index", "Index of the newest snapshot", raft.snapshot),
        ("blixard_raft_log_entries", "Entries that the log keeps", raft.last_log.saturating_sub(raft.purged)),
    ] {
        text.single(name, help, value);
    }
    let here = api.consensus.node();
    let others = api.consensus.replica().state().nodes().filter(|node| node.id != here).count();
    text.single("blixard_peers", "Other nodes of the cluster", others);
    let of_others =
        |(node, value): (NodeId, u64)| (node != here).then(|| (api.consensus.name_of(node), value));
    let help = "On the leader: log entries that another node has not confirmed";
    let lags = api.consensus.lags().into_iter().filter_map(of_others);
    text.by_label("blixard_peer_replication_lag_entries", help, "peer", lags);
    let help = "On the leader: time since another node last answered";
    let ages = heard.into_iter().filter_map(of_others).map(|(name, ms)| (name, from_ms(ms)));
    text.by_label("blixard_peer_last_contact_seconds", help, "peer", ages);
    let expires = api.tls.as_ref().and_then(|tls| {
        let certificate = tls.keys().certificate_pem;
        validity(&certificate, &certificate).ok().map(|(_, until, _)| until)
    });
    let help = "When the certificate of this node expires, in Unix time";
    text.if_known("blixard_certificate_expiry_timestamp_seconds", help, expires);
}

fn storage(api: &Api, text: &mut Text) {
    let folder = api.folder.join("raft");
    let size = |file: &'static str| Some((file, std::fs::metadata(folder.join(file)).ok()?.len()));
    let sizes = [JOURNAL, LOG, STATE].into_iter().filter_map(size);
    text.by_label("blixard_storage_size_bytes", "Size of the files of log and state", "file", sizes);
    let space = nix::sys::statvfs::statvfs(&api.folder).ok();
    let all = space.map(|space| space.blocks().saturating_mul(space.fragment_size()));
    text.if_known("blixard_storage_capacity_bytes", "Size of the file system of the node's folder", all);
    let free = space.map(|space| space.blocks_available().saturating_mul(space.fragment_size()));
    text.if_known("blixard_storage_free_bytes", "Free space in the file system of the node's folder", free);
    let help = "Bytes of images and kernels stored on this host";
    text.single("blixard_blob_bytes", help, api.importer.blobs().bytes());
}

fn agent(api: &Api, text: &mut Text) {
    let host = api.local.host();
    text.single("blixard_agent_up", "1 if the agent responds", u8::from(host.link == Link::Up));
    let help = "1 if the agent does not accept the newest plan";
    text.single("blixard_agent_plan_refused", help, u8::from(host.trouble.is_some()));
    let age_ms = host.seen.as_ref().map(crate::host::local::Seen::age_ms);
    let age = age_ms.map(|ms| std::time::Duration::from_millis(ms).as_secs_f64());
    text.if_known("blixard_agent_report_age_seconds", "Age of the agent's newest report", age);
    let age_ms = age_ms.and_then(|ms| i64::try_from(ms).ok()).unwrap_or(-1);
    text.single(
        "blixard_agent_report_age_ms",
        "Deprecated: age of the agent's newest report in milliseconds, -1 if there is none",
        age_ms,
    );
    let report = host.seen.as_ref().map(|seen| &seen.report);
    let help = "Problems of the host that the agent reports";
    text.if_known("blixard_host_problems", help, report.map(|report| report.problems.len()));
    let help = "Images and kernels that VMs of this host wait for";
    text.if_known("blixard_image_missing_blobs", help, report.map(|report| report.missing.len()));
    let help = "1 if the agent enforces leases";
    text.if_known("blixard_lease_enforced", help, report.map(|report| u8::from(report.leased)));
}

fn leases(api: &Api, text: &mut Text) {
    let (length_ms, revision) = {
        let state = api.consensus.replica().state();
        (state.cluster().filter(|_| state.has_leases()).map(|cluster| cluster.lease_ms), state.revision())
    };
    let now_ms = api.consensus.clock().boottime_ms();
    let (lease, is_connected) = {
        let holder = api.consensus.pulse().holder();
        (holder.lease(revision), holder.is_connected(now_ms))
    };
    text.if_known("blixard_lease_length_seconds", "Length of leases", length_ms.map(from_ms));
    let left = length_ms.map(|_| from_ms(lease.map_or(0, |lease| lease.until_ms.saturating_sub(now_ms))));
    text.if_known("blixard_lease_remaining_seconds", "Time until the lease of this node ends", left);
    let help = "1 if a majority of the voters replies to this node";
    text.if_known("blixard_lease_majority_reachable", help, length_ms.map(|_| u8::from(is_connected)));
}

/// What the node refuses or leaves out to protect itself.
fn limits(api: &Api, text: &mut Text) {
    let help = "Requests that a rate limit has refused";
    text.by_label("blixard_rate_limited_requests_total", help, "limit", api.controls.rates.refused());
    let help = "Lines that were lost because the target of the log did not take them";
    text.single("blixard_log_dropped_lines_total", help, log::dropped_lines());
    let help = "Lines that sampling has left out of the log";
    text.single("blixard_log_sampled_lines_total", help, log::sampled_lines());
    let breakers = api.controls.breakers.states();
    let count = |wanted: BreakerState| {
        (wanted.name(), breakers.iter().filter(|(_, _, state)| *state == wanted).count())
    };
    text.by_label(
        "blixard_circuit_breakers",
        "Circuit breakers by state",
        "state",
        BreakerState::ALL.map(count),
    );
    let name = "blixard_circuit_breaker_tripped";
    text.family(name, "1 for each circuit breaker that is not closed");
    for (kind, target, state) in breakers.iter().filter(|(_, _, state)| *state != BreakerState::Closed) {
        text.sample(name, &[("kind", kind), ("state", state.name()), ("target", target)], 1);
    }
}

fn nodes(api: &Api, state: &State, text: &mut Text) {
    let statuses = [("down", NodeStatus::Down), ("suspected", NodeStatus::Suspected), ("up", NodeStatus::Up)];
    let is_cut_off = api.is_cut_off(state);
    let known = || state.nodes().filter(|node| !is_cut_off || node.id == api.consensus.node());
    let count = |(name, status)| (name, known().filter(|node| node.offer.status == status).count());
    let unknown = ("unknown", state.nodes().count().saturating_sub(known().count()));
    let counts = statuses.map(count).into_iter().chain([unknown]);
    text.by_label("blixard_nodes", "Nodes of the cluster by status", "status", counts);
    let cordoned = state.nodes().filter(|node| node.cordoned).count();
    text.single("blixard_nodes_cordoned", "Nodes that get no new VMs because they are cordoned", cordoned);
    let level = state.cluster().map(|cluster| cluster.feature_level);
    text.if_known("blixard_feature_level", "Feature level of the cluster", level);
}

fn workloads(api: &Api, host: &Host, state: &State, text: &mut Text) {
    let mut phases = PHASES.map(|phase| (phase, 0_u64));
    let mut health =
        [HealthState::Starting, HealthState::Healthy, HealthState::Unhealthy].map(|one| (one, 0));
    let (mut waiting, mut unknown) = (0_u64, 0_u64);
    for vm in state.vms() {
        waiting += u64::from(state.may_be_placed(vm));
        if api.doubt(state, host, vm).is_some() {
            unknown += 1;
            continue;
        }
        count(&mut phases, &vm.observed.phase);
        if let Some(found) = &vm.observed.health {
            count(&mut health, &found.state);
        }
    }
    let phases = phases.map(|(phase, count)| (phase.to_string(), count));
    let phases = phases.into_iter().chain([("unknown".to_owned(), unknown)]);
    text.by_label("blixard_vms", "VMs of the cluster by phase", "phase", phases);
    let health = health.map(|(state, count)| (state.to_string(), count));
    text.by_label("blixard_vms_health", "VMs with a health check by its result", "health", health);
    text.single("blixard_scheduler_waiting_vms", "VMs of the cluster that wait for a node", waiting);
    let mut runs = BTreeMap::from([("failed", 0_u64), ("skipped", 0), ("succeeded", 0)]);
    for job in state.jobs() {
        for (sum, count) in runs.values_mut().zip([job.failed, job.skipped, job.succeeded]) {
            *sum = count.saturating_add(*sum);
        }
    }
    text.by_label("blixard_job_runs", "Runs of all jobs that exist, by result", "result", runs);
    text.single("blixard_jobs", "Jobs of the cluster", state.jobs().count());
    text.single("blixard_images", "Names of images in the cluster", state.images().count());
    text.single("blixard_kernels", "Guest kernels of the cluster", state.kernels().count());
    text.single("blixard_networks", "Networks of the cluster", state.networks().count());
}

fn count<K: PartialEq>(counts: &mut [(K, u64)], key: &K) {
    if let Some((_, count)) = counts.iter_mut().find(|(known, _)| known == key) {
        *count += 1;
    }
}

/// What the scheduler may give to VMs of this node, and what it has given.
fn room(api: &Api, state: &State, text: &mut Text) {
    let here = api.consensus.node();
    text.single("blixard_host_vms", "VMs that are placed on this node", state.vm_count_on(here));
    text.single("blixard_host_volumes", "Named volumes on this node", state.volumes_on(here).count());
    let node = state.view().node(here);
    let (room, used) = (node.and_then(|node| node.info.room), node.map(|node| node.used));
    for (kind, what, size) in [("capacity", "may get", room), ("reserved", "have got", used)] {
        let mut gauge = |unit: &str, subject: &str, value: Option<f64>| {
            let help = format!("{subject} that VMs of this node {what}");
            text.if_known(&format!("blixard_scheduler_{kind}_{unit}"), &help, value);
        };
        let bytes = |mib: u64| mib.saturating_mul(1 << 20) as f64;
        gauge("cpus", "Processors", size.map(|size| size.cpu_milli as f64 / 1e3));
        gauge("memory_bytes", "Memory", size.map(|size| bytes(size.memory_mib)));
        gauge("disk_bytes", "Disk space", size.map(|size| bytes(size.disk_mib)));
    }
}
