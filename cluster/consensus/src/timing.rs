//! The settings of openraft, most of which are times.

use openraft::{Config, SnapshotPolicy};

/// openraft's settings for this member. A heartbeat is sent every 125 ms, and an election begins 250 to
/// 350 ms after the leader's lease of 350 ms has ended; with another `election_ms`, in proportion. Before an
/// election a member asks the others whether they would elect it, so that a member that comes back does not
/// disturb a working leader.
pub(super) fn settings(snapshot_after: u64, election_ms: u64) -> Config {
    Config {
        cluster_name: "blixard".into(),
        // A heartbeat whose answer takes longer than this counts as failed.
        heartbeat_interval: election_ms / 2,
        election_timeout_min: election_ms,
        election_timeout_max: election_ms.saturating_mul(7) / 5,
        enable_pre_vote: Some(true),
        // Otherwise a former leader would stand for election at its start, before it is known whether its
        // folder is from a backup.
        enable_leader_restore: Some(false),
        // A voter that was restored from a backup lacks entries that it had acknowledged. The leader sends
        // them again; without this setting the voter would stay behind until the next election.
        allow_log_reversion: Some(true),
        max_payload_entries: 1024,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_after),
        max_in_snapshot_log_to_keep: snapshot_after,
        ..Config::default()
    }
}
