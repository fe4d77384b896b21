//! The simulated cluster: hosts with their nodes, which start, die and start again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use blixard_agent_api::{BlobRef, Digest};
use blixard_api::ProjectName;
use blixard_api::image::ImageConfig;
use blixard_netd_api::Subnet;
use blixard_node::state::{
    Answer, Command, ImageRecord, JoinTokenRecord, KernelRecord, LEASE_MS, MemberCommand, NetworkRecord,
    NodeFacts, NodeId, Proposal, feature_level,
};
use blixard_util::locks::ignore_poison;
use futures::FutureExt;
use tokio::time::Instant;

use crate::census::Census;
use crate::clock::HostClock;
use crate::dice::Dice;
use crate::disk::Disk;
use crate::host::Host;
use crate::member::Member;
use crate::mover::Fleet;
use crate::network::Network;
use crate::node::{Machine, Node, StartInfo};
use crate::trace::Trace;

/// Longest time for a node to start, or for the cluster to form.
const START_MAX: Duration = Duration::from_secs(20);
/// Clocks differ by at most 1.8 %; the cluster allows 2 %.
const FAST_PPM_MAX: u64 = 9_000;
/// The image of all VMs.
pub const IMAGE: &str = "img";

/// A node and its host.
pub struct Place {
    /// What the node runs on.
    pub machine: Machine,
    /// The node, while it runs.
    pub node: Option<Node>,
    /// How often the node was started.
    pub runs: u64,
    /// When to start the node again.
    pub again: Option<Instant>,
    /// Whether the host has power.
    pub powered: bool,
    /// Whether the node was removed from the cluster.
    pub removed: bool,
    /// Whether the node's files may be damaged, so that it must get its state from the others.
    pub rotten: bool,
    /// Whether the node has lost its state folder for good. It has to be removed.
    pub lost: bool,
    /// The revision since which the node is a member. If it is missing in a state of this revision or a later
    /// one, it was removed.
    pub since: u64,
}

/// The nodes that run now, for clients.
#[derive(Clone, Default)]
pub struct Running(Arc<Mutex<BTreeMap<NodeId, Member>>>);

impl Running {
    fn map(&self) -> MutexGuard<'_, BTreeMap<NodeId, Member>> {
        ignore_poison(self.0.lock())
    }

    /// All running nodes.
    pub fn all(&self) -> Vec<Member> {
        self.map().values().cloned().collect()
    }

    /// The running node with this number.
    pub fn get(&self, node: NodeId) -> Option<Member> {
        self.map().get(&node).cloned()
    }
}

/// The cluster.
pub struct World {
    /// Nodes by number.
    pub places: BTreeMap<NodeId, Place>,
    /// The network.
    pub network: Network,
    /// Where VMs run.
    pub census: Census,
    /// The trace of events.
    pub trace: Trace,
    /// The nodes that run now.
    pub running: Running,
    /// Hosts that wait for a new node, because their last one had lost its state and was removed.
    pub vacant: Vec<Arc<Host>>,
    /// The hosts of all nodes.
    pub fleet: Fleet,
    /// The feature level at which the cluster is created.
    pub level: u32,
    /// Nodes work with an old state as it is, as the programs that have written it did.
    pub has_old_program: bool,
    dice: Dice,
    folder: PathBuf,
    tokens: u64,
    rotted: bool,
    has_lost: bool,
}

/// A reference to content that does not exist.
pub fn blob(number: u64) -> BlobRef {
    let mut bytes = [0; 32];
    bytes.iter_mut().zip(number.to_le_bytes()).for_each(|(to, from)| *to = from);
    BlobRef { digest: Digest::from_bytes(bytes), size_bytes: number }
}

/// The command that stores an image with this content.
pub fn image(name: &str, number: u64) -> Command {
    Command::PutImage(Box::new(ImageRecord {
        name: name.into(),
        project: ProjectName::default(),
        blob: blob(number),
        fs: "erofs".into(),
        created_at_ms: 1,
        config: ImageConfig { command: vec!["/bin/sh".into()], ..ImageConfig::default() },
        source: None,
        ext4: None,
    }))
}

fn facts(node: NodeId) -> Box<NodeFacts> {
    Box::new(NodeFacts {
        name: format!("n{node}"),
        address: Some(std::net::SocketAddr::from(([10, 0, 0, 1], 9000))),
        public_key: Some(format!("key of {node}")),
        link_key: None,
        labels: BTreeMap::new(),
        version: "simulated".into(),
        feature_level: feature_level(),
        trust_version: 1,
    })
}

impl World {
    /// A world without nodes. `folder` is on the real host, for code that needs one but does not use it here.
    pub fn new(mut dice: Dice, trace: Trace, folder: PathBuf) -> Self {
        let twice = dice.pick(&[0, 20, 100]).unwrap_or(0);
        let network = Network::new(dice.fork(), trace.clone(), twice);
        let census = Census::new(trace.clone());
        Self {
            places: BTreeMap::new(),
            network,
            census,
            trace,
            running: Running::default(),
            vacant: Vec::new(),
            fleet: Fleet::default(),
            level: feature_level(),
            has_old_program: false,
            dice,
            folder,
            tokens: 0,
            rotted: false,
            has_lost: false,
        }
    }

    /// Adds a host for this node, which has been a member since this revision. Uses a vacant host if there is
    /// one.
    pub fn add_place(&mut self, node: NodeId, since: u64) {
        let fast = i64::try_from(self.dice.within(0..=2 * FAST_PPM_MAX)).unwrap_or(0);
        let dice = self.dice.fork();
        let host = self.vacant.pop().unwrap_or_else(|| {
            let clock = Arc::new(HostClock::new(fast - i64::try_from(FAST_PPM_MAX).unwrap_or(0)));
            Host::new(node, clock, dice, self.census.clone(), self.trace.clone())
        });
        let disk = Disk::new(self.dice.fork());
        self.fleet.add(node, Arc::clone(&host));
        let machine = Machine {
            host,
            fleet: self.fleet.clone(),
            disk,
            network: self.network.clone(),
            trace: self.trace.clone(),
        };
        let place = Place {
            machine,
            node: None,
            runs: 0,
            again: None,
            powered: true,
            removed: false,
            rotten: false,
            lost: false,
            since,
        };
        self.places.insert(node, place);
    }

    /// Starts a node. If its disk is full or broken the start may fail, and is tried again later.
    pub async fn start(&mut self, node: NodeId, founder: bool) {
        let others: Vec<NodeId> = self.places.keys().copied().filter(|other| *other != node).collect();
        let Some(place) = self.places.get_mut(&node) else { return };
        place.runs += 1;
        place.again = None;
        if !place.powered {
            place.powered = true;
            place.machine.host.boot();
            self.trace.note(format_args!("{node} boots"));
        }
        self.trace.note(format_args!("{node} starts"));
        let run = (node, place.runs);
        let info = StartInfo { others, has_been: place.rotten, converts: !self.has_old_program };
        let started = Node::start(&place.machine, run, founder, info, &self.folder);
        match tokio::time::timeout(START_MAX, started).await {
            Ok(Ok(started)) => {
                let consensus = &started.member.consensus;
                let (numbers, voters) = (consensus.numbers(), consensus.electorate());
                self.trace.note(format_args!("{node} runs: {numbers:?}, {voters:?}"));
                self.running.map().insert(node, started.member.clone());
                place.node = Some(started);
                place.rotten = false;
            }
            Ok(Err(error)) if place.machine.disk.has_refused() || (place.rotten && error.is_damage()) => {
                self.trace.note(format_args!("{node} cannot start: {error}"));
                place.again = Some(Instant::now() + Duration::from_secs(1));
            }
            Ok(Err(error)) => {
                let why = blixard_node::errors::chain(&error);
                self.trace.wrong(format_args!("{node} cannot start: {why}"));
            }
            Err(_) => self.trace.wrong(format_args!("{node} does not start in time")),
        }
    }

    /// Kills a node, or with `dark` cuts the power of its host. The node comes back after this time.
    pub fn kill(&mut self, node: NodeId, dark: bool, back: Duration) {
        let Some(place) = self.places.get_mut(&node) else { return };
        let Some(killed) = place.node.take() else { return };
        self.trace.note(format_args!("{node} dies, {}", if dark { "without power" } else { "alone" }));
        self.running.map().remove(&node);
        killed.kill(&self.network, dark);
        if dark {
            place.machine.disk.lose_power();
            place.machine.host.lose_power();
            place.powered = false;
        }
        place.again = Some(Instant::now() + back);
    }

    /// Kills the leader if it is changing the set of voters right now. Returns whether it did.
    pub fn end_change(&mut self) -> bool {
        let changes =
            |member: &Member| member.consensus.leads() && member.consensus.electorate().sets.len() > 1;
        let leader = self.running.all().into_iter().find(changes).map(|member| member.consensus.node());
        leader.into_iter().for_each(|leader| self.kill(leader, false, Duration::from_secs(2)));
        leader.is_some()
    }

    /// Whether a node can lose its data, because others have the same: there must be at least three voters,
    /// and none of them may have been removed, because its host may be gone for good before another node
    /// votes in its place.
    fn has_copies(&self) -> bool {
        let present = |voter: &NodeId| {
            self.places.get(voter).is_some_and(|place| !place.removed && !place.lost && !place.rotten)
        };
        let all = self.running.all();
        let enough = |member: &Member| {
            // While the voters change, each of the two sets needs a majority of its own.
            let sets = member.consensus.electorate().sets;
            !sets.is_empty() && sets.iter().all(|voters| voters.len() >= 3 && voters.iter().all(present))
        };
        !all.is_empty() && all.iter().all(enough)
    }

    /// Kills a node for good and deletes its state folder. Its host stays. Happens once in a run.
    pub fn lose(&mut self, node: NodeId) {
        if self.has_lost || !self.has_copies() {
            return;
        }
        self.kill(node, false, Duration::ZERO);
        let Some(place) = self.places.get_mut(&node).filter(|place| place.node.is_none()) else { return };
        self.has_lost = true;
        (place.lost, place.again) = (true, None);
        place.machine.disk.clear();
        self.trace.note(format_args!("{node} loses its state folder"));
    }

    /// Kills a node and damages its files. Happens once in a run.
    pub fn rot(&mut self, node: NodeId, back: Duration) {
        if self.rotted || !self.has_copies() {
            return;
        }
        self.kill(node, false, back);
        let Some(place) = self.places.get_mut(&node).filter(|place| place.node.is_none()) else { return };
        self.rotted = true;
        place.rotten = true;
        self.trace.note(format_args!("{node} rots: {}", place.machine.disk.rot()));
    }

    /// Starts nodes again that ended by themselves, and those whose time has come.
    pub async fn supervise(&mut self) {
        let mut ended = Vec::new();
        for (node, place) in &self.places {
            let Some(running) = &place.node else { continue };
            if let Some(reason) = running.member.consensus.stopped().now_or_never() {
                ended.push(*node);
                self.trace.note(format_args!("{node} stops: {reason}"));
                if !place.machine.disk.has_refused() {
                    self.trace.wrong(format_args!("consensus of {node} stops for no reason: {reason}"));
                }
            }
        }
        for node in ended {
            self.kill(node, false, Duration::from_millis(500));
        }
        let due = |place: &Place| !place.removed && place.again.is_some_and(|at| at <= Instant::now());
        let due: Vec<NodeId> =
            self.places.iter().filter(|(_, place)| due(place)).map(|(node, _)| *node).collect();
        for node in due {
            self.start(node, false).await;
        }
    }

    /// A folder of the real host.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Any running member.
    pub fn some(&self) -> Option<Member> {
        let mut members = self.places.iter().filter(|(_, place)| !place.removed);
        members.find_map(|(node, _)| self.running.get(*node))
    }

    /// Proposes a command through any running node.
    ///
    /// # Errors
    /// Why the command was not applied.
    pub async fn propose(&self, command: Command) -> Result<Answer, String> {
        let consensus = self.some().ok_or("no node runs")?.consensus;
        let proposal = Proposal { now_ms: consensus.clock().now_ms(), key: None, by: None, command };
        let (_, outcome) = consensus.propose(proposal).await.map_err(|error| error.to_string())?;
        outcome.map_err(|refusal| refusal.to_string())
    }

    /// Creates the cluster with its first node.
    ///
    /// # Errors
    /// Why the cluster was not created.
    pub async fn found(&mut self) -> Result<(), String> {
        self.add_place(NodeId(1), 0);
        self.begin().await
    }

    /// Starts the first node, which has no state, so that it creates a cluster.
    ///
    /// # Errors
    /// Why the cluster was not created.
    pub async fn begin(&mut self) -> Result<(), String> {
        self.start(NodeId(1), true).await;
        let consensus = self.running.get(NodeId(1)).ok_or("the first node does not run")?.consensus;
        consensus.replayed().await.map_err(|error| error.to_string())?;
        let subnet = |gateway: &str, prefix| {
            Ok::<_, String>(Subnet { gateway: gateway.parse().map_err(|_| "an address")?, prefix })
        };
        let network = NetworkRecord {
            name: "default".into(),
            v4: subnet("10.88.0.1", 24)?,
            v6: subnet("fd62:1::1", 64)?,
            nat: true,
            mtu: 1500,
            next_host: 2,
            short_name: String::new(),
            ipv4_names_only: true,
            ip_range: None,
            labels: Default::default(),
            annotations: Default::default(),
            more_v4: Vec::new(),
            grows: false,
            allowed: Default::default(),
            allowed_ports: Default::default(),
        };
        let kernel = KernelRecord {
            name: "default".into(),
            release: "6.1.0".into(),
            kernel: blob(2),
            initramfs: blob(3),
            modules: vec![],
            created_at_ms: 1,
            module_image: None,
            lacks_erofs: false,
            takes_secrets: false,
            stacks_mounts: false,
            image: None,
            parameters: vec![],
        };
        let init = Command::InitCluster {
            feature_level: self.level,
            network,
            node: NodeId(1),
            node_name: "n1".into(),
            lease_ms: LEASE_MS,
            automatic_sizes: false,
        };
        self.propose(init).await?;
        self.propose(Command::Member(Box::new(MemberCommand::Announce {
            node: NodeId(1),
            facts: facts(NodeId(1)),
        })))
        .await?;
        let since = consensus.replica().state().revision();
        self.places.entry(NodeId(1)).and_modify(|place| place.since = since);
        self.propose(image(IMAGE, 1)).await?;
        self.propose(Command::PutKernel(Box::new(kernel))).await?;
        Ok(())
    }

    /// Lets another node join.
    ///
    /// # Errors
    /// Why it cannot join.
    pub async fn join(&mut self) -> Result<NodeId, String> {
        let node = self.admit().await?;
        self.start(node, false).await;
        Ok(node)
    }

    /// Admits another node without starting it.
    ///
    /// # Errors
    /// Why it was not admitted.
    pub async fn admit(&mut self) -> Result<NodeId, String> {
        self.tokens += 1;
        let sha256 = format!("token {}", self.tokens);
        let token = JoinTokenRecord { sha256: sha256.clone(), created_at_ms: 0, expires_at_ms: u64::MAX };
        self.propose(Command::Member(Box::new(MemberCommand::PutJoinToken(token)))).await?;
        let number = self.places.keys().next_back().map_or(1, |last| last.0 + 1);
        let mut facts = facts(NodeId(number));
        facts.name = format!("n{number}-{}", self.tokens);
        let join = MemberCommand::Join { token: sha256, facts };
        let Answer::Node(record) = self.propose(Command::Member(Box::new(join))).await? else {
            return Err("the answer contains no node".into());
        };
        let newest =
            self.running.all().into_iter().map(|member| member.consensus.replica().state().revision()).max();
        self.add_place(record.id, newest.unwrap_or(0));
        Ok(record.id)
    }

    /// Waits until all nodes are members and have reported their capacity, and enough of them vote.
    pub async fn formed(&mut self) {
        let until = Instant::now() + START_MAX * u32::try_from(self.places.len() / 25 + 1).unwrap_or(1);
        loop {
            let consensus = match self.running.all().into_iter().next() {
                Some(first) => first.consensus,
                None => return self.trace.wrong("no node runs"),
            };
            let nodes = self.places.len();
            let voters: BTreeSet<NodeId> = consensus.standing().0;
            let wanted = if nodes.is_multiple_of(2) { nodes - 1 } else { nodes }.min(5);
            let told =
                consensus.replica().state().nodes().filter(|node| node.offer.capacity.is_some()).count();
            if voters.len() == wanted && told == nodes {
                return self.trace.note("formed");
            }
            if Instant::now() > until {
                return self
                    .trace
                    .wrong(format_args!("not formed: {voters:?} vote, {told} of {nodes} report"));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}
