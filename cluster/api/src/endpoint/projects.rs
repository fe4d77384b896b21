//! The endpoints for quotas and applications.

use super::prelude::*;
use crate::{application, project};

const GROUP: Group = Group { name: "projects", description: "Quotas, and what was applied to a project." };

endpoints! {
    /// List the projects that have VMs or limits
    ListQuotas: GET "/v1/quotas", QuotaList,
        NoBody => PageOf<project::QuotaView>, [Consistent];

    /// Read the limits and the use of a project
    GetQuota: GET "/v1/projects/{project}/quota", QuotaRead,
        NoBody => Json<project::QuotaView>, [Consistent, Tagged];

    /// Set the limits of a project
    PutQuota: PUT "/v1/projects/{project}/quota", QuotaSet,
        Json<project::Quota> => Json<project::QuotaView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Read the kept revisions of an application
    GetApplication: GET "/v1/projects/{project}/applications/{name}", ApplicationRead,
        NoBody => Json<application::Application>, [Consistent, Tagged];

    /// Keep a revision of an application
    PutApplication: PUT "/v1/projects/{project}/applications/{name}", ApplicationUpdate,
        Json<application::KeepRevision> => Empty, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Remove the revisions of an application
    DeleteApplication: DELETE "/v1/projects/{project}/applications/{name}", ApplicationDelete,
        NoBody => Empty, [Keyed, Conditional, Tagged];
}
