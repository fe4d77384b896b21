//! Stores the sender of a call, so that the leader can later make calls in its name.

use super::{Caller, Sender};
use crate::auth::access;
use crate::service::{Api, Failure};
use crate::state::application::rollout::Author;

impl Sender {
    /// The form in which the state stores it.
    pub(in crate::service) async fn author(&self, api: &Api) -> Result<Author, Failure> {
        let mut author =
            Author { address: self.address, request_id: self.request_id.clone(), ..Author::default() };
        match &self.caller {
            Caller::Host => {}
            Caller::User(rights) => author.rights = Some(rights.to_vec()),
            Caller::Holder(token) => author.token = Some(token.sha256.clone()),
            Caller::Applicant | Caller::Names => return Err(Failure::denied("a rollout needs an API token")),
        }
        if let Some(uid) = self.uid {
            author.user = Some((uid, self.name(api, uid).await?));
        }
        Ok(author)
    }

    /// Whether it is this author.
    pub(in crate::service) fn is(&self, author: &Author) -> bool {
        match &self.caller {
            Caller::Holder(token) => author.token.as_ref() == Some(&token.sha256),
            Caller::User(rights) => {
                author.rights.as_deref() == Some(&**rights)
                    && author.user.as_ref().map(|(uid, _)| *uid) == self.uid
            }
            Caller::Host | Caller::Applicant | Caller::Names => false,
        }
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
                Caller::Holder(token.ok_or_else(|| {
                    Failure::unauthenticated(
                        "the token that applied the application is revoked or has expired",
                    )
                    .suggest("apply the file again with a valid token")
                })?)
            }
            (None, Some(rights)) => Caller::User(rights.as_slice().into()),
            (None, None) => Caller::Host,
        };
        let (uid, user_name) = author.user.clone().unzip();
        Ok(Self { caller, uid, user_name, address: author.address, request_id: author.request_id.clone() })
    }
}
