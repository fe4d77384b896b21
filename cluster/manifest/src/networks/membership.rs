//! What a service of a compose file says about its networks and names.

use blixard_api::nic::{NO_NETWORK, Nic};

use crate::fields::{map, parsed, text, texts};
use crate::notes::Notes;
use crate::syntax::network::split_link;
use crate::tree::{Entry, Node, Problem, Value, problem};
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
        "network_mode" => service.base.spec.network = mode(node, place)?,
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

/// The network that `network_mode` names. `None`: the usual one.
fn mode(node: &Node, place: &str) -> Result<Option<String>, Problem> {
    let mode = text(node, "network_mode")?;
    let why = match mode {
        NO_NETWORK => return Ok(Some(mode.to_owned())),
        "bridge" | "default" | "" => return Ok(None),
        "host" => "a VM has a network of its own; leave it out, and publish ports",
        _ if mode.contains(':') => {
            "two VMs cannot share their addresses; leave it out and use the other's name instead of \
             localhost, or run both programs in one service"
        }
        _ => "list that network under `networks`, with `external: true`",
    };
    Err(problem(node.line, format!("{place}.network_mode: {mode:?} is not possible: {why}")))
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
