//! Reads the limits and privileges of a service. The values are those of the options of `run`.

use blixard_api::process::{ProcessSettings, Ulimit};

use super::fields::{items, map, pairs, parsed, text, texts, truth};
use super::tree::{Entry, Node, Problem, Value, problem};
use crate::options::process::{
    ProcessOptions, parse_capability, parse_security, parse_signal, parse_sysctl, parse_ulimit,
};

/// The fields that [`read`] reads.
pub const FIELDS: [&str; 11] = [
    "ulimits",
    "cap_add",
    "cap_drop",
    "privileged",
    "security_opt",
    "group_add",
    "sysctls",
    "stop_signal",
    "pids_limit",
    "oom_score_adj",
    "stdin_open",
];

/// Reads the process settings from all fields of a service.
///
/// # Errors
/// A value is wrong.
pub fn read(service: &Node) -> Result<ProcessSettings, Problem> {
    let (mut options, mut process) = (ProcessOptions::default(), ProcessSettings::default());
    for entry in map(service, "a service")?.iter().filter(|entry| entry.node.value != Value::Null) {
        let (key, node) = (entry.key.as_str(), &entry.node);
        match key {
            "ulimits" => options.ulimit = map(node, key)?.iter().map(ulimit).collect::<Result<_, _>>()?,
            "cap_add" => options.cap_add = list(node, key, parse_capability)?,
            "cap_drop" => options.cap_drop = list(node, key, parse_capability)?,
            "privileged" => options.privileged = Some(truth(node, key)?),
            "security_opt" => options.security_opt = list(node, key, parse_security)?,
            "group_add" => options.group_add = texts(node, key)?,
            "sysctls" => {
                for (name, value) in pairs(node, key)? {
                    let pair = parse_sysctl(&format!("{name}={}", value.unwrap_or_default()));
                    options.sysctl.push(pair.map_err(|why| problem(node.line, format!("{key}: {why}")))?);
                }
            }
            "stop_signal" if !text(node, key)?.is_empty() => {
                options.stop_signal = Some(parsed(node, key, parse_signal)?)
            }
            "pids_limit" => options.pids_limit = Some(parsed(node, key, str::parse)?),
            "oom_score_adj" => options.oom_score_adj = Some(parsed(node, key, str::parse)?),
            "stdin_open" => process.stdin_open = truth(node, key)?,
            _ => {}
        }
    }
    if let Some(pids) =
        ["deploy", "resources", "limits", "pids"].into_iter().try_fold(service, |node, key| node.get(key))
    {
        options.pids_limit = Some(parsed(pids, "pids", str::parse)?);
    }
    options.change(&mut process);
    if process.dropped_capabilities() == 0 {
        // Settings without an effect are not stored, because a difference would replace the VM.
        (process.cap_add, process.cap_drop, process.privileged) = (vec![], vec![], false);
    }
    match process.problems().first() {
        Some((field, why)) => {
            Err(problem(service.get(field).unwrap_or(service).line, format!("{field}: {why}")))
        }
        None => Ok(process),
    }
}

fn list<T>(node: &Node, key: &str, read: fn(&str) -> Result<T, String>) -> Result<Vec<T>, Problem> {
    items(node).into_iter().map(|item| parsed(item, key, read)).collect()
}

fn ulimit(entry: &Entry) -> Result<Ulimit, Problem> {
    let (name, node) = (&entry.key, &entry.node);
    let wrong = |why: &str| problem(entry.line, format!("ulimits.{name}: {why}"));
    let values = match (&node.value, node.get("soft"), node.get("hard")) {
        (Value::Text(both), ..) => both.clone(),
        (_, Some(soft), Some(hard)) => format!("{}:{}", text(soft, "soft")?, text(hard, "hard")?),
        _ => return Err(wrong("a number is needed, or both `soft` and `hard`")),
    };
    parse_ulimit(&format!("{name}={values}")).map_err(|why| wrong(&why))
}
