//! Calls about outbound rules.

use hyper::Method;

use super::request::to;
use super::transport::Call;
use super::{Client, ClientError};
use crate::endpoint;
use crate::outbound::{ADMIT_PATH, Admission, ProjectOutbound};

impl Client {
    /// Returns the outbound rules of a project.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn outbound(&self, project: &str) -> Result<ProjectOutbound, ClientError> {
        self.ask(to(endpoint::GetOutbound, [project])).await
    }

    /// Replaces the outbound rules of a project.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 below feature level 18, 422 if a rule could never apply.
    pub async fn set_outbound(
        &self,
        project: &str,
        outbound: &ProjectOutbound,
    ) -> Result<ProjectOutbound, ClientError> {
        self.mutate(to(endpoint::PutOutbound, [project]).json(outbound)?).await
    }

    /// Lets a VM of this host reach the addresses of a name. Only the socket of the name server offers this.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if agent or netd are down, or do not have the rule yet.
    pub async fn admit(&self, admission: &Admission) -> Result<(), ClientError> {
        self.send(&mut Call::new(Method::POST, ADMIT_PATH.into()).json(admission)?).await.map(drop)
    }
}
