//! The endpoint for shares. Operators declare them on each host, so no request changes them.

use super::prelude::*;
use crate::share;

const GROUP: Group = Group { name: "shares", description: "Folders of hosts that VMs can mount." };

endpoints! {
    /// List the shares that a project may use
    ListShares: GET "/v1/projects/{project}/shares", ShareList,
        NoBody => Json<share::ShareList>, [Consistent];
}
