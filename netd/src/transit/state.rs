//! Turns changed entries of the routing into changes of its table. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use blixard_netd_api::listening::Listening;
use blixard_netd_api::routing::{Entry, Key, MeshIndex, PeerSpec, PoolAddress};

use super::element;
use super::frontend::{Frontend, Target, published};
use super::networks::Networks;
use super::rules::{self, ZONES};
use crate::firewall::HostPort;
use crate::mesh::{NOWHERE, Tunnels};
use crate::routing::change::{Change, Problems};
use crate::table::{Item, Table};
use crate::{mesh, ports};

/// The users that people log in as (`UID_MIN` and `UID_MAX` in login.defs). They must not be able to take
/// over the clients of a published port.
const PEOPLE: std::ops::RangeInclusive<u32> = 1000..=60_000;

/// How long a daemon keeps a port on which it no longer listens. Its clients must not reach a VM while it
/// restarts.
const RESTART_TIME: Duration = Duration::from_secs(30);

/// Frontends and where they lead.
pub type Frontends = BTreeMap<Frontend, Target>;

/// The sockets of the host.
#[derive(Clone, Copy)]
pub struct Sockets<'a> {
    /// Finds one that has the number of a port and takes its packets.
    pub find: &'a dyn Fn(HostPort) -> io::Result<Option<Listening>>,
    /// The time of this look.
    pub now: Instant,
}

/// What the table of the routing has.
#[derive(Debug, Default)]
pub struct Transit {
    pub(super) tunnels: Option<Tunnels>,
    pub(super) networks: Networks,
    pub(super) frontends: Frontends,
    /// The hosts to which marks lead packets.
    edges: BTreeSet<MeshIndex>,
    /// The frontends of each entry that has some.
    owned: BTreeMap<Key, Vec<Frontend>>,
    /// Pairs of a VM's address and a service whose published ports lead to it.
    published: BTreeSet<(IpAddr, Key)>,
    /// The pool address from which a VM sends.
    senders: BTreeMap<IpAddr, IpAddr>,
    /// The sockets of the host's daemons at the last look.
    daemons: Vec<Listening>,
    /// The ports that were skipped because of a daemon, and when it last had them.
    reserved: BTreeMap<HostPort, (Instant, Listening)>,
}

/// What an update has done.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The frontends that the changed entries had.
    pub before: Frontends,
    /// Those that they have now.
    pub now: Frontends,
    /// What is not in effect.
    pub problems: Problems,
}

impl Transit {
    /// Whether published ports of a service lead to this address.
    pub fn is_published(&self, vm: IpAddr) -> bool {
        self.published.range((vm, Key::Mesh)..).next().is_some_and(|(found, _)| *found == vm)
    }

    pub fn has_frontends(&self) -> bool {
        !self.frontends.is_empty()
    }

    pub fn senders(&self) -> &BTreeMap<IpAddr, IpAddr> {
        &self.senders
    }

    /// The index of this host, if it has tunnels.
    pub fn index(&self) -> Option<MeshIndex> {
        self.tunnels.as_ref().map(|tunnels| tunnels.spec.index)
    }

    /// Whether this is another host, and one that passes connections on.
    pub fn is_edge(&self, index: MeshIndex) -> bool {
        self.edges.contains(&index)
    }

    /// Whether this is a tunnel address of any host.
    pub fn is_tunnel(&self, address: IpAddr) -> bool {
        self.tunnels.iter().flat_map(|it| mesh::ranges(&it.spec)).any(|range| range.contains(address))
    }

    /// The gateway in the family of `to` for packets that the VXLAN device must drop.
    pub fn nowhere(&self, to: IpAddr) -> Option<IpAddr> {
        let spec = &self.tunnels.as_ref()?.spec;
        Some(if to.is_ipv4() { spec.address(NOWHERE).into() } else { spec.address6(NOWHERE).into() })
    }

    pub fn is_in_network(&self, address: IpAddr) -> bool {
        self.networks.contains(address)
    }

    pub fn is_service(&self, address: IpAddr) -> bool {
        self.frontends.contains_key(&Frontend::Service(address))
    }

    /// The VM or the service to which a pool address of this host leads.
    pub fn pool_target(&self, address: IpAddr) -> Option<IpAddr> {
        self.frontends.get(&Frontend::Pool(address)).map(|target| target.address)
    }

    /// Notes the sockets of the host. Returns the entries that must give a port back to a daemon.
    pub(super) fn note_sockets(&mut self, mut sockets: Vec<Listening>) -> Vec<Key> {
        sockets.retain(|socket| !PEOPLE.contains(&socket.uid));
        sockets.sort_by_key(|socket| socket.port);
        self.daemons = sockets;
        let is_taken = |frontend: &Frontend| frontend.port().is_some_and(|port| self.daemon(port).is_some());
        self.owned
            .iter()
            .filter(|(_, owned)| owned.iter().any(is_taken))
            .map(|(key, _)| key.clone())
            .collect()
    }

    fn daemon(&self, port: HostPort) -> Option<Listening> {
        let first = self.daemons.partition_point(|socket| socket.port < port.port);
        let mut same = self.daemons.iter().skip(first).take_while(|socket| socket.port == port.port);
        same.find(|socket| socket.takes(port.protocol, Some(port.address), port.port)).copied()
    }

    /// Follows a change of the routing.
    pub(super) fn update(&mut self, change: &Change, sockets: Sockets, table: &mut Table) -> Outcome {
        let mut outcome = Outcome::default();
        let was_empty = self.frontends.is_empty();
        let mut keys: BTreeSet<Key> = change.before.keys().cloned().collect();
        if change.is_whole {
            let Self { frontends, reserved, .. } = std::mem::take(self);
            (outcome.before, self.reserved) = (frontends, reserved);
            table.clear();
            keys.extend(change.entries.keys().cloned());
        }
        self.reserved.retain(|_, (at, _)| sockets.now.duration_since(*at) < RESTART_TIME);
        // All are released first, because a port or a subnet may pass from one entry to another.
        keys.iter().for_each(|key| self.release(key, &mut outcome));
        for key in keys.iter().filter(|key| !matches!(key, Key::Route(_) | Key::Address(_))) {
            let items = self.admit(key, change, sockets, &mut outcome);
            table.put(&format!("{key:?}"), items);
        }
        let names =
            keys.iter().filter_map(|key| if let Key::Network(name) = key { Some(name) } else { None });
        self.networks.write(names, table);
        if keys.iter().any(|key| matches!(key, Key::Service(_) | Key::Address(_))) {
            self.follow_pool(&keys, change, table, &mut outcome);
        }
        let is_empty = self.frontends.is_empty();
        if change.is_whole || self.tunnels.as_ref() != change.tunnels || was_empty != is_empty {
            self.tunnels = change.tunnels.cloned();
            let is_needed = change.tunnels.is_some() || !is_empty;
            table.define(if is_needed {
                rules::definition(change.tunnels, change.marks)
            } else {
                String::new()
            });
        }
        outcome
    }

    fn release(&mut self, key: &Key, outcome: &mut Outcome) {
        match key {
            Key::Network(name) => self.networks.remove(name),
            Key::Peer(index) => _ = self.edges.remove(index),
            _ => {}
        }
        for frontend in self.owned.remove(key).unwrap_or_default() {
            let Some(target) = self.frontends.remove(&frontend) else { continue };
            for vm in target.backends.iter() {
                self.published.remove(&(*vm, key.clone()));
            }
            outcome.before.insert(frontend, target);
        }
    }

    /// Puts an entry into effect as far as possible, and returns its items.
    fn admit(&mut self, key: &Key, change: &Change, sockets: Sockets, outcome: &mut Outcome) -> Vec<Item> {
        let mut wanted = Vec::new();
        let ports = match change.entries.get(key) {
            Some(Entry::Peer(peer)) => {
                self.edges.extend(peer.is_edge.then_some(peer.index));
                return peer_items(peer, change);
            }
            Some(Entry::Network(network)) => self.networks.add(network).map(|()| Vec::new()),
            Some(Entry::Port(remote)) => {
                let targets: Vec<Target> = remote.targets.iter().copied().map(Target::vm).collect();
                published(std::slice::from_ref(&remote.port), &targets)
            }
            Some(Entry::Service(service)) => {
                let targets = Target::service(service);
                wanted
                    .extend(targets.iter().map(|target| (Frontend::Service(target.address), target.clone())));
                if !service.published.is_empty() {
                    self.published.extend(service.backends.iter().map(|vm| (*vm, key.clone())));
                }
                published(&service.published, &targets)
            }
            _ => return Vec::new(),
        };
        let mut problem = ports.map(|ports| wanted.extend(ports)).err();
        // A port is skipped in both families, so that it does not lead to two programs.
        let number = |frontend: &Frontend| frontend.port().map(|port| (port.protocol, port.port));
        let mut skipped = BTreeSet::new();
        for (frontend, _) in &wanted {
            if let Some(obstacle) = self.obstacle(*frontend, sockets, outcome) {
                problem.get_or_insert(obstacle);
                skipped.insert(number(frontend));
            }
        }
        outcome.problems.extend(problem.map(|problem| (key.clone(), problem)));
        wanted.retain(|(frontend, _)| !skipped.contains(&number(frontend)));
        wanted.into_iter().flat_map(|(frontend, target)| self.claim(key, frontend, target, outcome)).collect()
    }

    /// Why a frontend cannot be put into effect.
    fn obstacle(&mut self, frontend: Frontend, sockets: Sockets, outcome: &Outcome) -> Option<String> {
        if let Some(other) = self.frontends.get(&frontend) {
            let name = frontend.port().map_or_else(|| "its address".to_owned(), |port| ports::show(&port));
            return Some(format!("{name} already leads to {}; choose another one", other.address));
        }
        let port = frontend.port()?;
        let found =
            if outcome.before.contains_key(&frontend) { Ok(self.daemon(port)) } else { (sockets.find)(port) };
        match found {
            Ok(Some(socket)) => {
                if !PEOPLE.contains(&socket.uid) {
                    self.reserved.insert(port, (sockets.now, socket));
                }
                Some(ports::taken_by(&port, &socket))
            }
            Ok(None) => self.reserved.get(&port).map(|(_, socket)| {
                format!(
                    "the port {} of the host was taken by {}, which may restart; wait {} seconds",
                    ports::show(&port),
                    ports::owner(socket),
                    RESTART_TIME.as_secs()
                )
            }),
            Err(error) => Some(format!("cannot read which ports of the host are taken: {error}")),
        }
    }

    fn claim(&mut self, key: &Key, frontend: Frontend, target: Target, outcome: &mut Outcome) -> Vec<Item> {
        let items = frontend.items(&target);
        self.owned.entry(key.clone()).or_default().push(frontend);
        outcome.now.insert(frontend, target.clone());
        self.frontends.insert(frontend, target);
        items
    }

    /// Updates the pool addresses that have changed, or whose service has.
    fn follow_pool(
        &mut self,
        keys: &BTreeSet<Key>,
        change: &Change,
        table: &mut Table,
        outcome: &mut Outcome,
    ) {
        let first = Key::Address(Ipv4Addr::UNSPECIFIED.into());
        keys.range(&first..).for_each(|key| table.put(&format!("{key:?}"), []));
        let mut sources = BTreeMap::new();
        for (key, entry) in change.entries.range(&first..) {
            let Entry::Address(PoolAddress { address, target, .. }) = *entry else { continue };
            // A VM with several pool addresses sends from the lowest.
            sources.entry(target).or_insert(address);
            let service = self.frontends.get(&Frontend::Service(target)).cloned();
            let (frontend, target) = (Frontend::Pool(address), service.unwrap_or_else(|| Target::vm(target)));
            if self.frontends.get(&frontend) != Some(&target) {
                self.release(key, outcome);
                table.put(&format!("{key:?}"), self.claim(key, frontend, target, outcome));
            }
        }
        table.put("held", (!sources.is_empty()).then(rules::for_held));
        let has_ipv6 = sources.values().any(IpAddr::is_ipv6);
        table
            .put("reverse paths", if has_ipv6 { rules::for_reverse_paths(change.marks) } else { Vec::new() });
        table.put(
            "sources",
            sources.iter().map(|(vm, held)| element("sources", *vm, format!("{vm} : {held}"))),
        );
        self.senders = sources;
    }
}

fn peer_items(peer: &PeerSpec, change: &Change) -> Vec<Item> {
    let mut items = vec![element("peers", peer.endpoint, peer.endpoint)];
    if peer.is_edge {
        let zone = ZONES | peer.index;
        items.push(Item::element("zones", format!("{} : {zone}", mesh::mac(peer.index))));
        items.push(Item::element("marks", format!("{zone} : {}", change.marks.of(peer.index))));
    }
    items
}
