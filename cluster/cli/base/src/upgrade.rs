//! Recognises that a cluster is older than this program. No other code asks for the cluster's version.

use blixard_api::ApiError;
use blixard_api::client::Refusal;

/// How nodes begin the message for a path or a verb that they do not have. They send no code for that.
const NO_ENDPOINT: [&str; 2] = ["there is nothing at /v1/", "there is no action "];

/// Whether the node does not know the endpoint, a parameter or a field of a request.
pub fn is_unknown(refusal: &Refusal) -> bool {
    let ApiError { message, details, .. } = &refusal.error;
    match refusal.status {
        404 => NO_ENDPOINT.iter().any(|words| message.starts_with(words)),
        405 => true,
        _ => details.iter().any(|detail| detail.code == "unknown"),
    }
}

/// Whether the node, or another member of its cluster, does not know a field of a request.
pub fn is_too_new(refusal: &Refusal) -> bool {
    is_unknown(refusal) || (refusal.status == 409 && refusal.error.message.contains("is being upgraded"))
}

/// Whether a node of the last release has denied the automatic removal of a VM. It names no field.
pub fn denies_removal(refusal: &Refusal) -> bool {
    refusal.status == 403 && refusal.error.message.contains("vm:delete")
}

/// The error of a refusal, with the cause and the next step if the node does not know the request.
pub fn explained(refusal: &Refusal) -> ApiError {
    let mut error = refusal.error.clone();
    if is_unknown(refusal) {
        error.message.insert_str(0, "the cluster is too old for this command: ");
        let step = "upgrade all nodes, or use the `blixard` of their package; blixard version shows both";
        error.suggestion = Some(step.into());
    }
    error
}
