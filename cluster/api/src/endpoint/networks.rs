//! The endpoints for networks.
//!
//! * A project gets its network `default` with its first VM.
//! * Only operators can choose the addresses of a network, or one with more than 4093 addresses for VMs.

use super::prelude::*;
use crate::network;

const GROUP: Group = Group { name: "networks", description: "Networks of a project." };

endpoints! {
    /// List the networks of a project
    ListNetworks: GET "/v1/projects/{project}/networks", NetworkList,
        NoBody => PageOf<network::NetworkView>, [Paged, Consistent, Tagged];

    /// Create a network
    CreateNetwork: POST "/v1/projects/{project}/networks", NetworkCreate,
        Json<network::CreateNetwork> => Json<network::NetworkView>, [
            Keyed, Conditional, Tagged, Created, Fails(&[507]),
        ];

    /// Read a network
    GetNetwork: GET "/v1/projects/{project}/networks/{name}", NetworkRead,
        NoBody => Json<network::NetworkView>, [Consistent, Tagged];

    /// Let the VMs of another network reach this one
    AllowNetwork: POST "/v1/projects/{project}/networks/{name}:allow", NetworkAllow,
        Json<network::NetworkAccess> => Json<network::NetworkView>, [
            Keyed, Conditional, Tagged, Fails(&[507]),
        ];

    /// End the access of another network
    DenyNetwork: POST "/v1/projects/{project}/networks/{name}:deny", NetworkDeny,
        Json<network::NetworkAccess> => Json<network::NetworkView>, [Keyed, Conditional, Tagged];

    /// Give a network a further IPv4 subnet
    AddSubnet: POST "/v1/projects/{project}/networks/{name}:add-subnet", NetworkUpdate,
        Json<network::NewSubnet> => Json<network::NetworkView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Change a network
    UpdateNetwork: PATCH "/v1/projects/{project}/networks/{name}", NetworkUpdate,
        Json<network::UpdateNetwork> => Json<network::NetworkView>, [Keyed, Conditional, Tagged];

    /// Remove a network
    DeleteNetwork: DELETE "/v1/projects/{project}/networks/{name}", NetworkDelete,
        NoBody => Json<network::NetworkView>, [Keyed, Conditional, Tagged];
}
