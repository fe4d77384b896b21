//! Compares the wanted state with what exists. Pure: it makes no requests.

use std::collections::{HashMap, HashSet};

use blixard_api::attachments::Attachments;
use blixard_api::placement::OnNodeLoss;
use blixard_api::project::Quota;
use blixard_api::reference::Reference;
use blixard_api::update;
use blixard_api::vm::{Desired, Phase, VmView};
use serde::Serialize;
use serde_json::{Value, json};

use super::wanted::{APP, DATA, FILES, Network, SERVICE, Service, Volume, Wanted};
use crate::exit::{ended, exit_code};
use crate::units::show_bytes;

/// What exists.
#[derive(Debug, Default)]
pub struct Present {
    /// VMs of the application.
    pub vms: Vec<VmView>,
    /// Digests of images by name.
    pub images: HashMap<String, String>,
    /// The networks of the project by name, and whether they have IPv6 names.
    pub networks: HashMap<String, bool>,
    /// Sizes of the volumes of the project in MiB by name.
    pub volumes: HashMap<String, u64>,
    /// Quota of the project.
    pub quota: Quota,
}

/// The options of the command line that change a plan.
#[derive(Debug, Clone, Copy, Default)]
pub struct PlanFlags {
    /// Remove VMs of services that are no longer in the file.
    pub prune: bool,
    /// Create VMs again if the local files copied into them have changed.
    pub recreate: bool,
    /// Create the VMs of the [named](Wanted::named) services again.
    pub renew: bool,
    /// Change VMs of other applications that have a name from the file.
    pub take_over: bool,
    /// Build all images that can be built.
    pub build: bool,
}

/// What has to be done.
#[derive(Debug, Default)]
pub struct Plan<'a> {
    /// Networks to create.
    pub networks: Vec<&'a Network>,
    /// Networks that keep their setting for IPv6 names, with the other value that the file has.
    pub differing_networks: Vec<(&'a str, bool)>,
    /// Volumes to create.
    pub new_volumes: Vec<&'a Volume>,
    /// Volumes to grow, with present and new size in MiB.
    pub volumes: Vec<(&'a str, u64, u64)>,
    /// New quota.
    pub quota: Option<Quota>,
    /// What to do for each service, in this order.
    pub services: Vec<(&'a Service, Vec<Step<'a>>)>,
    /// VMs to remove.
    pub removed: Vec<&'a VmView>,
    /// The user has asked to delete their volumes, including those on their own disks.
    pub deletes_volumes: bool,
    /// VMs that are no longer in the file, and stay.
    pub left: Vec<&'a VmView>,
    /// VMs that keep older copies of files, because a new copy would cost them their disk.
    pub outdated: Vec<&'a VmView>,
}

/// What to do with one VM.
#[derive(Debug)]
pub struct Step<'a> {
    /// Its name.
    pub vm: &'a str,
    /// What to do.
    pub action: Action<'a>,
}

/// What to do with a VM.
#[derive(Debug)]
pub enum Action<'a> {
    /// Create it.
    Create,
    /// Start it again.
    Start(&'a VmView),
    /// Change it by this merge patch. It keeps its disk.
    Change(&'a VmView, Value),
    /// Remove it and create it again, with a new disk. Only if the user asks for that.
    Replace(&'a VmView),
}

/// Returns the steps that lead from the present state to the wanted one.
pub fn plan<'a>(wanted: &'a Wanted, present: &'a Present, flags: PlanFlags) -> Plan<'a> {
    let known: HashMap<&str, &VmView> = present.vms.iter().map(|vm| (vm.name.as_str(), vm)).collect();
    let mut plan = Plan::default();
    let mut names = HashSet::new();
    for service in &wanted.services {
        let is_named = wanted.named.is_empty() || wanted.named.contains(&service.name);
        let flags = PlanFlags { renew: flags.renew && is_named, ..flags };
        let mut steps = vec![];
        for vm in &service.vms {
            names.insert(vm.as_str());
            let action = match known.get(vm.as_str()) {
                None => Some(Action::Create),
                Some(view) => {
                    if has_other_files(service, view) && !flags.recreate && !flags.renew {
                        plan.outdated.push(view);
                    }
                    action(service, wanted, view, present, flags)
                }
            };
            steps.extend(action.map(|action| Step { vm, action }));
        }
        if !steps.is_empty() {
            plan.services.push((service, steps));
        }
    }
    let takes_part =
        |vm: &&VmView| !wanted.inactive.iter().any(|name| Some(name) == vm.spec.labels.get(SERVICE));
    let others = present.vms.iter().filter(|vm| !names.contains(vm.name.as_str())).filter(takes_part);
    (plan.removed, plan.left) = others.partition(|vm| flags.prune || is_surplus(vm, wanted));
    plan.networks =
        wanted.networks.iter().filter(|network| !present.networks.contains_key(&network.name)).collect();
    let asked =
        wanted.networks.iter().filter_map(|network| Some((network.name.as_str(), network.ipv6_names?)));
    plan.differing_networks =
        asked.filter(|(name, asked)| present.networks.get(*name).is_some_and(|has| has != asked)).collect();
    plan.new_volumes =
        wanted.unmounted.iter().filter(|volume| !present.volumes.contains_key(&volume.name)).collect();
    for volume in &wanted.volumes {
        if let (Some(size), Some(now)) = (volume.size_mib, present.volumes.get(&volume.name))
            && *now < size
        {
            plan.volumes.push((&volume.name, *now, size));
        }
    }
    plan.quota = wanted.quota.filter(|quota| *quota != present.quota);
    plan
}

/// What has to be done to remove an application. VMs that are not in the file stay, unless `prune` is set:
/// another file may have the same name.
pub fn removal<'a>(wanted: &Wanted, present: &'a [VmView], prune: bool) -> Plan<'a> {
    let names = || wanted.services.iter().map(|service| &service.name).chain(&wanted.inactive);
    let in_file = |vm: &&VmView| names().any(|name| Some(name) == vm.spec.labels.get(SERVICE));
    let (removed, left) = present.iter().partition(|vm| prune || in_file(vm));
    Plan { removed, left, ..Plan::default() }
}

/// Whether a service has fewer replicas than before, and this VM is one too many. A VM without a number is
/// none of them: it may have the only copy of its data.
fn is_surplus(vm: &VmView, wanted: &Wanted) -> bool {
    let series = |name: &str| {
        let (series, number) = name.rsplit_once('-')?;
        number.parse::<u32>().ok().map(|_| series.to_owned())
    };
    let service = wanted.services.iter().find(|known| Some(&known.name) == vm.spec.labels.get(SERVICE));
    service.is_some_and(|service| match service.vms.first() {
        None => true,
        Some(first) => series(first).is_some_and(|first| series(&vm.name) == Some(first)),
    })
}

fn has_other_files(service: &Service, view: &VmView) -> bool {
    view.spec.labels.get(FILES) != service.spec.labels.get(FILES)
}

fn action<'a>(
    service: &Service,
    wanted: &Wanted,
    view: &'a VmView,
    present: &Present,
    flags: PlanFlags,
) -> Option<Action<'a>> {
    if flags.renew || (flags.recreate && has_other_files(service, view)) {
        return Some(Action::Replace(view));
    }
    let patch = patch(service, wanted, view, present);
    if patch != json!({}) {
        return Some(Action::Change(view, patch));
    }
    // Work that is done is not repeated.
    let failed = view.phase == Phase::Failed || (ended(view) && !matches!(exit_code(view), Ok(0)));
    (view.desired == Desired::Stopped || failed).then_some(Action::Start(view))
}

/// The specification's labels with those that say where a VM belongs.
pub fn labelled(service: &Service, app: &str) -> blixard_api::vm::VmSpec {
    let mut spec = service.spec.clone();
    spec.labels.insert(APP.into(), app.to_owned());
    spec.labels.insert(SERVICE.into(), service.name.clone());
    spec
}

/// The merge patch that gives a VM its wanted configuration. Empty if it has that.
fn patch(service: &Service, wanted: &Wanted, view: &VmView, present: &Present) -> Value {
    let mut spec = labelled(service, &wanted.name);
    spec.labels.retain(|label, _| label != FILES && label != DATA);
    // The VM has the files that it was created with.
    spec.labels.extend(view.spec.labels.get(FILES).map(|digest| (FILES.to_owned(), digest.clone())));
    spec.labels.extend(wanted.data_label(service, Some(view)));
    let newest = present.images.get(&short(&spec.image)).or_else(|| present.images.get(&spec.image));
    let mut moved = false;
    let is_same = short(&spec.image) == short(&view.spec.image) || spec.image == view.image_digest;
    if is_same || newest == Some(&view.image_digest) {
        spec.image.clone_from(&view.spec.image);
        moved = newest.is_some_and(|digest| *digest != view.image_digest);
    }
    // A VM keeps what it got at its creation, or by `update`.
    spec.awaits_files |= view.spec.awaits_files;
    spec.cold |= view.spec.cold;
    spec.stop_grace_ms = spec.stop_grace_ms.or(view.spec.stop_grace_ms);
    if spec.placement.constraints.is_empty() {
        // Keep the constraint that `apply` added to place the VM on the node of others.
        spec.placement.constraints.clone_from(&view.spec.placement.constraints);
    }
    if !service.attachments.mounts.is_empty() {
        // The cluster sets this for every VM with volumes.
        spec.placement.on_node_loss = OnNodeLoss::Wait;
    }
    let mut changed = update::spec_difference(&view.spec, &spec);
    if let (true, Some(members)) = (moved, changed.as_object_mut()) {
        // The name is looked up again.
        members.insert("image".into(), json!(spec.image));
    }
    let has = view.attachments.with_secrets(&view.secrets);
    let attachments = difference(&has, &settled(&service.attachments, &has));
    let parts = [("spec", changed), ("attachments", attachments)];
    let parts = parts.into_iter().filter(|(_, part)| *part != json!({}));
    Value::Object(parts.map(|(name, part)| (name.to_owned(), part)).collect())
}

/// The name under which a cluster lists an image.
pub fn short(image: &str) -> String {
    image.parse::<Reference>().map_or_else(|_| image.to_owned(), |reference| reference.name())
}

/// The wanted attachments with what the cluster has chosen for the VM.
fn settled(wanted: &Attachments, has: &Attachments) -> Attachments {
    let mut wanted = wanted.clone();
    wanted.address = wanted.address.or(has.address);
    let mut free: Vec<_> = has.ports.iter().collect();
    for port in wanted.ports.iter_mut().filter(|port| port.host == 0 || port.choice > 0) {
        if let Some(at) = free.iter().position(|known| known.fulfils(port)) {
            port.clone_from(free.remove(at));
        }
    }
    for mount in &mut wanted.mounts {
        let same =
            has.mounts.iter().find(|known| (&known.volume, &known.path) == (&mount.volume, &mount.path));
        // The size only matters when the volume is created.
        mount.size_mib = same.map_or(mount.size_mib, |known| known.size_mib);
    }
    wanted
}

fn difference<T: Serialize>(from: &T, to: &T) -> Value {
    // Both have been JSON before, or are written as JSON next.
    let value = |of: &T| serde_json::to_value(of).unwrap_or_default();
    update::difference(&value(from), &value(to))
}

impl Plan<'_> {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.networks.is_empty()
            && self.new_volumes.is_empty()
            && self.volumes.is_empty()
            && self.quota.is_none()
            && self.services.is_empty()
            && self.removed.is_empty()
    }

    /// The VMs that it removes or replaces.
    pub fn leaving(&self) -> Vec<&VmView> {
        let steps = self.services.iter().flat_map(|(_, steps)| steps);
        let replaced = steps.filter_map(|step| match step.action {
            Action::Replace(view) => Some(view),
            _ => None,
        });
        self.removed.iter().copied().chain(replaced).collect()
    }

    /// One line for each change.
    pub fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> =
            self.networks.iter().map(|network| format!("+ network {}", network.name)).collect();
        lines.extend(self.new_volumes.iter().map(|volume| format!("+ volume {}", volume.name)));
        for (volume, from, to) in &self.volumes {
            let size = |mib: &u64| show_bytes(mib.saturating_mul(1 << 20));
            lines.push(format!("~ volume {volume}: size: {} -> {}", size(from), size(to)));
        }
        if let Some(quota) = &self.quota {
            lines.push(format!("~ quota: {}", json!(quota)));
        }
        for (service, steps) in &self.services {
            for Step { vm, action } in steps {
                lines.push(match action {
                    Action::Create => format!("+ VM {vm} ({})", service.spec.image),
                    Action::Start(_) => format!("~ VM {vm}: starts again"),
                    Action::Change(view, patch) => format!("~ VM {vm}: {}", changes(view, patch)),
                    Action::Replace(_) => format!("~ VM {vm}: is created again, with a new disk"),
                });
            }
        }
        lines.extend(self.removed.iter().map(|vm| format!("- VM {}", vm.name)));
        lines
    }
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

/// Whether a patch changes what a VM can only get while it does not run.
pub fn must_stop(patch: &Value) -> bool {
    patch.pointer("/spec/network").is_some() || patch.pointer("/attachments/mounts").is_some()
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
