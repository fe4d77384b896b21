//! API tokens and join tokens.

use blixard_api::cluster::{CreateToken, TokenView};
use blixard_api::endpoint::body::Empty;
use blixard_api::token::{Access, ApiToken, JoinToken};
use blixard_api::{Page, check_name, endpoint};
use http::StatusCode;

use super::options::{Freshness, IgnoredOptions};
use super::{Api, Call, Context, Failure, Input, Operation, Replied, Reply, authz, conditions};
use crate::auth::{random_hex, sha256_hex};
use crate::errors::chain;
use crate::state::{ApiTokenRecord, Command, Expected, JoinTokenRecord, Key, MemberCommand, Resource};

/// Default and maximum lifetime of a join token, in milliseconds.
const JOIN_TTL_MS: u64 = 60 * 60 * 1000;
const JOIN_TTL_MS_MAX: u64 = 7 * 24 * 60 * 60 * 1000;
/// The name of a join token is this many characters of its digest.
const DIGEST_NAME: usize = 12;
/// Maximum number of addresses in a join token.
const ADDRESSES_MAX: usize = 8;

impl Api {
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
fn wanted(cx: &Context, body: &Input<CreateToken>) -> Result<(CreateToken, Option<Key>), Failure> {
    let wanted = body.or_default()?;
    match cx.recall(body.bytes())? {
        (key, None) => Ok((wanted, key)),
        (_, Some(_)) => Err(shown_once()),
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
        suspended: false,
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
        suspended: token.is_suspended(),
    }
}

impl Operation for endpoint::CreateJoinToken {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CreateToken>) -> Replied<TokenView> {
        let api = &cx.api;
        let (wanted, key) = wanted(cx, &body)?;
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
        let command = cx.guarded(Resource::JoinTokens, command)?;
        let (revision, _) = api.propose(key, command).await?;
        let state = api.consensus.replica().state();
        // Only the state may have recognised the repetition. It has not stored this secret then.
        if has_key && state.version(&resource) == 0 {
            return Err(shown_once());
        }
        Ok(Reply::at(revision, view).with_status(StatusCode::CREATED).tagged(Some(state.version(&resource))))
    }
}

impl Operation for endpoint::CreateToken {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Input<CreateToken>) -> Replied<TokenView> {
        let api = &cx.api;
        let (wanted, key) = wanted(cx, &body)?;
        let name = wanted.name.clone().ok_or_else(|| Failure::field("name", "required", "is required"))?;
        check_name(&name, false).map_err(|form| Failure::field("name", "bad_format", form))?;
        authz::check(&wanted.rights)?;
        if wanted.ttl_ms == Some(0) {
            return Err(Failure::field("ttl_ms", "out_of_range", "must be more than 0"));
        }
        if wanted.is_unlimited() && !wanted.allow_unlimited {
            let text = "is required for a token with all rights, unless allow_unlimited is true";
            return Err(Failure::field("ttl_ms", "required", text)
                .suggest("limit its rights, or give it a lifetime: blixard token create --help"));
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
        let command = cx.guarded(resource.clone(), command)?;
        let (revision, _) = api.propose(key, command).await?;
        let state = api.consensus.replica().state();
        // Only the state may have recognised the repetition. It has not stored this secret then.
        if has_key && !state.api_tokens().any(|token| token.sha256 == sha256) {
            return Err(shown_once());
        }
        Ok(conditions::change_answer(&state, &resource, StatusCode::CREATED, revision, view))
    }
}

fn tokens(revision: u64, items: Vec<TokenView>) -> Reply<Page<TokenView>> {
    Reply::at(revision, Page { items, cursor: None, revision })
}

impl Operation for endpoint::ListJoinTokens {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Page<TokenView>> {
        let state = cx.api.consensus.replica().state();
        let list =
            tokens(state.revision(), state.join_tokens().map(|token| join_token_view(token)).collect());
        Ok(list.tagged(Some(state.version(&Resource::JoinTokens))))
    }
}

impl Operation for endpoint::ListTokens {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Page<TokenView>> {
        let state = cx.api.consensus.replica().state();
        Ok(tokens(state.revision(), state.api_tokens().map(|token| api_token_view(token)).collect()))
    }
}

impl Operation for endpoint::GetToken {
    type Options = Freshness;

    async fn run(cx: &Call<Self>, freshness: Freshness, (): ()) -> Replied<TokenView> {
        cx.api.at_least(freshness).await?;
        let state = cx.api.consensus.replica().state();
        let token =
            state.api_tokens().find(|token| token.name == cx.name).ok_or_else(|| no_token(&cx.name))?;
        Ok(conditions::read_answer(&state, &Resource::ApiToken(token.name.clone()), api_token_view(token)))
    }
}

impl Operation for endpoint::ResumeToken {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), body: Vec<u8>) -> Replied<TokenView> {
        let (api, key, resource) = (&cx.api, cx.key(&body)?, Resource::ApiToken(cx.name.clone()));
        api.catch_up().await?;
        let (record, version) = {
            let state = api.consensus.replica().state();
            let token = state.api_tokens().find(|token| token.name == cx.name);
            (token.ok_or_else(|| no_token(&cx.name))?.resumed(), state.version(&resource))
        };
        let view = api_token_view(&record);
        let put = Command::Member(Box::new(MemberCommand::PutApiToken(record)));
        // The command would bring back a token that is revoked or replaced meanwhile.
        let put = conditions::only_if(Some(Expected::Version(version)), resource.clone(), put);
        let (revision, _) = api.propose(key, cx.guarded(resource.clone(), put)?).await?;
        let state = api.consensus.replica().state();
        Ok(conditions::change_answer(&state, &resource, StatusCode::OK, revision, view))
    }
}

impl Operation for endpoint::DeleteJoinToken {
    type Options = IgnoredOptions;

    async fn run(cx: &Call<Self>, _: IgnoredOptions, (): ()) -> Replied<Empty> {
        let name = &cx.name;
        if name.len() < DIGEST_NAME {
            return Err(no_token(name));
        }
        let command = MemberCommand::DeleteJoinToken { sha256: name.clone() };
        delete_token(cx, Resource::JoinToken(name.clone()), command).await
    }
}

impl Operation for endpoint::DeleteToken {
    type Options = IgnoredOptions;

    async fn run(cx: &Call<Self>, _: IgnoredOptions, (): ()) -> Replied<Empty> {
        let command = MemberCommand::DeleteApiToken { name: cx.name.clone() };
        delete_token(cx, Resource::ApiToken(cx.name.clone()), command).await
    }
}

fn no_token(name: &str) -> Failure {
    Failure::not_found(format!("there is no token {name:?}"))
        .suggest("blixard token ls, blixard cluster token ls")
}

async fn delete_token(cx: &Context, token: Resource, command: MemberCommand) -> Replied<Empty> {
    let key = cx.key(&[])?;
    let command = cx.guarded(token, Command::Member(Box::new(command)))?;
    match cx.api.propose(key, command).await {
        Ok((revision, _)) => Ok(Reply::at(revision, Empty {})),
        Err(failure) if failure.status == StatusCode::FORBIDDEN => Err(no_token(&cx.name)),
        Err(failure) => Err(failure),
    }
}
