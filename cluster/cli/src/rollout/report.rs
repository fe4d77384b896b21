//! Prints what a rollout has done, and what it leaves as it is.

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::ApplicationSpec;
use blixard_api::endpoint;
use blixard_api::rollout::{StepResult, StepView};
use blixard_api::volume::NamedVolume;
use blixard_workflow::plan::compare::Plan;
use blixard_workflow::plan::links::{groups, members, node_of_volumes};
use blixard_workflow::survey;
use serde_json::json;

use super::kept::{note_anonymous, report_disks};
use crate::error::CliError;
use crate::exit::ended;
use crate::output::printable;
use crate::remote::context::Context;
use crate::remote::volumes;

/// The actions that get a line, and its words.
const WORDS: [(&str, &str); 20] = [
    ("create_network", "created network"),
    ("change_network", "changed network"),
    ("grow_volume", "grew volume"),
    ("change_volume", "changed volume"),
    ("set_quota", "changed quota of"),
    ("create_volume", "created volume"),
    ("renew_volume", "renewed volume"),
    ("remove_vm", "removed"),
    ("create_vm", "created"),
    ("start_vm", "started"),
    ("verify_change", "changed"),
    ("create_job", "created job"),
    ("change_job", "changed job"),
    ("remove_job", "removed job"),
    ("create_service", "created service"),
    ("change_service", "changed service"),
    ("remove_service", "removed service"),
    ("remove_network", "removed network"),
    ("remove_volume", "removed volume"),
    ("remove_quota", "removed quota of"),
];

/// Prints steps that have ended.
pub async fn finished(context: &Context, steps: &[StepView]) -> Result<(), CliError> {
    let keeps = steps.iter().any(|step| step.action == "keep_volume");
    let volumes = if keeps { volumes::named(context, &[]).await.unwrap_or_default() } else { vec![] };
    for StepView { action, name, result, .. } in steps {
        match (action.as_str(), result) {
            ("check_steps", Some(StepResult::Failed)) => {
                context.note("No VM was removed or changed, because a later step would fail.");
            }
            ("await_service", Some(StepResult::Skipped)) => optional_failed(context, name),
            ("remove_network", Some(StepResult::InUse)) => {
                context.note(&format!("Kept, because other VMs use it: the network {name}"));
            }
            ("keep_volume", Some(StepResult::Done)) => note_anonymous(context, name, &volumes),
            ("keep_volume", Some(StepResult::InUse)) => {
                context.note(&format!("Kept, also for the next VM of that name: the volume {name}"));
            }
            // A change without a restart needs no check.
            (_, Some(StepResult::Done)) | ("verify_change", Some(StepResult::Skipped)) => {
                let Some((_, what)) = WORDS.iter().find(|(known, _)| known == action) else { continue };
                self::action(context, what, name)?;
            }
            _ => {}
        }
    }
    report_disks(context, steps).await;
    Ok(())
}

/// Prints what was done with an object.
pub fn action(context: &Context, what: &str, name: &str) -> Result<(), CliError> {
    let output = context.output;
    if output.structured() {
        return output.event(&json!({ "action": what, "name": name }));
    }
    output.line(&printable(&if output.names_only() { name.to_owned() } else { format!("{what} {name}") }))
}

/// Warns that services start although one that they wait for has failed.
pub fn optional_failed(context: &Context, service: &str) {
    context.note(&format!("Warning: the optional dependency {service} is unhealthy or has failed"));
}

/// Says which VMs stay as they are, and which option changes that.
pub fn what_stays(context: &Context, plan: &Plan<'_>, prune: &str) {
    for name in &plan.other_subnets {
        context.note(&format!("Not changed: the subnet of the network {name} (it must be created again)"));
    }
    for (name, asked) in &plan.differing_networks {
        let command = format!("blixard network update --ipv6-names={asked} {}/{name}", context.project);
        context.note(&format!("Not changed: the IPv6 names of the network {name} ({command} changes them)"));
    }
    if !plan.jobs.left.is_empty() {
        let names = plan.jobs.left.join(", ");
        context.note(&format!("Not in the file, and kept: the jobs {names} ({prune} removes jobs)"));
    }
    for NamedVolume { name, labels, .. } in &plan.foreign_volumes {
        let app = labels.get(APP_LABEL);
        let owner = app.map_or_else(|| "no application".to_owned(), |app| format!("the application {app:?}"));
        let remove = format!("blixard volume rm -p {} {name}", context.project);
        context.note(&format!("Kept, because it belongs to {owner}: the volume {name} ({remove})"));
    }
    if !plan.left.is_empty() {
        let names = Vec::from_iter(plan.left.iter().map(|vm| vm.name.as_str())).join(", ");
        context.note(&format!("Not in the file, and kept: {names} ({prune} removes VMs)"));
    }
}

/// Warns about linked VMs on different nodes that the mesh does not connect.
pub async fn warn_if_apart(
    context: &Context,
    wanted: &ApplicationSpec,
    spreads: bool,
) -> Result<(), CliError> {
    if spreads || wanted.together {
        return warn_if_outside(context, wanted).await;
    }
    let groups = groups(wanted);
    if groups.is_empty() {
        return Ok(());
    }
    let vms = survey::vms(&context.client, &context.project, &wanted.name).await?;
    for group in &groups {
        let running = members(group, &vms).into_iter().filter(|vm| !ended(vm));
        let placed: Vec<(&str, &str)> =
            running.filter_map(|vm| Some((vm.name.as_str(), vm.node.as_deref()?))).collect();
        let Some(&(_, first)) = placed.first() else { continue };
        if placed.iter().all(|(_, node)| *node == first) {
            continue;
        }
        let home = node_of_volumes(group, &volumes::named(context, &[]).await.unwrap_or_default())
            .unwrap_or_else(|| first.to_owned());
        let places: Vec<String> = placed.iter().map(|(vm, node)| format!("{vm} on {node}")).collect();
        let away: Vec<&str> =
            placed.iter().filter(|(_, node)| *node != home.as_str()).map(|(vm, _)| *vm).collect();
        let text = format!(
            "Warning: VMs that depends_on links are on different nodes ({}), where they reach each other \
             only through published ports, because the mesh does not connect them (blixard cluster mesh). \
             Use such ports, or move the VMs to {home} if their volumes \
             and constraints allow it: run `blixard rm -f {}`, which deletes their disks, and apply the \
             file again.",
            places.join(", "),
            away.join(" ")
        );
        context.note(&text);
    }
    Ok(())
}

/// Warns about the VMs of a spread application that run outside the mesh.
async fn warn_if_outside(context: &Context, wanted: &ApplicationSpec) -> Result<(), CliError> {
    // Some tokens may not see nodes.
    let mut outside =
        context.client.call(endpoint::GetMesh.at([])).await.map(|mesh| mesh.nodes).unwrap_or_default();
    outside.retain(|node| !node.in_mesh);
    if outside.is_empty() {
        return Ok(());
    }
    let mut vms = survey::vms(&context.client, &context.project, &wanted.name).await?;
    vms.retain(|vm| !ended(vm) && !vm.addresses.is_empty());
    if vms.iter().all(|vm| vms.first().is_some_and(|first| first.node == vm.node)) {
        return Ok(());
    }
    vms.retain(|vm| outside.iter().any(|node| Some(&node.name) == vm.node.as_ref()));
    if !vms.is_empty() {
        let names = Vec::from_iter(vms.iter().map(|vm| vm.name.as_str())).join(", ");
        context
            .note(&format!("Warning: other nodes do not reach {names}. For the cause: blixard cluster mesh"));
    }
    Ok(())
}
