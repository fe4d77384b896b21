//! Reads the health check of a service.

use blixard_api::health::{HealthSpec, parse_port};
use blixard_vmm_api::health::{RETRIES_MAX, TIME_MS_MAX, TIME_MS_MIN};

use super::fields::{map, milliseconds, parsed, texts, truth, unknown};
use super::tree::{Node, Problem, Value, problem};

const FIELDS: [&str; 10] = [
    "command",
    "http",
    "tcp",
    "interval",
    "timeout",
    "retries",
    "start_period",
    "start_interval",
    "disable",
    "test",
];

/// Reads a health check. As in Docker, 0 stands for the value of the image.
///
/// # Errors
/// A value is wrong, or `is_strict` and a field is unknown.
pub fn read(node: &Node, place: &str, is_strict: bool) -> Result<Option<HealthSpec>, Problem> {
    let mut health = HealthSpec::default();
    if let Value::Text(_) = &node.value {
        return Ok(Some(HealthSpec { command: command(node, place)?, ..health }));
    }
    let mut is_disabled = false;
    for entry in map(node, place)? {
        let (key, node) = (entry.key.as_str(), &entry.node);
        let pause = || time(node, key).map(|ms| (ms > 0).then_some(ms.max(TIME_MS_MIN)));
        match key {
            "test" | "command" => health.command = command(node, key)?,
            // Docker refuses a file that has these in `healthcheck`.
            "http" if place == "health" => health.http = Some(parsed(node, key, str::parse)?),
            "tcp" if place == "health" => health.tcp = Some(parsed(node, key, parse_port)?),
            "interval" => health.interval_ms = pause()?,
            "timeout" => health.timeout_ms = pause()?,
            "start_interval" => health.start_interval_ms = pause()?,
            "start_period" => health.start_period_ms = Some(time(node, key)?),
            "retries" => {
                let count: u32 = parsed(node, key, str::parse)?;
                health.retries = (count > 0).then_some(count.min(RETRIES_MAX));
            }
            "disable" => is_disabled = truth(node, key)?,
            _ if is_strict => return Err(problem(entry.line, unknown(key, place, &FIELDS))),
            _ => {}
        }
    }
    if health.kinds() > 1 {
        return Err(problem(node.line, format!("{place}: only one of command, http and tcp is allowed")));
    }
    if is_disabled {
        (health.command, health.http, health.tcp) = (Some(vec![]), None, None);
    }
    Ok((health != HealthSpec::default()).then_some(health))
}

fn time(node: &Node, key: &str) -> Result<u64, Problem> {
    let ms = Some(milliseconds(node, key)?).filter(|ms| *ms <= TIME_MS_MAX);
    ms.ok_or_else(|| problem(node.line, format!("{key}: at most 24h are allowed")))
}

fn command(node: &Node, key: &str) -> Result<Option<Vec<String>>, Problem> {
    let words = texts(node, key)?;
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let words = match (&node.value, words.as_slice()) {
        (_, []) if key == "test" => return Ok(None),
        (_, ["NONE", ..]) => vec![],
        (Value::Text(_), line) | (_, ["CMD-SHELL", line @ ..]) => {
            [["/bin/sh", "-c"].as_slice(), line].concat()
        }
        (_, ["CMD", rest @ ..] | rest) => rest.to_vec(),
    };
    Ok(Some(words.into_iter().map(str::to_owned).collect()))
}
