//! The status of a cluster as text.

use blixard_api::cluster::{ClusterStatus, DownLimit};
use blixard_api::server::NO_MAJORITY;

use super::Output;
use crate::error::CliError;

/// Prints the status as a list of names and values.
pub fn show_status(output: Output, status: &ClusterStatus) -> Result<(), CliError> {
    if output.structured() {
        return output.value(status);
    }
    if output.names_only() {
        return output.line(status.cluster.as_deref().unwrap_or_default());
    }
    let none = || "none".to_owned();
    let level = super::upgrade::level(status);
    for (what, value) in [
        (
            "cluster",
            status
                .cluster
                .clone()
                .unwrap_or_else(|| "a single node; `blixard cluster init` lets others join".into()),
        ),
        ("leader", status.leader.clone().unwrap_or_else(none)),
        ("voters", status.voters.join(", ") + if status.changing_voters { " (being changed)" } else { "" }),
        ("nodes", status.nodes.to_string()),
        ("feature level", level),
        ("lease", format!("{} s", f64::from(u32::try_from(status.lease_ms).unwrap_or(u32::MAX)) / 1000.0)),
        ("down limit", down_limit(status.down_limit)),
        ("term", status.term.to_string()),
        ("applied", format!("{} of {}", status.applied, status.last_log)),
        ("authority", if status.rotating { "is being changed".into() } else { "settled".into() }),
    ] {
        output.line(&format!("{what:<14} {value}"))?;
    }
    if status.no_majority {
        output.line(&format!("problem        {NO_MAJORITY}, and accepts no changes"))?;
    }
    if status.recovery_key_unfetched {
        output.line("recovery key   never fetched; keep it outside the cluster: blixard backup key")?;
    }
    if status.restored {
        output.line("restored       schedules and failover are paused: blixard cluster restore status")?;
    }
    Ok(())
}

/// Describes how many nodes are declared down automatically.
fn down_limit(limit: Option<DownLimit>) -> String {
    match limit {
        None => "a third of the nodes within a minute".into(),
        Some(DownLimit { percent, within_ms }) => {
            format!("{percent} % of the nodes within {} s", within_ms / 1000)
        }
    }
}
