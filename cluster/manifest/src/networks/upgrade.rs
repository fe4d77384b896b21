//! The form of an application in version 0.1.0, where a VM has a single network. If a service has several,
//! all services share one that is named after the application.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem::take;

use blixard_api::application_spec::NetworkSpec;
use blixard_api::nic::{DEFAULT_NETWORK, Nic};

use super::definitions::Network;
use super::membership::Membership;
use crate::wanted::{ComposeService, SingleNetwork, Wanted};

/// Stores that form with each service.
pub fn remember(services: &mut [(ComposeService, Membership)], known: &BTreeMap<String, Network>, app: &str) {
    let is_joined = services.iter().any(|(_, membership)| membership.nics.len() > 1);
    let ipv6_names = known.values().filter_map(|network| network.spec.ipv6_names).max();
    // A link gives its target a further name.
    let mut linked: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (alias, target) in services.iter().flat_map(|(_, membership)| membership.links.clone()) {
        linked.entry(target).or_default().push(alias);
    }
    for (service, membership) in services {
        let nics = || membership.nics.iter().map(|(nic, _)| nic);
        let Some((key, first)) = nics().next().and_then(|nic| known.get_key_value(&nic.network)) else {
            continue;
        };
        let mut network = NetworkSpec { internal: false, ip_range: None, ..first.spec.clone() };
        if is_joined {
            network = NetworkSpec { name: app.to_owned(), ipv6_names, ..NetworkSpec::default() };
        } else if key == DEFAULT_NETWORK && !first.is_named {
            network.name = app.to_owned();
        }
        let aliases = [&service.name].into_iter().chain(&service.attachments.aliases);
        let aliases = aliases.chain(nics().flat_map(|nic| &nic.aliases));
        let aliases = aliases.chain(linked.get(&service.name).into_iter().flatten());
        let mut seen = HashSet::new();
        let nic = Nic {
            address: nics().rev().find_map(|nic| nic.address),
            aliases: aliases.filter(|alias| seen.insert(*alias)).cloned().collect(),
            ..Nic::of(&network.name)
        };
        service.single_network = Some(SingleNetwork {
            nic,
            own: (is_joined || !first.is_external).then_some(network),
            dns: service.attachments.dns.clone(),
            ports: service.attachments.ports.clone(),
        });
    }
}

/// Gives an application that form. Returns what is left out.
pub fn lower(wanted: &mut Wanted) -> Vec<&'static str> {
    let (mut left_out, mut networks) = (BTreeSet::new(), BTreeMap::new());
    let all = wanted.services.iter().chain(&wanted.jobs).filter_map(|it| it.single_network.as_ref());
    let aliases: HashSet<String> = all.flat_map(|single| single.nic.aliases.clone()).collect();
    for service in wanted.services.iter_mut().chain(&mut wanted.jobs) {
        let attachments = &mut service.base.attachments;
        for (name, more) in take(&mut attachments.more_hosts) {
            attachments.hosts.extend(more.last().map(|last| (name, *last)));
            left_out.insert("all but the last address of a name in extra_hosts");
        }
        let fields = [
            (attachments.mac.take().is_some(), "mac_address"),
            (attachments.domainname.take().is_some(), "domainname"),
            (!take(&mut attachments.dns_search).is_empty(), "dns_search"),
            (!take(&mut attachments.dns_options).is_empty(), "dns_opt"),
            (take(&mut attachments.links).keys().any(|alias| !aliases.contains(alias)), "external_links"),
        ];
        left_out.extend(fields.into_iter().filter_map(|(is_set, field)| is_set.then_some(field)));
        let Some(SingleNetwork { nic, own, dns, ports }) = service.single_network.take() else { continue };
        left_out.extend((!attachments.more_nics.is_empty()).then_some("separate networks"));
        networks.insert(nic.network.clone(), own);
        attachments.set_nics(&mut service.base.spec, vec![nic]);
        (attachments.dns, attachments.ports) = (dns, ports);
    }
    if !networks.is_empty() {
        for network in &wanted.networks {
            left_out.extend(network.internal.then_some("internal networks"));
            left_out.extend(network.ip_range.as_ref().map(|_| "ip_range"));
        }
        wanted.networks = networks.into_values().flatten().collect();
    }
    left_out.into_iter().collect()
}
