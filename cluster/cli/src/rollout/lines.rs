//! Describes a plan, as `diff` prints it.

use blixard_api::vm::VmView;
use blixard_workflow::plan::compare::{Action, Plan, VmChange};
use blixard_workflow::plan::jobs::name;
use serde_json::{Value, json};

use crate::units::show_bytes;

const REPLACED: &str = "is created again, with a new disk";

/// One line for each change.
pub fn lines(plan: &Plan<'_>) -> Vec<String> {
    let mut lines: Vec<String> =
        plan.networks.iter().map(|network| format!("+ network {}", network.name)).collect();
    for network in &plan.changed_networks {
        lines.push(format!("~ network {}: internal: {}", network.name, network.internal));
    }
    lines.extend(plan.new_volumes.iter().map(|volume| format!("+ volume {}", volume.name)));
    for (volume, from, to) in &plan.volumes {
        let size = |mib: &u64| show_bytes(mib.saturating_mul(1 << 20));
        lines.push(format!("~ volume {volume}: size: {} -> {}", size(from), size(to)));
    }
    for (volume, bound_ms) in &plan.standbys {
        let bound = if *bound_ms == 0 { "off".to_owned() } else { crate::units::show_age(*bound_ms) };
        lines.push(format!("~ volume {volume}: standby: {bound}"));
    }
    if let Some(quota) = &plan.quota {
        lines.push(format!("~ quota: {}", json!(quota)));
    }
    lines.extend(plan.balancers.removed.iter().map(|(name, _)| format!("- service {name}")));
    lines.extend(plan.balancers.created.iter().map(|name| format!("+ service {name}")));
    lines.extend(plan.balancers.changed.values().flatten().map(|name| format!("~ service {name}")));
    lines.extend(plan.outdated.iter().map(|vm| format!("~ VM {}: files of this computer", vm.name)));
    for (service, steps) in &plan.services {
        for VmChange { vm, action } in steps {
            lines.push(match action {
                Action::Create => format!("+ VM {vm} ({})", service.spec.image),
                Action::Start(_) => format!("~ VM {vm}: starts again"),
                Action::Change(_, patch) if *patch == json!({}) => format!("~ VM {vm}: starts again"),
                Action::Change(view, patch) => format!("~ VM {vm}: {}", changes(view, patch)),
                Action::Replace(_, patch) if *patch == json!({}) => format!("~ VM {vm}: {REPLACED}"),
                Action::Replace(view, patch) => format!("~ VM {vm}: {}; {REPLACED}", changes(view, patch)),
            });
        }
    }
    lines.extend(plan.removed.iter().map(|vm| format!("- VM {}", vm.name)));
    for (job, exists) in &plan.jobs.put {
        let schedule = job.job.as_ref().and_then(|job| job.schedule.as_deref()).unwrap_or_default();
        lines.push(format!(
            "{} job {} ({schedule}, {})",
            if *exists { "~" } else { "+" },
            name(job),
            job.spec.image
        ));
    }
    lines.extend(plan.jobs.removed.iter().map(|job| format!("- job {job}")));
    lines
}

/// What a patch changes. Values of variables may be secret.
fn changes(view: &VmView, patch: &Value) -> String {
    let has = json!({ "spec": view.spec, "attachments": view.attachments.with_secrets(&view.secrets) });
    let mut found = vec![];
    for (part, fields) in patch.as_object().into_iter().flatten() {
        for (field, value) in fields.as_object().into_iter().flatten() {
            let before = has.get(part).and_then(|part| part.get(field)).unwrap_or(&Value::Null);
            found.push(match (field.as_str(), value) {
                ("env" | "labels" | "cloud_init", Value::Object(names)) => {
                    format!("{field} {}", names.keys().cloned().collect::<Vec<_>>().join(" "))
                }
                ("copies", _) => "files of this computer".into(),
                _ if before == value => format!("{field}: newer version of {}", plain(value)),
                _ => format!("{field}: {} -> {}", plain(before), plain(value)),
            });
        }
    }
    found.join("; ")
}

fn plain(value: &Value) -> String {
    match value {
        Value::Null => "none".into(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
