//! What a service of a compose file says about its networks and names.

use blixard_api::nic::{NO_NETWORK, Nic};

use crate::fields::{map, parsed, text, texts};
use crate::notes::Notes;
use crate::syntax::network::split_link;
use crate::tree::{Entry, Problem, Value, problem};
use crate::wanted::ComposeService;

/// What a service says about its networks.
#[derive(Debug, Default)]
pub struct Membership {
    /// Its nics, with the keys of networks in place of their names, and with `gw_priority` and `priority`.
    pub nics: Vec<(Nic, (i64, i64))>,
    /// Links to other services: the alias, and the name of the service.
    pub links: Vec<(String, String)>,
    /// Its `container_name`.
    pub own_name: Option<String>,
}

impl Membership {
    /// Adds networks without settings.
    pub fn join(&mut self, networks: &[String]) {
        self.nics.extend(networks.iter().map(|name| (Nic::of(name), (0, 0))));
    }
}

/// Reads a field of a service that concerns networks. Returns false for anything else.
///
/// # Errors
/// It is not possible in a VM, or has another form.
pub fn read(
    service: &mut ComposeService,
    membership: &mut Membership,
    place: &str,
    entry: &Entry,
    notes: &mut Notes,
) -> Result<bool, Problem> {
    let (key, node) = (entry.key.as_str(), &entry.node);
    // Variables that are not set leave empty values.
    let words = || texts(node, key).map(|all| all.into_iter().filter(|word| !word.is_empty()));
    let links = || words().map(|all| all.map(|link| split_link(&link)).filter(|(alias, to)| alias != to));
    let attachments = &mut service.base.attachments;
    match key {
        "networks" if matches!(node.value, Value::List(_)) => membership.join(&texts(node, key)?),
        "networks" => {
            for network in map(node, key)? {
                membership.nics.push(nic(network, &format!("{place}.networks.{}", network.key), notes)?);
            }
        }
        "network_mode" => match text(node, key)? {
            NO_NETWORK => service.base.spec.network = Some(NO_NETWORK.to_owned()),
            "bridge" | "default" | "" => {}
            mode => {
                let text = format!("{place}.{key}: {mode:?} is not possible: {}", instead_of(mode));
                service.refusals.push((node.line, text));
            }
        },
        "links" => membership.links.extend(links()?),
        "external_links" => attachments.links.extend(links()?),
        "mac_address" => {
            attachments.mac = words()?.next().map(|_| parsed(node, key, str::parse)).transpose()?
        }
        "domainname" => attachments.domainname = words()?.next(),
        "dns_search" => attachments.dns_search.extend(words()?),
        "dns_opt" => attachments.dns_options.extend(words()?),
        _ => return Ok(false),
    }
    Ok(true)
}

/// What to write in place of a `network_mode` that shares a network stack. No file shows whether its program
/// needs `localhost`, multicast or the other's routes, so nothing is chosen for the user.
fn instead_of(mode: &str) -> String {
    match mode.split_once(':') {
        None if mode == "host" => {
            "a VM has its own network stack. Replace this line by `ports: [\"PORT:PORT\"]` \
            with each port on which the service listens. To reach a program on the host, add `extra_hosts: \
            [\"host.docker.internal:host-gateway\"]`, and use that name instead of localhost"
                .into()
        }
        Some((_, other)) => format!(
            "two VMs cannot share a network stack. Remove this line, move this service's `ports` here from \
             {other}, and let both use each other's names instead of localhost. If {other} is a VPN or a tunnel, \
             this service would then bypass it: set {other} as its proxy, or run both programs in one service"
        ),
        None => format!(
            "write `networks: [{mode}]`, and at the top level `networks: {{{mode}: {{external: true}}}}`"
        ),
    }
}

fn nic(network: &Entry, place: &str, notes: &mut Notes) -> Result<(Nic, (i64, i64)), Problem> {
    let (mut nic, mut priorities) = (Nic::of(&network.key), (0, 0));
    for Entry { key, node, line, .. } in map(&network.node, place)? {
        let refuse = |why: &str| Err(problem(*line, format!("{place}.{key} is not possible: {why}")));
        match key.as_str() {
            _ if key.starts_with("x-") || text(node, key).is_ok_and(str::is_empty) => {}
            "aliases" => nic.aliases = texts(node, key)?,
            "ipv4_address" => nic.address = Some(parsed(node, key, str::parse)?),
            "mac_address" => nic.mac = Some(parsed(node, key, str::parse)?),
            "gw_priority" => priorities.0 = parsed(node, key, str::parse)?,
            "priority" => priorities.1 = parsed(node, key, str::parse)?,
            "ipv6_address" | "link_local_ips" => {
                return refuse("only the IPv4 address can be chosen; use that, or the name of the service");
            }
            "interface_name" => return refuse("nics are eth0, eth1 and so on; order them with `priority`"),
            "driver_opts" => return refuse("set parameters of the guest's kernel with `sysctls`"),
            _ => notes.unknown(*line, place, key),
        }
    }
    Ok((nic, priorities))
}
