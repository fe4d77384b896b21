//! The status of a build, with the new lines of its log.

use axum::Json;
use axum::extract::Path;
use axum::http::Uri;
use blixard_api::client::LogsQuery;
use blixard_api::vm::VmView;
use serde::Deserialize;
use serde_json::{Value, json};

use super::built::Built;
use super::job::{self, Job, Status};
use super::log;
use crate::caller::Caller;
use crate::control::options;
use crate::error::Error;

/// Most lines in one response.
const LINES_MAX: usize = 100;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Query {
    logs_offset: Option<usize>,
    limit: Option<usize>,
}

pub async fn status(
    caller: Caller,
    Path((template, build)): Path<(String, String)>,
    uri: Uri,
) -> Result<Json<Value>, Error> {
    let query: Query = options::query(&uri)?;
    let (status, reason, entries) = match Job::find(&caller, job::builder_id(&build)?).await? {
        Some((_, job)) if job.status == Status::Waiting => (job.status, None, vec![]),
        Some((vm, job)) => (job.status, job.reason, entries(&caller, &vm, &query).await?),
        None if Built::list(&caller).await?.iter().any(|it| it.build == build) => {
            (Status::Ready, None, vec![])
        }
        None => return Err(job::missing(&build)),
    };
    let lines: Vec<&Value> = entries.iter().filter_map(|entry| entry.get("message")).collect();
    let mut answer = json!({
        "templateID": template, "buildID": build, "status": status, "logs": lines, "logEntries": entries,
    });
    if let Some((members, reason)) = answer.as_object_mut().zip(reason) {
        members.insert("reason".into(), json!(reason));
    }
    Ok(Json(answer))
}

async fn entries(caller: &Caller, vm: &VmView, query: &Query) -> Result<Vec<Value>, Error> {
    let wanted = LogsQuery { stream: Some("stdout"), timestamps: true, ..LogsQuery::default() };
    let mut stream = match caller.client.logs(&caller.project, &vm.id.to_string(), &wanted).await {
        // The builder has not started.
        Err(error) if matches!(error.status(), Some(404 | 409)) => return Ok(vec![]),
        other => other?,
    };
    let mut bytes: Vec<u8> = vec![];
    while let Some(piece) = stream.next().await?.filter(|_| bytes.len() < 2 * log::BYTES_MAX) {
        bytes.extend_from_slice(&piece);
    }
    let lines = bytes.split_inclusive(|byte| *byte == b'\n').filter_map(|line| line.strip_suffix(b"\n"));
    let entry = |line: &[u8]| {
        let line = String::from_utf8_lossy(line);
        let (time, message) = line.split_once(' ').unwrap_or(("", &line));
        let time = if time.is_empty() { blixard_api::moment::show(vm.created_at_ms) } else { time.into() };
        json!({ "timestamp": time, "level": "info", "message": message })
    };
    let most = query.limit.unwrap_or(LINES_MAX).min(LINES_MAX);
    Ok(lines.skip(query.logs_offset.unwrap_or(0)).take(most).map(entry).collect())
}
