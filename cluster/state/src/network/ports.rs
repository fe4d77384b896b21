//! Published ports: who has which port of the hosts, and which ones are free.
//!
//! A port belongs to one VM of the whole cluster, also while that VM is stopped. So a client reaches the same
//! VM wherever it runs. Two VMs may have the same port only on different addresses of hosts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use blixard_api::attachments::{Attachments, Port, Protocol};
use blixard_api::{ProjectName, ProjectStr, VmId};

use crate::network::{Owner, show_port};
use crate::{NetworkRefusal, Refusal, State, VmRecord};

/// First and last port from which the cluster chooses. Linux uses 32768 to 60999 for outgoing connections.
pub const CHOICE: (u16, u16) = (30_000, 32_767);

/// Most published ports of a project: in all, and of those from which the cluster chooses. The others are
/// left for other projects.
const PROJECT_MAX: Count = Count { all: 16_384, chosen: 2_000 };

/// Most exposed ports of an image that are published. An image can list any number of them.
const EXPOSED_MAX: usize = 256;

/// A number of published ports.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Count {
    all: u32,
    /// Those in [`CHOICE`].
    chosen: u32,
}

impl Count {
    fn of(ports: &[Port]) -> Self {
        ports.iter().fold(Self::default(), |sum, port| {
            let chosen = (port.last_host().min(CHOICE.1) + 1).saturating_sub(port.host.max(CHOICE.0));
            Self { all: sum.all + u32::from(port.count), chosen: sum.chosen + u32::from(chosen) }
        })
    }

    fn plus(self, other: Self) -> Self {
        Self { all: self.all.saturating_add(other.all), chosen: self.chosen.saturating_add(other.chosen) }
    }

    fn minus(self, other: Self) -> Self {
        Self { all: self.all.saturating_sub(other.all), chosen: self.chosen.saturating_sub(other.chosen) }
    }
}

/// Ranges of ports by their first one: the last port, and the VM.
type Ranges = BTreeMap<u16, (u16, VmId)>;

/// The published ports of all VMs and services.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortIndex {
    /// Ranges by protocol and address of the host; `None` stands for all addresses. Ranges of one entry never
    /// overlap.
    ranges: BTreeMap<(Protocol, Option<IpAddr>), Ranges>,
    /// Number of ports by project.
    used: BTreeMap<ProjectName, Count>,
}

impl PortIndex {
    pub(crate) fn add(&mut self, vm: &VmRecord) {
        self.add_owner(vm.id, &vm.project, &vm.attachments.ports);
    }

    pub(crate) fn add_owner(&mut self, owner: VmId, project: &ProjectStr, ports: &[Port]) {
        for port in ports {
            let ranges = self.ranges.entry((port.protocol, port.address)).or_default();
            ranges.insert(port.host, (port.last_host(), owner));
        }
        if !ports.is_empty() {
            let used = self.used.entry(project.to_owned()).or_default();
            *used = used.plus(Count::of(ports));
        }
    }

    pub(crate) fn remove(&mut self, vm: &VmRecord) {
        self.remove_owner(vm.id, &vm.project, &vm.attachments.ports);
    }

    pub(crate) fn remove_owner(&mut self, owner: VmId, project: &ProjectStr, ports: &[Port]) {
        for port in ports {
            let key = (port.protocol, port.address);
            let Some(ranges) = self.ranges.get_mut(&key) else { continue };
            if ranges.get(&port.host).is_some_and(|(_, id)| *id == owner) {
                ranges.remove(&port.host);
            }
            if ranges.is_empty() {
                self.ranges.remove(&key);
            }
        }
        if let Some(used) = self.used.get_mut(project) {
            *used = used.minus(Count::of(ports));
            if *used == Count::default() {
                self.used.remove(project);
            }
        }
    }

    /// The ranges with the protocol of `port` on addresses that meet its own.
    fn meeting(&self, port: &Port) -> impl Iterator<Item = &Ranges> {
        let of_protocol = self.ranges.range((port.protocol, None)..);
        of_protocol
            .take_while(|((protocol, _), _)| *protocol == port.protocol)
            .filter(|((_, address), _)| meet(*address, port.address))
            .map(|(_, ranges)| ranges)
    }

    /// Finds another VM that has some of these ports. Returns the first and the last port that it has of
    /// them, and the VM.
    pub fn taken(&self, port: &Port, but: VmId) -> Option<(u16, u16, VmId)> {
        let (first, last) = (port.host, port.last_host());
        self.meeting(port).find_map(|ranges| {
            let begun = ranges.range(..=last).rev();
            let mut overlapping = begun.take_while(|(_, (end, _))| *end >= first);
            let (begin, (end, vm)) = overlapping.find(|(_, (_, vm))| *vm != but)?;
            Some((first.max(*begin), last.min(*end), *vm))
        })
    }

    /// The VMs that have some of these ports.
    pub(crate) fn owners(&self, port: &Port) -> impl Iterator<Item = VmId> {
        let (first, last) = (port.host, port.last_host());
        self.meeting(port).flat_map(move |ranges| {
            ranges.range(..=last).rev().take_while(move |(_, (end, _))| *end >= first).map(|(_, (_, vm))| *vm)
        })
    }

    /// The ranges of other VMs that contain ports from `first` to `last`, and that would meet `port`.
    fn between(&self, (first, last): (u16, u16), port: &Port, but: VmId) -> impl Iterator<Item = (u16, u16)> {
        self.meeting(port).flat_map(move |ranges| {
            let begun = ranges.range(..=last).rev().take_while(move |(_, (end, _))| *end >= first);
            begun.filter(move |(_, (_, vm))| *vm != but).map(|(begin, (end, _))| (*begin, *end))
        })
    }

    /// The number of ranges.
    pub(crate) fn len(&self) -> usize {
        self.ranges.values().map(BTreeMap::len).sum()
    }
}

/// Whether a packet to one of the addresses can also be one to the other.
fn meet(one: Option<IpAddr>, other: Option<IpAddr>) -> bool {
    let (Some(one), Some(other)) = (one, other) else { return true };
    let is_all = one.is_unspecified() || other.is_unspecified();
    one == other || (is_all && one.is_ipv4() == other.is_ipv4())
}

/// Whether two ranges have a port of the host in common.
fn overlap(one: &Port, other: &Port) -> bool {
    one.protocol == other.protocol
        && meet(one.address, other.address)
        && one.host <= other.last_host()
        && other.host <= one.last_host()
}

/// Whether a VM with the attachments `has` is what a request for `wanted` creates: apart from the ports that
/// the cluster has chosen, they are equal.
pub(crate) fn fulfils(has: &Attachments, wanted: &Attachments) -> bool {
    let (mut ports, mut asked) = (has.ports.iter(), wanted.ports.iter());
    let others = Attachments { ports: wanted.ports.clone(), ..has.clone() } == *wanted;
    others
        && asked.all(|asked| ports.next().is_some_and(|has| has.fulfils(asked) && has.scope == asked.scope))
        && (wanted.publish_exposed || ports.next().is_none())
}

impl State {
    /// Who has the ports of hosts.
    pub fn ports(&self) -> &PortIndex {
        &self.ports
    }

    /// Gives a VM the ports that it asks for, and chooses those for which it names no port of the host.
    /// `exposed` are the ports of its image, for [`Attachments::publish_exposed`].
    ///
    /// # Errors
    /// [`Refusal::Network`] if another VM has a port, none is free, or the project has too many.
    pub(crate) fn give_ports(&self, vm: &mut VmRecord, exposed: &[String]) -> Result<(), Refusal> {
        let mut wanted = vm.attachments.ports.clone();
        if vm.attachments.publish_exposed {
            // The protocol SCTP cannot be published.
            for port in exposed.iter().take(EXPOSED_MAX).filter_map(|text| text.parse::<Port>().ok()) {
                let covers = |known: &Port| {
                    known.protocol == port.protocol
                        && known.vm <= port.vm
                        && port.last_vm() <= known.last_vm()
                };
                if !wanted.iter().any(covers) {
                    wanted.push(Port { address: None, host: 0, scope: vm.attachments.exposed_scope, ..port });
                }
            }
        }
        let before = self.vms.get(&vm.id).map(|vm| vm.attachments.ports.as_slice()).unwrap_or_default();
        Arc::make_mut(&mut vm.attachments).ports = self.choose_ports(vm.id, &vm.project, wanted, before)?;
        Ok(())
    }

    /// The VM or service with this id, as a user of `project` sees it.
    pub(crate) fn port_owner(&self, project: &ProjectStr, id: VmId) -> Owner {
        if let Some(vm) = self.vm(id) {
            return Owner::seen_from(project, vm);
        }
        let service = self.service_with_id(id);
        let other = service.map(|it| it.project.clone()).filter(|other| other != project);
        Owner { vm: service.map(|it| it.name.clone()), project: other, is_service: true }
    }

    /// The ports that a VM or service gets instead of those that it had `before`.
    pub(crate) fn choose_ports(
        &self,
        id: VmId,
        project: &ProjectStr,
        mut wanted: Vec<Port>,
        before: &[Port],
    ) -> Result<Vec<Port>, Refusal> {
        let mut given: Vec<Port> = Vec::with_capacity(wanted.len());
        // What the user has chosen comes first, so that nothing else gets these ports.
        for port in wanted.iter().filter(|port| port.host > 0 && port.choice == 0) {
            self.check_mesh_ports(port)?;
            if let Some((first, last, owner)) = self.ports.taken(port, id) {
                let port = show_port(port, first, last);
                let owner = self.port_owner(project, owner);
                return Err(NetworkRefusal::PortTaken { port, owner }.into());
            }
            if let Some(other) = given.iter().find(|other| overlap(other, port)) {
                let (first, last) = (port.host.max(other.host), port.last_host().min(other.last_host()));
                return Err(NetworkRefusal::PortTwice(show_port(port, first, last)).into());
            }
            given.push(port.clone());
        }
        // A range that the user has chosen may have few free ports, so it comes before any port.
        let asks_for: [fn(&Port) -> bool; 2] = [|port| port.choice > 0, |port| port.host == 0];
        for asks in asks_for {
            for port in wanted.iter_mut().filter(|port| asks(port)) {
                port.host = self.free_port(id, port, &given)?;
                port.choice = 0;
                given.push(port.clone());
            }
        }
        let others = self.ports.used.get(project).copied().unwrap_or_default().minus(Count::of(before));
        let total = others.plus(Count::of(&wanted));
        for (count, limit, range) in
            [(total.all, PROJECT_MAX.all, (1, u16::MAX)), (total.chosen, PROJECT_MAX.chosen, CHOICE)]
        {
            if count > limit && !wanted.is_empty() {
                return Err(NetworkRefusal::TooManyPorts { limit, range }.into());
            }
        }
        Ok(wanted)
    }

    /// Chooses the first free port of the range that the user gives. Without such a range it chooses by the
    /// id of the VM. So the next VM does not get the ports of one that was just removed, whose clients would
    /// reach it.
    fn free_port(&self, vm: VmId, port: &Port, given: &[Port]) -> Result<u16, NetworkRefusal> {
        let is_given = port.choice > 0;
        let (first, last) = if is_given { (port.host, port.last_choice()) } else { CHOICE };
        let hash =
            vm.to_string().bytes().fold(0_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add(byte.into()));
        let offset = hash % (u32::from(last.saturating_sub(first)) + 1);
        let begin =
            if is_given { first } else { first.saturating_add(u16::try_from(offset).unwrap_or_default()) };
        let own = given.iter().filter(|own| own.protocol == port.protocol && meet(own.address, port.address));
        let mut taken: Vec<(u16, u16)> = self.ports.between((first, last), port, vm).collect();
        taken.extend(own.map(|own| (own.host, own.last_host())));
        taken.extend(self.mesh_ports(port.protocol).map(|own| (own, own)));
        taken.sort_unstable();
        free_from((begin, last), port.count, &taken)
            .or_else(|| free_from((first, last), port.count, &taken))
            .ok_or(NetworkRefusal::NoFreePort { count: port.count, range: (first, last) })
    }
}

/// The first `count` free ports in a row from `begin` to `end`. `taken` is sorted.
fn free_from((begin, end): (u16, u16), count: u16, taken: &[(u16, u16)]) -> Option<u16> {
    let last = |first: u16| first.checked_add(count.saturating_sub(1)).filter(|last| *last <= end);
    let mut first = begin;
    for (from, to) in taken.iter().filter(|(_, to)| *to >= begin) {
        if *from > last(first)? {
            break;
        }
        first = first.max(to.checked_add(1)?);
    }
    last(first).map(|_| first)
}

#[cfg(test)]
#[path = "ports_test.rs"]
mod tests;
