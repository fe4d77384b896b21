//! Compares the wanted state with what exists.

mod storages;

use std::collections::{HashMap, HashSet};

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::{
    ApplicationSpec, FILES, FILES_AWAITED, NetworkSpec, ONE_OFF, SERVICE, ServiceSpec, VolumeSpec,
};
use blixard_api::project::Quota;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::Order;
use blixard_api::vm::{Desired, VmView};
use blixard_api::volume::NamedVolume;
use serde_json::{Value, json};

use super::balancers::{self, BalancerPlan};
use super::jobs::{self, JobPlan};
use super::networks;
use super::patch::{Template, is_behind, is_only_grace};
use super::present::Present;
use super::{anonymous, root};
use crate::error::Error;
use crate::exit::{ended, has_failed, is_held, runs};

/// What has to be done.
#[derive(Debug, Default)]
pub struct Plan<'a> {
    /// Networks to create.
    pub networks: Vec<&'a NetworkSpec>,
    /// Networks that become internal, or are opened.
    pub changed_networks: Vec<&'a NetworkSpec>,
    /// Networks that keep their subnet, although the file has another one.
    pub other_subnets: Vec<&'a str>,
    /// Networks that keep their setting for IPv6 names, with the other value that the file has.
    pub differing_networks: Vec<(&'a str, bool)>,
    /// Volumes to create.
    pub new_volumes: Vec<&'a VolumeSpec>,
    /// Volumes to grow, with present and new size in MiB.
    pub volumes: Vec<(&'a str, u64, u64)>,
    /// Volumes whose standby copies get another bound in milliseconds, or 0 for none.
    pub standbys: Vec<(&'a str, u64)>,
    /// New quota.
    pub quota: Option<Quota>,
    /// What to do for each service, in this order.
    pub services: Vec<(&'a ServiceSpec, Vec<VmChange<'a>>)>,
    /// VMs to remove.
    pub removed: Vec<&'a VmView>,
    /// VMs that are being removed already, and whose names are needed again.
    pub vanishing: Vec<&'a VmView>,
    /// VMs that differ only in their time to shut down. That is not a change.
    pub other_grace: Vec<&'a VmView>,
    /// Volumes to delete.
    pub removed_volumes: Vec<&'a NamedVolume>,
    /// The anonymous volumes of removed VMs.
    pub released_volumes: Vec<&'a NamedVolume>,
    /// Volumes that a removal keeps, because they were not created for the application.
    pub foreign_volumes: Vec<&'a NamedVolume>,
    /// What to do with jobs.
    pub jobs: JobPlan<'a>,
    /// What to do with the services in front of replicas.
    pub balancers: BalancerPlan,
    /// VMs that are no longer in the file, and stay.
    pub left: Vec<&'a VmView>,
    /// VMs that keep their disks and have other local files than their service. Only a client can send them.
    pub outdated: Vec<&'a VmView>,
}

/// What to do with one VM.
#[derive(Debug)]
pub struct VmChange<'a> {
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
    /// Change it by this merge patch, which is empty if it only needs a restart. It keeps its disk.
    Change(&'a VmView, Value),
    /// Remove it and create it again, with a new disk. The patch has the changes that cause this, if any do.
    Replace(&'a VmView, Value),
}

/// Returns the changes that lead from the present state to the wanted one.
///
/// # Errors
/// A job with a name from the file belongs to another application, a port would lose its scope, or data is
/// on another storage than the file says.
pub fn plan<'a>(order: &'a Order, present: &'a Present) -> Result<Plan<'a>, Error> {
    let plan = match order.goal {
        Goal::Apply | Goal::Rollback => {
            let jobs = jobs::compare(&order.application, present, &order.options)?;
            let mut plan = Plan { jobs, ..of_vms(order, present) };
            add_resources(&mut plan, &order.application, present);
            storages::check(&order.application, present, &plan)?;
            plan
        }
        Goal::Scale => scaling(order, present),
        Goal::Remove => removal(order, present),
        Goal::Unknown(_) => return Ok(Plan::default()),
    };
    let balancers = balancers::compare(order, present, &plan.removed)?;
    Ok(Plan { balancers, released_volumes: anonymous::released(order, present, &plan.removed), ..plan })
}

fn of_vms<'a>(order: &'a Order, present: &'a Present) -> Plan<'a> {
    let Order { application: wanted, options, .. } = order;
    let known: HashMap<&str, &VmView> = present.vms.iter().map(|vm| (vm.name.as_str(), vm)).collect();
    let mut plan = Plan::default();
    for service in &wanted.services {
        let template = Template::of(order, service);
        let is_forced = (options.force_recreate || options.renew_anonymous) && options.selects(&service.name);
        let mut changes = vec![];
        for vm in &service.vms {
            let view = known.get(vm.as_str()).copied();
            let Some(view) = view.filter(|view| view.desired != Desired::Gone) else {
                plan.vanishing.extend(view);
                changes.push(VmChange { vm, action: Action::Create });
                continue;
            };
            let files = view.spec.labels.get(FILES);
            let is_renewable = root::is_renewable(wanted, service, view, &present.images)
                && !super::upgrade::is_unchanged(service, view, &present.images);
            // The patch of a renewable VM shows whether its files have changed.
            let is_outdated = !is_renewable && files != service.spec.labels.get(FILES);
            if is_forced
                || (options.recreate && is_outdated)
                || files.is_some_and(|files| files == FILES_AWAITED)
            {
                changes.push(VmChange { vm, action: Action::Replace(view, json!({})) });
                continue;
            }
            plan.outdated.extend(is_outdated.then_some(view));
            let mut patch = template.patch(view, &present.images);
            if is_only_grace(&patch) {
                plan.other_grace.push(view);
                patch = json!({});
            }
            let runs_again = ended(view) && options.rerun.contains(&service.name);
            if is_renewable && root::changes_program(&patch) && !options.no_recreate {
                changes.push(VmChange { vm, action: Action::Replace(view, patch) });
            } else if (patch != json!({}) || is_behind(view)) && !options.no_recreate {
                changes.push(VmChange { vm, action: Action::Change(view, patch) });
            } else if is_held(view) || has_failed(view) || runs_again {
                changes.push(VmChange { vm, action: Action::Start(view) });
            }
        }
        if !changes.is_empty() {
            plan.services.push((service, changes));
        }
    }
    let names: HashSet<&String> = wanted.vms().collect();
    let is_inactive =
        |vm: &VmView| vm.spec.labels.get(SERVICE).is_some_and(|name| wanted.inactive.contains_key(name));
    let others = present.vms.iter().filter(|vm| !names.contains(&vm.name) && !is_inactive(vm));
    let others = others.filter(|vm| !(vm.spec.labels.contains_key(ONE_OFF) && runs(vm)));
    (plan.removed, plan.left) = others.partition(|vm| options.prune || is_surplus(vm, wanted));
    plan
}

fn add_resources<'a>(plan: &mut Plan<'a>, wanted: &'a ApplicationSpec, present: &Present) {
    plan.networks =
        wanted.networks.iter().filter(|network| !present.networks.contains_key(&network.name)).collect();
    let asked =
        wanted.networks.iter().filter_map(|network| Some((network.name.as_str(), network.ipv6_names?)));
    plan.differing_networks = asked
        .filter(|(name, asked)| present.networks.get(*name).is_some_and(|has| has.ipv6_names != *asked))
        .collect();
    for network in &wanted.networks {
        let Some(has) = present.networks.get(&network.name) else { continue };
        plan.changed_networks.extend(networks::changes_access(wanted, network, has).then_some(network));
        plan.other_subnets.extend(networks::has_other_subnet(network, has).then_some(network.name.as_str()));
    }
    plan.new_volumes =
        unmounted(wanted).filter(|volume| !present.volumes.contains_key(&volume.name)).collect();
    for volume in &wanted.volumes {
        if let (Some(size), Some(now)) = (volume.size_mib, present.volumes.get(&volume.name))
            && now.size_mib < size
        {
            plan.volumes.push((&volume.name, now.size_mib, size));
        }
        if let (Some(ms), Some(now)) = (volume.standby_ms, present.volumes.get(&volume.name))
            && now.standby_ms.unwrap_or(0) != ms
        {
            plan.standbys.push((&volume.name, ms));
        }
    }
    plan.quota = wanted.quota.filter(|quota| *quota != present.quota);
}

/// The volumes that are created by themselves. The cluster creates the others with their first VM, and Docker
/// creates no volume of a compose file that is not used.
pub fn unmounted(wanted: &ApplicationSpec) -> impl Iterator<Item = &VolumeSpec> {
    let mounts = wanted.services.iter().chain(&wanted.jobs).flat_map(|service| &service.attachments.mounts);
    let mounted: HashSet<&String> = mounts.map(|mount| &mount.volume).collect();
    wanted.volumes.iter().filter(move |volume| {
        if mounted.contains(&volume.name) { volume.needs_request() } else { !wanted.together }
    })
}

/// Only the creations and removals of the selected services.
fn scaling<'a>(order: &'a Order, present: &'a Present) -> Plan<'a> {
    let Plan { mut services, mut removed, mut vanishing, .. } = of_vms(order, present);
    services.retain_mut(|(service, changes)| {
        changes.retain(|change| matches!(change.action, Action::Create));
        order.options.selects(&service.name) && !changes.is_empty()
    });
    for vms in [&mut removed, &mut vanishing] {
        vms.retain(|vm| vm.spec.labels.get(SERVICE).is_some_and(|name| order.options.selects(name)));
    }
    Plan { services, removed, vanishing, ..Plan::default() }
}

/// VMs that are not in the file stay, unless `prune` is set: another file may have the same name.
fn removal<'a>(order: &'a Order, present: &'a Present) -> Plan<'a> {
    let Order { application: wanted, options, .. } = order;
    let is_spared = |vm: &VmView| {
        let service = vm.spec.labels.get(SERVICE);
        (options.only_ended && !ended(vm))
            || (super::disks::is_in_file(wanted, &vm.spec)
                && service.is_some_and(|name| !options.selects(name)))
    };
    let (removed, left) = present
        .vms
        .iter()
        .filter(|vm| !is_spared(vm))
        .partition(|vm| options.prune || super::disks::is_in_file(wanted, &vm.spec));
    let volumes = wanted
        .volumes
        .iter()
        .filter(|volume| options.volumes && !volume.folder)
        .filter_map(|volume| present.volumes.get(&volume.name));
    let (removed_volumes, foreign_volumes) =
        volumes.partition(|volume| volume.labels.get(APP_LABEL) == Some(&wanted.name));
    let is_whole = options.services.is_empty();
    let jobs =
        if is_whole { jobs::without(wanted, &present.jobs, options.prune) } else { JobPlan::default() };
    Plan { removed, left, removed_volumes, foreign_volumes, jobs, ..Plan::default() }
}

/// Whether a service has fewer replicas than before, and this VM is one too many. A VM without a number is
/// none of them: it may have the only copy of its data.
fn is_surplus(vm: &VmView, wanted: &ApplicationSpec) -> bool {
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

impl Plan<'_> {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.networks.is_empty()
            && self.changed_networks.is_empty()
            && self.new_volumes.is_empty()
            && self.volumes.is_empty()
            && self.standbys.is_empty()
            && self.quota.is_none()
            && self.services.is_empty()
            && self.removed.is_empty()
            && self.jobs.is_empty()
            && self.balancers.is_empty()
    }

    /// The VMs that it removes or replaces.
    pub fn leaving(&self) -> Vec<&VmView> {
        let steps = self.services.iter().flat_map(|(_, steps)| steps);
        let replaced = steps.filter_map(|step| match step.action {
            Action::Replace(view, _) => Some(view),
            _ => None,
        });
        self.removed.iter().copied().chain(replaced).collect()
    }

    /// The names of the VMs that it creates without replacing one.
    pub fn new_vms(&self) -> Vec<&str> {
        let changes = self.services.iter().flat_map(|(_, changes)| changes);
        changes.filter(|change| matches!(change.action, Action::Create)).map(|change| change.vm).collect()
    }
}
