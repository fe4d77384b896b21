//! Operations on quotas, applications and secrets.

use blixard_api::application::{Application, KeepRevision};
use blixard_api::project::{Quota, QuotaView};
use blixard_api::secret::{RotatedKey, SecretView};

use crate::operation::{BYTES, Operation, op};
use crate::parameters::CONSISTENT;
use crate::schemas::{binary, empty, one, page};

pub fn all() -> Vec<Operation> {
    vec![
        op("GET /v1/quotas", "listQuotas", "List the projects that have VMs or limits")
            .shared(CONSISTENT)
            .ok(page::<QuotaView>),
        op("GET P/quota", "getQuota", "Read the limits and the use of a project").reads(one::<QuotaView>),
        op("PUT P/quota", "putQuota", "Set the limits of a project")
            .body(one::<Quota>)
            .fails(&[507])
            .changes()
            .ok(one::<QuotaView>),
        op("GET P/applications/{name}", "getApplication", "Read the kept revisions of an application")
            .reads(one::<Application>),
        op("PUT P/applications/{name}", "putApplication", "Keep a revision of an application")
            .body(one::<KeepRevision>)
            .changes()
            .ok(empty)
            .fails(&[507]),
        op("DELETE P/applications/{name}", "deleteApplication", "Remove the revisions of an application")
            .changes()
            .ok(empty),
    ]
}

pub fn secrets() -> Vec<Operation> {
    vec![
        op("GET P/secrets", "listSecrets", "List the secrets of a project").lists(page::<SecretView>),
        op("GET P/secrets/{name}", "getSecret", "Describe a secret").reads(one::<SecretView>),
        op("PUT P/secrets/{name}", "putSecret", "Set the value of a secret")
            .content(BYTES, binary)
            .changes()
            .ok(one::<SecretView>)
            .fails(&[507]),
        op("DELETE P/secrets/{name}", "deleteSecret", "Remove a secret that nothing uses")
            .changes()
            .ok(empty),
        op("POST /v1/cluster:rotate-secret-key", "rotateSecretKey", "Encrypt all secrets with a new key")
            .keyed()
            .conditional()
            .ok(one::<RotatedKey>),
    ]
}
