//! Accepts only connections of the agent, and handles its requests one after another.

use std::error::Error;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_ipc::{Connection, IpcError, Listener, Threads};
use blixard_netd_api::request::DAMAGE_WAIT_MAX;
use blixard_netd_api::{Problem, ProblemKind, Reply, Request};
use blixard_util::errors::chain;
use blixard_util::locks::ignore_poison;
use tracing::{debug, info, warn};

use crate::changes::SETTLE_PAUSE;
use crate::damage::Damage;
use crate::error::ChangeError;
use crate::link::Links;
use crate::mesh::Marks;
use crate::routing::Router;
use crate::turn::locked;
use crate::{Node, changes, nft, nic};

/// Most connections at a time; a further one waits until one of them ends.
const CONNECTIONS_MAX: usize = 8;
/// Largest request in bytes. A part of the routing has up to 4 MB, plus one entry.
const REQUEST_BYTES_MAX: usize = 12 << 20;
/// How long a connection may be silent between requests.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How long the agent may take to read a reply.
const REPLY_TIME_MAX: Duration = Duration::from_secs(10);

/// Serves until the listener fails.
///
/// # Errors
/// [`IpcError::Socket`] when no connection can be accepted any more.
pub fn serve(listener: &Listener, agent_uid: u32, mut node: Node, marks: Marks) -> Result<(), IpcError> {
    node.marks = marks;
    let node = Arc::new(Mutex::new(node));
    let damage = Arc::new(Damage::default());
    let router = Router::new(Arc::clone(&node), marks);
    watch(&node, &damage);
    crate::outbound::keep(&node);
    crate::forwarding::follow(&node);
    crate::ways::follow(&node);
    let loading = std::thread::Builder::new().name("modules".into()).spawn(|| {
        if let Err(error) = nft::load_modules() {
            warn!(error = chain(&error), "this host cannot have the packet filter that VMs need");
        }
    });
    if let Err(error) = loading {
        warn!(%error, "cannot load the kernel's modules in advance");
    }
    let (slots, threads) = (Arc::new(Slots::default()), Threads::new("connection"));
    loop {
        slots.take();
        let slot = Slot(Arc::clone(&slots));
        let connection = listener.accept()?;
        match connection.peer() {
            Ok(peer) if peer.uid == agent_uid => {}
            Ok(peer) => {
                warn!(peer.uid, peer.pid, "refused a connection that is not the agent's");
                continue;
            }
            Err(error) => {
                warn!(%error, "refused a connection from an unknown process");
                continue;
            }
        }
        let (node, router, damage) = (Arc::clone(&node), Arc::clone(&router), Arc::clone(&damage));
        let spawned = threads.run(move || {
            let _slot = slot;
            if let Err(error) = answer_all(&connection, &node, &router, &damage) {
                debug!(%error, "connection ended");
            }
        });
        if let Err(error) = spawned {
            warn!(%error, "cannot start a thread for a connection");
        }
    }
}

/// Starts a thread that repairs what other programs change, or has the agent do it. Without it, the agent
/// finds damage by itself once a minute.
fn watch(node: &Arc<Mutex<Node>>, damage: &Arc<Damage>) {
    let (node, damage) = (Arc::clone(node), Arc::clone(damage));
    let started = changes::Listener::open().and_then(|listener| {
        std::thread::Builder::new().name("changes".into()).spawn(move || {
            loop {
                let mut seen = listener.wait();
                if !seen.any() {
                    continue;
                }
                if seen.own_tables {
                    // Nics with outbound rules are cut off until then. A failure is logged below.
                    ignore_poison(node.lock()).filter.restore_tables().ok();
                }
                std::thread::sleep(SETTLE_PAUSE);
                // Under the lock no change of netd itself is half done.
                let result = locked(&node, |node| {
                    seen |= listener.arrived();
                    node.restore(&seen)
                });
                if let Err(error) = &result {
                    warn!(error = chain(error), "cannot repair what another program has changed");
                }
                if result.unwrap_or(true) {
                    damage.report();
                }
            }
        })
    });
    if let Err(error) = started {
        warn!(%error, "cannot watch for changes by other programs");
    }
}

fn answer_all(
    connection: &Connection,
    node: &Mutex<Node>,
    router: &Arc<Router>,
    damage: &Damage,
) -> Result<(), IpcError> {
    while let Some(message) = connection.receive(REQUEST_BYTES_MAX, Some(Instant::now() + SILENCE_MAX))? {
        let request: Request = match message.decode() {
            Ok(request) => request,
            Err(error) => {
                // An agent of another version learns from this reply that a retry does not help.
                let problem = not_understood(&error);
                warn!(%problem, "refused");
                connection.send(&Reply::Refused(problem), &[], Instant::now() + REPLY_TIME_MAX)?;
                continue;
            }
        };
        if let Request::AwaitDamage { seen } = request {
            damage.wait(seen, DAMAGE_WAIT_MAX);
        }
        let started = Instant::now();
        let (reply, tap) = answer(node, router, damage, &request)
            .unwrap_or_else(|error| (Reply::Refused(Problem::from(error)), None));
        let microseconds = started.elapsed().as_micros();
        match &reply {
            // These requests are too frequent or too large for the log.
            _ if matches!(
                request,
                Request::Route(_) | Request::Admit(_) | Request::ImportConnections { .. }
            ) => {}
            Reply::Refused(problem) => warn!(?request, %problem, microseconds, "refused"),
            Reply::Inventory(_) | Reply::Traffic(_) | Reply::Damage { .. } | Reply::Obstacles(_) => {
                debug!(?request, microseconds, "read");
            }
            _ => info!(?request, microseconds, "done"),
        }
        let descriptors: Vec<_> = tap.iter().map(AsFd::as_fd).collect();
        connection.send(&reply, &descriptors, Instant::now() + REPLY_TIME_MAX)?;
    }
    Ok(())
}

fn answer(
    node: &Mutex<Node>,
    router: &Arc<Router>,
    damage: &Damage,
    request: &Request,
) -> Result<(Reply, Option<OwnedFd>), ChangeError> {
    let done = |()| (Reply::Done, None);
    match request {
        Request::EnsureNetwork(spec) => locked(node, |node| node.ensure_network(spec)).map(done),
        Request::RemoveNetwork { name } => locked(node, |node| node.remove_network(name)).map(done),
        Request::EnsureNic { spec, open } => match locked(node, |node| node.ensure_nic(spec, *open))? {
            Some(tap) => Ok((Reply::Tap, Some(tap))),
            None => Ok((Reply::Done, None)),
        },
        Request::Admit(admission) => locked(node, |node| node.admit(admission)).map(done),
        Request::RemoveNic { id } => {
            let taps = locked(node, |node| node.release_nic(id))?;
            nic::delete_taps(&Links::connect()?, &taps).map(done)
        }
        Request::Traffic { id } => Ok((Reply::Traffic(locked(node, |node| node.traffic(id))?), None)),
        Request::Route(update) => Ok((Reply::Routing(router.route(update.clone())?), None)),
        Request::ExportConnections { addresses } => {
            Ok((Reply::Connections(locked(node, |node| node.export_connections(addresses))?), None))
        }
        Request::ImportConnections { addresses, connections } => {
            locked(node, |node| node.import_connections(addresses, connections)).map(done)
        }
        Request::List => Ok((Reply::Inventory(locked(node, Node::list)?), None)),
        Request::AwaitDamage { .. } => Ok((Reply::Damage { mark: damage.mark() }, None)),
        // This runs nft several times, and VMs that start must not wait for it.
        Request::Obstacles => Ok((Reply::Obstacles(nft::obstacles()?), None)),
    }
}

fn not_understood(error: &IpcError) -> Problem {
    let cause = error.source().map(ToString::to_string).unwrap_or_default();
    Problem { kind: ProblemKind::Invalid, message: format!("netd does not understand this request: {cause}") }
}

/// Limits the number of connections.
#[derive(Default)]
struct Slots {
    used: Mutex<usize>,
    freed: std::sync::Condvar,
}

impl Slots {
    fn take(&self) {
        let used = ignore_poison(self.used.lock());
        let full = |used: &mut usize| *used >= CONNECTIONS_MAX;
        let mut used = ignore_poison(self.freed.wait_while(used, full));
        *used += 1;
    }
}

/// The slot of one connection. Dropping it frees the slot.
struct Slot(Arc<Slots>);

impl Drop for Slot {
    fn drop(&mut self) {
        *ignore_poison(self.0.used.lock()) -= 1;
        self.0.freed.notify_one();
    }
}
