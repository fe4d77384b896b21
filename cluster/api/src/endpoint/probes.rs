//! The endpoints for health probes. They need no rights, so their action is never checked.

use super::prelude::*;
use super::server::GROUP;
use crate::server;

const ANONYMOUS: Property = Note("Without a token, a response over TLS has only `status`.");

endpoints! {
    /// Ask whether the node is healthy
    ProbeHealth: GET "/health", Other,
        NoBody => Json<server::Probe>, [ANONYMOUS, Open, Status(200, "Yes."), Status(503, "No.")];

    /// Ask whether the process responds
    ProbeLive: GET "/health/live", Other,
        NoBody => Json<server::Probe>, [ANONYMOUS, Open, Status(200, "Yes."), Status(503, "No.")];

    /// Ask whether the node should get requests
    ProbeReady: GET "/health/ready", Other,
        NoBody => Json<server::Probe>, [ANONYMOUS, Open, Status(200, "Yes."), Status(503, "No.")];

    /// Ask whether the node has started
    ProbeStartup: GET "/health/startup", Other,
        NoBody => Json<server::Probe>, [ANONYMOUS, Open, Status(200, "Yes."), Status(503, "No.")];
}
