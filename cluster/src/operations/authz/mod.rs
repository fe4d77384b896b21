//! Access rights. A front end names the [`Sender`] of each call. The call is checked here before its
//! arguments are read. Operations get a [`Grant`], with which they filter their replies.
//!
//! * `asked`: the action and the object of a request
//! * `author`: the caller in whose name the leader carries out a rollout
//! * `rules`: the policies of the state
//! * `grant`: decisions about a caller with limited rights
//! * `folders`: who may use the folders that users of hosts have offered
//! * `vm_tokens`: the secrets with which the gateway calls for VMs that have Docker's socket
//! * `refusal`: what the caller is told
//! * `delegation`, `claim`: the second check, by the node that serves a request or by the leader

mod asked;
mod author;
mod claim;
pub(crate) mod delegation;
mod folders;
mod grant;
pub(crate) mod refusal;
mod rules;
mod vm_tokens;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::{fmt, io};

use blixard_api::audit::Activity;
use blixard_api::check_name;
use blixard_api::docker_socket::CALLER_PREFIX;
use blixard_api::rights::{PROJECTS_MAX, Rights};
use blixard_policy::{Action, Principal};
use blixard_telemetry::comparison::{Part, leaves_out};
use blixard_util::locks::ignore_poison;
use futures::{StreamExt, stream};
use http::StatusCode;

pub(crate) use self::asked::Asked;
use self::author::Mandate;
use self::claim::Refused;
use self::delegation::Behalf;
pub use self::folders::HostUser;
pub(crate) use self::folders::lends_folders;
pub use self::grant::{Grant, Target};
use self::rules::RulesCache;
use self::vm_tokens::VmTokens;
use super::audit::notes::Notes;
use super::audit::witness::{self, Witness};
use super::{Api, Failure, audit};
use crate::auth::local::{Entry, LocalRights, LocalUser, name_of, rights_of};
use crate::byte_stream::ByteStream;
use crate::clock;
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
    /// The leader, for an application that it has accepted from the holder of a token.
    Accepted(Arc<Mandate>),
}

impl Caller {
    /// Its name in logs and rate limits: `token:NAME`, `vm:PROJECT/NAME`, `uid:NUMBER` for a user of this
    /// host, or `local` for one at the loopback address, as in the audit log.
    pub(crate) fn label(&self, uid: Option<u32>) -> impl fmt::Display {
        fmt::from_fn(move |f| match (self, uid) {
            (Self::Holder(token), _) if token.name.starts_with(CALLER_PREFIX) => f.write_str(&token.name),
            (Self::Holder(token), _) => write!(f, "token:{}", token.name),
            (Self::Accepted(mandate), _) => write!(f, "token:{}", mandate.name),
            (Self::Applicant, _) => f.write_str("applicant"),
            (_, Some(uid)) => write!(f, "uid:{uid}"),
            (_, None) => f.write_str("local"),
        })
    }
}

/// What the checks of all requests share.
#[derive(Default)]
pub struct Guard {
    /// The policies.
    pub rules: Arc<RulesCache>,
    /// Requests that wait for their lines in the audit log.
    pub notes: Notes,
    /// The secrets for VMs of this host.
    pub(crate) vm_tokens: VmTokens,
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

pub(crate) async fn local_caller(entries: Arc<[Entry]>, user: Option<LocalUser>) -> Result<Caller, Failure> {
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

/// What is known about the sender of a call.
#[derive(Debug, Clone)]
pub struct Sender {
    /// Who it is.
    pub caller: Caller,
    /// Its number, if it is a user of this host.
    pub uid: Option<u32>,
    /// The name of that user, if the number is from another host or an earlier time.
    pub user_name: Option<String>,
    /// The node of that user in the same case, if it is known.
    pub user_node: Option<String>,
    /// Its address, if it calls over the network.
    pub address: Option<IpAddr>,
    /// The id of the request for the audit log, or empty.
    pub request_id: String,
}

impl Sender {
    fn address(&self) -> Option<IpAddr> {
        self.address.map(|address| address.to_canonical())
    }

    /// The node on whose host `uid` names a user.
    fn node<'a>(&'a self, api: &'a Api) -> Option<&'a str> {
        if self.user_name.is_some() { self.user_node.as_deref() } else { Some(&api.node_name) }
    }

    fn host_user(&self, api: &Api) -> HostUser {
        let known = self.uid.zip(self.node(api));
        known.map_or(HostUser::None, |(uid, node)| HostUser::Known { uid, node: node.into() })
    }

    async fn name(&self, api: &Api, uid: u32) -> Result<String, Failure> {
        match &self.user_name {
            Some(name) => Ok(name.clone()),
            None => api.guard.name(uid).await,
        }
    }

    /// The caller for policies, if they apply to it.
    async fn principal(&self, api: &Api) -> Result<Option<Principal>, Failure> {
        let (is_token, name, rights) = match (&self.caller, self.uid) {
            (Caller::Holder(token), _) => (true, token.name.clone(), vec![token.rights.clone()]),
            (Caller::Accepted(mandate), _) => (true, mandate.name.clone(), mandate.rights.clone()),
            (Caller::User(rights), Some(uid)) => (false, self.name(api, uid).await?, rights.to_vec()),
            _ => return Ok(None),
        };
        Ok(Some(Principal { is_token, name, rights, address: self.address() }))
    }

    /// The request for the audit log.
    async fn activity(&self, api: &Api, asked: &Asked) -> Activity {
        let by = match (&self.caller, self.uid) {
            (Caller::Holder(_) | Caller::Accepted(_), _) => self.caller.label(None).to_string(),
            (Caller::Applicant, _) => "applicant".to_owned(),
            (_, Some(uid)) => {
                format!("user:{}", self.name(api, uid).await.unwrap_or_else(|_| uid.to_string()))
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
            request_id: self.request_id.clone(),
            action: asked.action.name().to_owned(),
            project: witness::shown(Action::Other, &asked.project).into(),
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
    if let Some(token) = token.as_ref().filter(|token| !token.name.starts_with(CALLER_PREFIX)) {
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

/// Refuses a request for a VM or job that has the folder of another user.
async fn check_folders(api: &Api, sender: &Sender, grant: &Grant, asked: &Asked) -> Result<(), Failure> {
    let check = || grant.user().check_object(&api.consensus.replica().state(), asked);
    let mut checked = check();
    if checked.is_none() {
        // The handler would ask the leader too, and might find the object.
        api.catch_up().await?;
        checked = check();
    }
    let Some(Err(failure)) = checked else { return Ok(()) };
    let detail = "folder of another user".to_owned();
    api.guard.notes.denied(api, Activity { detail, ..sender.activity(api, asked).await });
    Err(failure)
}

/// Checks access rights before the handler runs, and tells the audit log who asks.
///
/// # Errors
/// 403, 503 from a strict audit log, or those of looking up the caller.
pub(super) async fn permit<R, F: Future<Output = Result<R, Failure>>>(
    api: &Api,
    sender: &Sender,
    mut asked: Asked,
    handler: impl FnOnce(Grant) -> F,
) -> Result<R, Failure> {
    let grant = decide(api, sender, &mut asked).await?.of_user(sender.host_user(api));
    if lends_folders(asked.action) {
        Box::pin(check_folders(api, sender, &grant, &asked)).await?;
    }
    let is_limited = grant.principal().is_some();
    let is_recorded = matches!(
        asked.action,
        Action::ImageSave | Action::ProjectImageSave | Action::VmExec | Action::VmConsole
    );
    let only_reads = asked.is_safe && !is_recorded;
    let behalf = Behalf::of(&grant);
    let handler = || delegation::scope(behalf.clone(), Box::pin(handler(grant.clone())));
    let refused_elsewhere = || behalf.as_ref().and_then(|behalf| behalf.refusal());
    if only_reads && is_limited {
        // A read may wait for minutes before it responds.
        let response = tokio::select! {
            biased;
            response = handler() => response,
            () = Box::pin(grant.clone().over()) => return Err(Failure::denied(REVOKED)),
        };
        // A handler that asks all nodes treats a refusal as a missing answer, so it is reported here.
        if let Some(Refused { detail, failure }) = refused_elsewhere() {
            api.guard.notes.denied(api, Activity { detail, ..sender.activity(api, &asked).await });
            return Err(failure);
        }
        response
    } else if only_reads || leaves_out(Part::Audit) {
        handler().await
    } else {
        audit::check_strict(api, asked.action)?;
        let witness = Witness::new(api, asked.action, sender.activity(api, &asked).await);
        let response = witness.watch(handler()).await;
        if let Some(Refused { detail, failure }) = refused_elsewhere()
            && response.is_err()
        {
            api.guard.notes.denied(api, Activity { detail, ..witness.activity() });
            witness.end(failure.status);
            return Err(failure);
        }
        let status = response.as_ref().map_or_else(|failure| failure.status, |_| StatusCode::OK);
        if is_limited && status == StatusCode::FORBIDDEN {
            api.guard.notes.denied(api, witness.activity());
        }
        witness.end(status);
        response
    }
}

/// Makes a long answer break off when the request is no longer permitted.
pub(crate) fn while_it_holds(bytes: ByteStream, grant: &Grant) -> ByteStream {
    if grant.principal().is_none() || matches!(bytes, ByteStream::Whole(_)) {
        return bytes;
    }
    let length = bytes.length();
    let parts = stream::unfold(Some((bytes, Box::pin(grant.clone().over()))), |state| async move {
        let (mut parts, mut over) = state?;
        tokio::select! {
            biased;
            () = &mut over => Some((Err(io::Error::new(io::ErrorKind::PermissionDenied, REVOKED)), None)),
            part = parts.next() => part.map(|part| (part, Some((parts, over)))),
        }
    });
    ByteStream::sized(parts, length)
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
