//! Reads the limits and privileges of a service. The values are those of the options of `run`.

use blixard_api::process::{ProcessSettings, Ulimit};

use super::fields::{items, map, pairs, parsed, text, texts, truth};
use super::tree::{Entry, Node, Problem, Value, problem};
use crate::syntax::process::{
    Security, parse_capability, parse_security, parse_signal, parse_sysctl, parse_ulimit, pids_limit,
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
    let mut process = ProcessSettings::default();
    for entry in map(service, "a service")?.iter().filter(|entry| entry.node.value != Value::Null) {
        let (key, node) = (entry.key.as_str(), &entry.node);
        match key {
            "ulimits" => process.ulimits = map(node, key)?.iter().map(ulimit).collect::<Result<_, _>>()?,
            "cap_add" => process.cap_add = list(node, key, parse_capability)?,
            "cap_drop" => process.cap_drop = list(node, key, parse_capability)?,
            "privileged" => process.privileged = truth(node, key)?,
            "security_opt" => {
                for option in list(node, key, parse_security)? {
                    if let Security::NoNewPrivileges(is_set) = option {
                        process.no_new_privileges = is_set;
                    }
                }
            }
            "group_add" => process.group_add = texts(node, key)?,
            "sysctls" => {
                for (name, value) in pairs(node, key)? {
                    let pair = parse_sysctl(&format!("{name}={}", value.unwrap_or_default()));
                    process
                        .sysctls
                        .extend([pair.map_err(|why| problem(node.line, format!("{key}: {why}")))?]);
                }
            }
            "stop_signal" if !text(node, key)?.is_empty() => {
                process.stop_signal = Some(parsed(node, key, parse_signal)?)
            }
            "pids_limit" => process.pids_limit = pids_limit(parsed(node, key, str::parse)?),
            "oom_score_adj" => {
                process.oom_score_adj = Some(parsed(node, key, str::parse::<i32>)?).filter(|it| *it != 0)
            }
            "stdin_open" => process.stdin_open = truth(node, key)?,
            _ => {}
        }
    }
    if let Some(pids) =
        ["deploy", "resources", "limits", "pids"].into_iter().try_fold(service, |node, key| node.get(key))
    {
        process.pids_limit = pids_limit(parsed(pids, "pids", str::parse)?);
    }
    // Another order in a file is no change.
    process.ulimits.sort_by(|one, other| one.name.cmp(&other.name));
    for names in [&mut process.cap_add, &mut process.cap_drop, &mut process.group_add] {
        names.sort();
        names.dedup();
    }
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
