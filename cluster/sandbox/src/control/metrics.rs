//! What a sandbox uses, as its host measures it.

use std::time::Duration;

use axum::Json;
use axum::extract::Path;
use axum::http::Uri;
use blixard_api::endpoint;
use blixard_api::stats::{UsageSample, VmStats};
use blixard_api::vm::VmView;
use serde::Deserialize;
use serde_json::{Value, json};

use super::options;
use super::view::Found;
use crate::caller::Caller;
use crate::error::Error;
use crate::record::State;

/// The time over which the present use of processors is measured.
const MEASURING_TIME: Duration = Duration::from_millis(250);

/// Both times are seconds of Unix time.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Query {
    start: Option<u64>,
    end: Option<u64>,
}

/// Returns the node's history, followed by the present use.
pub async fn metrics(caller: Caller, Path(id): Path<String>, uri: Uri) -> Result<Json<Vec<Value>>, Error> {
    let Query { start, end } = options::query(&uri)?;
    let (Found { vm, id, .. }, state) = Found::live(&caller, &id).await?;
    let mut samples = caller.client.usage_history(&caller.project, &id).await?.samples;
    if state == State::Running {
        let before = counters(&caller, &vm).await?;
        tokio::time::sleep(MEASURING_TIME).await;
        samples.extend(before.zip(counters(&caller, &vm).await?).map(|(before, now)| present(&before, &now)));
    }
    let seconds = start.unwrap_or(0)..=end.unwrap_or(u64::MAX);
    let wanted = samples.iter().filter(|sample| seconds.contains(&(sample.at_ms / 1000)));
    Ok(Json(wanted.filter_map(|sample| entry(&vm, sample)).collect()))
}

async fn counters(caller: &Caller, vm: &VmView) -> Result<Option<VmStats>, Error> {
    let all = caller.client.call(endpoint::GetStats.at([]).query("project", Some(&caller.project))).await?;
    Ok(all.vms.into_iter().find(|stats| stats.id == vm.id))
}

fn present(before: &VmStats, now: &VmStats) -> UsageSample {
    let used_us = now.cpu_us.zip(before.cpu_us).and_then(|(now, before)| now.checked_sub(before));
    UsageSample {
        at_ms: blixard_api::client::now_ms(),
        cpu_milli: used_us
            .and_then(|us| us.saturating_mul(1000).checked_div(now.at_us.saturating_sub(before.at_us))),
        memory_used_bytes: now.memory_used_bytes,
        disk_used_bytes: now.disk_used_bytes,
        ..UsageSample::default()
    }
}

/// The SDKs need every value, so one that the host does not measure is 0. The first sample has no rates.
fn entry(vm: &VmView, sample: &UsageSample) -> Option<Value> {
    let percent = sample.cpu_milli? as f64 / 10.0 / f64::from(vm.present_spec().vcpus);
    Some(json!({
        "timestamp": blixard_api::moment::show(sample.at_ms),
        "timestampUnix": sample.at_ms / 1000,
        "cpuCount": vm.present_spec().vcpus,
        "cpuUsedPct": percent.min(100.0),
        "memUsed": sample.memory_used_bytes.unwrap_or(0),
        "memTotal": u64::from(vm.present_spec().memory_mib) << 20,
        // The host cannot tell the guest's page cache from its other memory.
        "memCache": 0,
        "diskUsed": sample.disk_used_bytes.unwrap_or(0),
        "diskTotal": vm.spec.disk_mib << 20,
    }))
}
