//! Answers verbs that a route does not have.

use axum::http::Method;

use super::{IMAGE, Route};
use crate::operations::Failure;

const JOB: &str = "/v1/projects/{project}/jobs/{name}";
const NETWORK: &str = "/v1/projects/{project}/networks/{name}";
const VM: &str = "/v1/projects/{project}/vms/{name}";
const VOLUME: &str = "/v1/projects/{project}/volumes/{name}";

/// Whether a verb counts as none. Releases have accepted a colon after the name of a job.
pub(super) fn is_ignored(route: &Route, verb: &str) -> bool {
    verb.is_empty() && route.pattern == JOB
}

/// The answer to an unknown or missing verb. `word` is the name in the path together with the verb.
pub(super) fn verb(route: &Route, method: &Method, word: &str, verb: Option<&str>) -> Failure {
    let verbs = |method: &Method| {
        let verbs: Vec<_> =
            route.with(method).filter_map(|entry| Some(format!(":{}", entry.verb?))).collect();
        verbs.join(" ")
    };
    let possible = [Method::POST, Method::GET].map(|method| (verbs(&method), method));
    let possible = possible.iter().filter(|(verbs, _)| !verbs.is_empty());
    let possible = possible.map(|(verbs, method)| format!("{method} {verbs}")).collect::<Vec<_>>().join(", ");
    let (is_missing, verb) = (verb.is_none(), verb.unwrap_or_default());
    let none = |what: String| Failure::not_found(format!("there is no action {what}"));
    match route.pattern.as_str() {
        VM if is_missing => Failure::method_not_allowed("VMs are created by POST to …/vms")
            .suggest("did you mean …/vms/NAME:start?"),
        VOLUME if is_missing => Failure::method_not_allowed("volumes are created by POST to …/volumes"),
        VM => none(format!("{method} {verb:?} for VMs")).suggest(possible),
        JOB => none(format!("{method} {verb:?} for jobs")).suggest(possible),
        NETWORK => none(format!("{word:?} for networks")).suggest(possible),
        IMAGE => Failure::not_found(format!("{word:?} names no action for an image"))
            .suggest("POST /v1/images/NAME:tag, /v1/images/NAME:kernel"),
        "/v1/images:{verb}" if method.is_safe() => {
            Failure::not_found(format!("nothing can be read at /v1/images:{verb}"))
                .suggest("GET /v1/images:save?name=IMAGE")
        }
        "/v1/images:{verb}" => {
            none(format!("{verb:?} for all images")).suggest("POST /v1/images:pull, /v1/images:prune")
        }
        "/v1/volumes/{id}" => {
            none(format!("{word:?} for volumes")).suggest("POST /v1/volumes/ID:attach and :adopt")
        }
        "/v1/nodes/{name}" => none(format!("{verb:?} for nodes")).suggest(verbs(method)),
        "/v1/node:{verb}" => none(format!("{verb:?} for this node")).suggest(verbs(method)),
        "/v1/cluster:{verb}" => none(format!("{verb:?} for the cluster")).suggest(verbs(&Method::POST)),
        _ => {
            let group = route.entries.first().map_or("this path", |entry| entry.declaration.group.name);
            none(format!("{verb:?} for {group}")).suggest(possible)
        }
    }
}
