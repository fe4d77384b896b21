//! Requests about nodes (list, read, cordon, remove) and about tokens.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use blixard_api::cluster::{CreateToken, TokenView};
use blixard_api::token::{Access, ApiToken, JoinToken};
use blixard_api::{Page, check_name};

use super::error::Failure;
use super::node_view::Roles;
use super::query::Parameters;
use super::{Api, Shared, answer, body, conditions, mutate, vms};
use crate::auth::{random_hex, sha256_hex};
use crate::errors::chain;
use crate::state::{Answer, ApiTokenRecord, Command, JoinTokenRecord, Key, MemberCommand, NodeId, Resource};

/// Default and maximum lifetime of a join token, in milliseconds.
const JOIN_TTL_MS: u64 = 60 * 60 * 1000;
const JOIN_TTL_MS_MAX: u64 = 7 * 24 * 60 * 60 * 1000;
/// The name of a join token is this many characters of its digest.
const DIGEST_NAME: usize = 12;
/// Longest wait until a removed node no longer votes.
const VOTES_MAX: Duration = Duration::from_secs(5);
/// Maximum number of addresses in a join token.
const ADDRESSES_MAX: usize = 8;

/// The failure for an unknown node.
pub fn no_node(name: &str) -> Failure {
    Failure::not_found(format!("there is no node {name:?}")).suggest("blixard node ls lists the nodes")
}

/// `GET /v1/nodes`
pub async fn list(State(api): State<Shared>, uri: Uri) -> Result<Response, Failure> {
    api.at_least(&Parameters::of(&uri, &["linearizable", "min_revision", "timeout_ms"])?).await?;
    let roles = Roles::of(&api.consensus);
    let page = roles.page(&api.consensus.replica().state());
    Ok(answer(StatusCode::OK, page.revision, &page))
}

/// `GET /v1/nodes/{name}`
pub async fn get(State(api): State<Shared>, Path(name): Path<String>, uri: Uri) -> Result<Response, Failure> {
    api.at_least(&Parameters::of(&uri, &["linearizable", "min_revision", "timeout_ms"])?).await?;
    let roles = Roles::of(&api.consensus);
    let state = api.consensus.replica().state();
    let node = state.node_named(&name).ok_or_else(|| no_node(&name))?;
    Ok(conditions::read_answer(&state, &Resource::Node(node.id), &roles.view(&state, node)))
}

pub(super) async fn cordon(
    api: &Api,
    name: &str,
    request: Request,
    cordoned: bool,
) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    Parameters::of(&parts.uri, &[])?;
    let bytes = body::read(&parts.headers, content).await?;
    let key = mutate::key(&parts, &bytes)?;
    let node = api.node_id(name).await?;
    let command = Command::Member(Box::new(MemberCommand::Cordon { node, cordoned }));
    let command = conditions::guarded(&parts.headers, Resource::Node(node), command)?;
    let (revision, done) = api.propose(key, command).await?;
    api.node_answer(revision, &done)
}

/// `DELETE /v1/nodes/{name}`
pub async fn delete(
    State(api): State<Shared>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    let (parts, _) = request.into_parts();
    Parameters::of(&parts.uri, &[])?;
    let expected = conditions::expected(&parts.headers)?;
    let (revision, done) = mutate::once(&api, &parts, async |key, _| {
        let node = api.node_id(&name).await?;
        let command = Command::Member(Box::new(MemberCommand::Remove { node }));
        api.propose(key, conditions::only_if(expected, Resource::Node(node), command)).await
    })
    .await?;
    if let Answer::Node(node) = &done {
        // Wait, because the answer shows the node's role: as long as it votes, its host is needed.
        api.consensus.votes_no_more(node.id, VOTES_MAX).await;
    }
    api.node_answer(revision, &done)
}

impl Api {
    /// The number of the node with this name. Catches up with the leader if this node does not know it.
    pub(super) async fn node_id(&self, name: &str) -> Result<NodeId, Failure> {
        let known = || self.consensus.replica().state().node_named(name).map(|node| node.id);
        if let Some(node) = known() {
            return Ok(node);
        }
        self.catch_up().await?;
        known().ok_or_else(|| no_node(name))
    }

    fn node_answer(&self, revision: u64, done: &Answer) -> Result<Response, Failure> {
        let Answer::Node(node) = done else {
            return Err(Failure::internal("the state returned something other than a node"));
        };
        let roles = Roles::of(&self.consensus);
        let state = self.consensus.replica().state();
        let view = roles.view(&state, node);
        Ok(conditions::change_answer(&state, &Resource::Node(node.id), StatusCode::OK, revision, &view))
    }

    /// What a new token contains about the cluster. This node first catches up with the leader, because a
    /// token that names an old authority would be refused.
    async fn access(&self, secret: String) -> Result<Access, Failure> {
        self.catch_up().await?;
        let state = self.consensus.replica().state();
        let trust = state.trust().ok_or_else(|| {
            Failure::conflict("no other host can reach this node yet")
                .suggest("blixard cluster init --address ADDRESS:PORT")
        })?;
        let signer = trust.signer().ok_or_else(|| Failure::internal("no authority signs"))?;
        Ok(Access { cluster: trust.cluster.clone(), authority_sha256: signer.sha256.clone(), secret })
    }
}

/// Begins a request that creates a token.
async fn wanted(api: &Api, parts: &Parts, content: Body) -> Result<(CreateToken, Option<Key>), Failure> {
    match mutate::begin(api, parts, content, vms::optional::<CreateToken>).await? {
        (wanted, key, None) => Ok((wanted, key)),
        (_, _, Some(_)) => Err(shown_once()),
    }
}

/// The answer to a repetition. The cluster does not store the secret, so it cannot return it again.
fn shown_once() -> Failure {
    Failure::conflict(
        "an earlier request with this idempotency key has created the token, whose secret is shown only once",
    )
    .suggest("delete that token, and create another one with a new key")
}

/// What users see of a join token, without its secret.
pub(super) fn join_token_view(token: &JoinTokenRecord) -> TokenView {
    TokenView {
        name: token.sha256.chars().take(DIGEST_NAME).collect(),
        token: None,
        created_at_ms: token.created_at_ms,
        expires_at_ms: Some(token.expires_at_ms),
        rights: Default::default(),
        last_used_ms: None,
    }
}

/// What users see of an API token, without its secret.
pub(super) fn api_token_view(token: &ApiTokenRecord) -> TokenView {
    TokenView {
        name: token.name.clone(),
        token: None,
        created_at_ms: token.created_at_ms,
        expires_at_ms: token.expires_at_ms,
        rights: token.rights.clone(),
        last_used_ms: token.last_used_ms,
    }
}

/// `POST /v1/join-tokens`
pub async fn create_join_token(State(api): State<Shared>, request: Request) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    let (wanted, key) = wanted(&api, &parts, content).await?;
    let ttl = wanted.ttl_ms.unwrap_or(JOIN_TTL_MS);
    if !(1000..=JOIN_TTL_MS_MAX).contains(&ttl) {
        return Err(Failure::field(
            "ttl_ms",
            "out_of_range",
            format!("1000 to {JOIN_TTL_MS_MAX} are allowed"),
        ));
    }
    let secret = random_hex().map_err(|error| Failure::internal(chain(&error)))?;
    let access = api.access(secret).await?;
    let now = api.consensus.clock().now_ms();
    let record = JoinTokenRecord {
        sha256: sha256_hex(access.secret.as_bytes()),
        created_at_ms: now,
        expires_at_ms: now.saturating_add(ttl),
    };
    let own = api.consensus.node();
    let addresses: Vec<_> = {
        let state = api.consensus.replica().state();
        // This node comes first, because it certainly works.
        let mine = state.node(own).and_then(|node| node.address);
        let others = state.nodes().filter(|node| node.id != own).filter_map(|node| node.address);
        mine.into_iter().chain(others).take(ADDRESSES_MAX).collect()
    };
    if addresses.is_empty() {
        return Err(Failure::unavailable("no node has reported yet where it can be reached"));
    }
    let token = Some(JoinToken { access, expires_at_ms: record.expires_at_ms, addresses }.to_string());
    let view = TokenView { token, ..join_token_view(&record) };
    let (has_key, resource) = (key.is_some(), Resource::JoinToken(record.sha256.clone()));
    let command = Command::Member(Box::new(MemberCommand::PutJoinToken(record)));
    let command = conditions::guarded(&parts.headers, Resource::JoinTokens, command)?;
    let (revision, _) = api.propose(key, command).await?;
    let state = api.consensus.replica().state();
    // Only the state may have recognised the repetition. It has not stored this secret then.
    if has_key && state.version(&resource) == 0 {
        return Err(shown_once());
    }
    Ok(conditions::tagged(answer(StatusCode::CREATED, revision, &view), conditions::tag(&state, &resource)))
}

/// `POST /v1/tokens`
pub async fn create_api_token(State(api): State<Shared>, request: Request) -> Result<Response, Failure> {
    let (parts, content) = request.into_parts();
    let (wanted, key) = wanted(&api, &parts, content).await?;
    let name = wanted.name.ok_or_else(|| Failure::field("name", "required", "is required"))?;
    check_name(&name, false).map_err(|form| Failure::field("name", "bad_format", form))?;
    super::permit::check(&wanted.rights)?;
    if wanted.ttl_ms == Some(0) {
        return Err(Failure::field("ttl_ms", "out_of_range", "must be more than 0"));
    }
    let secret = random_hex().map_err(|error| Failure::internal(chain(&error)))?;
    let access = api.access(secret).await?;
    let now = api.consensus.clock().now_ms();
    let record = ApiTokenRecord {
        name: name.clone(),
        sha256: sha256_hex(access.secret.as_bytes()),
        created_at_ms: now,
        expires_at_ms: wanted.ttl_ms.map(|ttl| now.saturating_add(ttl)),
        rights: wanted.rights,
        last_used_ms: None,
    };
    let view = TokenView { token: Some(ApiToken(access).to_string()), ..api_token_view(&record) };
    let (has_key, sha256, resource) = (key.is_some(), record.sha256.clone(), Resource::ApiToken(name));
    let command = Command::Member(Box::new(MemberCommand::PutApiToken(record)));
    let command = conditions::guarded(&parts.headers, resource.clone(), command)?;
    let (revision, _) = api.propose(key, command).await?;
    let state = api.consensus.replica().state();
    // Only the state may have recognised the repetition. It has not stored this secret then.
    if has_key && !state.api_tokens().any(|token| token.sha256 == sha256) {
        return Err(shown_once());
    }
    Ok(conditions::change_answer(&state, &resource, StatusCode::CREATED, revision, &view))
}

fn tokens(revision: u64, items: Vec<TokenView>) -> Response {
    answer(StatusCode::OK, revision, &Page { items, cursor: None, revision })
}

/// `GET /v1/join-tokens`
pub async fn list_join_tokens(State(api): State<Shared>, uri: Uri) -> Result<Response, Failure> {
    Parameters::of(&uri, &[])?;
    let state = api.consensus.replica().state();
    let list = tokens(state.revision(), state.join_tokens().map(|token| join_token_view(token)).collect());
    Ok(conditions::tagged(list, conditions::tag(&state, &Resource::JoinTokens)))
}

/// `GET /v1/tokens`
pub async fn list_api_tokens(State(api): State<Shared>, uri: Uri) -> Result<Response, Failure> {
    Parameters::of(&uri, &[])?;
    let state = api.consensus.replica().state();
    Ok(tokens(state.revision(), state.api_tokens().map(|token| api_token_view(token)).collect()))
}

/// `GET /v1/tokens/{name}`
pub async fn get_api_token(
    State(api): State<Shared>,
    Path(name): Path<String>,
    uri: Uri,
) -> Result<Response, Failure> {
    api.at_least(&Parameters::of(&uri, &["linearizable", "min_revision", "timeout_ms"])?).await?;
    let state = api.consensus.replica().state();
    let token = state.api_tokens().find(|token| token.name == name).ok_or_else(|| no_token(&name))?;
    Ok(conditions::read_answer(&state, &Resource::ApiToken(token.name.clone()), &api_token_view(token)))
}

/// `DELETE /v1/join-tokens/{name}`
pub async fn delete_join_token(
    State(api): State<Shared>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    if name.len() < DIGEST_NAME {
        return Err(no_token(&name));
    }
    let command = MemberCommand::DeleteJoinToken { sha256: name.clone() };
    delete_token(&api, &name, request, Resource::JoinToken(name.clone()), command).await
}

/// `DELETE /v1/tokens/{name}`
pub async fn delete_api_token(
    State(api): State<Shared>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, Failure> {
    let command = MemberCommand::DeleteApiToken { name: name.clone() };
    delete_token(&api, &name, request, Resource::ApiToken(name.clone()), command).await
}

fn no_token(name: &str) -> Failure {
    Failure::not_found(format!("there is no token {name:?}"))
        .suggest("blixard token ls, blixard cluster token ls")
}

async fn delete_token(
    api: &Api,
    name: &str,
    request: Request,
    token: Resource,
    command: MemberCommand,
) -> Result<Response, Failure> {
    let (parts, _) = request.into_parts();
    let key = mutate::key(&parts, &[])?;
    let command = conditions::guarded(&parts.headers, token, Command::Member(Box::new(command)))?;
    match api.propose(key, command).await {
        Ok((revision, _)) => Ok(answer(StatusCode::OK, revision, &serde_json::json!({}))),
        Err(failure) if failure.status == StatusCode::FORBIDDEN => Err(no_token(name)),
        Err(failure) => Err(failure),
    }
}
