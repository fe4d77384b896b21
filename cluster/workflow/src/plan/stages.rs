//! Which services of a file do not depend on each other, so that a rollout can work on them at the same time.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;

use blixard_api::application_spec::{ApplicationSpec, ServiceSpec, Until};
use blixard_api::attachments::Attachments;
use blixard_api::vm::{VmSpec, VmView};

use super::compare::{Action, Plan, VmChange};

/// The place of a service in the order of a rollout. Services with the same stage are independent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stage {
    /// Health checks and work that must end first. They take long, so all that needs none comes earlier.
    long_waits: usize,
    /// Other services that come first, one after the other, since the last of those.
    depth: usize,
    /// Differs for each service that has a stage of its own.
    alone: usize,
}

impl Stage {
    fn next(self, until: Until) -> Self {
        match until {
            Until::Ready => Self { depth: self.depth + 1, alone: 0, ..self },
            Until::Healthy | Until::Completed => Self { long_waits: self.long_waits + 1, ..Self::default() },
        }
    }
}

/// The stage of each service by `depends_on` alone. A file lists a service after those that it depends on.
pub fn by_dependencies(wanted: &ApplicationSpec) -> HashMap<&str, Stage> {
    let mut stages = HashMap::<&str, Stage>::new();
    for service in &wanted.services {
        let earlier = service.after.iter().filter_map(|after| stages.get(after.service.as_str()));
        let stage = earlier.max().map(|stage| stage.next(Until::Ready));
        stages.insert(&service.name, stage.unwrap_or_default());
    }
    stages
}

/// A service with what a plan does to its VMs.
pub(super) type Changed<'a, 'p> = (&'p ServiceSpec, &'a [VmChange<'p>]);

/// All services of a plan in their stages. Services that claim the same thing keep the order of the file.
pub(super) fn of_plan<'a, 'p>(
    wanted: &'p ApplicationSpec,
    plan: &'a Plan<'p>,
    needs_own_stage: impl Fn(Changed<'a, 'p>) -> bool,
) -> Vec<Vec<Changed<'a, 'p>>> {
    let planned: HashMap<_, _> = plan.services.iter().map(|(it, changes)| (&it.name, changes)).collect();
    let mut places = HashMap::<&String, Stage>::new();
    let (mut given, mut taken) = (HashMap::<Claim, Stage>::new(), HashMap::<Claim, Stage>::new());
    let mut stages = BTreeMap::<Stage, Vec<Changed<'_, '_>>>::new();
    for (number, service) in (1..).zip(&wanted.services) {
        let changes = planned.get(&service.name).map(|changes| changes.as_slice()).unwrap_or_default();
        let has_new_balancer = plan.balancers.changed.contains_key(&service.name);
        let Claims { gives, takes } = Claims::of(service, changes, has_new_balancer);
        let rivals = takes.iter().filter_map(|it| given.get(it));
        let rivals = rivals.chain(gives.iter().filter_map(|it| taken.get(it)));
        let needed = service.after.iter().filter_map(|it| Some(places.get(&it.service)?.next(it.until)));
        let mut stage = rivals.map(|it| it.next(Until::Ready)).chain(needed).max().unwrap_or_default();
        // The failure of another service would leave its balancer leading to the old ports of its VMs.
        if has_new_balancer || needs_own_stage((service, changes)) {
            stage.alone = number;
        }
        for (claims, known) in [(gives, &mut given), (takes, &mut taken)] {
            for claim in claims {
                known.entry(claim).and_modify(|last| *last = stage.max(*last)).or_insert(stage);
            }
        }
        places.insert(&service.name, stage);
        stages.entry(stage).or_default().push((service, changes));
    }
    stages.into_values().collect()
}

/// Something that one service can give up and another can take.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Claim {
    Port(u16),
    /// Whatever port a balancer loses when it changes.
    AnyPort,
    Volume(String),
    Address(IpAddr),
    /// A free address of this network. That of a VM is free while the VM is replaced.
    AddressIn(String),
    /// Memory and processors of nodes and quota.
    Room,
}

#[derive(Default)]
struct Claims {
    gives: HashSet<Claim>,
    takes: HashSet<Claim>,
}

impl Claims {
    fn of(service: &ServiceSpec, changes: &[VmChange<'_>], has_new_balancer: bool) -> Self {
        let (mut claims, wanted) = (Self::default(), held(&service.spec, &service.attachments));
        for VmChange { action, .. } in changes {
            match action {
                Action::Create => {
                    claims.takes.extend(wanted.iter().cloned().chain([Claim::Room]));
                    // A fixed address is free until its VM exists.
                    for nic in service.attachments.nics(&service.spec) {
                        let side = if nic.address.is_some() { &mut claims.gives } else { &mut claims.takes };
                        side.insert(Claim::AddressIn(nic.network));
                    }
                }
                Action::Start(_) => claims.takes.extend(wanted.iter().cloned().chain([Claim::Room])),
                Action::Change(view, _) => claims.change(service, &wanted, view, false),
                Action::Replace(view, _) => claims.change(service, &wanted, view, true),
            }
        }
        let is_port = |it: &&Claim| matches!(it, Claim::Port(_));
        if has_new_balancer {
            claims.gives.insert(Claim::AnyPort);
            claims.takes.extend(wanted.iter().filter(is_port).cloned());
        }
        let ports = Vec::from_iter(claims.takes.iter().filter(is_port).cloned());
        claims.takes.extend((!ports.is_empty()).then_some(Claim::AnyPort));
        // The order also decides which of two services gets a port out of a range.
        claims.gives.extend(ports);
        claims
    }

    fn change(&mut self, service: &ServiceSpec, wanted: &HashSet<Claim>, view: &VmView, is_replaced: bool) {
        let has = held(&view.spec, &view.attachments);
        self.gives.extend(has.difference(wanted).cloned());
        let is_new = |it: &&Claim| !has.contains(it) || (is_replaced && matches!(it, Claim::Port(_)));
        self.takes.extend(wanted.iter().filter(is_new).cloned());

        let (old, new) = (&view.spec, &service.spec);
        self.gives.extend((new.memory_mib < old.memory_mib || new.vcpus < old.vcpus).then_some(Claim::Room));
        self.takes.extend((new.memory_mib > old.memory_mib || new.vcpus > old.vcpus).then_some(Claim::Room));

        let had = view.attachments.nics(old);
        for (at, nic) in service.attachments.nics(new).into_iter().enumerate() {
            let stays = had.get(at).is_some_and(|it| it.network == nic.network);
            if is_replaced && (nic.address.is_some() || (stays && at == 0)) {
                self.gives.insert(Claim::AddressIn(nic.network));
            } else if is_replaced || !stays {
                self.takes.insert(Claim::AddressIn(nic.network));
            }
        }
    }
}

/// What a VM with this configuration has, or may choose from.
fn held(spec: &VmSpec, attachments: &Attachments) -> HashSet<Claim> {
    let ports = attachments.ports.iter().filter(|port| port.host > 0);
    let ports = ports.flat_map(|port| port.host..=port.last_host().max(port.last_choice())).map(Claim::Port);
    let volumes = attachments.mounts.iter().map(|mount| Claim::Volume(mount.volume.clone()));
    let addresses = attachments.nics(spec).into_iter().filter_map(|nic| nic.address).map(Claim::Address);
    ports.chain(volumes).chain(addresses).collect()
}
