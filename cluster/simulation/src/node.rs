//! One run of a node process: the parts that `blixard_node::node` puts together, on a simulated host. It can
//! end at any moment. Its remaining tasks then reach neither disk nor network nor agent.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_node::background::lease::Renewer;
use blixard_node::background::{heartbeats, lease_file, membership, moves, upkeep};
use blixard_node::clock::{Clock, Time};
use blixard_node::errors::chain;
use blixard_node::host::local::Local;
use blixard_node::host::names::{NameService, Names};
use blixard_node::host::sync::HostSync;
use blixard_node::images::Importer;
use blixard_node::images::blobs::BlobStore;
use blixard_node::operations::metrics::Metrics;
use blixard_node::operations::{self, Api};
use blixard_node::raft::peer::server::PeerServer;
use blixard_node::raft::{Consensus, ConsensusError, ELECTION_TIMEOUT_MS, Opening};
use blixard_node::raft::{rebuild, upgrade};
use blixard_node::state::NodeId;
use blixard_node::transfer::{ContentServer, Transfers};
use blixard_node::watch;
use tokio_util::sync::CancellationToken;

use crate::disk::Disk;
use crate::host::Host;
use crate::member::Member;
use crate::mover::{Fleet, Mover};
use crate::network::{Network, Run};
use crate::trace::Trace;

/// Entries after which the log is cut. Few, so that snapshots are created and sent.
const SNAPSHOT_AFTER: u64 = 150;

/// How long a damaged node may ask the others for their state. The simulation waits for it.
const ASKING_MAX: Duration = Duration::from_secs(3);

/// What a node runs on.
pub struct Machine {
    /// The host and its agent.
    pub host: Arc<Host>,
    /// All hosts.
    pub fleet: Fleet,
    /// Its disk.
    pub disk: Disk,
    /// Its network.
    pub network: Network,
    /// The trace of events.
    pub trace: Trace,
}

/// What a node knows before it has read its disk.
pub struct StartInfo {
    /// The other nodes.
    pub others: Vec<NodeId>,
    /// Whether it has been a member.
    pub has_been: bool,
    /// Whether it converts an old state before it does anything else.
    pub converts: bool,
}

/// A run of a node.
pub struct Node {
    /// The node and the number of the run.
    pub run: Run,
    /// The node as clients and operators reach it.
    pub member: Member,
    alive: Arc<AtomicBool>,
}

impl Node {
    /// Starts a node.
    ///
    /// # Errors
    /// The node cannot run with the data on its disk.
    pub async fn start(
        machine: &Machine,
        run: Run,
        founder: bool,
        info: StartInfo,
        folder: &Path,
    ) -> Result<Self, ConsensusError> {
        let (node, _) = run;
        let alive = Arc::new(AtomicBool::new(true));
        let trace = machine.trace.clone();
        let storage = machine.disk.mount(format!("{node}"), Arc::clone(&alive), trace.clone());
        let address = SocketAddr::from(([10, 0, 0, 1], 9000));
        let others: BTreeMap<_, _> = info.others.into_iter().map(|other| (other, address)).collect();
        let opening = |has_been: bool| Opening {
            storage: &storage,
            node,
            founder,
            others: has_been.then(|| others.clone()),
            snapshot_after: SNAPSHOT_AFTER,
            election_timeout_ms: ELECTION_TIMEOUT_MS,
            connector: Some(machine.network.of(run)),
            clock: Clock::new(Arc::clone(&machine.host.clock) as Arc<dyn Time>),
        };
        let consensus = match Consensus::open(opening(info.has_been)).await {
            Err(damage) if damage.is_damage() => {
                trace.note(format_args!("{node} is damaged: {}", chain(&damage)));
                let connector = machine.network.of(run);
                let fetch = rebuild::fetch(node, &others, 0, connector.as_ref(), folder);
                let fetched = tokio::time::timeout(ASKING_MAX, fetch).await;
                let fetched = match fetched.unwrap_or_else(|_| Err("not in time".into())) {
                    Ok(fetched) => fetched,
                    Err(reason) => {
                        trace.note(format_args!("{node} cannot get its state from the others: {reason}"));
                        return Err(damage);
                    }
                };
                trace.note(format_args!("{node} gets its state from the others"));
                machine.disk.clear();
                rebuild::install(&storage, fetched).await?;
                Consensus::open(opening(true)).await?
            }
            opened => opened?,
        };
        let stop = CancellationToken::new();
        let unusable =
            |what, error: &dyn std::fmt::Display| ConsensusError::Raft { what, reason: error.to_string() };
        let blobs = BlobStore::open_at(folder).map_err(|error| unusable("use a folder", &error))?;
        let peers = PeerServer::new(
            consensus.clone(),
            "simulation".into(),
            folder.to_owned(),
            ContentServer::new(blobs.clone()),
            // Requests of users are not passed on.
            tokio::sync::mpsc::channel(1).0,
            stop.clone(),
        );
        let serve = move |end, from: NodeId| {
            let peers = peers.clone();
            let address = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
            tokio::spawn(peers.serve_member(end, from, address));
        };
        machine.network.listen(run, Arc::new(serve));
        let local = Arc::new(Local::default());
        let agent = machine.host.link(Arc::clone(&alive));
        let renewer =
            Renewer { agent: Arc::clone(&agent), consensus: consensus.clone(), local: Arc::clone(&local) };
        let metrics = Metrics::new("simulated", &folder.join("agent.sock"));
        let metrics = metrics.map_err(|error| unusable("count", &error))?;
        let transfers = Transfers::new(consensus.clone(), Default::default(), Default::default());
        let api = Api {
            controls: operations::controls::Controls::default(),
            consensus: consensus.clone(),
            local: Arc::clone(&local),
            agent: Arc::clone(&agent),
            importer: Importer::new(blobs.clone()),
            transfers: transfers.clone(),
            hooks: Arc::default(),
            secrets: Default::default(),
            default_kernel: tokio::sync::Mutex::default(),
            join_look: tokio::sync::Mutex::default(),
            paths: Default::default(),
            standbys: Default::default(),
            metrics,
            guard: operations::authz::Guard::default(),
            node_name: format!("n{node}"),
            tls: None,
            folder: folder.to_owned(),
            labels: BTreeMap::new(),
            // Nothing asks the node to restart, and it has no port.
            restart: Arc::default(),
            stop: stop.clone(),
        };
        let shared = Arc::new(api);
        let api = blixard_node::http::router(Arc::clone(&shared), Arc::default());
        let (host, runs) = (Arc::clone(&machine.host), Arc::clone(&alive));
        let hold = move |lease| {
            if runs.load(Ordering::SeqCst) {
                host.hold(lease);
            }
            std::future::ready(())
        };
        let (source, reports) = (consensus.clone(), Arc::clone(&local));
        let (host, fleet, network) =
            (Arc::clone(&machine.host), machine.fleet.clone(), machine.network.clone());
        let member = Member { consensus: consensus.clone(), alive: stop.clone(), api };
        let start_tasks = move || {
            tokio::spawn(lease_file::pass_on(source, reports, "this boot".into(), hold, stop.clone()));
            let names = NameService { names: watch::Sender::new(Names::default()), file: None };
            let sync = HostSync { agent, consensus: consensus.clone(), blobs, transfers, local, names };
            tokio::spawn(sync.run(shared, stop.clone()));
            tokio::spawn(membership::run(consensus.clone(), stop.clone()));
            tokio::spawn(upkeep::run(consensus.clone(), stop.clone()));
            tokio::spawn(moves::watch(consensus.clone(), stop.clone()));
            tokio::spawn(
                Mover { consensus: consensus.clone(), host, fleet, network, trace }.run(stop.clone()),
            );
            tokio::spawn(heartbeats::beat(consensus.clone(), stop.clone()));
            tokio::spawn(heartbeats::detect(consensus.clone(), stop.clone()));
            tokio::spawn(renewer.run(stop.clone()));
            tokio::spawn(upgrade::run(consensus.clone(), stop.clone()));
        };
        if info.converts && member.consensus.must_convert() {
            let Member { consensus, alive, .. } = member.clone();
            tokio::spawn(async move {
                if alive.run_until_cancelled(consensus.convert(drop)).await.is_some() {
                    start_tasks();
                }
            });
        } else {
            start_tasks();
        }
        Ok(Self { run, member, alive })
    }

    /// Ends the node at once. If its host has no power (`dark`), the other ends of its connections are not
    /// notified.
    pub fn kill(self, network: &Network, dark: bool) {
        self.alive.store(false, Ordering::SeqCst);
        network.end(self.run, dark);
        self.member.alive.cancel();
        // Only to clean up.
        tokio::spawn(self.member.consensus.shutdown());
    }
}
