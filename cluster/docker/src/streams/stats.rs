//! `stats`: what a VM uses, as its host counts it.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::response::Response;
use blixard_api::client::now_ms;
use blixard_api::stats::{StatsList, VmStats};
use blixard_api::{endpoint, moment};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::container::Container;
use crate::error::Result;
use crate::gateway::{Gateway, Shared};
use crate::pipe::{self, JSON};
use crate::query::Query;

/// Time between two samples, as in Docker.
const INTERVAL: Duration = Duration::from_secs(1);
/// Go's zero time.
const NEVER: &str = "0001-01-01T00:00:00Z";

pub async fn stats(State(gateway): Shared, Path(name): Path<String>, query: Query) -> Result<Response> {
    let container = Container::find(&gateway, &name).await?;
    let goes_on = query.text("stream").is_none() || query.flag("stream");
    let mut now = sample(&gateway, &container).await?;
    // A rate needs two samples.
    let mut skips = !goes_on && !query.flag("one-shot") && now.is_some();
    Ok(pipe::respond(JSON, async move |pipe| {
        let mut before = None;
        loop {
            if !std::mem::take(&mut skips) {
                pipe.line(document(&container, now.as_ref(), before.as_ref())).await;
                if !goes_on {
                    return Ok(());
                }
            }
            sleep(INTERVAL).await;
            before = std::mem::replace(&mut now, sample(&gateway, &container).await?);
            if goes_on && now.is_none() && Container::find(&gateway, &container.id).await.is_err() {
                return Ok(());
            }
        }
    }))
}

/// The use of a running VM, and when it was read.
async fn sample(gateway: &Gateway, container: &Container) -> Result<Option<(u64, VmStats)>> {
    let mut shared = gateway.memory.usage.lock().await;
    let of_vm = |list: &StatsList| list.vms.iter().find(|vm| vm.id == container.vm.id).cloned();
    let fresh = shared.as_ref().filter(|(at, _)| at.elapsed() < INTERVAL).map(|(_, list)| of_vm(list));
    let found = match fresh {
        Some(found) if found.is_some() || !container.state().is_running() => found,
        _ => {
            let request = endpoint::GetStats.at([]).query("project", [gateway.project()]);
            let list = Arc::new(gateway.client().call(request).await?);
            of_vm(&shared.insert((Instant::now(), list)).1)
        }
    };
    Ok(found.filter(|_| !container.vm.rescue).map(|stats| (now_ms(), stats)))
}

fn document(container: &Container, now: Option<&(u64, VmStats)>, before: Option<&(u64, VmStats)>) -> Value {
    let before = before
        .filter(|(_, old)| now.is_some_and(|(_, new)| (new.start, &new.node) == (old.start, &old.node)));
    let time =
        |sample: Option<&(u64, VmStats)>| sample.map_or_else(|| NEVER.into(), |(ms, _)| moment::show(*ms));
    let (used, old) = (now.map(|(_, it)| it), before.map(|(_, it)| it));
    let disk = |op, bytes: Option<u64>| {
        bytes.map(|value| json!({ "major": 0, "minor": 0, "op": op, "value": value }))
    };
    let io = used.into_iter().flat_map(|it| [disk("read", it.read_bytes), disk("write", it.written_bytes)]);
    let nic = used.and_then(|it| it.received_bytes.zip(it.sent_bytes));
    let networks = |(rx, tx)| json!({ "eth0": { "rx_bytes": rx, "tx_bytes": tx } });
    let memory =
        |it: &VmStats| json!({ "usage": it.memory_used_bytes, "limit": it.memory_limit_bytes, "stats": {} });
    json!({
        "id": container.id, "name": format!("/{}", container.vm.name),
        "read": time(now), "preread": time(before), "pids_stats": {},
        "cpu_stats": processor(used), "precpu_stats": processor(old),
        "memory_stats": used.map_or_else(|| json!({}), memory),
        "blkio_stats": { "io_service_bytes_recursive": io.flatten().collect::<Vec<_>>() },
        "networks": nic.map_or_else(|| json!({}), networks),
    })
}

/// Clients divide the growth of the first time by that of the second, and multiply by the processors.
fn processor(stats: Option<&VmStats>) -> Value {
    let Some((stats, used_us)) = stats.and_then(|it| Some((it, it.cpu_us?))) else {
        return json!({ "cpu_usage": { "total_usage": 0 } });
    };
    json!({
        "cpu_usage": { "total_usage": used_us.saturating_mul(1000) },
        "system_cpu_usage": stats.at_us.saturating_mul(1000 * u64::from(stats.vcpus)),
        "online_cpus": stats.vcpus,
    })
}
