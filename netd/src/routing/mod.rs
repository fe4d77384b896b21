//! Carries out changes of the routing: in the mesh, in the packet filter, and in the pool addresses.
//!
//! The routing has its own lock, so VMs get their nics while netd writes many routes. A thread that needs
//! both locks takes this one first.

pub(crate) mod change;
mod check;
mod copy;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Once};
use std::time::{Duration, Instant};

use blixard_netd_api::routing::{Key, RoutingStatus, RoutingUpdate};
use blixard_util::errors::chain;
use blixard_util::locks::ignore_poison;

use self::change::{Change, Problems};
use self::copy::Routing;
pub use self::copy::{Before, Entries};
use crate::changes::SETTLE_PAUSE;
use crate::error::ChangeError;
use crate::lan::Lan;
use crate::mesh::{Marks, Mesh, Tunnels, Watch};
use crate::turn::locked;
use crate::{Node, moves, transit};

/// How often netd looks at the host, and tries entries with problems again.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Most problems in a reply.
const PROBLEMS_MAX: usize = 1000;

/// The routing of this host.
pub struct Router {
    node: Arc<Mutex<Node>>,
    state: Mutex<State>,
    watching: Once,
}

#[derive(Default)]
struct State {
    routing: Routing,
    mesh: Mesh,
    /// What the steps were told last.
    tunnels: Option<Tunnels>,
    filter: Step,
    lan: Lan,
    moves: Arc<Mutex<moves::Shared>>,
}

/// The outcome of the changes that a part of netd has got.
#[derive(Default)]
struct Step {
    problems: BTreeMap<Key, String>,
    /// Why the last change failed as a whole.
    failure: Option<String>,
}

impl Router {
    /// A router without entries. It leaves the kernel alone until it gets all of them.
    pub fn new(node: Arc<Mutex<Node>>, marks: Marks) -> Arc<Self> {
        let moves = Arc::clone(&ignore_poison(node.lock()).moves.borrow().shared);
        let state =
            Mutex::new(State { mesh: Mesh::new(marks), lan: Lan::new(marks), moves, ..State::default() });
        Arc::new(Self { node, state, watching: Once::new() })
    }

    /// Applies an update, if it follows the last one.
    ///
    /// # Errors
    /// [`ChangeError::Invalid`] if the settings of the mesh are wrong. Nothing has changed then.
    pub fn route(self: &Arc<Self>, update: RoutingUpdate) -> Result<RoutingStatus, ChangeError> {
        let state = &mut *ignore_poison(self.state.lock());
        let count_received = update.count_received;
        let mut addresses = None;
        if let Some(update) = state.routing.accept(update) {
            let (is_whole, lease) = (update.base.is_none(), update.lease);
            let mut before = state.routing.apply(update).map_err(ChangeError::Invalid)?;
            let mut free = state.lan.prepare(state.routing.pool.keys().copied().collect(), lease);
            state.routing.admit(|address| state.lan.is_ours(address), &mut before);
            if is_whole {
                before.clear();
            }
            if !state.routing.entries.is_empty() {
                self.watching.call_once(|| self.watch());
            }
            if is_whole || !before.is_empty() {
                tracing::debug!(is_whole, changed = before.len(), "the routing has changed");
                let mut changed = before.keys().filter_map(|key| state.routing.entries.get(key));
                let survey =
                    is_whole || before.contains_key(&Key::Mesh) || changed.any(crate::mesh::is_linked_peer);
                state.carry_out(&self.node, &before, is_whole, survey);
            }
            // Without the packet filter, the services of the host would answer at these addresses.
            if state.filter.failure.is_some() {
                free.clear();
            }
            addresses = state.lan.take(&free, lease);
        }
        Ok(RoutingStatus {
            addresses,
            number: state.routing.number,
            key: state.mesh.key,
            lacks_wireguard: state.mesh.lacks_wireguard,
            problems: state.problems(),
            received: if count_received { state.mesh.received(&state.routing.entries) } else { Vec::new() },
        })
    }

    /// Starts the thread that repairs the mesh and tries entries again.
    fn watch(self: &Arc<Self>) {
        let router = Arc::clone(self);
        let thread = std::thread::Builder::new().name("routing".into());
        if let Err(error) = Watch::open().and_then(|watch| thread.spawn(move || router.maintain(&watch))) {
            tracing::warn!(%error, "cannot watch for changes of the mesh by other programs");
        }
    }

    fn maintain(&self, watch: &Watch) {
        let mut last = Instant::now();
        loop {
            watch.wait(RETRY_PAUSE.saturating_sub(last.elapsed()));
            std::thread::sleep(SETTLE_PAUSE);
            let state = &mut *ignore_poison(self.state.lock());
            let is_damaged = watch.shows_damage(&state.mesh);
            if is_damaged || last.elapsed() >= RETRY_PAUSE {
                state.mesh.is_stale |= is_damaged;
                let failed = [&state.mesh.problems, &state.filter.problems];
                let with_entry = |key: &Key| (key.clone(), state.routing.entries.get(key).cloned());
                let displaced = transit::displaced(&self.node);
                let again =
                    failed.into_iter().flat_map(BTreeMap::keys).chain(&displaced).map(with_entry).collect();
                state.carry_out(&self.node, &again, false, true);
                if let Err(error) = locked(&self.node, |node| node.sweep_moves(&state.routing.entries)) {
                    tracing::warn!(
                        error = chain(&error),
                        "cannot end the connections of VMs that have moved"
                    );
                }
                last = Instant::now();
            }
        }
    }
}

impl State {
    /// With `survey`, it also looks at the host and the devices.
    fn carry_out(&mut self, node: &Mutex<Node>, before: &Before, is_whole: bool, survey: bool) {
        let known = self.failure().cloned();
        let (entries, mesh) = (&self.routing.entries, &mut self.mesh);
        mesh.is_stale |= is_whole;
        if survey || mesh.is_unknown {
            mesh.survey(entries, false);
        }
        if mesh.is_unknown {
            // A tunnel that still exists must not lose its rules. The next attempt covers all entries.
            mesh.is_stale = true;
            self.filter.failure.clone_from(&mesh.failure);
            return;
        }
        // The first packets that follow the new route of a VM must find the entries of their connections.
        moves::follow_routes(node, &self.moves, entries, false);
        // Routes come first, so that a service has no backend that cannot be reached yet.
        mesh.write(entries, before);

        let tunnels = mesh.tunnels();
        let is_other = is_whole || tunnels != self.tunnels;
        let change = Change { entries, before, is_whole, tunnels: tunnels.as_ref(), marks: mesh.marks };
        if is_other || !before.is_empty() || self.filter.failure.is_some() {
            self.filter.run(change, |change| {
                locked(node, |node| {
                    let problems = node.filter_routing(change)?;
                    if is_other || change.is_whole {
                        node.admit_tunnels(change.tunnels.map(|tunnels| &tunnels.spec));
                    }
                    Ok(problems)
                })
            });
        }
        // An import that ran meanwhile may have seen the old route.
        moves::follow_routes(node, &self.moves, entries, true);
        // Without the packet filter, any computer could send packets into any network through a tunnel.
        if mesh.lacks_devices() && mesh.failure.is_none() && self.filter.failure.is_none() {
            mesh.survey(entries, true);
            mesh.write(entries, &Before::new());
        }
        if survey {
            mesh.verify();
        }
        self.tunnels = tunnels;
        if let Some(problem) = self.failure().filter(|problem| Some(*problem) != known.as_ref()) {
            tracing::warn!(problem, "the routing is not in effect");
        }
    }

    fn failure(&self) -> Option<&String> {
        self.mesh.failure.as_ref().or(self.filter.failure.as_ref())
    }

    fn problems(&self) -> Problems {
        let of_lan: BTreeMap<Key, String> = self.lan.problems().collect();
        let lists = [&of_lan, &self.filter.problems, &self.mesh.problems, &self.routing.invalid];
        let mut all: BTreeMap<&Key, &String> =
            lists.iter().flat_map(|list| list.iter().take(PROBLEMS_MAX)).collect();
        all.extend(self.failure().map(|failure| (&Key::Mesh, failure)));
        all.into_iter().take(PROBLEMS_MAX).map(|(key, problem)| (key.clone(), problem.clone())).collect()
    }
}

impl Step {
    /// Passes a change on. After a failure, the step has missed one and gets all entries.
    fn run(&mut self, change: Change, step: impl FnOnce(&Change) -> Result<Problems, ChangeError>) {
        let none = Before::new();
        let change = match self.failure.take() {
            Some(_) => Change { before: &none, is_whole: true, ..change },
            None => change,
        };
        if change.is_whole {
            self.problems.clear();
        }
        for key in change.before.keys() {
            self.problems.remove(key);
        }
        match step(&change) {
            Ok(problems) => self.problems.extend(problems),
            Err(error) => self.failure = Some(chain(&error)),
        }
    }
}
