//! Compares the balancers of an application with those that exist. A balancer is what the API calls a
//! service. In this crate, that word means an entry of the application.

use std::collections::{BTreeMap, HashMap, HashSet};

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::{ApplicationSpec, SERVICE, ServiceSpec};
use blixard_api::attachments::{Attachments, Port};
use blixard_api::docker_names;
use blixard_api::port_scope::PortScope;
use blixard_api::rollout::Goal;
use blixard_api::rollout::progress::Order;
use blixard_api::service::{Balancer, CreateService, DRAIN_MS_DEFAULT, ServiceConfig};
use blixard_api::vm::{Desired, VmView};
use sha2::{Digest, Sha256};

use super::present::Present;
use crate::error::{Error, Kind};

/// What remains of a name that is too long. A digest fits behind it.
const KEPT_LETTERS: usize = 54;

/// What to do with balancers, by their names.
#[derive(Debug, Default)]
pub struct BalancerPlan {
    /// Those to create.
    pub created: Vec<String>,
    /// Those to change, by the name of their service.
    pub changed: BTreeMap<String, Vec<String>>,
    /// Those of the changed ones with a port that others of the application will get.
    pub yielding: Vec<String>,
    /// Those to remove, each with the name of its service.
    pub removed: Vec<(String, String)>,
}

impl BalancerPlan {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.created.is_empty() && self.changed.is_empty() && self.removed.is_empty()
    }
}

/// Whether only one VM could have this port, and it may answer on every node.
pub(crate) fn is_common(port: &Port) -> bool {
    port.host > 0 && port.choice == 0 && port.scope != Some(PortScope::Host)
}

/// Whether one of `others` has a number of the host in common with a port, on whatever address.
pub(crate) fn meets(port: &Port, others: &[Port]) -> bool {
    let mut fixed = others.iter().filter(|it| it.choice == 0 && it.host > 0 && it.protocol == port.protocol);
    fixed.any(|it| it.host <= port.last_host() && port.host <= it.last_host())
}

/// The settings of a service's balancers, if it asks for them or needs them for a port. Other replicas get
/// none: their name resolves to their own addresses, which programs use to find their peers.
pub fn settings(service: &ServiceSpec) -> Option<Balancer> {
    let is_needed = service.vms.len() > 1 && service.attachments.ports.iter().any(is_common);
    let settings = service.balancer.or(is_needed.then(Balancer::default));
    settings.filter(|_| !service.attachments.nics(&service.spec).is_empty())
}

/// The ports of a service's balancer, and those that each of its VMs has.
pub fn split_ports(service: &ServiceSpec) -> (Vec<Port>, Vec<Port>) {
    let has_balancer = settings(service).is_some();
    service.attachments.ports.iter().cloned().partition(|port| has_balancer && is_common(port))
}

/// The balancers of a service: one in each of its networks. The first one has the ports.
pub(crate) fn wanted(application: &ApplicationSpec, service: &ServiceSpec) -> Vec<CreateService> {
    let Some(settings) = settings(service) else { return vec![] };
    let labels = BTreeMap::from([
        (APP_LABEL.to_owned(), application.name.clone()),
        (SERVICE.to_owned(), service.name.clone()),
    ]);
    let (mut ports, _) = split_ports(service);
    ports.iter_mut().for_each(|port| port.scope = Some(PortScope::Cluster));
    let first = format!("{}-{}", application.name, service.name);
    let balancers = service.attachments.nics(&service.spec).into_iter().enumerate().map(|(at, mut nic)| {
        let name = shortened(if at == 0 { first.clone() } else { format!("{first}_{}", nic.network) });
        if !nic.aliases.contains(&service.name) {
            nic.aliases.push(service.name.clone());
        }
        let spec = ServiceConfig {
            selector: labels.clone(),
            network: nic.network,
            ports: std::mem::take(&mut ports),
            aliases: nic.aliases,
            labels: labels.clone(),
            drain_ms: settings.drain_ms.unwrap_or(DRAIN_MS_DEFAULT),
            prefer_zone: settings.prefer_zone.unwrap_or(true),
        };
        CreateService { name, spec, vm_ports: BTreeMap::new() }
    });
    balancers.collect()
}

fn shortened(name: String) -> String {
    if docker_names::check(&name).is_ok() {
        return name;
    }
    let digest = blixard_util::hex::of(&Sha256::digest(&name));
    format!("{name:.KEPT_LETTERS$}-{digest:.8}")
}

/// A balancer answers on every node, so it must not get a port that has the scope `host` and keeps it.
fn check_scopes(service: &ServiceSpec, present: &Present) -> Result<(), Error> {
    let (ports, _) = split_ports(service);
    let is_replica = |vm: &&VmView| vm.spec.labels.get(SERVICE) == Some(&service.name);
    for vm in present.vms.iter().filter(is_replica).filter(|vm| vm.desired != Desired::Gone) {
        let mut kept = Attachments { ports: ports.clone(), ..Attachments::default() };
        kept.keep_scopes(&vm.attachments.ports);
        if let Some(port) = kept.ports.iter().find(|port| port.scope == Some(PortScope::Host)) {
            let name = &vm.name;
            return Err(Error::State {
                message: format!(
                    "the port {port} of {name:?} answers only on the node of that VM, and a service would \
                     open it on every node"
                ),
                suggestion: format!(
                    "to allow that, give it `mode: cluster` in the file, or: blixard update --publish-scope \
                     cluster {name}"
                ),
                kind: Kind::Conflict,
            });
        }
    }
    Ok(())
}

/// The changes of balancers for an order that removes these VMs.
pub(super) fn compare(order: &Order, present: &Present, removed: &[&VmView]) -> Result<BalancerPlan, Error> {
    let Order { goal, application, options } = order;
    let takes_part = |name: &String| matches!(goal, Goal::Apply | Goal::Rollback) || options.selects(name);
    let mut known: HashMap<&String, &ServiceConfig> =
        present.balancers.iter().map(|it| (&it.name, &it.spec)).collect();
    let mut plan = BalancerPlan::default();
    for service in application.services.iter().filter(|it| *goal != Goal::Remove && takes_part(&it.name)) {
        check_scopes(service, present)?;
        for CreateService { name, mut spec, .. } in wanted(application, service) {
            let Some(has) = known.remove(&name) else {
                plan.created.push(name);
                continue;
            };
            if docker_names::network(&spec.network).as_ref() == Some(&has.network) {
                spec.network.clone_from(&has.network);
            }
            let mut lost = has.ports.iter().filter(|port| !meets(port, &spec.ports));
            if lost.any(|port| application.services.iter().any(|it| meets(port, &it.attachments.ports))) {
                plan.yielding.push(name.clone());
            }
            if spec != *has {
                plan.changed.entry(service.name.clone()).or_default().push(name);
            }
        }
    }
    let removed: HashSet<_> = removed.iter().map(|vm| vm.id).collect();
    let staying = present.vms.iter().filter(|vm| !removed.contains(&vm.id));
    let staffed: HashSet<&String> = staying.filter_map(|vm| vm.spec.labels.get(SERVICE)).collect();
    for (name, has) in known {
        let Some(service) = has.labels.get(SERVICE) else { continue };
        let (is_active, is_inactive) =
            (application.service(service).is_some(), application.inactive.contains_key(service));
        let is_named = if is_active || is_inactive { takes_part(service) } else { options.prune };
        let stays = if *goal == Goal::Remove { staffed.contains(service) } else { is_inactive };
        if is_named && !stays {
            plan.removed.push((name.clone(), service.clone()));
        }
    }
    plan.removed.sort();
    Ok(plan)
}
