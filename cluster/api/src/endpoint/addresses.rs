//! The endpoints for address pools and their addresses.
//!
//! * Changes of an address compare the version of the project's list of addresses.
//! * They also need the right to change each VM or service that gets or loses the address.

use super::prelude::*;
use crate::address;

const GROUP: Group = Group { name: "addresses", description: "Addresses of the LAN for VMs and services." };

endpoints! {
    /// List the address pools
    ListAddressPools: GET "/v1/address-pools", AddressPoolRead,
        NoBody => PageOf<address::AddressPoolView>, [Paged, Consistent];

    /// Read an address pool
    GetAddressPool: GET "/v1/address-pools/{name}", AddressPoolRead,
        NoBody => Json<address::AddressPoolView>, [Consistent, Tagged];

    /// Create or replace an address pool
    PutAddressPool: PUT "/v1/address-pools/{name}", AddressPoolPut,
        Json<address::AddressPoolSpec> => Json<address::AddressPoolView>, [
            Keyed, Conditional, Tagged, Fails(&[507]),
        ];

    /// Remove an address pool whose addresses are free
    DeleteAddressPool: DELETE "/v1/address-pools/{name}", AddressPoolDelete,
        NoBody => Json<address::AddressPoolView>, [Keyed, Conditional, Tagged];

    /// List the addresses of a project
    ListAddresses: GET "/v1/projects/{project}/addresses", AddressList,
        NoBody => PageOf<address::AddressView>, [Paged, Consistent, Tagged];

    /// Give a VM or a service an address
    AddAddress: POST "/v1/projects/{project}/addresses", AddressAdd,
        Json<address::NewAddress> => Json<address::AddressView>, [Keyed, Conditional, Fails(&[404, 507])];

    /// Return an address to its pool
    ReleaseAddress: DELETE "/v1/projects/{project}/addresses/{name}", AddressRelease,
        NoBody => Json<address::AddressView>, [Keyed, Conditional];
}
