//! Access rights. Each listener adds the [`Caller`] to its requests. Each request is checked here, once its
//! route is known and before its handler runs. Handlers get a [`Grant`], with which they filter answers.
//!
//! * `asked`: the action and the object of a request
//! * `rules`: the policies of the state
//! * `grant`: decisions about a caller with limited rights
//! * `refusal`: what the caller is told
//! * `behalf`, `claim`: the second check, by the node that serves a request or by the leader

mod asked;
pub(super) mod behalf;
mod claim;
mod grant;
pub(crate) mod refusal;
mod rules;

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use blixard_api::audit::Activity;
use blixard_api::check_name;
use blixard_api::rights::{PROJECTS_MAX, Rights};
use blixard_policy::{Action, Principal};
use blixard_vmm_api::locks::ignore_poison;
use futures::{StreamExt, TryStreamExt, stream};
use hyper::body::Body as _;

pub use self::asked::Asked;
use self::behalf::Behalf;
use self::claim::Refused;
pub use self::grant::{Grant, Target};
use self::rules::RulesCache;
use super::audit::notes::Notes;
use super::audit::witness::{self, Witness};
use super::error::Failure;
use super::{Api, RequestId};
use crate::auth::local::{Entry, LocalRights, LocalUser, name_of, rights_of};
use crate::clock;
use crate::comparison::{Part, leaves_out};
use crate::errors::chain;
use crate::state::ApiTokenRecord;

/// How long the name of a user of this host is remembered, in milliseconds.
const NAME_KEPT_MS: u64 = 5000;
/// Maximum number of users whose names are remembered.
const NAMES_MAX: usize = 1024;
/// Why a request ends early.
const REVOKED: &str = "the request is no longer permitted";

/// Who sends a request.
#[derive(Debug, Clone)]
pub enum Caller {
    /// A user of this host who has all rights, as most do who may open its sockets.
    Host,
    /// A user of this host whom the node's settings limit to the sum of these rights.
    User(Arc<[Rights]>),
    /// A node that wants to join. The handler checks the secret of its join token.
    Applicant,
    /// The name server for guests. It has a router of its own.
    Names,
    /// The holder of a token.
    Holder(Arc<ApiTokenRecord>),
}

/// The remote address of the connection of a request. The TLS port has one.
#[derive(Debug, Clone, Copy)]
pub struct Remote(pub Option<IpAddr>);

/// What the checks of all requests share.
#[derive(Default)]
pub struct Guard {
    /// The policies.
    pub rules: Arc<RulesCache>,
    /// Requests that wait for their lines in the audit log.
    pub notes: Notes,
    /// Names of users of this host, and when they were looked up.
    names: Mutex<HashMap<u32, (u64, String)>>,
}

impl Guard {
    /// The name of a user of this host, or their number if they have none.
    async fn name(&self, uid: u32) -> Result<String, Failure> {
        let now_ms = clock::now_ms();
        let known = ignore_poison(self.names.lock()).get(&uid).cloned();
        if let Some((_, name)) = known.filter(|(at_ms, _)| at_ms.abs_diff(now_ms) < NAME_KEPT_MS) {
            return Ok(name);
        }
        let name = tokio::task::spawn_blocking(move || name_of(uid)).await;
        let name = name.map_err(|error| chain(&error)).and_then(|name| name.map_err(|error| chain(&error)));
        let name =
            name.map_err(|reason| Failure::internal(format!("cannot look up the user {uid}: {reason}")))?;
        let mut names = ignore_poison(self.names.lock());
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        names.insert(uid, (now_ms, name.clone()));
        Ok(name)
    }
}

/// The layer that looks up the rights of a user of this host, where the node's settings limit some of them.
pub async fn identify(State(entries): State<Arc<[Entry]>>, mut request: Request, next: Next) -> Response {
    let user = request.extensions().get::<LocalUser>().cloned();
    match local_caller(entries, user).await {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(failure) => super::refused(failure),
    }
}

async fn local_caller(entries: Arc<[Entry]>, user: Option<LocalUser>) -> Result<Caller, Failure> {
    let unknown =
        |reason: &str| Failure::internal(format!("cannot look up the rights of the user: {reason}"));
    let user = user.ok_or_else(|| unknown("the kernel does not say who has connected"))?;
    let uid = user.uid;
    let rights = tokio::task::spawn_blocking(move || rights_of(&entries, user)).await;
    let rights = rights.map_err(|error| unknown(&chain(&error)))?.map_err(|error| unknown(&chain(&error)))?;
    match rights {
        LocalRights::All => Ok(Caller::Host),
        LocalRights::Limited(rights) if rights.is_empty() => {
            let text = format!(
                "the user {uid} has no name on this host, or uses the group of a program, and has no rights without an entry"
            );
            let advice = format!("add user = \"{uid}\" to socket-access in the settings of this node");
            Err(Failure::denied(text).suggest(advice))
        }
        LocalRights::Limited(rights) => Ok(Caller::User(rights)),
        LocalRights::Unclear(unknown) => {
            let text = format!(
                "socket-access in the settings of this node names the {unknown}, which does not exist on this host, so users without an entry have no rights"
            );
            Err(Failure::denied(text).suggest("as root, correct or remove that entry and restart the node"))
        }
    }
}

/// What is known about the sender of a request.
struct Sender {
    caller: Caller,
    uid: Option<u32>,
    remote: Option<Remote>,
    request_id: Option<RequestId>,
}

impl Sender {
    fn of(request: &Request) -> Self {
        let extensions = request.extensions();
        Self {
            // If a listener does not add the caller, that is a bug, and the request gets no rights.
            caller: extensions.get::<Caller>().cloned().unwrap_or(Caller::Applicant),
            uid: extensions.get::<LocalUser>().map(|user| user.uid),
            remote: extensions.get::<Remote>().copied(),
            request_id: extensions.get::<RequestId>().cloned(),
        }
    }

    fn address(&self) -> Option<IpAddr> {
        self.remote?.0.map(|address| address.to_canonical())
    }

    /// The caller for policies, if they apply to it.
    async fn principal(&self, api: &Api) -> Result<Option<Principal>, Failure> {
        let (is_token, name, rights) = match (&self.caller, self.uid) {
            (Caller::Holder(token), _) => (true, token.name.clone(), vec![token.rights.clone()]),
            (Caller::User(rights), Some(uid)) => (false, api.guard.name(uid).await?, rights.to_vec()),
            _ => return Ok(None),
        };
        Ok(Some(Principal { is_token, name, rights, address: self.address() }))
    }

    /// The request for the audit log.
    async fn activity(&self, api: &Api, asked: &Asked) -> Activity {
        let by = match (&self.caller, self.uid) {
            (Caller::Holder(token), _) => format!("token:{}", token.name),
            (Caller::Applicant, _) => "applicant".to_owned(),
            (_, Some(uid)) => {
                format!("user:{}", api.guard.name(uid).await.unwrap_or_else(|_| uid.to_string()))
            }
            (_, None) => "local".to_owned(),
        };
        let found = Target::find(&api.consensus.replica().state(), asked.action, &asked.project, &asked.name);
        let real = found.filter(|target| target.id.is_some()).map(|target| target.resource.name);
        Activity {
            by,
            uid: self.uid,
            address: self.address(),
            node: api.node_name.clone(),
            // The ids are random, and simulated requests, which have no connection, must be repeatable.
            request_id: self.remote.and(self.request_id.clone()).map(|id| id.0).unwrap_or_default(),
            action: asked.action.name().to_owned(),
            project: witness::shown(Action::Other, &asked.project),
            name: witness::shown(asked.action, real.as_deref().unwrap_or(&asked.name)),
            ..Activity::default()
        }
    }
}

/// Refuses what the caller may not do. Refusals of callers that are known go into the audit log.
async fn decide(api: &Api, sender: &Sender, asked: &mut Asked) -> Result<Grant, Failure> {
    let token = match &sender.caller {
        Caller::Host => return Ok(Grant::ALL),
        Caller::Holder(token) => Some(Arc::clone(token)),
        _ => None,
    };
    if let Some(token) = &token {
        api.guard.notes.used(api, token);
    }
    // The handler checks the join token.
    if asked.takes_join_token() {
        return Ok(Grant::NONE);
    }
    let Some(principal) = sender.principal(api).await? else {
        return Err(Failure::denied(format!("{} needs an API token", asked.action)));
    };
    let (detail, failure) =
        if token.is_some() && matches!(asked.action, Action::ClusterInit | Action::NodeJoin) {
            let text = format!("{} is allowed on the node's own socket only", asked.action);
            (String::new(), Failure::denied(text).suggest("run the command on the node itself"))
        } else {
            match Box::pin(Grant::decide(api, principal, token, asked)).await? {
                Ok(grant) => return Ok(grant),
                Err((decision, failure)) => (refusal::detail(&decision), failure),
            }
        };
    api.guard.notes.denied(api, Activity { detail, ..sender.activity(api, asked).await });
    Err(failure)
}

/// Checks access rights before the handler runs, and tells the audit log who asks.
///
/// # Errors
/// 403, 503 from a strict audit log, or those of looking up the caller.
pub async fn permit<F: Future<Output = Response>>(
    api: &Api,
    mut asked: Asked,
    mut request: Request,
    handler: impl FnOnce(Request, Grant) -> F,
) -> Result<Response, Failure> {
    let sender = Sender::of(&request);
    let grant = decide(api, &sender, &mut asked).await?;
    request.extensions_mut().insert(grant.clone());
    let is_limited = grant.principal().is_some();
    let is_recorded = matches!(asked.action, Action::ImageSave | Action::VmExec | Action::VmConsole);
    let only_reads = asked.is_safe && !is_recorded;
    let behalf = Behalf::of(&grant);
    let handler = |request: Request| behalf::scope(behalf.clone(), handler(request, grant.clone()));
    let refused_elsewhere = || behalf.as_ref().and_then(|behalf| behalf.refusal());
    let response = if only_reads && is_limited {
        // A read may wait for minutes before it responds.
        let response = tokio::select! {
            biased;
            response = handler(request) => response,
            () = Box::pin(grant.clone().over()) => return Err(Failure::denied(REVOKED)),
        };
        // A handler that asks all nodes treats a refusal as a missing answer, so it is reported here.
        if let Some(Refused { detail, failure }) = refused_elsewhere() {
            api.guard.notes.denied(api, Activity { detail, ..sender.activity(api, &asked).await });
            return Err(failure);
        }
        response
    } else if only_reads || leaves_out(Part::Audit) {
        handler(request).await
    } else {
        super::audit::check_strict(api, asked.action)?;
        let witness = Witness::new(api, asked.action, sender.activity(api, &asked).await);
        let response = witness.watch(handler(request)).await;
        if let Some(Refused { detail, failure }) = refused_elsewhere()
            && !response.status().is_success()
        {
            api.guard.notes.denied(api, Activity { detail, ..witness.activity() });
            witness.end(failure.status);
            return Err(failure);
        }
        if is_limited && response.status() == StatusCode::FORBIDDEN {
            api.guard.notes.denied(api, witness.activity());
        }
        witness.end(response.status());
        response
    };
    Ok(while_it_holds(response, grant))
}

/// Makes a long answer break off when the request is no longer permitted.
fn while_it_holds(response: Response, grant: Grant) -> Response {
    if grant.principal().is_none() || response.body().size_hint().exact().is_some() {
        return response;
    }
    response.map(|body| until(body, grant.over()))
}

/// A body that breaks off when `over` completes.
fn until(body: Body, over: impl Future<Output = ()> + Send + 'static) -> Body {
    let parts = body.into_data_stream().map_err(io::Error::other);
    let state = (parts, Box::pin(over));
    Body::from_stream(stream::unfold(Some(state), |state| async move {
        let (mut parts, mut over) = state?;
        tokio::select! {
            biased;
            () = &mut over => {
                let revoked = io::Error::new(io::ErrorKind::PermissionDenied, REVOKED);
                Some((Err::<Bytes, _>(revoked), None))
            }
            part = parts.next() => part.map(|part| (part, Some((parts, over)))),
        }
    }))
}

/// Checks the rights of a new token.
///
/// # Errors
/// 422.
pub fn check(rights: &Rights) -> Result<(), Failure> {
    if rights.projects.len() > PROJECTS_MAX {
        let text = format!("at most {PROJECTS_MAX} are allowed");
        return Err(Failure::field("rights.projects", "out_of_range", text));
    }
    let mut names = rights.projects.iter();
    names.try_for_each(|project| {
        check_name(project, false).map_err(|form| Failure::field("rights.projects", "bad_format", form))
    })
}
