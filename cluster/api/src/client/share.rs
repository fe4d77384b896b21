//! Calls about shares.

use super::request::to;
use super::{Client, ClientError};
use crate::endpoint;
use crate::share::ShareList;

impl Client {
    /// Lists the shares that a project may use.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 from an older node.
    pub async fn list_shares(&self, project: &str) -> Result<ShareList, ClientError> {
        self.ask(to(endpoint::ListShares, [project])).await
    }
}
