//! Calls about address pools and their addresses.

use super::request::to;
use super::{Client, ClientError};
use crate::address::{AddressPoolSpec, AddressPoolView, AddressView, NewAddress};
use crate::{Page, endpoint};

impl Client {
    /// Lists the address pools that the caller may use, sorted by name.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_address_pools(&self) -> Result<Page<AddressPoolView>, ClientError> {
        self.list(to(endpoint::ListAddressPools, [])).await
    }

    /// Returns one address pool.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn address_pool(&self, name: &str) -> Result<AddressPoolView, ClientError> {
        self.ask(to(endpoint::GetAddressPool, [name])).await
    }

    /// Creates or replaces an address pool.
    ///
    /// # Errors
    /// See [`ClientError`]; 409 if something else has one of the addresses.
    pub async fn put_address_pool(
        &self,
        name: &str,
        spec: &AddressPoolSpec,
    ) -> Result<AddressPoolView, ClientError> {
        self.mutate(to(endpoint::PutAddressPool, [name]).json(spec)?).await
    }

    /// Removes an address pool.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if a project has one of its addresses.
    pub async fn delete_address_pool(&self, name: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::DeleteAddressPool, [name])).await
    }

    /// Lists the addresses of a project in their order.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn list_addresses(&self, project: &str) -> Result<Page<AddressView>, ClientError> {
        self.list(to(endpoint::ListAddresses, [project])).await
    }

    /// Gives a VM or a service an address. Repeating it returns the same one.
    ///
    /// # Errors
    /// See [`ClientError`]; 404, 409 if the address is taken, 507 if none is free.
    pub async fn add_address(&self, project: &str, new: &NewAddress) -> Result<AddressView, ClientError> {
        self.mutate(to(endpoint::AddAddress, [project]).json(new)?).await
    }

    /// Returns an address to its pool.
    ///
    /// # Errors
    /// See [`ClientError`]; 404.
    pub async fn release_address(&self, project: &str, address: &str) -> Result<(), ClientError> {
        self.delete(to(endpoint::ReleaseAddress, [project, address])).await
    }
}
