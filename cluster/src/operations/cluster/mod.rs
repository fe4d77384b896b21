//! Requests about the cluster itself: status, creation and joining, leadership, authority.

mod authority_key;
mod identity_change;
mod join_losses;
mod mesh;
mod upgrade;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use blixard_api::cluster::{
    Admission, Applicant, ApplicantLink, Authorities, ClusterStatus, DownLimit, InitCluster, JoinCluster,
    Nat, TransferLeader,
};
use blixard_api::mesh::UpdateMesh;
use blixard_api::token::JoinToken;
use blixard_api::{check_name, endpoint};
use http::StatusCode;
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::options::Freshness;
use super::{Api, Call, Context, Failure, Input, Operation, Replied, Reply, Shared, conditions, nodes};
use crate::admission::{admitted, create_authority, join};
use crate::auth::authority::{self, NODE_VALID};
use crate::auth::identity::{new_key, public_key};
use crate::auth::{AuthError, certificate, sha256_hex, vouch};
use crate::clock;
use crate::errors::chain;
use crate::link::key::LinkKey;
use crate::link::{directory, reach};
use crate::state::{
    Answer, Command, Expected, Key, MemberCommand, NodeFacts, NodeStatus, Refusal, Resource, feature_level,
};

/// Longest wait until another node leads.
const TRANSFER_MAX: Duration = Duration::from_secs(5);

/// Minimum time between two questions to the leader about join tokens that this node does not know.
const JOIN_LOOK_PAUSE: Duration = Duration::from_millis(100);

/// Allowed time windows, in milliseconds, in which nodes declared down are counted together: 1 s to a day.
const DOWN_WITHIN_MS: std::ops::RangeInclusive<u64> = 1000..=24 * 60 * 60 * 1000;

/// An internal error with keys or certificates.
fn auth_failure(error: &AuthError) -> Failure {
    Failure::internal(chain(error))
}

impl Operation for endpoint::GetCluster {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<ClusterStatus> {
        let api = &cx.api;
        api.at_least(freshness).await?;
        // Read before the status, so that the version is never newer than what the client sees.
        let (revision, version) = {
            let state = api.consensus.replica().state();
            (state.revision(), Some(state.version(&Resource::Cluster)))
        };
        Ok(Reply::at(revision, api.status()).tagged(version))
    }
}

impl Operation for endpoint::GetAuthorities {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Authorities> {
        let state = cx.api.consensus.replica().state();
        let trust = state.trust().ok_or_else(|| {
            Failure::conflict("this cluster has no authority yet")
                .suggest("blixard cluster init --address ADDRESS")
        })?;
        Ok(Reply::at(state.revision(), Authorities { certificates_pem: trust.authorities_pem() }))
    }
}

/// Proposes a change of the cluster's settings or authorities. The state recognises a repetition by its key.
async fn change(cx: &Context, key: Option<Key>, command: MemberCommand) -> Replied<ClusterStatus> {
    let command = cx.guarded(Resource::Cluster, Command::Member(Box::new(command)))?;
    let (revision, _) = cx.api.propose(key, command).await?;
    Ok(changed(&cx.api, revision))
}

fn changed(api: &Api, revision: u64) -> Reply<ClusterStatus> {
    let status = api.status();
    let state = api.consensus.replica().state();
    conditions::change_answer(&state, &Resource::Cluster, StatusCode::OK, revision, status)
}

impl Operation for endpoint::InitCluster {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<InitCluster>) -> Replied<ClusterStatus> {
        let wanted = body.value()?;
        let (key, _) = cx.recall(body.bytes())?;
        let expected = cx.expected()?;
        cx.api.change_identity(key, found(&cx.api, wanted, expected)).await
    }
}

async fn found(
    api: &Shared,
    wanted: InitCluster,
    expected: Option<Expected>,
) -> Result<(u64, ClusterStatus), Failure> {
    api.check_now(expected, Resource::Cluster).await?;
    let bind = wanted.bind.unwrap_or(wanted.address);
    match api.identity_ahead().await {
        // Other voters would not accept the new identity. The addresses need no check: they are in use here.
        Some(own) if api.consensus.is_alone() && (own.address, own.bind) == (wanted.address, bind) => {
            tracing::warn!("this node replaces its identity, because its state has an earlier authority");
        }
        Some(own) => return Err(api.ahead_failure(&own)),
        None if api.tls.is_some() => {
            return Err(Failure::conflict("other nodes can already join this one")
                .suggest("create a join token: blixard cluster token create"));
        }
        None => drop(check_address(wanted.address, bind).await?),
    }
    if wanted.trusted_network {
        let command =
            api.mesh_change(&UpdateMesh { encrypted: Some(false), ..UpdateMesh::default() }).await?;
        api.propose(None, command).await?;
    }
    let previous = api.tls.as_ref().map(|tls| tls.keys());
    let keys = create_authority(&api.consensus, &api.folder, wanted.address, bind, previous.as_ref()).await?;
    keys.store(&api.folder).map_err(|error| auth_failure(&error))?;
    let revision = api.consensus.replica().state().revision();
    Ok((revision, api.status()))
}

async fn check_address(address: SocketAddr, bind: SocketAddr) -> Result<TcpListener, Failure> {
    if address.ip().is_unspecified() || address.port() == 0 {
        let text = "must be an address and port by which other hosts reach this one";
        return Err(Failure::field("address", "bad_format", text));
    }
    // Check this now, while the node still works, and not after its restart.
    let failed = |error| Failure::field("address", "bad_format", format!("cannot listen at {bind}: {error}"));
    TcpListener::bind(bind).await.map_err(failed)
}

/// The digest of the join token that the caller has shown.
fn join_token(cx: &Context) -> Result<String, Failure> {
    let secret = cx.conditions.join_secret.as_ref();
    let secret = secret.ok_or_else(|| Failure::unauthenticated("the secret of a join token is needed"))?;
    Ok(sha256_hex(secret.as_bytes()))
}

/// The key of an applicant's link, if it is behind NAT.
async fn link_of(cx: &Context, applicant: &Applicant) -> Result<Option<String>, Failure> {
    let Some(link) = &applicant.link else { return Ok(None) };
    if certificate::public_key_bytes(&link.key).is_none() {
        return Err(Failure::field("link.key", "bad_format", "64 hexadecimal digits are needed"));
    }
    if !reach::is_behind_nat(applicant, cx.sender.address).await {
        return Ok(None);
    }
    Ok(Some(link.key.clone()))
}

impl Operation for endpoint::AdmitNode {
    type Options = ();

    /// Anybody can send this request, so its body is read only if its token is known.
    async fn precheck(cx: &Call<Self>) -> Result<(), Failure> {
        cx.api.know_join_token(&join_token(cx)?).await
    }

    async fn run(cx: &Call<Self>, (): (), body: Input<Applicant>) -> Replied<Admission> {
        let api = &cx.api;
        let token = join_token(cx)?;
        let expected = cx.expected()?;
        let applicant: Applicant = body.value()?;
        check_name(&applicant.name, false).map_err(|form| Failure::field("name", "bad_format", form))?;
        if certificate::public_key_bytes(&applicant.public_key).is_none() {
            return Err(Failure::field("public_key", "bad_format", "64 hexadecimal digits are needed"));
        }
        if let Some((code, text)) = blixard_api::labels::problems(&applicant.labels).pop() {
            return Err(Failure::field("labels", code, text));
        }
        let link_key = link_of(cx, &applicant).await?;
        let facts = NodeFacts {
            name: applicant.name,
            address: link_key.is_none().then_some(applicant.address),
            link_key,
            public_key: Some(applicant.public_key),
            labels: applicant.labels,
            version: applicant.version.chars().take(64).collect(),
            feature_level: applicant.feature_level,
            trust_version: 0,
        };
        // If this node can refuse the request already, it needs no entry in the log of all voters.
        let checked = {
            let state = api.consensus.replica().state();
            state.check_join(&token, facts.public_key.as_deref(), api.consensus.clock().now_ms()).map(|_| ())
        };
        let command = MemberCommand::Join { token, facts: Box::new(facts.clone()) };
        let result = match checked {
            Ok(()) => {
                // A node that cannot sign must not use up the token.
                api.signing_trust().await?;
                let command = Command::Member(Box::new(command));
                api.propose(None, conditions::only_if(expected, Resource::Cluster, command)).await
            }
            Err(refusal) => Err(refusal.into()),
        };
        let (revision, node) = match result {
            Ok((revision, Answer::Node(node))) => (revision, node),
            Ok(_) => return Err(Failure::internal("the state returned something other than a node")),
            Err(failure) => {
                tracing::warn!(name = facts.name, "a node may not join: {}", failure.body.message);
                return Err(failure);
            }
        };
        let trust = api.signing_trust().await?;
        let trust = trust.ok_or_else(|| Failure::conflict("this cluster has no authority yet"))?;
        let key = node.public_key.as_deref().unwrap_or_default();
        // Members that are away now will not know the new node's key. They accept it by these endorsements.
        let own = api.tls.as_ref().map(|tls| tls.keys());
        let endorsements = own.map_or(Ok(Vec::new()), |own| vouch::endorse(&own, node.id, key));
        let endorsements = endorsements.map_err(|error| auth_failure(&error))?;
        let certificate =
            authority::certify_vouched(&trust, node.id, key, clock::now_ms(), NODE_VALID, &endorsements);
        let contacts = || directory::contacts(&api.consensus.replica().state(), api.consensus.node());
        let admission = Admission {
            contacts: node
                .is_behind_nat()
                .then(contacts)
                .into_iter()
                .flatten()
                .map(|(node, address)| (node.0, address))
                .collect(),
            node: node.id.0,
            cluster: trust.cluster.clone(),
            certificate_pem: certificate.map_err(|error| auth_failure(&error))?,
            authorities_pem: trust.authorities_pem(),
            trust_version: trust.version,
        };
        tracing::info!(name = node.name, node = node.id.0, "a node joins");
        Ok(Reply::at(revision, admission))
    }
}

impl Operation for endpoint::TransferLeader {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<TransferLeader>) -> Replied<ClusterStatus> {
        let wanted = body.value()?;
        let (key, _) = cx.recall(body.bytes())?;
        let expected = cx.expected()?;
        cx.api.remembered(key, hand_over(&cx.api, wanted, expected)).await
    }
}

async fn hand_over(api: &Api, wanted: TransferLeader, expected: Option<Expected>) -> Replied<ClusterStatus> {
    api.check_now(expected, Resource::Cluster).await?;
    let (voters, _) = api.consensus.standing();
    let to = match &wanted.to {
        Some(name) => {
            let state = api.consensus.replica().state();
            state.node_named(name).map(|node| node.id).ok_or_else(|| nodes::no_node(name))?
        }
        None => {
            let state = api.consensus.replica().state();
            let up = |node| state.node(node).is_some_and(|node| node.offer.status == NodeStatus::Up);
            let mut others = voters.into_iter().filter(|node| Some(*node) != api.consensus.leader_id());
            others.find(|node| up(*node)).ok_or_else(|| Failure::conflict("no other voter is up"))?
        }
    };
    api.consensus.transfer(to, TRANSFER_MAX).await.map_err(|reason| {
        Failure::conflict(format!("leadership was not handed over: {reason}")).retryable()
    })?;
    let revision = api.consensus.replica().state().revision();
    Ok(Reply::at(revision, api.status()))
}

impl Operation for endpoint::RotateAuthority {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<ClusterStatus> {
        let api = &cx.api;
        let key = cx.key(&[])?;
        // The new authority must follow the newest one.
        api.catch_up().await?;
        let trust = api.consensus.replica().state().trust().cloned();
        if let Some((revision, _)) = api.recall(key.as_ref())? {
            return Ok(changed(api, revision));
        }
        let trust = trust.ok_or_else(|| Failure::conflict("this cluster has no authority yet"))?;
        let next = api.with_new_authority(&trust).await?;
        change(cx, key, MemberCommand::SetTrust(Box::new(next))).await
    }
}

impl Operation for endpoint::LimitDown {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<DownLimit>) -> Replied<ClusterStatus> {
        let limit = body.value()?;
        let (key, _) = cx.recall(body.bytes())?;
        if limit.percent > 100 {
            return Err(Failure::field("percent", "out_of_range", "0 to 100 are allowed"));
        }
        if !DOWN_WITHIN_MS.contains(&limit.within_ms) {
            let (least, most) = (DOWN_WITHIN_MS.start(), DOWN_WITHIN_MS.end());
            return Err(Failure::field(
                "within_ms",
                "out_of_range",
                format!("{least} to {most} are allowed"),
            ));
        }
        change(cx, key, MemberCommand::LimitDown(limit)).await
    }
}

impl Operation for endpoint::JoinCluster {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<JoinCluster>) -> Replied<Admission> {
        let wanted = body.value()?;
        let (key, _) = cx.recall(body.bytes())?;
        let expected = cx.expected()?;
        cx.api.change_identity(key, join_other(&cx.api, wanted, expected)).await
    }
}

async fn join_other(
    api: &Api,
    wanted: JoinCluster,
    expected: Option<Expected>,
) -> Result<(u64, Admission), Failure> {
    api.check_now(expected, Resource::Cluster).await?;
    let token: JoinToken =
        wanted.token.parse().map_err(|error| Failure::field("token", "bad_format", format!("{error}")))?;
    let bind = wanted.bind.unwrap_or(wanted.address);
    {
        let state = api.consensus.replica().state();
        if state.nodes().count() > 1 || api.tls.is_some() {
            // With the setting `address` and without `join`, an empty folder becomes such a cluster again.
            let hint = "remove it from that cluster, and start it with an empty state folder; if it has the \
                        setting address, start it with BLIXARD_NODE_JOIN=TOKEN too, instead of blixard join";
            return Err(
                Failure::conflict("this node is a member of a cluster that others can join").suggest(hint)
            );
        }
        join_losses::check(&state)?;
    }
    let local = wanted.bind.unwrap_or((Ipv4Addr::LOCALHOST, wanted.address.port()).into());
    if wanted.nat.is_some() && !crate::link::reaches(local) {
        return Err(Failure::field(
            "bind",
            "bad_format",
            "a host behind NAT listens at an IPv4 address, or at [::]",
        ));
    }
    let listener =
        check_address(wanted.address, if wanted.nat == Some(Nat::Assume) { local } else { bind }).await?;
    let link = |nat| LinkKey::load(&api.folder).map(|key| ApplicantLink { nat, key: key.public });
    let link = wanted.nat.map(link).transpose().map_err(|error| auth_failure(&error))?;
    let (key_pem, _) = new_key().map_err(|error| auth_failure(&error))?;
    let public = public_key(&key_pem).map_err(|error| auth_failure(&error))?;
    let applicant = Applicant {
        name: api.node_name.clone(),
        address: wanted.address,
        public_key: public,
        labels: api.labels.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
        feature_level: feature_level(),
        link,
    };
    let admission = tokio::select! {
        admission = join(&token, &applicant) => admission,
        never = reach::show(listener, &applicant.public_key) => match never {},
    };
    let admission = admission.map_err(|error| match error.refusal() {
        Some(refusal) => {
            let failure =
                Failure::denied(format!("the cluster refuses this node: {}", refusal.error.message));
            refusal.error.suggestion.iter().fold(failure, Failure::suggest)
        }
        None => Failure::unavailable(format!("cannot reach the cluster: {}", chain(&error))),
    })?;
    // The address of a host behind NAT may be its own only until its next DHCP lease.
    let (address, bind) = if admission.contacts.is_empty() { (wanted.address, bind) } else { (local, local) };
    let keys = admitted(&admission, key_pem, address, bind);
    keys.store_next(&api.folder).map_err(|error| auth_failure(&error))?;
    Ok((0, admission))
}

impl Api {
    /// Refuses requests without the secret of a join token. A token that this node does not know may be so
    /// new that only other nodes have it, so this node asks the leader. It asks once for all requests that
    /// wait, and not often, because unauthenticated clients can cause these requests.
    async fn know_join_token(&self, sha256: &str) -> Result<(), Failure> {
        let known = || {
            let state = self.consensus.replica().state();
            state.join_tokens().any(|token| token.sha256 == sha256)
                || state.nodes().any(|node| node.joined_with.as_deref() == Some(sha256))
        };
        if known() {
            return Ok(());
        }
        let asked = Instant::now();
        let mut last = self.join_look.lock().await;
        if last.is_none_or(|last| last < asked) {
            if let Some(last) = *last {
                tokio::time::sleep_until(last + JOIN_LOOK_PAUSE).await;
            }
            let begin = Instant::now();
            self.catch_up().await?;
            *last = Some(begin);
        }
        drop(last);
        if known() { Ok(()) } else { Err(Refusal::NoToken.into()) }
    }

    pub(super) fn status(&self) -> ClusterStatus {
        let numbers = self.consensus.numbers();
        let (voters, _) = self.consensus.standing();
        let state = self.consensus.replica().state();
        let no_majority = self.is_cut_off(&state);
        ClusterStatus {
            cluster: state.trust().map(|trust| trust.cluster.clone()),
            no_majority,
            leader: self
                .consensus
                .leader_id()
                .filter(|_| !no_majority)
                .map(|id| state.node(id).map_or_else(|| format!("number {id}"), |node| node.name.clone())),
            term: numbers.term,
            feature_level: state.feature_level(),
            feature_level_known: feature_level(),
            lease_ms: state.cluster().map_or(0, |cluster| cluster.lease_ms),
            down_limit: state.cluster().and_then(|cluster| cluster.down_limit),
            nodes: state.nodes().count(),
            voters: state
                .nodes()
                .filter(|node| voters.contains(&node.id))
                .map(|node| node.name.clone())
                .collect(),
            changing_voters: self.consensus.electorate().sets.len() > 1,
            rotating: state.trust().is_some_and(|trust| trust.authorities.len() > 1),
            restored: state.is_recovering(),
            recovery_key_unfetched: state.is_key_unfetched(),
            applied: numbers.applied,
            last_log: numbers.last_log,
        }
    }
}
