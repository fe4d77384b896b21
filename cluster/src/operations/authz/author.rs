//! Stores the sender of a call, so that the leader can later make calls in its name.

use std::sync::Arc;

use blixard_api::ProjectStr;
use blixard_api::rights::{Rights, Role};

use super::{Caller, Sender};
use crate::auth::access;
use crate::operations::{Api, Failure};
use crate::state::application::rollout::Author;
use crate::state::upgrade;

/// The name and the rights that a token had when the cluster accepted its work.
#[derive(Debug)]
pub struct Mandate {
    pub(super) name: String,
    pub(super) rights: Vec<Rights>,
}

impl Mandate {
    fn of(api: &Api, author: &Author, sha256: &str, project: &ProjectStr) -> Option<Self> {
        if let (Some((_, name)), Some(rights)) = (&author.user, &author.rights) {
            return Some(Self { name: name.clone(), rights: rights.clone() });
        }
        let state = api.consensus.replica().state();
        if let Some(token) = state.api_tokens().find(|token| token.digest() == sha256) {
            return Some(Self { name: token.name.clone(), rights: vec![token.rights.clone()] });
        }
        // Without policies, no lower role can begin a rollout. A policy may have been about the unknown name.
        let least = Rights { role: Role::User, projects: vec![project.to_owned()] };
        let has_no_policies = access::policies_in(state.policies(), project).next().is_none();
        has_no_policies.then(|| Self { name: "(removed)".into(), rights: vec![least] })
    }
}

impl Sender {
    /// The form in which the state stores it.
    pub(in crate::operations) async fn author(&self, api: &Api) -> Result<Author, Failure> {
        let mut author =
            Author { address: self.address, request_id: self.request_id.clone(), ..Author::default() };
        match &self.caller {
            Caller::Host => {}
            Caller::User(rights) => author.rights = Some(rights.to_vec()),
            Caller::Holder(token) => {
                author.token = Some(token.sha256.clone());
                author.user = Some((Author::NO_UID, token.name.clone()));
                author.rights = Some(vec![token.rights.clone()]);
            }
            Caller::Applicant | Caller::Names | Caller::Accepted(_) => {
                return Err(Failure::denied("a rollout needs an API token"));
            }
        }
        if let Some(uid) = self.uid {
            author.user = Some((uid, self.name(api, uid).await?));
            let is_known = upgrade::is_finished(&api.consensus.replica().state());
            author.node = self.node(api).filter(|_| is_known).map(str::to_owned);
        }
        Ok(author)
    }

    /// Whether it is this author.
    pub(in crate::operations) fn is(&self, author: &Author) -> bool {
        match &self.caller {
            Caller::Holder(token) => author.token.as_ref() == Some(&token.sha256),
            Caller::User(rights) => {
                author.rights.as_deref() == Some(&**rights)
                    && author.user.as_ref().map(|(uid, _)| *uid) == self.uid
            }
            Caller::Host | Caller::Applicant | Caller::Names | Caller::Accepted(_) => false,
        }
    }

    /// The sender of the steps and repairs of an application in `project`. They outlive its author's token.
    ///
    /// # Errors
    /// 401 if the rights of that token are not known.
    pub(crate) fn accepted(api: &Api, author: &Author, project: &ProjectStr) -> Result<Self, Failure> {
        let Some(sha256) = &author.token else { return Self::of(api, author) };
        let mandate = Mandate::of(api, author, sha256, project).ok_or_else(|| {
            Failure::unauthenticated(
                "the application was accepted from a token that is gone, so it is not known what the \
                 policies permit",
            )
            .suggest("apply the file again")
        })?;
        Ok(Self::for_author(Caller::Accepted(Arc::new(mandate)), author))
    }

    /// The sender of a call in the name of an author.
    ///
    /// # Errors
    /// 401 if its token is no longer valid.
    pub(crate) fn of(api: &Api, author: &Author) -> Result<Self, Failure> {
        let caller = match (&author.token, &author.rights) {
            (Some(sha256), _) => {
                let state = api.consensus.replica().state();
                let is_valid = access::holds(&state, sha256, api.consensus.clock().now_ms());
                let token = state.api_tokens().find(|token| is_valid && token.sha256 == *sha256).cloned();
                Caller::Holder(token.ok_or_else(|| Failure::unauthenticated(access::UNKNOWN_TOKEN))?)
            }
            (None, Some(rights)) => Caller::User(rights.as_slice().into()),
            (None, None) => Caller::Host,
        };
        Ok(Self::for_author(caller, author))
    }

    fn for_author(caller: Caller, author: &Author) -> Self {
        let (uid, user_name) = author.user.clone().filter(|(uid, _)| *uid != Author::NO_UID).unzip();
        let (user_node, request_id) = (author.node.clone(), author.request_id.clone());
        Self { caller, uid, user_name, user_node, address: author.address, request_id }
    }
}
