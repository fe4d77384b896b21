//! Keeps relay, endpoint and peers as the newest plan wants them, and tries again what has failed.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use blixard_link_api::{Key, Member, Plan, Report, Request};
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use crate::control::Asked;
use crate::endpoint::{Bound, Place};
use crate::peer::{Peer, Peers, Targets};
use crate::relay::Relay;
use crate::trust::Members;

/// Time between two looks at the host's addresses and at what has failed.
const LOOK: Duration = Duration::from_secs(2);

/// Answers requests until one ends the link, or until `stop`.
pub async fn run(mut requests: mpsc::Receiver<Asked>, stop: impl Future) -> anyhow::Result<()> {
    let (mut link, mut plan) = (Link::default(), None);
    let mut looks = tokio::time::interval(LOOK);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    tokio::pin!(stop);
    loop {
        let asked = tokio::select! {
            _ = &mut stop => break,
            _ = looks.tick() => None,
            asked = requests.recv() => Some(asked.ok_or_else(|| anyhow::anyhow!("the socket has failed"))?),
        };
        let (request, reply) = asked.unzip();
        let is_due = !matches!(request, Some(Request::Report));
        match request {
            Some(Request::End) => break,
            Some(Request::Follow(new)) => plan = Some(new),
            Some(Request::Report) | None => {}
        }
        if let Some(plan) = plan.as_deref().filter(|_| is_due) {
            link.follow(plan).await;
        }
        if let Some(reply) = reply {
            reply.send(link.report()).ok();
        }
    }
    link.unbind().await;
    Ok(())
}

#[derive(Default)]
struct Link {
    members: Members,
    targets: watch::Sender<Targets>,
    relay: Option<Relay>,
    bound: Option<Bound>,
    forwarded: BTreeMap<u64, (Key, Arc<Peer>)>,
    peers: Peers,
    problems: Vec<String>,
}

impl Link {
    async fn follow(&mut self, plan: &Plan) {
        let mut problems = Vec::new();
        let gone = self.members.replace(plan.directory.members.values().map(|member| member.key).collect());
        self.relay.iter().for_each(|relay| relay.disconnect(&gone));
        let own = plan.directory.members.get(&plan.node);
        let is_behind_nat = own.is_none_or(|own| own.address.is_none());
        self.targets.send_replace(Targets {
            node: is_behind_nat.then(|| on_this_host(plan.listener)),
            tunnel_port: plan.directory.tunnel_port,
            relays: plan.directory.relays().collect(),
        });
        let relay_at = own.filter(|own| own.relays).and_then(|own| own.address).map(|own| own.ip());
        if let Some(old) = self.relay.take_if(|relay| relay_at.is_none_or(|at| !relay.fits(at, &plan.seed))) {
            old.stop().await;
        }
        if let (None, Some(address)) = (&self.relay, relay_at) {
            let started = Relay::start(address, &plan.seed, &self.members).await;
            self.relay = started.map_err(|error| problems.push(format!("{error:#}"))).ok();
        }
        problems.extend(self.bind(plan).await.err().map(|error| format!("{error:#}")));
        let is_linked = |(node, member): &(&u64, &Member)| {
            **node != plan.node && (is_behind_nat || member.address.is_none())
        };
        let wanted =
            plan.directory.members.iter().filter(is_linked).map(|(node, it)| (*node, it.key)).collect();
        problems.extend(self.forward(&wanted).await.err().map(|error| format!("{error:#}")));
        for problem in problems.iter().filter(|problem| !self.problems.contains(problem)) {
            tracing::warn!("{problem}");
        }
        self.problems = problems;
    }

    /// Replaces the endpoint if the host has got another address, as it does by DHCP.
    async fn bind(&mut self, plan: &Plan) -> anyhow::Result<()> {
        let place = Place::find(plan)?;
        if let Some(bound) = self.bound.as_mut().filter(|bound| bound.place == place) {
            bound.use_relays(plan.directory.relays().collect()).await;
            return Ok(());
        }
        self.unbind().await;
        self.bound =
            Some(Bound::new(place, plan.directory.relays().collect(), &self.members, &self.peers).await?);
        Ok(())
    }

    async fn unbind(&mut self) {
        for (_, peer) in std::mem::take(&mut self.forwarded).into_values() {
            peer.stop().await;
        }
        self.peers.replace(BTreeMap::new());
        if let Some(bound) = self.bound.take() {
            bound.close().await;
        }
    }

    /// Returns the last error. The other peers work without that one.
    async fn forward(&mut self, wanted: &BTreeMap<u64, Key>) -> anyhow::Result<()> {
        let Some(bound) = &self.bound else { return Ok(()) };
        let obsolete: Vec<_> =
            self.forwarded.extract_if(.., |node, (key, _)| wanted.get(node) != Some(key)).collect();
        self.peers.replace(self.forwarded.values().cloned().collect());
        for (_, (_, peer)) in obsolete {
            peer.stop().await;
        }
        let mut result = Ok(());
        for (&node, key) in wanted {
            if let Entry::Vacant(place) = self.forwarded.entry(node) {
                match Peer::start(node, key, bound.endpoint.clone(), self.targets.subscribe()).await {
                    Ok(peer) => _ = place.insert((*key, peer)),
                    Err(error) => result = Err(error),
                }
            }
        }
        self.peers.replace(self.forwarded.values().cloned().collect());
        result
    }

    fn report(&self) -> Report {
        let paths = self.forwarded.iter().filter_map(|(node, (_, it))| Some((*node, it.path()?)));
        let mut problems = self.problems.clone();
        problems.extend(self.bound.as_ref().and_then(Bound::relay_problem));
        Report { paths: paths.collect(), problems }
    }
}

/// An address at which this host reaches a listener, which may listen on all addresses.
fn on_this_host(listener: SocketAddr) -> SocketAddr {
    if listener.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, listener.port()).into() } else { listener }
}
