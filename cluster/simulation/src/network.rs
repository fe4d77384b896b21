//! The network between simulated nodes. Bytes take some time on a connection. The path between two nodes can
//! be slow, or cut in one or both directions; data in flight then waits until it is open again. Connections
//! can break. Requests and replies are frames of their own, which overtake each other and are sometimes
//! delivered twice.

mod end;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::Waker;
use std::time::Duration;

use blixard_node::raft::peer::{Connect, Connected};
use blixard_node::state::NodeId;
use blixard_util::locks::ignore_poison;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::Instant;

pub use self::end::End;
use crate::dice::Dice;
use crate::trace::Trace;

/// When the first packet of a connection is sent again after a loss (RFC 6298, section 2.1), and how often it
/// is sent before a node gives up: after 2 s, like a real node.
const SENT_AGAIN: Duration = Duration::from_secs(1);
const TRIES: usize = 2;
/// Offset of a frame's kind, the kind of requests and replies, and the kind of replication.
const KIND_AT: usize = 4;
const CALL: u8 = 2;
const APPEND: u8 = 1;
/// Number of replication connections whose first bytes are remembered, and how many bytes of each.
const SAID_MAX: usize = 64;
const SAID_BYTES_MAX: usize = 64 << 10;
/// Offset of a frame's content.
const CONTENT_AT: usize = 13;

/// One run of a node process: the node and the number of the run.
pub type Run = (NodeId, u64);

/// Serves a connection from another node.
pub type Serve = Arc<dyn Fn(End, NodeId) + Send + Sync>;

#[derive(Debug)]
enum Item {
    Bytes(Vec<u8>),
    /// The other end has closed the connection, on purpose or because it is gone.
    End,
    Reset,
}

/// One direction of a connection.
#[derive(Debug)]
struct Pipe {
    from: Run,
    to: Run,
    items: BTreeMap<(Instant, u64), Item>,
    next: u64,
    /// Nothing arrives before this time.
    not_before: Instant,
    /// When the newest bytes arrive, for streams that keep their order.
    newest: Instant,
    bytes: usize,
    /// Bytes of the last item that were not read yet.
    rest: VecDeque<u8>,
    reset: bool,
    ended: bool,
    /// The other host is gone without closing the connection.
    silent: bool,
    /// Whether frames are delivered independently of each other. Known once the first one is sent.
    frames: Option<bool>,
    begun: Vec<u8>,
    /// The remembered first bytes.
    said: Option<Said>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

/// The first bytes that were sent over a connection.
type Said = Arc<Mutex<Vec<u8>>>;
type SharedPipe = Arc<Mutex<Pipe>>;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    ignore_poison(mutex.lock())
}

impl Pipe {
    fn new(from: Run, to: Run) -> SharedPipe {
        let now = Instant::now();
        Arc::new(Mutex::new(Self {
            from,
            to,
            items: BTreeMap::new(),
            next: 0,
            not_before: now,
            newest: now,
            bytes: 0,
            rest: VecDeque::new(),
            reset: false,
            ended: false,
            silent: false,
            frames: None,
            begun: Vec::new(),
            said: None,
            reader: None,
            writer: None,
        }))
    }

    fn wake(&mut self) {
        self.reader.take().into_iter().chain(self.writer.take()).for_each(Waker::wake);
    }

    fn put(&mut self, at: Instant, item: Item) {
        if let Item::Bytes(bytes) = &item {
            self.bytes += bytes.len();
        }
        self.items.insert((at, self.next), item);
        self.next += 1;
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    fn put_in_order(&mut self, at: Instant, item: Item) {
        self.newest = self.newest.max(at);
        self.put(self.newest, item);
    }

    fn break_off(&mut self) {
        self.reset = true;
        self.wake();
    }
}

/// The state of the path from one node to another.
#[derive(Debug, Clone, Copy)]
struct PathState {
    cut: bool,
    slow_ms: u64,
}

struct Inner {
    dice: Dice,
    /// Paths that are cut or slow.
    paths: BTreeMap<(NodeId, NodeId), PathState>,
    servers: BTreeMap<NodeId, (u64, Serve)>,
    /// Hosts without power.
    dark: BTreeSet<NodeId>,
    pipes: Vec<Weak<Mutex<Pipe>>>,
    trace: Trace,
    /// The first bytes of replication connections, with sender and receiver; oldest first.
    said: VecDeque<(NodeId, NodeId, Said)>,
    /// How many of 1000 requests or replies are delivered twice.
    twice_per_mille: u64,
    /// What the distance adds to each message.
    distance_ms: u64,
}

impl Inner {
    fn path(&self, from: NodeId, to: NodeId) -> PathState {
        self.paths.get(&(from, to)).copied().unwrap_or(PathState { cut: false, slow_ms: 0 })
    }

    fn delay(&mut self, from: NodeId, to: NodeId) -> Duration {
        let slow_ms = self.path(from, to).slow_ms;
        let usual = self.dice.within(0..=2);
        let more = if slow_ms > 0 { self.dice.within(0..=slow_ms) } else { 0 };
        Duration::from_millis(self.distance_ms + usual + more)
    }

    fn each_pipe(&mut self, mut work: impl FnMut(&mut Pipe, &mut Dice)) {
        self.pipes.retain(|pipe| pipe.strong_count() > 0);
        for pipe in &self.pipes {
            if let Some(pipe) = pipe.upgrade() {
                work(&mut lock(&pipe), &mut self.dice);
            }
        }
    }
}

/// The network. Clones are the same one.
#[derive(Clone)]
pub struct Network(Arc<Mutex<Inner>>);

impl Network {
    /// A network without nodes.
    pub fn new(dice: Dice, trace: Trace, twice_per_mille: u64) -> Self {
        Self(Arc::new(Mutex::new(Inner {
            dice,
            paths: BTreeMap::new(),
            servers: BTreeMap::new(),
            dark: BTreeSet::new(),
            pipes: Vec::new(),
            said: VecDeque::new(),
            trace,
            twice_per_mille,
            distance_ms: 0,
        })))
    }

    fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.0)
    }

    /// The connector of one run of a node.
    pub fn of(&self, run: Run) -> Arc<dyn Connect> {
        Arc::new(Port { network: self.clone(), run })
    }

    /// Lets a node accept connections from now on.
    pub fn listen(&self, run: Run, serve: Serve) {
        let mut inner = self.inner();
        inner.servers.insert(run.0, (run.1, serve));
        inner.dark.remove(&run.0);
        // The other ends of connections to an earlier run notice now that it is over.
        inner.each_pipe(|pipe, _| {
            if pipe.silent && (pipe.from.0 == run.0 || pipe.to.0 == run.0) {
                pipe.break_off();
            }
        });
    }

    /// Ends the connections of a run. Its system notifies the other ends, unless the host has no power.
    pub fn end(&self, run: Run, dark: bool) {
        let mut inner = self.inner();
        if inner.servers.get(&run.0).is_some_and(|(number, _)| *number == run.1) {
            inner.servers.remove(&run.0);
        }
        if dark {
            inner.dark.insert(run.0);
        }
        inner.each_pipe(|pipe, dice| {
            if pipe.to == run {
                // Nothing is read here any more. A writer notices that sooner or later.
                pipe.items.clear();
                if dark {
                    pipe.silent = true
                } else {
                    pipe.break_off()
                }
                pipe.wake();
            } else if pipe.from == run && dark {
                pipe.items.clear();
                pipe.silent = true;
            } else if pipe.from == run {
                let at = Instant::now() + dice.millis(0..=3);
                pipe.put_in_order(at, Item::Reset);
            }
        });
    }

    /// Cuts the path from one node to another, or opens it.
    pub fn cut(&self, from: NodeId, to: NodeId, cut: bool) {
        let mut inner = self.inner();
        let slow_ms = inner.path(from, to).slow_ms;
        inner.paths.insert((from, to), PathState { cut, slow_ms });
        if cut {
            return;
        }
        let now = Instant::now();
        inner.each_pipe(|pipe, dice| {
            if (pipe.from.0, pipe.to.0) == (from, to) {
                // Lost packets are sent again after a while, unless the connection was given up.
                pipe.not_before = now + dice.millis(0..=400);
                if dice.chance(300) {
                    pipe.reset = true;
                }
                pipe.wake();
            }
        });
    }

    /// The number of the run of a node, if it runs and packets pass between both nodes.
    pub fn reaches(&self, from: NodeId, to: NodeId) -> Option<u64> {
        let inner = self.inner();
        let is_open = !inner.path(from, to).cut && !inner.path(to, from).cut;
        inner.servers.get(&to).filter(|_| is_open).map(|(run, _)| *run)
    }

    /// Slows a path down; with 0 it has its usual speed.
    pub fn slow(&self, from: NodeId, to: NodeId, slow_ms: u64) {
        let mut inner = self.inner();
        let cut = inner.path(from, to).cut;
        inner.paths.insert((from, to), PathState { cut, slow_ms });
    }

    /// Delays each message between any two nodes.
    pub fn move_apart(&self, distance_ms: u64) {
        self.inner().distance_ms = distance_ms;
    }

    /// Breaks all connections between two nodes.
    pub fn break_connections(&self, a: NodeId, b: NodeId) {
        self.inner().each_pipe(|pipe, _| {
            let ends = (pipe.from.0, pipe.to.0);
            if ends == (a, b) || ends == (b, a) {
                pipe.break_off();
            }
        });
    }

    /// Lets a node open a new connection and repeat what it once sent over a replication connection.
    pub fn repeat(&self, dice: &mut Dice) {
        let (serve, end, from) = {
            let mut inner = self.inner();
            let said: Vec<_> = inner.said.iter().cloned().collect();
            let Some((from, to, said)) = dice.pick(&said) else { return };
            let Some((number, serve)) = inner.servers.get(&to).map(|(n, serve)| (*n, Arc::clone(serve)))
            else {
                return;
            };
            let bytes = lock(&said).clone();
            inner.trace.note(format_args!("{from} repeats {} bytes to {to}", bytes.len()));
            // This is not a run of the sender, because its own process does not know the connection.
            let (here, there) = ((from, u64::MAX), (to, number));
            let (forth, back) = (Pipe::new(here, there), Pipe::new(there, here));
            inner.pipes.extend([Arc::downgrade(&forth), Arc::downgrade(&back)]);
            let (begin, end) = (Instant::now() + dice.millis(0..=200), dice.millis(0..=500));
            {
                let mut forth = lock(&forth);
                forth.put_in_order(begin, Item::Bytes(bytes));
                forth.put_in_order(begin + end, Item::End);
            }
            (serve, End::new(self.clone(), forth, back), from)
        };
        serve(end, from);
    }

    fn write(&self, pipe: &SharedPipe, bytes: &[u8]) {
        let mut inner = self.inner();
        let mut pipe = lock(pipe);
        let (from, to) = (pipe.from.0, pipe.to.0);
        if pipe.silent {
            return;
        }
        let frames = *pipe.frames.get_or_insert_with(|| bytes.get(KIND_AT) == Some(&CALL));
        if !frames {
            if pipe.said.is_none() && bytes.get(KIND_AT) == Some(&APPEND) {
                let said = Arc::new(Mutex::new(Vec::new()));
                if inner.said.len() == SAID_MAX {
                    inner.said.pop_front();
                }
                inner.said.push_back((from, to, Arc::clone(&said)));
                pipe.said = Some(said);
            }
            // Each write consists of whole frames.
            if let Some(mut said) = pipe.said.as_ref().map(|said| lock(said))
                && said.len() + bytes.len() <= SAID_BYTES_MAX
            {
                said.extend_from_slice(bytes);
            }
            let at = Instant::now() + inner.delay(from, to);
            pipe.put_in_order(at, Item::Bytes(bytes.to_vec()));
            return;
        }
        pipe.begun.extend_from_slice(bytes);
        while let Some(frame) = next_frame(&mut pipe.begun) {
            let at = Instant::now() + inner.delay(from, to);
            let twice = inner.twice_per_mille;
            // Never duplicate a proposal: it would be applied twice, and neither real connections nor nodes
            // do that.
            let proposal =
                frame.get(CONTENT_AT..).is_some_and(|content| content.starts_with(b"{\"propose\""));
            if !proposal && inner.dice.chance(twice) {
                let again = at + inner.dice.millis(0..=500);
                pipe.put(again, Item::Bytes(frame.clone()));
            }
            pipe.put(at, Item::Bytes(frame));
        }
    }
}

fn next_frame(begun: &mut Vec<u8>) -> Option<Vec<u8>> {
    let length = u32::from_le_bytes(begun.get(..4)?.try_into().ok()?);
    let length = usize::try_from(length).ok()? + 4;
    if begun.len() < length {
        return None;
    }
    let rest = begun.split_off(length);
    Some(std::mem::replace(begun, rest))
}

/// Connects from one run of a node.
struct Port {
    network: Network,
    run: Run,
}

impl Connect for Port {
    fn connect(&self, node: NodeId, _: SocketAddr) -> BoxFuture<'_, io::Result<Connected>> {
        async move {
            let from = self.run.0;
            let reachable = |inner: &Inner| {
                !inner.path(from, node).cut && !inner.path(node, from).cut && !inner.dark.contains(&node)
            };
            for _ in 0..TRIES {
                let (time, arrives) = {
                    let mut inner = self.network.inner();
                    let time = inner.delay(from, node) + inner.delay(node, from);
                    if reachable(&inner) { (time, true) } else { (SENT_AGAIN, false) }
                };
                tokio::time::sleep(time).await;
                if arrives {
                    break;
                }
            }
            let (end, serve, other) = {
                let mut inner = self.network.inner();
                if !reachable(&inner) {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                let served = inner.servers.get(&node).map(|(number, serve)| (*number, Arc::clone(serve)));
                let (number, serve) = served.ok_or(io::ErrorKind::ConnectionRefused)?;
                let there = (node, number);
                let (to, back) = (Pipe::new(self.run, there), Pipe::new(there, self.run));
                inner.pipes.extend([Arc::downgrade(&to), Arc::downgrade(&back)]);
                inner.trace.note(format_args!("{from} connects to {node}"));
                let network = &self.network;
                let end = End::new(network.clone(), Arc::clone(&back), Arc::clone(&to));
                (end, serve, End::new(network.clone(), to, back))
            };
            serve(other, from);
            // Requests overtake each other here, and would overtake a greeting.
            Ok(Connected { stream: Box::new(end), greeted: false, certificate: None })
        }
        .boxed()
    }
}
