//! Gives the services of a compose file their nics and names.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use blixard_api::application_spec::NetworkSpec;
use blixard_api::attachments::Port;
use blixard_api::nic::{DEFAULT_NETWORK, Nic};
use blixard_api::{NAMES_ADDRESS, guest_names};
use blixard_vmm_api::names::SERVERS_MAX;

use super::definitions::Network;
use super::membership::Membership;
use super::{addresses, upgrade};
use crate::notes::Notes;
use crate::tree::{Problem, problem};
use crate::wanted::ComposeService;

/// Gives each service its networks and its names there. Returns the networks that belong to the application.
///
/// # Errors
/// The first network, name, address or port that the cluster would refuse.
pub fn connect(
    services: &mut [(ComposeService, Membership)],
    known: &BTreeMap<String, Network>,
    app: &str,
    notes: &mut Notes,
) -> Result<Vec<NetworkSpec>, Problem> {
    for (service, membership) in services.iter_mut() {
        check_ports(service, notes)?;
        service.attachments.hostname.take_if(|name| name.is_empty());
        if service.spec.network.is_some() {
            membership.nics.clear();
        } else if membership.nics.is_empty() {
            membership.join(&[DEFAULT_NETWORK.to_owned()]);
        }
    }
    upgrade::remember(services, known, app);
    let mut used = BTreeMap::new();
    for (service, membership) in services.iter_mut() {
        let (nics, networks): (Vec<_>, Vec<_>) = nics(service, membership, known)?.into_iter().unzip();
        let (line, place) = (service.line, format!("services.{}", service.name));
        let (spec, attachments) = (&mut service.base.spec, &mut service.base.attachments);
        attachments.links.extend(membership.links.iter().cloned());
        if networks.iter().all(|network| network.spec.internal) && !attachments.ports.is_empty() {
            attachments.ports.clear();
            notes.add(line, "ports", "is left out, as in Docker: no network of the service leads outside");
        }
        // As in Docker, the names of services still resolve.
        if !nics.is_empty() && attachments.dns.first().is_some_and(|first| *first != NAMES_ADDRESS) {
            attachments.dns.insert(0, NAMES_ADDRESS.into());
        }
        if attachments.dns.len() > SERVERS_MAX {
            attachments.dns.truncate(SERVERS_MAX);
            notes.add(line, "dns", "has more servers than a guest can ask: the last ones are left out");
        }
        spec.network = nics.first().map(|nic| nic.network.clone());
        attachments.set_nics(spec, nics);
        let mut wrong = Vec::new();
        guest_names::check(spec, attachments, &mut wrong);
        if let Some(detail) = wrong.first() {
            let field = detail.field.rsplit('.').next().unwrap_or_default().replace("more_nics", "networks");
            return Err(problem(line, format!("{place}: {field}: {}", detail.message)));
        }
        used.extend(networks.into_iter().map(|network| (network.spec.name.as_str(), network)));
    }
    addresses::own_networks(services.iter().map(|(service, _)| service), &used)
}

/// The nics of a service with their networks. The first one gets the default route and the published ports.
fn nics<'a>(
    service: &ComposeService,
    membership: &Membership,
    known: &'a BTreeMap<String, Network>,
) -> Result<Vec<(Nic, &'a Network)>, Problem> {
    let is_alias = |name: &&String| service.series.is_none() && !service.vms.contains(name);
    let own_name = membership.own_name.as_ref().filter(is_alias);
    let mut all = Vec::new();
    for (nic, priorities) in &membership.nics {
        let key = &nic.network;
        let network = known.get(key).ok_or_else(|| {
            problem(service.line, format!("the network {key:?} is not in the file; add it under `networks`"))
        })?;
        network.refusal.clone().map_or(Ok(()), Err)?;
        let mut seen = HashSet::new();
        let aliases = [&service.name].into_iter().chain(&service.attachments.aliases).chain(&nic.aliases);
        let aliases = aliases.chain(own_name).filter(|alias| seen.insert(*alias)).cloned().collect();
        all.push((Nic { network: network.spec.name.clone(), aliases, ..nic.clone() }, network, *priorities));
    }
    if let Some((nic, ..)) = all.iter_mut().min_by_key(|(_, _, (_, priority))| Reverse(*priority)) {
        nic.mac = nic.mac.or(service.attachments.mac);
    }
    all.sort_by_key(|(_, network, priorities)| (network.spec.internal, Reverse(*priorities)));
    // Two keys may name the same network.
    let mut seen = HashSet::new();
    all.retain(|(nic, ..)| seen.insert(nic.network.clone()));
    Ok(all.into_iter().map(|(nic, network, _)| (nic, network)).collect())
}

/// Files often list `::1` beside `127.0.0.1`. Clients of `localhost` then use the latter.
fn check_ports(service: &mut ComposeService, notes: &mut Notes) -> Result<(), Problem> {
    let all = std::mem::take(&mut service.attachments.ports).into_iter();
    let (unreachable, others): (Vec<Port>, Vec<Port>) = all.partition(Port::is_unreachable);
    let why = "Linux forwards no connections from ::1 to a VM";
    for port in unreachable {
        if !port.has_fallback(&others) {
            let text = format!("services.{}.ports: {port}: {why}; use 127.0.0.1", service.name);
            return Err(problem(service.line, text));
        }
        notes.add(service.line, "ports", &format!("has an entry that is left out: {why}"));
    }
    service.attachments.ports = others;
    Ok(())
}
