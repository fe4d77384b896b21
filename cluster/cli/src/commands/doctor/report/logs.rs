//! The newest lines of the services in the journal. A line ends where something begins that no list here
//! allows. Values are not always quoted, so the rest of such a line cannot be split safely.

use std::path::Path;

use blixard_vmm_api::exit::FROM_GUEST;
use serde_json::{Map, Value};

use super::mask::HIDDEN;
use super::sections::{Sections, output_of};

const SERVICES: [&str; 6] =
    ["blixard-agent", "blixard-guard", "blixard-link", "blixard-names", "blixard-netd", "blixard-node"];
/// Lines that are read of each service. Most lines of a node are about requests that have succeeded.
const LINES_READ: &str = "--lines=2000";
/// Lines that are shown of each service.
const LINES_SHOWN: usize = 100;
/// Beginnings of the targets whose errors are shown. Others may quote hooks, registries or requests.
const TARGETS: &str = "blixard_agent blixard_link blixard_names blixard_netd blixard_daemon \
    blixard_node::host blixard_node::node blixard_node::raft blixard_node::background::driver \
    blixard_node::background::heartbeats blixard_node::background::lease request";
/// Fields that are shown for these targets.
const FIELDS: &str = "about address agent_uid bytes cgroup changed digest duration_ms errno error exit fault \
    generation id instance interfaces kernel leased lines lost memory_mib method mib microseconds ms name \
    network nic node node_uid outcome path permanent pid problem project reason request request_id route \
    snapshot socket start status step stood_still_ms task trace_id user vcpus vm vms volume";

/// The lines of each service.
pub async fn collect() -> Sections {
    let of_services = SERVICES.map(async |service| {
        // The newest lines come first, in case the output exceeds its limit.
        let arguments = ["--unit", service, LINES_READ, "--reverse", "--output=cat", "--quiet", "--no-pager"];
        let mut lines: Vec<String> = match output_of(Path::new("journalctl"), &arguments).await {
            Ok(text) => text.lines().filter_map(|line| shown(service, line)).take(LINES_SHOWN).collect(),
            Err(reason) => vec![format!("({reason}; logs need the installed services, and sudo)")],
        };
        lines.dedup();
        lines.reverse();
        (service.to_owned(), lines)
    });
    futures::future::join_all(of_services).await.into_iter().collect()
}

/// What the report has of a line.
fn shown(service: &str, line: &str) -> Option<String> {
    let converted = serde_json::from_str(line).ok().and_then(as_text);
    let Some([time, level, target, text]) = parts(converted.as_deref().unwrap_or(line)) else {
        return Some(if is_about_process(service, line) { line } else { HIDDEN }.to_owned());
    };
    if matches!((level, target), ("DEBUG" | "TRACE", _) | ("INFO", "request")) {
        return None;
    }
    let end = if TARGETS.split(' ').any(|allowed| target.starts_with(allowed)) {
        [first_field(text, FIELDS), text.find(FROM_GUEST).map(|at| at + FROM_GUEST.len())]
    } else {
        // A message names its operation first.
        [first_field(text, ""), text.find([':', '"', '`', '{', '(', '['])]
    };
    Some(match end.into_iter().flatten().min() {
        Some(end) => format!("{time} {level} {target}: {} {HIDDEN}", text.get(..end)?.trim_end()),
        None => format!("{time} {level} {target}: {text}"),
    })
}

/// Time, level, target and the rest of a line in the format `text`.
fn parts(line: &str) -> Option<[&str; 4]> {
    let (time, rest) = line.split_once(' ')?;
    let (level, rest) = rest.trim_start().split_once(' ')?;
    let (target, text) = rest.split_once(": ")?;
    let is_valid = time.parse::<jiff::Timestamp>().is_ok()
        && ["ERROR", "WARN", "INFO", "DEBUG", "TRACE"].contains(&level)
        && target.chars().all(|c| c.is_ascii_alphanumeric() || "_:".contains(c));
    is_valid.then_some([time, level, target, text])
}

/// Converts a line in the format `json`.
fn as_text(mut fields: Map<String, Value>) -> Option<String> {
    let mut take = |key: &str| Some(fields.remove(key)?.as_str()?.to_owned());
    let mut text =
        format!("{} {} {}: {}", take("timestamp")?, take("level")?, take("target")?, take("message")?);
    text.extend(fields.iter().map(|(key, value)| format!(" {key}={value}")));
    Some(text)
}

/// Where the first field begins that is not `allowed`.
fn first_field(text: &str, allowed: &str) -> Option<usize> {
    let mut at = 0;
    for word in text.split_inclusive(' ') {
        if word.split_once('=').is_some_and(|(name, _)| !allowed.split_whitespace().any(|it| it == name)) {
            return Some(at);
        }
        at += word.len();
    }
    None
}

/// Whether a line says that the process has started or ended, or where it has panicked.
fn is_about_process(service: &str, line: &str) -> bool {
    // Other lines of systemd quote variables that it cannot parse.
    let of_unit =
        ["Main process exited", "Failed with result", "Failed at step", "Scheduled restart", "Deactivated"];
    of_unit.iter().any(|text| line.starts_with(&format!("{service}.service: {text}")))
        || ["Starting", "Started", "Stopping", "Stopped", "Failed to start"]
            .iter()
            .any(|verb| line.starts_with(&format!("{verb} {service}.service")))
        || line == format!("{service}: the settings are wrong:")
        || (line.starts_with("thread '") && line.contains(" panicked at ") && line.ends_with(':'))
}
