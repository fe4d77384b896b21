//! The body of every error response.

use serde::{Deserialize, Serialize};

/// Body of every response with a status of 400 or more.
///
/// | status | `error` |
/// |---|---|
/// | 400 | `malformed_request` |
/// | 401, 403 | `unauthenticated`, `denied` |
/// | 404 | `not_found` |
/// | 405 | `method_not_allowed` |
/// | 408 | `timeout` |
/// | 409 | `conflict` (for example a name that is taken, or a VM that runs) |
/// | 410 | `compacted` |
/// | 412 | `generation_mismatch` |
/// | 413 | `too_large` |
/// | 422 | `validation_error` |
/// | 429 | `too_many_requests` |
/// | 500 | `internal` |
/// | 503 | `unavailable` (no leader, no agent): nothing was done |
/// | 503 | `outcome_unknown`: it may have been done. With an idempotency key, repeating it is safe |
/// | 507 | `no_capacity` |
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ApiError {
    /// The code from the table, for programs.
    pub error: String,
    /// What failed and why, in one sentence.
    pub message: String,
    /// One entry for each invalid field.
    #[serde(default)]
    pub details: Vec<Detail>,
    /// Id of the request, also in the node's log.
    #[serde(default)]
    pub request_id: String,
    /// What the user can do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suggestion: Option<String>,
    /// The same request may succeed later.
    #[serde(default)]
    pub retryable: bool,
}

/// What is wrong with one field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Detail {
    /// Path of the field, for example `spec.vcpus`.
    pub field: String,
    /// What kind of error it is, for programs: `required`, `missing`, `out_of_range`, `unknown`,
    /// `bad_format`, `not_found`, `denied`.
    pub code: String,
    /// What is wrong, and which values are valid.
    pub message: String,
}
