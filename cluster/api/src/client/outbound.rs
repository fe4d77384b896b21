//! The call that tells a node which addresses an allowed name has.

use hyper::Method;

use super::transport::Call;
use super::{Client, ClientError};
use crate::endpoint::Content;
use crate::outbound::{ADMIT_PATH, Admission};

impl Client {
    /// Lets a VM of this host reach the addresses of a name. Only the socket of the name server offers this.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if agent or netd are down, or do not have the rule yet.
    pub async fn admit(&self, admission: &Admission) -> Result<(), ClientError> {
        let body = Content::Json(serde_json::to_vec(admission));
        self.send(&mut Call::new(Method::POST, ADMIT_PATH.into()).with(Some(body))?).await.map(drop)
    }
}
