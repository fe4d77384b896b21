//! The endpoints for secrets.
//!
//! * Requests give a VM or a job secrets in `attachments.secrets`. Responses show them in `secrets`.

use super::prelude::*;
use crate::secret;

const GROUP: Group =
    Group { name: "secrets", description: "Values for workloads. No response contains a value." };

endpoints! {
    /// List the secrets of a project
    ListSecrets: GET "/v1/projects/{project}/secrets", SecretList,
        NoBody => PageOf<secret::SecretView>, [Paged, Consistent];

    /// Describe a secret
    GetSecret: GET "/v1/projects/{project}/secrets/{name}", SecretRead,
        NoBody => Json<secret::SecretView>, [Consistent, Tagged];

    /// Set the value of a secret
    PutSecret: PUT "/v1/projects/{project}/secrets/{name}", SecretSet,
        Binary => Json<secret::SecretView>, [Keyed, Conditional, Tagged, Fails(&[507])];

    /// Remove a secret that nothing uses
    DeleteSecret: DELETE "/v1/projects/{project}/secrets/{name}", SecretDelete,
        NoBody => Empty, [Keyed, Conditional, Tagged];

    /// Encrypt all secrets with a new key
    RotateSecretKey: POST "/v1/cluster:rotate-secret-key", ClusterRotateSecretKey,
        NoBody => Json<secret::RotatedKey>, [Keyed, Conditional];
}
