//! Calls about networks.

use super::request::to;
use super::{Client, ClientError};
use crate::Page;
use crate::endpoint;
use crate::network::{CreateNetwork, NetworkAccess, NetworkView, NewSubnet, UpdateNetwork};

impl Client {
    /// Creates a network in a project.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if the name or the subnet is taken, 422 if a field is invalid.
    pub async fn create_network(
        &self,
        project: &str,
        network: &CreateNetwork,
    ) -> Result<NetworkView, ClientError> {
        self.mutate(to(endpoint::CreateNetwork, [project]).json(network)?).await
    }

    /// Changes the settings of a network.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 below feature level 18.
    pub async fn update_network(
        &self,
        project: &str,
        name: &str,
        update: &UpdateNetwork,
    ) -> Result<NetworkView, ClientError> {
        self.mutate(to(endpoint::UpdateNetwork, [project, name]).json(update)?).await
    }

    /// Gives a network a further IPv4 subnet.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the subnet is taken.
    pub async fn add_subnet(
        &self,
        project: &str,
        name: &str,
        new: &NewSubnet,
    ) -> Result<NetworkView, ClientError> {
        self.mutate(to(endpoint::AddSubnet, [project, name]).json(new)?).await
    }

    /// Lists the networks of a project, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_networks(&self, project: &str) -> Result<Page<NetworkView>, ClientError> {
        self.list(to(endpoint::ListNetworks, [project])).await
    }

    /// Returns one network.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn network(&self, project: &str, name: &str) -> Result<NetworkView, ClientError> {
        self.ask(to(endpoint::GetNetwork, [project, name])).await
    }

    /// Removes a network.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if it has VMs.
    pub async fn delete_network(&self, project: &str, name: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteNetwork, [project, name])).await
    }

    /// Lets the VMs of the network `access.from` reach those of this network. Repeating it has no effect.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if there is no such network.
    pub async fn allow_network(
        &self,
        project: &str,
        name: &str,
        access: &NetworkAccess,
    ) -> Result<NetworkView, ClientError> {
        self.mutate(to(endpoint::AllowNetwork, [project, name]).json(access)?).await
    }

    /// Ends what [`Self::allow_network`] began. Repeating it has no effect.
    ///
    /// # Errors
    /// See [`ClientError`]; 404 if there is no such network.
    pub async fn deny_network(
        &self,
        project: &str,
        name: &str,
        access: &NetworkAccess,
    ) -> Result<NetworkView, ClientError> {
        self.mutate(to(endpoint::DenyNetwork, [project, name]).json(access)?).await
    }
}
