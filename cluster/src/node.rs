//! Puts the parts of a node together, gives their tasks to the driver, and stops them in the right order.

pub mod config;
mod damaged;
mod error;
mod first_start;
mod locked;
pub mod reference;
mod restore;
mod upgrade;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blixard_agent_api::{AgentClient, held};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use self::config::Config;
use self::damaged::{member_addresses, rebuild_state, remove_folder};
pub use self::error::NodeError;
use self::first_start::{JOIN_KEY, begin, join_at_start, refuse_behind_nat, take_address, trust_network};
use crate::admission::create_authority;
use crate::auth::identity::Keys;
use crate::auth::local::warn_of_unknown;
use crate::auth::tls::Tls;
use crate::background::api_certificate::Issuer;
use crate::background::driver::Driver;
use crate::background::identity::Keeper;
use crate::background::lease::Renewer;
use crate::background::lease_file::LeaseFile;
use crate::background::resolvers::Looks;
use crate::background::{
    addresses, audit, audit_notes, auto_remove, backends, backup_restores, backups, docker_sockets, events,
    expiry, full_disk, heartbeats, job_images, job_results, jobs, keep, link, lost_nodes, membership,
    memory_keys, mesh, moves, notify, paths, replicas, reserve, resolvers, rollouts, schedules,
    secret_delivery, secret_keys, standbys, state_backups, stored_values, subnets, sweep, telemetry, upkeep,
};
use crate::clock::Clock;
use crate::hooks::{self, Hooks};
use crate::host::Agent;
use crate::host::content::AgentStore;
use crate::host::local::Local;
use crate::host::names::NameService;
use crate::host::routing::RoutingSync;
use crate::host::sync::HostSync;
use crate::http::internal::{self, Members};
use crate::http::metrics::TelemetryError;
use crate::http::{self, port, serve};
use crate::images::Importer;
use crate::images::blobs::BlobStore;
use crate::images::pull::Pulls;
use crate::images::registries::LiveRegistries;
use crate::link::key::LinkKey;
use crate::operations::Api;
use crate::operations::authz::Guard;
use crate::operations::controls::{Controls, Reload};
use crate::operations::metrics::Metrics;
use crate::raft::peer::Connect;
use crate::raft::peer::server::PeerServer;
use crate::raft::rebuild::MemberAddresses;
use crate::raft::storage::{Folder, Storage};
use crate::raft::{Consensus, ConsensusError, FIRST_NODE, Opening, recover};
use crate::telemetry::process;
use crate::transfer::{ContentServer, Transfers};
use crate::watch;

/// How long a member waits at its start for a leader to confirm its state.
const REPLAY_MAX: Duration = Duration::from_secs(5);
/// For how long a node that stops keeps its lease. If it hangs, the cluster must be able to give it up.
const MEMBER_MAX: Duration = Duration::from_secs(10);

/// Why a node restarts its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RestartReason {
    /// Its identity or its stored state was replaced.
    Replaced,
    /// Its state is from before this incarnation of its cluster.
    Outdated(u64),
}

/// Runs a node until `stop`. Calls `ready` once the node serves requests. When the node gets a new
/// identity, because other nodes may join it or it joins others, it restarts its parts within the process.
/// Its VMs are not affected.
///
/// # Errors
/// See [`NodeError`].
pub async fn run(config: Config, stop: CancellationToken, ready: impl FnOnce()) -> Result<(), NodeError> {
    if config.restore.restore || config.force_new_cluster {
        refuse_behind_nat(&config)?;
    }
    if config.restore.restore || config.restore.list_backups {
        return Box::pin(restore::run(&config))
            .await
            .map_err(|error| NodeError::Restore(format!("{error:#}")));
    }
    if config.force_new_cluster {
        let node = Keys::load(&config.state)?.map_or(FIRST_NODE, |keys| keys.identity.node);
        let (raft, discards) = (config.state.join("raft"), config.discard_encrypted_values);
        let newest = restore::tokens::newest_local_backup(&config.state).await;
        let done = recover::force_new_cluster(&raft, node, discards, newest.as_ref()).await?;
        tracing::warn!(last_log = done.last_log, removed = ?done.removed, "this node is the only voter now");
        tracing::warn!(
            "schedules and failover are paused: start the node, and see blixard cluster restore status"
        );
        return Ok(());
    }
    let (mut ready, mut incarnation) = (Some(ready), 0);
    loop {
        let tell = || {
            if let Some(ready) = ready.take() {
                ready();
            }
        };
        incarnation = match start(&config, Folder::of_node, incarnation, &stop, tell).await? {
            None => {
                process::stopped();
                return Ok(());
            }
            Some(RestartReason::Replaced) => 0,
            Some(RestartReason::Outdated(incarnation)) => incarnation,
        };
        tracing::info!("restarting the parts of this node");
    }
}

/// `storage` opens the folder for log and state. `incarnation` is that of the cluster if the state stored
/// here is known to be older, else 0.
async fn start<S: Storage>(
    config: &Config,
    storage: impl FnOnce(&Path) -> Result<S, ConsensusError>,
    incarnation: u64,
    stop: &CancellationToken,
    ready: impl FnOnce(),
) -> Result<Option<RestartReason>, NodeError> {
    let registries = LiveRegistries::new(config.tuning.clone())?;
    let blobs = BlobStore::open_at(&config.state)?;
    let _held = restore::hold(&config.state)?;
    // The sockets come first, so that a second node on the same folder fails here, before it
    // changes anything.
    let unix = serve::unix(&config.socket, config.socket_mode, config.socket_group.as_deref())?;
    let for_names = http::names::folder(&config.socket).join("node.sock");
    let for_names = serve::unix(&for_names, http::names::SOCKET_MODE, None)?;
    let for_vms = serve::unix(&http::for_vms::path(&config.socket), http::for_vms::SOCKET_MODE, None)?;
    let tcp = match config.listen {
        Some(address) => Some(serve::tcp(address).await?),
        None => None,
    };
    let raft = config.state.join("raft");
    Keys::take_next(&config.state, || {
        MemberAddresses::forget(&config.state)?;
        remove_folder(&raft)
    })?;
    let mut keys = Keys::load(&config.state)?;
    if let (None, Some(token), Some((address, bind))) = (&keys, &config.join, config.address)
        && !raft.exists()
    {
        let joined = join_at_start(config, token, address, bind).await?;
        joined.store(&config.state)?;
        std::fs::remove_file(config.state.join(JOIN_KEY)).ok();
        keys = Some(joined);
    }
    keys.iter_mut().for_each(|keys| take_address(config, &mut keys.identity));
    let tls = keys.map(Tls::new).transpose()?;
    let opened = async {
        let opening = Opening {
            storage: &storage(raft.as_path())?,
            node: tls.as_ref().map_or(FIRST_NODE, |tls| tls.identity().node),
            founder: tls.is_none(),
            others: member_addresses(config, tls.as_ref()).map(|known| known.others),
            snapshot_after: config.snapshot_after,
            election_timeout_ms: config.election_timeout_ms,
            connector: tls.clone().map(|tls| Arc::new(tls) as Arc<dyn Connect>),
            clock: Clock::default(),
        };
        match incarnation {
            0 => Consensus::open(opening).await,
            incarnation => Err(ConsensusError::Outdated { incarnation }),
        }
    };
    let consensus = match opened.await {
        Err(damage) if damage.is_damage() || damage.missing_keys().is_some() => {
            drop((tcp, for_names, for_vms));
            return rebuild_state(config, damage, tls, unix, stop).await;
        }
        opened => opened?,
    };
    let alone = tls.is_none() || consensus.is_alone();
    if alone {
        consensus.replayed().await?;
    }
    if consensus.must_convert() {
        drop((tcp, for_names, for_vms));
        return upgrade::convert(config, consensus, tls, blobs, unix, stop, ready).await;
    }
    if alone {
        begin(&consensus, config).await?;
        trust_network(&consensus, config).await?;
        if let (None, Some((address, bind))) = (&tls, config.address) {
            if let Some(token) = &config.join {
                // The node has run alone before. Its state belongs to a cluster of its own, which it leaves.
                if consensus.replica().state().vms().next().is_some() {
                    return Err(NodeError::HasVms);
                }
                join_at_start(config, token, address, bind).await?.store_next(&config.state)?;
                std::fs::remove_file(config.state.join(JOIN_KEY)).ok();
            } else {
                create_authority(&consensus, &config.state, address, bind, None)
                    .await?
                    .store(&config.state)?;
            }
            consensus.shutdown().await;
            std::fs::remove_file(&config.socket).ok();
            return Ok(Some(RestartReason::Replaced));
        }
    }

    let running = config.clone();
    let reload = config.has_file().then(|| Arc::new(move || running.reload()) as Reload);
    let controls = Controls { tuning: config.tuning.clone(), reload, ..Controls::default() };
    let consensus = consensus.with_waits(config.tuning.waits());
    let transfers = Transfers::new(consensus.clone(), config.tuning.clone(), controls.breakers.clone());
    let local = Arc::new(Local::default());
    let agent: Arc<dyn Agent> = Arc::new(AgentClient::new(&config.agent));
    let of_agent = AgentStore { agent: Arc::clone(&agent), local: Arc::clone(&local) };
    let blobs = blobs.beside(Arc::new(of_agent));
    let renewer =
        Renewer { agent: Arc::clone(&agent), consensus: consensus.clone(), local: Arc::clone(&local) };
    let routing =
        RoutingSync { agent: Arc::clone(&agent), consensus: consensus.clone(), local: Arc::clone(&local) };
    let mut looks = Looks::new(
        PathBuf::from("/"),
        config.tuning.get().resolvers.clone(),
        http::names::folder(&config.socket),
    );
    let names = watch::Sender::new(looks.look().0);
    let sync = HostSync {
        agent: Arc::clone(&agent),
        consensus: consensus.clone(),
        blobs: blobs.clone(),
        transfers: transfers.clone(),
        local: Arc::clone(&local),
        names: NameService { names: names.clone(), file: Some(config.state.join("resolv.conf")) },
    };
    let lease_file = LeaseFile {
        agent: AgentClient::new(&config.agent),
        consensus: consensus.clone(),
        local: Arc::clone(&local),
        path: config.socket.with_file_name(held::FILE),
        boot: held::boot_id().map_err(NodeError::Boot)?,
    };
    // The port stays open after `stop` until a new leader has connected. The connections of other members
    // last longer still, because this node learns over them that its last proposals are committed.
    let membership_end = CancellationToken::new();
    let parts = membership_end.child_token();
    let _membership = membership_end.clone().drop_guard();
    let restart = Arc::new(Notify::new());
    let pulls = Pulls::new(registries, config.tuning.clone(), controls.breakers.clone());
    let started = controls.probes.starter(&config.state);
    let hooks = Hooks::new(&config.hooks, &config.name, config.tuning.clone(), controls.breakers.clone());
    let hooks = Arc::new(hooks.map_err(NodeError::Hook)?);
    let replica = Arc::clone(consensus.replica());
    let is_needed = Box::new(move || !crate::state::upgrade::is_finished(&replica.state()));
    let stored_init = crate::images::upgrade::StoredInit { path: config.init.clone(), is_needed };
    let api = Arc::new(Api {
        controls,
        consensus: consensus.clone(),
        local,
        agent,
        hooks: Arc::clone(&hooks),
        secrets: Default::default(),
        importer: Importer::new(blobs.clone()).storing(stored_init).pulling(pulls),
        transfers: transfers.clone(),
        default_kernel: tokio::sync::Mutex::default(),
        join_look: tokio::sync::Mutex::default(),
        paths: Default::default(),
        standbys: Default::default(),
        metrics: Metrics::new(&config.name, &config.agent)?,
        guard: Guard::default(),
        node_name: config.name.clone(),
        tls: tls.clone(),
        folder: config.state.clone(),
        labels: config.labels.clone(),
        restart: Arc::clone(&restart),
        stop: parts.clone(),
    });
    let mut driver = Driver::new(parts.clone());
    telemetry::start(&api, &config.metrics, &config.traces, &mut driver).map_err(TelemetryError::Export)?;
    let for_metrics = config.metrics.borrow().listen;
    if let Some(address) = for_metrics {
        let (listener, router) =
            http::metrics::listen(&api, address).await.map_err(TelemetryError::Listen)?;
        driver.start("metrics port", |stop| serve::tuned(listener, router, config.tuning.clone(), stop));
    }
    let replica = Arc::clone(consensus.replica());
    driver.start("event retention", |stop| events::retain(replica, &config.tuning, stop));
    driver.start("audit upkeep", |stop| audit::run(Arc::clone(&api), stop));
    // Requests still leave notes while the listeners end, so this task ends after them.
    let mut last = Driver::new(CancellationToken::new());
    last.start("audit notes", |stop| audit_notes::run(Arc::clone(&api), stop));
    warn_of_unknown(&config.socket_access);
    let router = http::router(Arc::clone(&api), Arc::clone(&config.socket_access));
    if let Some(tls) = &tls {
        let identity = tls.identity();
        let issuer = Issuer::begin(Arc::clone(&api), tls.clone(), config.tls.clone()).await;
        let issuer = issuer.map_err(NodeError::Tls)?;
        driver.start("API certificate", |stop| issuer.run(stop));
        let listener = port::listen(identity.bind).await?;
        let (requests, members) = mpsc::channel(internal::WAITING_MAX);
        let peers = PeerServer::new(
            consensus.clone(),
            identity.cluster,
            raft,
            ContentServer::new(blobs.clone()),
            requests,
            membership_end.clone(),
        );
        let (for_moves, of_moves) = mpsc::channel(internal::WAITING_MAX);
        let (for_standbys, of_standbys) = mpsc::channel(internal::WAITING_MAX);
        let peers = peers.with_moves(for_moves).with_standbys(for_standbys);
        driver.start("incoming cuts", |stop| standbys::receive(Arc::clone(&api), of_standbys, stop));
        driver.start("standbys", |stop| standbys::follow(Arc::clone(&api), stop));
        driver.start("incoming moves", |stop| moves::receive(Arc::clone(&api), of_moves, stop));
        let of_members = internal::router(Arc::clone(&api));
        driver.start("requests of members", |stop| serve::serve(Members::new(members), of_members, stop));
        let users =
            port::open(listener, tls.clone(), peers, consensus.clone(), config.tuning.clone(), parts.clone());
        driver.start("TLS port", |stop| {
            serve::tuned(users, port::router(Arc::clone(&api)), config.tuning.clone(), stop)
        });
        tracing::info!(address = %identity.address, node = identity.node.0, "other nodes and users are served");
    }
    if !alone && tokio::time::timeout(REPLAY_MAX, consensus.replayed()).await.is_err() {
        tracing::warn!(
            "no leader has confirmed this node's state yet: it serves reads from the state it has"
        );
    }
    driver.start("sweep", |stop| sweep::run(Arc::clone(&api), stop));
    let clients = http::in_process::clients(Arc::clone(&api));
    driver.start("rollouts", |stop| rollouts::run(Arc::clone(&api), Arc::clone(&clients), stop));
    driver.start("backups", |stop| backups::run(Arc::clone(&api), stop));
    driver.start("restores", |stop| backup_restores::run(Arc::clone(&api), stop));
    driver.start("lost nodes", |stop| lost_nodes::run(Arc::clone(&api), stop));
    driver.start("problems", |stop| notify::watch(Arc::clone(&api), stop));
    driver.start("notifiers", |stop| notify::send(Arc::clone(&api), stop));
    driver.start("outgoing moves", |stop| moves::send(Arc::clone(&api), stop));
    driver.start("silent moves", |stop| moves::watch(consensus.clone(), stop));
    driver.start("standby nodes", |stop| crate::background::standby_nodes::run(consensus.clone(), stop));
    driver.start("schedules", |stop| schedules::run(Arc::clone(&api), stop));
    driver.start("state backups", |stop| state_backups::run(Arc::clone(&api), stop));
    driver.start("replicas", |stop| replicas::run(Arc::clone(&api), clients, stop));
    driver.start("backends", |stop| backends::run(Arc::clone(&api), stop));
    driver.start("addresses", |stop| addresses::run(consensus.clone(), Arc::clone(&api.local), stop));
    driver.start("subnets", |stop| subnets::run(Arc::clone(&api), stop));
    driver.start("path probes", |stop| paths::run(Arc::clone(&api), stop));
    driver.start("job images", |stop| job_images::run(Arc::clone(&api), stop));
    driver.start("job results", |stop| job_results::run(Arc::clone(&api), stop));
    driver.start("secret keys", |stop| secret_keys::run(Arc::clone(&api), stop));
    driver.start("stored values", |stop| stored_values::run(Arc::clone(&api), stop));
    driver.start("memory keys", |stop| memory_keys::run(Arc::clone(&api), stop));
    driver.start("secret delivery", |stop| secret_delivery::run(Arc::clone(&api), stop));
    driver.start("kept content", |stop| {
        keep::run(consensus.clone(), transfers, Arc::clone(&api.local), blobs, stop)
    });
    if let Some(listener) = tcp {
        tracing::warn!(address = ?config.listen, "the API is open to every user of this host");
        driver.start("TCP port", |stop| serve::tuned(listener, router.clone(), config.tuning.clone(), stop));
    }
    let link_key = tls.as_ref().map(|_| LinkKey::load(&config.state)).transpose()?;
    if let Some((tls, key)) = tls.as_ref().zip(link_key.as_ref()) {
        let planner = link::Planner {
            consensus: consensus.clone(),
            local: Arc::clone(&api.local),
            identity: tls.identity(),
            seed: key.seed.clone(),
            addresses: config.join.iter().flat_map(|token| token.addresses.clone()).collect(),
            folder: config.state.clone(),
            socket: config.agent.with_file_name("link.sock"),
        };
        driver.start("link", |stop| planner.run(stop));
    }
    let keeper = Keeper {
        link_key: link_key.map(|key| key.public),
        consensus: consensus.clone(),
        tls,
        folder: config.state.clone(),
        name: config.name.clone(),
        labels: config.labels.clone(),
    };
    driver.start("socket for names", |stop| {
        serve::serve(for_names, http::names::router(Arc::clone(&api)), stop)
    });
    driver.start("socket for VMs", |stop| {
        serve::tuned(for_vms, http::for_vms::router(Arc::clone(&api)), config.tuning.clone(), stop)
    });
    let sockets = docker_sockets::Sockets {
        gateway: config.agent.with_file_name(blixard_api::docker_socket::GATEWAY_SOCKET),
        node: http::for_vms::path(&config.socket),
    };
    driver.start("Docker's sockets", |stop| docker_sockets::run(Arc::clone(&api), sockets, stop));
    driver.start("API socket", |stop| serve::tuned(unix, router, config.tuning.clone(), stop));
    driver.start("auto-remove", |stop| auto_remove::run(consensus.clone(), Arc::clone(&hooks), stop));
    driver.start("expiry", |stop| expiry::run(consensus.clone(), Arc::clone(&hooks), stop));
    driver.start("hooks", |stop| hooks::follow::run(hooks, consensus.clone(), &config.state, stop));
    driver.start("full disk", |stop| full_disk::run(Arc::clone(&api), stop));
    driver.start("mesh", |stop| mesh::run(Arc::clone(&api), stop));
    driver.start("routing", |stop| routing.run(stop));
    driver.start("host sync", |stop| sync.run(api, stop));
    driver.start("resolvers", |stop| resolvers::follow(looks, names, config.tuning.clone(), stop));
    driver.start("identity", |stop| keeper.run(stop));
    driver.start("upgrade", |stop| upgrade::finish(consensus.clone(), config.state.join("raft"), stop));
    driver.start("membership", |stop| membership::run(consensus.clone(), stop));
    driver.start("upkeep", |stop| upkeep::run(consensus.clone(), stop));
    driver.start("jobs", |stop| jobs::run(consensus.clone(), stop));
    driver.start("failure detector", |stop| heartbeats::detect(consensus.clone(), stop));
    // The next process gets the whole lease for its start.
    let mut member = Driver::new(membership_end);
    member.start("heartbeats", |stop| heartbeats::beat(consensus.clone(), stop));
    member.start("lease", |stop| renewer.run(stop));
    member.start("lease file", |stop| lease_file.run(stop));
    driver.start("disk reserve", |stop| reserve::run(config.state.clone(), stop));
    started();
    tracing::info!(node = config.name, socket = %config.socket.display(), "ready");
    ready();

    // Each log entry wakes the code that watches openraft. A task is cheaper to wake than this thread.
    let watched = consensus.clone();
    let mut stopped = tokio::spawn(async move { watched.stopped().await });
    let result = tokio::select! {
        () = stop.cancelled() => Ok(None),
        reason = &mut stopped => Err(NodeError::Stopped(reason.unwrap_or_else(|error| error.to_string()))),
        () = restart.notified() => Ok(Some(RestartReason::Replaced)),
        () = consensus.meets_old_state() => Ok(Some(RestartReason::Replaced)),
        // Return without waiting for the tasks, which may wait for this disk.
        () = consensus.disk_hangs() => return Err(NodeError::Hangs),
        incarnation = consensus.outdated() => Ok(Some(RestartReason::Outdated(incarnation))),
    };
    stopped.abort();
    if stop.is_cancelled() {
        consensus.hand_over().await;
    }
    // Consensus ends last, because requests need it to finish.
    let tasks_ended = Notify::new();
    let tasks = async {
        driver.stop().await;
        last.stop().await;
        tasks_ended.notify_one();
    };
    let membership = async {
        tokio::time::timeout(MEMBER_MAX, tasks_ended.notified()).await.ok();
        member.stop().await;
    };
    tokio::join!(tasks, membership);
    consensus.shutdown().await;
    std::fs::remove_file(&config.socket).ok();
    result
}

#[cfg(test)]
#[path = "node_test.rs"]
mod tests;
