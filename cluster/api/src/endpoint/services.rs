//! The endpoints for services.

use super::prelude::*;
use crate::service;

const GROUP: Group =
    Group { name: "services", description: "One name, address and port for the healthy VMs with a label." };

endpoints! {
    /// List the services of a project
    ListServices: GET "/v1/projects/{project}/services", ServiceList,
        NoBody => PageOf<service::ServiceView>, [Paged, Consistent, Labelled, Tagged];

    /// Create a service
    CreateService: POST "/v1/projects/{project}/services", ServiceCreate,
        Json<service::CreateService> => Json<service::ServiceView>, [
            Keyed, Conditional, Tagged, Created, Fails(&[507]),
        ];

    /// Read a service
    GetService: GET "/v1/projects/{project}/services/{name}", ServiceRead,
        NoBody => Json<service::ServiceView>, [Consistent, Tagged];

    /// Change a service
    UpdateService: PATCH "/v1/projects/{project}/services/{name}", ServiceUpdate,
        Json<service::UpdateService> => Json<service::ServiceView>, [
            Keyed, Conditional, Tagged, Fails(&[507]),
        ];

    /// Remove a service
    DeleteService: DELETE "/v1/projects/{project}/services/{name}", ServiceDelete,
        NoBody => Json<service::ServiceView>, [Keyed, Conditional, Tagged];
}
