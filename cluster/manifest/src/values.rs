//! Values of services that consist of several parts.

use blixard_api::application_spec::{After, Until};
use blixard_api::attachments::{HostAddress, Port};
use blixard_api::limits::Limits;
use blixard_api::placement::{OnNodeLoss, Restart};
use blixard_vmm_api::guest::HOSTS_MAX;

use super::fields::{items, parsed, text, texts, truth};
use super::tree::{Entry, Node, Problem, Value, problem};
use crate::syntax::limits::{parse_count, parse_rate};
use crate::syntax::network::parse_host;
use crate::syntax::restart::parse_restart;

/// Number of VMs of a service.
///
/// # Errors
/// It is not a number, or too large.
pub fn replicas(text: &str) -> Result<u32, &'static str> {
    text.parse().ok().filter(|number| *number <= 1000).ok_or("a number from 0 to 1000 is needed")
}

/// What happens to a VM when its node is lost.
///
/// # Errors
/// There is no such choice.
pub fn on_node_loss(text: &str) -> Result<OnNodeLoss, &'static str> {
    match text {
        "restart" => Ok(OnNodeLoss::Restart),
        "wait" => Ok(OnNodeLoss::Wait),
        _ => Err("`restart` or `wait` is needed"),
    }
}

/// A restart policy, as in `run` or in Docker.
///
/// # Errors
/// There is no such policy.
pub fn restart(text: &str) -> Result<Restart, String> {
    // YAML readers of other programs turn `no` into false.
    parse_restart(if text == "false" { "no" } else { text })
}

/// `deploy.restart_policy` of a compose file.
///
/// # Errors
/// There is no such policy.
pub fn restart_policy(node: &Node) -> Result<Restart, Problem> {
    let name = match node.get("condition").map_or(Ok("any"), |node| text(node, "condition"))? {
        "none" => "no",
        "any" => "always",
        other => other,
    };
    let mut policy =
        restart(name).map_err(|why| problem(node.line, format!("deploy.restart_policy: {why}")))?;
    if let Some(attempts) = node.get("max_attempts") {
        let attempts: u32 = parsed(attempts, "max_attempts", str::parse)?;
        policy.limit = (attempts > 0).then_some(attempts);
    }
    Ok(policy)
}

/// Reads a limit for disk or network traffic. In compose files it may begin with `x-`, which Docker ignores.
/// Returns false for anything else.
///
/// # Errors
/// The value has the wrong form.
pub fn limit(limits: &mut Limits, entry: &Entry) -> Result<bool, Problem> {
    let (key, node) = (entry.key.trim_prefix("x-"), &entry.node);
    match key {
        "disk_bps" => limits.disk_bps = parsed(node, key, parse_rate)?.0,
        "disk_iops" => limits.disk_iops = parsed(node, key, parse_count)?.0,
        "net_bps" => limits.net_bps = parsed(node, key, parse_rate)?.0,
        _ => return Ok(false),
    }
    Ok(true)
}

/// A published port in the short or the long form.
///
/// # Errors
/// It has another form.
pub fn port(node: &Node) -> Result<Port, Problem> {
    if let Value::Text(short) = &node.value {
        return short.parse().map_err(|error| problem(node.line, format!("ports: {error}")));
    }
    let part = |name: &str| node.get(name).map(|node| text(node, name)).transpose();
    let vm = part("target")?.ok_or_else(|| problem(node.line, "ports: the port has no target"))?;
    let host = part("published")?.unwrap_or_default();
    let address = part("host_ip")?.map(|address| format!("{address}:")).unwrap_or_default();
    let protocol = part("protocol")?.unwrap_or("tcp");
    let short = format!("{address}{host}:{vm}/{protocol}");
    let port: Port = short.parse().map_err(|error| problem(node.line, format!("ports: {error}")))?;
    // `docker compose config` writes `ingress` into every port, so it stands only for the default.
    let mode =
        node.get("mode").filter(|mode| text(mode, "mode").is_ok_and(|mode| !matches!(mode, "" | "ingress")));
    Ok(Port { scope: mode.map(|mode| parsed(mode, "ports: mode", str::parse)).transpose()?, ..port })
}

/// Names with addresses for the guest's `/etc/hosts`.
///
/// # Errors
/// One has another form.
pub fn hosts(node: &Node, what: &str) -> Result<Vec<(String, Vec<HostAddress>)>, Problem> {
    let mut found = vec![];
    if let Value::Map(entries) = &node.value {
        for entry in entries {
            found.push((entry.key.clone(), vec![parsed(&entry.node, what, str::parse)?]));
        }
        return Ok(found);
    }
    for item in items(node) {
        found.push(parsed(item, what, host_list)?);
    }
    Ok(found)
}

/// Parses `NAME=ADDRESS[,ADDRESS...]`.
fn host_list(text: &str) -> Result<(String, Vec<HostAddress>), String> {
    if text.matches(',').count() > HOSTS_MAX {
        return Err(format!("at most {HOSTS_MAX} further addresses are allowed"));
    }
    let mut parts = text.split(',');
    let (name, first) = parse_host(parts.next().unwrap_or_default())?;
    Ok((name, [Ok(first)].into_iter().chain(parts.map(str::parse)).collect::<Result<_, String>>()?))
}

/// The services that have to be reached first.
///
/// # Errors
/// It has another form.
pub fn after(node: &Node) -> Result<Vec<After>, Problem> {
    let Value::Map(entries) = &node.value else {
        let names = texts(node, "depends_on")?;
        return Ok(names
            .into_iter()
            .map(|service| After { service, until: Until::Ready, optional: false })
            .collect());
    };
    let one = |entry: &Entry| {
        let until = entry.node.get("condition").unwrap_or(&entry.node);
        let until = match &until.value {
            Value::Text(_) => parsed(until, "condition", |text| match text {
                "service_started" | "ready" => Ok(Until::Ready),
                "service_healthy" | "healthy" => Ok(Until::Healthy),
                "service_completed_successfully" | "completed" => Ok(Until::Completed),
                _ => Err("service_started, service_healthy and service_completed_successfully are allowed"),
            })?,
            _ => Until::Ready,
        };
        let is_required = entry.node.get("required").map_or(Ok(true), |node| truth(node, "required"))?;
        Ok(After { service: entry.key.clone(), until, optional: !is_required })
    };
    entries.iter().map(one).collect()
}
