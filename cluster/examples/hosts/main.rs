//! Simulated hosts for `blixard-bench hosts`: `hosts FOLDER` reads one order from each line of its standard
//! input, and prints a number when it is done.
//!
//! | order | number |
//! |---|---|
//! | `observe TOKEN` | the node of the observer, which has joined. This is the first order |
//! | `join TOKEN` | the node of a further host, which has joined |
//! | `run COUNT` | how many VMs run, as soon as they are so many |
//! | `lose` | how many VMs the newest host had. It has gone silent, and they run elsewhere |
//! | `silent` | how many nodes are suspected or down |
//!
//! Hundreds of replicas do not fit on one machine. So the hosts share that of the observer, a real learner
//! that takes no VMs. `host.rs` says what each host does by itself.
#![expect(clippy::print_stdout, reason = "a program for the terminal")]

mod host;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use blixard_api::cluster::Applicant;
use blixard_api::vm::Phase;
use blixard_node::admission::{admitted, join};
use blixard_node::auth::identity::{new_key, public_key};
use blixard_node::auth::tls::Tls;
use blixard_node::background::heartbeats;
use blixard_node::clock::Clock;
use blixard_node::images::blobs::BlobStore;
use blixard_node::raft::peer::server::PeerServer;
use blixard_node::raft::storage::Folder;
use blixard_node::raft::{Consensus, ELECTION_TIMEOUT_MS, Opening};
use blixard_node::state::{NodeStatus, State, VmRecord, feature_level};
use blixard_node::transfer::ContentServer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Entries after which the observer cuts its log.
const SNAPSHOT_AFTER: u64 = 5000;

/// Joins with a loopback address of its own. Returns the keys and the port for other members.
async fn admit(token: &str, number: u32) -> Result<(Tls, TcpListener)> {
    let ip = Ipv4Addr::from_bits(Ipv4Addr::new(127, 1, 0, 1).to_bits() + number);
    let listener = TcpListener::bind(SocketAddr::from((ip, 0))).await?;
    let (address, (key, _)) = (listener.local_addr()?, new_key()?);
    let applicant = Applicant {
        name: format!("h{number}"),
        address,
        public_key: public_key(&key)?,
        labels: Default::default(),
        version: env!("CARGO_PKG_VERSION").into(),
        feature_level: feature_level(),
        link: None,
    };
    let admission = join(&token.parse()?, &applicant).await?;
    Ok((Tls::new(admitted(&admission, key, address, address))?, listener))
}

async fn observe(token: &str, folder: &Path) -> Result<Consensus> {
    let (tls, listener) = admit(token, 0).await?;
    let opening = Opening {
        storage: &Folder::make(folder)?,
        node: tls.identity().node,
        founder: false,
        others: None,
        snapshot_after: SNAPSHOT_AFTER,
        election_timeout_ms: ELECTION_TIMEOUT_MS,
        connector: Some(Arc::new(tls.clone())),
        clock: Clock::default(),
    };
    let (observer, never) = (Consensus::open(opening).await?, CancellationToken::new());
    let (content, requests) =
        (ContentServer::new(BlobStore::open_at(folder)?), tokio::sync::mpsc::channel(1).0);
    let (cluster, folder) = (tls.identity().cluster, folder.to_owned());
    let server = PeerServer::new(observer.clone(), cluster, folder, content, requests, never.clone());
    tokio::spawn(async move {
        while let Ok((stream, from)) = listener.accept().await {
            let (tls, server) = (tls.clone(), server.clone());
            tokio::spawn(async move {
                stream.set_nodelay(true)?;
                server.serve(tls.accept(stream).await?, from).await;
                io::Result::Ok(())
            });
        }
    });
    tokio::spawn(heartbeats::beat(observer.clone(), never));
    until(&observer, Duration::from_millis(10), |state| state.node(observer.node()).is_some()).await;
    Ok(observer)
}

async fn until(observer: &Consensus, pause: Duration, holds: impl Fn(&State) -> bool) {
    while !holds(&observer.replica().state()) {
        tokio::time::sleep(pause).await;
    }
}

fn runs(vm: &VmRecord) -> bool {
    vm.observed.start == vm.start && vm.observed.phase == Phase::Running
}

fn next_order() -> Result<Option<(String, String)>> {
    let Some(line) = tokio::task::block_in_place(|| io::stdin().lines().next()).transpose()? else {
        return Ok(None);
    };
    let (order, value) = line.split_once(' ').unwrap_or((&line, ""));
    Ok(Some((order.to_owned(), value.to_owned())))
}

async fn follow_orders(folder: &Path) -> Result<()> {
    let (_, token) = next_order()?.filter(|(order, _)| order == "observe").context("observe comes first")?;
    let observer = observe(&token, folder).await?;
    println!("{}", observer.node());
    let (mut hosts, mut joined) = (Vec::new(), 0);
    while let Some((order, value)) = next_order()? {
        match order.as_str() {
            "join" => {
                joined += 1;
                let ((tls, listener), stop) = (admit(&value, joined).await?, CancellationToken::new());
                let node = tls.identity().node;
                hosts.push((node, stop.clone().drop_guard()));
                tokio::spawn(host::run(observer.clone(), tls, listener, stop));
                let is_ready = |state: &State| state.node(node).is_some_and(|it| it.offer.leased);
                until(&observer, Duration::from_millis(5), is_ready).await;
                println!("{node}");
            }
            "run" => {
                let wanted: usize = value.parse()?;
                let count = |state: &State| state.vms().filter(|vm| runs(vm)).count();
                until(&observer, Duration::from_millis(500), |state| count(state) >= wanted).await;
                println!("{}", count(&observer.replica().state()));
            }
            "lose" => {
                let (node, power) = hosts.pop().context("no host is left")?;
                let vms: Vec<_> = observer.replica().state().vms_on(node).map(|vm| vm.id).collect();
                drop(power);
                let is_back = |state: &State, id| state.vm(id).is_some_and(|vm| vm.node != node && runs(vm));
                let are_back = |state: &State| vms.iter().all(|id| is_back(state, *id));
                until(&observer, Duration::from_millis(10), are_back).await;
                println!("{}", vms.len());
            }
            "silent" => {
                let state = observer.replica().state();
                println!("{}", state.nodes().filter(|node| node.offer.status != NodeStatus::Up).count());
            }
            _ => bail!("unknown order: {order}"),
        }
    }
    Ok(())
}

fn main() -> Result<()> {
    let folder: PathBuf = std::env::args().nth(1).context("hosts FOLDER")?.into();
    tokio::runtime::Runtime::new()?.block_on(follow_orders(&folder))
}
