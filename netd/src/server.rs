//! Accepts only connections of the agent, and handles its requests one after another.

use std::error::Error;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_ipc::{Connection, IpcError, Listener};
use blixard_netd_api::request::DAMAGE_WAIT_MAX;
use blixard_netd_api::{Problem, ProblemKind, Reply, Request};
use blixard_util::errors::chain;
use blixard_util::locks::ignore_poison;
use tracing::{debug, info, warn};

use crate::changes;
use crate::damage::Damage;
use crate::error::ChangeError;
use crate::nft;
use crate::node::Node;

/// Most connections at a time; a further one waits until one of them ends.
const CONNECTIONS_MAX: usize = 8;
/// Largest request in bytes: a nic with 500 ranges of ports needs 50 KiB.
const REQUEST_BYTES_MAX: usize = 64 << 10;
/// How long a connection may be silent between requests.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How long the agent may take to read a reply.
const REPLY_TIME_MAX: Duration = Duration::from_secs(10);

/// How long netd waits after a change by another program: most make several in a row.
const SETTLE_PAUSE: Duration = Duration::from_millis(50);

/// Serves until the listener fails.
///
/// # Errors
/// [`IpcError::Socket`] when no connection can be accepted any more.
pub fn serve(listener: &Listener, agent_uid: u32, node: Node) -> Result<(), IpcError> {
    let node = Arc::new(Mutex::new(node));
    let damage = Arc::new(Damage::default());
    watch(&node, &damage);
    let loading = std::thread::Builder::new().name("modules".into()).spawn(|| {
        if let Err(error) = nft::load_modules() {
            warn!(error = chain(&error), "this host cannot have the packet filter that VMs need");
        }
    });
    if let Err(error) = loading {
        warn!(%error, "cannot load the kernel's modules in advance");
    }
    let slots = Arc::new(Slots::default());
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
        let (node, damage) = (Arc::clone(&node), Arc::clone(&damage));
        let spawned = std::thread::Builder::new().name("connection".into()).spawn(move || {
            let _slot = slot;
            if let Err(error) = answer_all(&connection, &node, &damage) {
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
                std::thread::sleep(SETTLE_PAUSE);
                // Under the lock no change of netd itself is half done.
                let mut node = ignore_poison(node.lock());
                seen |= listener.arrived();
                let result = node.restore(&seen);
                if let Err(error) = &result {
                    warn!(error = chain(error), "cannot repair what another program has changed");
                    if error.is_lost_connection() {
                        reconnect(&mut node);
                    }
                }
                drop(node);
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

fn answer_all(connection: &Connection, node: &Mutex<Node>, damage: &Damage) -> Result<(), IpcError> {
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
        let (reply, tap) = answer(node, damage, &request)
            .unwrap_or_else(|error| (Reply::Refused(Problem::from(error)), None));
        let microseconds = started.elapsed().as_micros();
        match &reply {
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
        Request::RemoveNic { id } => locked(node, |node| node.remove_nic(id)).map(done),
        Request::Traffic { id } => Ok((Reply::Traffic(locked(node, |node| node.traffic(id))?), None)),
        Request::List => Ok((Reply::Inventory(locked(node, Node::list)?), None)),
        Request::AwaitDamage { .. } => Ok((Reply::Damage { mark: damage.mark() }, None)),
        // This runs nft several times, and VMs that start must not wait for it.
        Request::Obstacles => Ok((Reply::Obstacles(nft::obstacles()?), None)),
    }
}

/// Reads or changes the node while no other connection does.
fn locked<T>(
    node: &Mutex<Node>,
    act: impl FnOnce(&Node) -> Result<T, ChangeError>,
) -> Result<T, ChangeError> {
    // A panic of another thread leaves no invalid state, because every request reads the kernel first.
    let mut node = ignore_poison(node.lock());
    let result = act(&node);
    if result.as_ref().is_err_and(ChangeError::is_lost_connection) {
        reconnect(&mut node);
    }
    result
}

fn not_understood(error: &IpcError) -> Problem {
    let cause = error.source().map(ToString::to_string).unwrap_or_default();
    Problem { kind: ProblemKind::Invalid, message: format!("netd does not understand this request: {cause}") }
}

/// After a missing reply the old connection may never reply again, or deliver the late reply to a new
/// request.
fn reconnect(node: &mut Node) {
    match Node::open() {
        Ok(mut fresh) => {
            fresh.nics = std::mem::take(&mut node.nics);
            *node = fresh.forbidding(std::mem::take(&mut node.filter.forbidden));
        }
        Err(error) => warn!(%error, "cannot connect to the kernel again"),
    }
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
