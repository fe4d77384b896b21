//! The endpoints for the node that responds.

use super::prelude::*;
use crate::{rights, server};

pub(super) const GROUP: Group = Group { name: "server", description: "The node that responds." };

endpoints! {
    /// Read the version of the node
    GetVersion: GET "/v1/version", VersionRead,
        NoBody => Json<server::Version>, [];

    /// Ask who the caller is, and what they may do
    GetCaller: GET "/v1/caller", VersionRead,
        NoBody => Json<rights::CallerView>, [
            Query("project", Text, "Decide for this project instead of the whole cluster."),
            Query("vm", Text, "Decide the actions on VMs for this VM of the project."),
            Fails(&[422]),
        ];

    /// Read this document
    GetOpenapi: GET "/v1/openapi.json", VersionRead,
        NoBody => Document, [];

    /// Ask whether the node serves, and why not
    GetHealth: GET "/v1/health", VersionRead,
        NoBody => Json<server::Health>, [Status(200, "Success."), Status(503, "The node does not serve.")];

    /// Ask what a slow request waits for
    GetProgress: GET "/v1/progress/{id}", VersionRead,
        NoBody => Json<server::RequestProgress>, [
            Note("The id is the `Blixard-Progress-Id` of a request that this node is serving."),
        ];

    /// Check the host of the node
    CheckHost: GET "/v1/doctor", NodeRead,
        NoBody => ArrayOf<server::Finding>, [];

    /// Read the settings of the node again
    ReloadSettings: POST "/v1/config:reload", ConfigReload,
        NoBody => Json<server::Reloaded>, [Keyed, NotRepeated, Conditional];

    /// Read the metrics of the node
    GetMetrics: GET "/metrics", MetricsRead,
        NoBody => MetricsText, [Status(200, "The text format of Prometheus, or OpenMetrics.")];
}
