//! Names and addresses of all VMs, and which of them a guest means by a name. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;

use blixard_api::health::HealthState;
use blixard_api::nic::{DEFAULT_NETWORK, NicView};
use blixard_api::outbound::Outbound;
use blixard_api::service::ServiceView;
use blixard_api::vm::{Desired, Phase, VmView};
use blixard_api::{NAMES_ADDRESS, NAMES_DOMAIN, ProjectName, ProjectStr, VmId, docker_names};
use serde::{Deserialize, Serialize};

use crate::reach::{Network, Reach};

/// What is known of a VM, or of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vm {
    /// Identity.
    pub id: VmId,
    /// Its project.
    pub project: ProjectName,
    /// Its name.
    pub name: String,
    /// Its first nic.
    #[serde(flatten)]
    pub nic: NicView,
    /// Its further nics.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_nics: Vec<NicView>,
    /// The host name that its user has chosen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    /// Names that only this VM resolves, and the names that they stand for. All are in lower case.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub links: BTreeMap<String, String>,
    /// It has further name servers after this one, for all names that are not those of VMs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_own_servers: bool,
    /// Its outbound rules, and those of its project.
    #[serde(default, skip_serializing_if = "Outbound::is_open")]
    pub outbound: Outbound,
    /// It runs, and is neither withheld nor known to be unhealthy.
    #[serde(default)]
    pub serves: bool,
    /// It is a service, which hides the VMs with the same name in its network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_service: bool,
}

impl From<&VmView> for Vm {
    fn from(view: &VmView) -> Self {
        let healthy = view.unknown.is_none()
            && view.health.as_ref().is_none_or(|health| health.state != HealthState::Unhealthy);
        let mut nics = view.nics.iter().cloned();
        // A VM that has no record of a nic lists none.
        let nic = nics.next().unwrap_or_else(|| NicView {
            network: view.spec.network.clone().unwrap_or_else(|| DEFAULT_NETWORK.into()),
            network_project: None,
            addresses: view.addresses.clone(),
            aliases: view.attachments.aliases.clone(),
            ipv4_names_only: view.ipv4_names_only,
            internal: false,
        });
        let links = view.attachments.links.iter();
        Self {
            id: view.id,
            project: view.project.clone(),
            name: view.name.clone(),
            nic,
            more_nics: nics.collect(),
            hostname: view.attachments.hostname.clone(),
            links: links.map(|(name, to)| (name.to_ascii_lowercase(), to.to_ascii_lowercase())).collect(),
            outbound: Outbound {
                project: view.project_outbound.clone(),
                own: view.attachments.outbound.clone(),
                isolated: view.attachments.isolated,
            },
            has_own_servers: matches!(view.attachments.dns.as_slice(), [first, _, ..] if *first == NAMES_ADDRESS),
            serves: view.phase == Phase::Running
                && view.desired == Desired::Running
                && healthy
                && !view.withheld,
            is_service: false,
        }
    }
}

impl From<&ServiceView> for Vm {
    fn from(view: &ServiceView) -> Self {
        let nic = NicView {
            network: view.spec.network.clone(),
            network_project: None,
            addresses: view.addresses.clone(),
            aliases: view.spec.aliases.clone(),
            ipv4_names_only: view.ipv4_names_only,
            // No query comes from this address, so none is forwarded for it.
            internal: true,
        };
        Self { is_service: true, ..Self::new(view.id, &view.project, &view.name, nic) }
    }
}

impl Vm {
    /// A VM that serves, with one nic.
    pub fn new(id: VmId, project: &ProjectStr, name: &str, nic: NicView) -> Self {
        Self {
            id,
            project: project.to_owned(),
            name: name.to_owned(),
            nic,
            more_nics: Vec::new(),
            hostname: None,
            links: BTreeMap::new(),
            has_own_servers: false,
            outbound: Outbound::default(),
            serves: true,
            is_service: false,
        }
    }

    /// Whether all its networks are internal.
    pub fn is_cut_off(&self) -> bool {
        self.nics().all(|nic| nic.internal)
    }

    fn network<'a>(&'a self, nic: &'a NicView) -> Network<'a> {
        (nic.network_project.as_ref().unwrap_or(&self.project), &nic.network)
    }

    /// The networks from which it may connect to other VMs.
    fn origins(&self) -> impl Iterator<Item = Network<'_>> {
        self.nics().filter(|_| !self.outbound.isolated).map(|nic| self.network(nic))
    }

    fn nics(&self) -> impl Iterator<Item = &NicView> {
        [&self.nic].into_iter().chain(&self.more_nics)
    }

    fn addresses(&self) -> impl Iterator<Item = &IpAddr> {
        self.nics().flat_map(|nic| &nic.addresses)
    }

    /// Name, host name and aliases in lower case.
    fn names(&self) -> impl Iterator<Item = String> {
        let aliases = self.nics().flat_map(|nic| &nic.aliases);
        [&self.name].into_iter().chain(&self.hostname).chain(aliases).map(|name| name.to_ascii_lowercase())
    }

    /// Whether this is its name, or an alias on this nic.
    fn is_called(&self, name: &str, nic: &NicView) -> bool {
        [&self.name].into_iter().chain(&nic.aliases).any(|own| own.eq_ignore_ascii_case(name))
    }
}

/// A VM that has a name, and the nic to which the name leads.
pub type Found<'a> = (&'a Vm, &'a NicView);

/// What a name means for a guest.
#[derive(Debug, PartialEq, Eq)]
pub enum Meaning<'a> {
    /// These VMs have it.
    Vms(Vec<Found<'a>>),
    /// These VMs of another project have it. A name of the internet takes precedence, because otherwise the
    /// owner of a project `com` could answer for the servers of others.
    VmsElsewhere(Vec<Found<'a>>),
    /// No VM has it, but one could get it at any time. The host's servers may know it too.
    Free {
        /// There are names of VMs below it.
        has_names_below: bool,
    },
    /// Only a VM could have it, and none does.
    Unknown,
    /// It has nothing to do with VMs.
    Other,
}

/// All VMs, by identity, name and address.
#[derive(Debug, Default)]
pub struct Table {
    vms: HashMap<VmId, Vm>,
    /// Project, then name or alias.
    names: HashMap<ProjectName, HashMap<String, BTreeSet<VmId>>>,
    addresses: HashMap<IpAddr, VmId>,
    /// A guest learns only of the networks that it may reach.
    pub reach: Reach,
}

impl FromIterator<Vm> for Table {
    fn from_iter<T: IntoIterator<Item = Vm>>(vms: T) -> Self {
        let mut table = Self::default();
        for vm in vms {
            table.set(vm);
        }
        table
    }
}

impl Table {
    /// All VMs, in no particular order.
    pub fn vms(&self) -> impl Iterator<Item = &Vm> {
        self.vms.values()
    }

    /// Adds a VM or replaces what was known of it. Returns whether this changed anything.
    pub fn set(&mut self, vm: Vm) -> bool {
        if self.vms.get(&vm.id) == Some(&vm) {
            return false;
        }
        self.remove(vm.id);
        let names = self.names.entry(vm.project.clone()).or_default();
        for name in vm.names() {
            names.entry(name).or_default().insert(vm.id);
        }
        self.addresses.extend(vm.addresses().map(|address| (*address, vm.id)));
        self.vms.insert(vm.id, vm);
        true
    }

    /// Removes a VM. Returns whether it was there.
    pub fn remove(&mut self, id: VmId) -> bool {
        let Some(vm) = self.vms.remove(&id) else { return false };
        if let Some(names) = self.names.get_mut(&vm.project) {
            for name in vm.names() {
                if let Some(vms) = names.get_mut(&name) {
                    vms.remove(&id);
                    if vms.is_empty() {
                        names.remove(&name);
                    }
                }
            }
            if names.is_empty() {
                self.names.remove(&vm.project);
            }
        }
        for address in vm.addresses() {
            // A new VM may have got the address already.
            if self.addresses.get(address) == Some(&id) {
                self.addresses.remove(address);
            }
        }
        true
    }

    /// Removes a service. Returns whether it was there.
    pub fn remove_service(&mut self, project: &ProjectStr, name: &str) -> bool {
        let ids = self.names.get(project).and_then(|names| names.get(&name.to_ascii_lowercase()));
        let is_it = |id: &VmId| self.vms.get(id).is_some_and(|it| it.is_service && it.name == name);
        let id = ids.into_iter().flatten().copied().find(is_it);
        id.is_some_and(|id| self.remove(id))
    }

    /// The VM with this address.
    pub fn at(&self, address: IpAddr) -> Option<&Vm> {
        self.vms.get(self.addresses.get(&address.to_canonical())?)
    }

    /// The VM with this address, if `asker` may know of it.
    pub fn seen_at(&self, asker: &Vm, address: IpAddr) -> Option<&Vm> {
        let has_it = |nic: &&NicView| nic.addresses.contains(&address.to_canonical());
        self.at(address).filter(|vm| vm.nics().filter(has_it).any(|nic| self.sees(asker, vm, nic)))
    }

    fn sees(&self, asker: &Vm, vm: &Vm, nic: &NicView) -> bool {
        vm.id == asker.id || asker.origins().any(|from| self.reach.allows(from, vm.network(nic)))
    }

    /// Whether there are VMs in a project, as far as `asker` may know.
    fn shows_project(&self, asker: &Vm, project: &ProjectStr) -> bool {
        let is_open = || asker.origins().any(|from| self.reach.allows_some(from, project));
        self.names.contains_key(project) && (project == asker.project || is_open())
    }

    /// What a name means when `asker` asks for it. `labels` are its parts in lower case, without the root.
    pub fn meaning(&self, asker: &Vm, labels: &[&str]) -> Meaning<'_> {
        let own = asker.project.borrowed();
        // An alias may have several parts.
        if labels.len() > 1
            && let Some(found) = self.find(asker, own, &labels.join("."))
        {
            return Meaning::Vms(found);
        }
        let (name, project, only_ours) = match *labels {
            [name] => (name, own, false),
            [name, NAMES_DOMAIN] => (name, own, false),
            [name, project, NAMES_DOMAIN] => {
                let project = ProjectStr::new(project);
                (name, project, self.shows_project(asker, project))
            }
            [name, project] if self.shows_project(asker, ProjectStr::new(project)) => {
                (name, ProjectStr::new(project), false)
            }
            _ => return Meaning::Other,
        };
        match self.find(asker, project, name) {
            Some(found) if project != own && !only_ours => Meaning::VmsElsewhere(found),
            Some(found) => Meaning::Vms(found),
            None if only_ours => Meaning::Unknown,
            None => {
                let is_project = labels.len() == 1 || labels.get(1) == Some(&NAMES_DOMAIN);
                let has_names_below =
                    name == NAMES_DOMAIN || (is_project && self.shows_project(asker, ProjectStr::new(name)));
                Meaning::Free { has_names_below }
            }
        }
    }

    /// The VMs of a project that `asker` means by a name. Prefers services, and then VMs that serve.
    fn find(&self, asker: &Vm, project: &ProjectStr, name: &str) -> Option<Vec<Found<'_>>> {
        let name = asker.links.get(name).filter(|_| project == asker.project).map_or(name, String::as_str);
        let names = self.names.get(project)?;
        let (name, ids) =
            names.get_key_value(name).or_else(|| names.get_key_value(&docker_names::replica(name)?))?;
        let vms: Vec<&Vm> = ids.iter().filter_map(|id| self.vms.get(id)).collect();
        let mut found = nearest(asker, &vms, name, |vm, nic| self.sees(asker, vm, nic))?;
        let best = found.iter().map(|(vm, _)| (vm.is_service, vm.serves)).max()?;
        found.retain(|(vm, _)| (vm.is_service, vm.serves) == best);
        Some(found)
    }
}

/// Those of `vms` that have the name in the first network of the asker in which any has it. Without such a
/// network, all nics count that the asker `sees`.
fn nearest<'a>(
    asker: &Vm,
    vms: &[&'a Vm],
    name: &str,
    sees: impl Fn(&Vm, &NicView) -> bool,
) -> Option<Vec<Found<'a>>> {
    let matching = |fits: &dyn Fn(&Vm, &NicView) -> bool| {
        let is_it = |vm: &Vm, nic: &NicView| fits(vm, nic) && sees(vm, nic);
        let found = vms.iter().filter_map(|&vm| Some((vm, vm.nics().find(|nic| is_it(vm, nic))?)));
        Some(found.collect::<Vec<Found<'a>>>()).filter(|found| !found.is_empty())
    };
    let nearby = |fits: &dyn Fn(&Vm, &NicView) -> bool| {
        // Each project has networks of its own.
        asker.nics().find_map(|own| {
            matching(&|vm, nic| vm.project == asker.project && nic.network == own.network && fits(vm, nic))
        })
    };
    let is_called = |vm: &Vm, nic: &NicView| vm.is_called(name, nic);
    // As in Docker, host names count only inside a network that a user has created.
    let is_host = |vm: &Vm, nic: &NicView| {
        nic.network != DEFAULT_NETWORK
            && vm.hostname.as_ref().is_some_and(|own| own.eq_ignore_ascii_case(name))
    };
    nearby(&is_called).or_else(|| nearby(&is_host)).or_else(|| matching(&is_called))
}

#[cfg(test)]
mod tests {
    use blixard_api::network::NetworkView;

    use super::*;

    fn allow(table: &mut Table, from: &[&str], project: &str, name: &str) {
        let allowed = from.iter().map(|name| (*name).to_owned()).collect();
        table.reach.set(&NetworkView {
            project: project.into(),
            name: name.into(),
            allowed,
            ..Default::default()
        });
    }

    fn vm(id: u128, project: &str, name: &str) -> Vm {
        member(id, project, name, DEFAULT_NETWORK, &[])
    }

    fn member(id: u128, project: &str, name: &str, network: &str, aliases: &[&str]) -> Vm {
        let nic = NicView {
            network: network.into(),
            addresses: vec![format!("10.77.0.{id}").parse().unwrap()],
            aliases: aliases.iter().map(|alias| (*alias).to_owned()).collect(),
            ..NicView::default()
        };
        Vm::new(VmId::from_u128(id), project.into(), name, nic)
    }

    fn found(table: &Table, asker: u128, name: &str) -> Vec<u128> {
        let labels: Vec<&str> = name.split('.').collect();
        let asker = &table.vms[&VmId::from_u128(asker)];
        match table.meaning(asker, &labels) {
            Meaning::Vms(vms) | Meaning::VmsElsewhere(vms) => {
                vms.iter().map(|(vm, _)| vm.id.to_u128()).collect()
            }
            _ => vec![],
        }
    }

    #[test]
    fn short_names_work_within_a_project_and_names_of_others_end_with_the_project() {
        let mut table: Table =
            [vm(1, "shop", "db"), vm(2, "blog", "db"), vm(3, "blog", "web")].into_iter().collect();
        allow(&mut table, &["blog/default"], "shop", "default");
        for (name, expected) in
            [("db", 2), ("db.internal", 2), ("db.shop", 1), ("db.shop.internal", 1), ("db.blog.internal", 2)]
        {
            assert_eq!(found(&table, 3, name), [expected], "{name}");
        }
        let asker = &table.vms[&VmId::from_u128(3)];
        let meaning = |labels: &[&str]| table.meaning(asker, labels);
        let is_elsewhere = |labels: &[&str]| matches!(meaning(labels), Meaning::VmsElsewhere(_));
        assert!(is_elsewhere(&["db", "shop"]), "the name of another project could be one of the internet");
        assert!(!is_elsewhere(&["db", "shop", "internal"]) && !is_elsewhere(&["db", "blog"]));
        assert_eq!(meaning(&["cache"]), Meaning::Free { has_names_below: false });
        assert_eq!(meaning(&["shop", "internal"]), Meaning::Free { has_names_below: true });
        assert_eq!(meaning(&["cache", "shop"]), Meaning::Free { has_names_below: false });
        assert_eq!(meaning(&["cache", "shop", "internal"]), Meaning::Unknown);
        assert_eq!(meaning(&["example", "org"]), Meaning::Other);
        assert_eq!(meaning(&["metadata", "google", "internal"]), Meaning::Free { has_names_below: false });
    }

    #[test]
    fn an_alias_prefers_vms_in_the_network_of_the_caller() {
        let with = |id, network: &str, serves| Vm {
            serves,
            ..member(id, "shop", &format!("vm{id}"), network, &["api"])
        };
        let mut table: Table = [with(1, "default", true), with(2, "default", false), with(3, "back", true)]
            .into_iter()
            .collect();
        assert_eq!(found(&table, 1, "api"), [1]);
        assert_eq!(found(&table, 3, "api"), [3]);
        table.set(with(1, "default", false));
        assert_eq!(found(&table, 1, "api"), [1, 2]);
        table.remove(VmId::from_u128(3));
        table.set(member(4, "shop", "asker", "back", &[]));
        assert_eq!(found(&table, 4, "api"), []);
        allow(&mut table, &["back"], "shop", "default");
        assert_eq!(found(&table, 4, "api"), [1, 2]);
    }

    #[test]
    fn a_vm_learns_nothing_of_networks_that_it_may_not_reach() {
        let mut payroll = vm(1, "bank", "payroll");
        payroll.more_nics.push(member(2, "", "", "vault", &[]).nic);
        let visitor = vm(3, "guest", "visitor");
        let mut table: Table = [payroll.clone(), visitor.clone()].into_iter().collect();
        let shown = |table: &Table, asker: &Vm| {
            [1, 2, 3].map(|last| table.seen_at(asker, [10, 77, 0, last].into()).is_some())
        };
        for name in ["payroll.PROJECT.internal", "payroll.PROJECT", "PROJECT.internal", "PROJECT"] {
            let [closed, absent] = ["bank", "none"].map(|project| {
                table.meaning(&visitor, &name.replace("PROJECT", project).split('.').collect::<Vec<_>>())
            });
            assert_eq!(closed, absent, "{name}");
        }
        assert_eq!(shown(&table, &visitor), [false, false, true]);

        allow(&mut table, &["guest/default"], "bank", "vault");
        let meaning = table.meaning(&visitor, &["payroll", "bank", "internal"]);
        assert_eq!(meaning, Meaning::Vms(vec![(&payroll, &payroll.more_nics[0])]));
        assert_eq!(shown(&table, &visitor), [false, true, true]);
        assert_eq!(shown(&table, &payroll), [true, true, false]);
        assert_eq!(found(&table, 1, "visitor.guest.internal"), []);
        allow(&mut table, &[], "bank", "vault");
        assert_eq!(found(&table, 3, "payroll.bank.internal"), []);
    }

    #[test]
    fn an_alias_can_be_a_domain_name_within_its_project() {
        let web = member(1, "shop", "web", DEFAULT_NETWORK, &["API.example.org"]);
        let table: Table = [web, vm(2, "shop", "a"), vm(3, "blog", "b")].into_iter().collect();
        assert_eq!(found(&table, 2, "api.example.org"), [1]);
        assert_eq!(found(&table, 3, "api.example.org"), []);
    }

    #[test]
    fn a_renamed_or_removed_vm_leaves_no_name_and_no_address_behind() {
        let mut table: Table = [vm(1, "shop", "db"), vm(2, "shop", "web")].into_iter().collect();
        assert!(table.set(vm(1, "shop", "sql")));
        assert!(!table.set(vm(1, "shop", "sql")));
        assert_eq!((found(&table, 2, "db"), found(&table, 2, "sql")), (vec![], vec![1]));
        // Its address belongs to a new VM before it is known to be gone.
        table.set(Vm { nic: vm(1, "", "").nic, ..vm(3, "shop", "new") });
        assert!(table.remove(VmId::from_u128(1)));
        assert_eq!(table.at("10.77.0.1".parse().unwrap()).map(|vm| vm.name.as_str()), Some("new"));
        assert_eq!(table.at("::ffff:10.77.0.1".parse().unwrap()).map(|vm| vm.name.as_str()), Some("new"));
        assert!(table.remove(VmId::from_u128(3)) && table.remove(VmId::from_u128(2)));
        assert!(table.names.is_empty() && table.addresses.is_empty());
    }
}
