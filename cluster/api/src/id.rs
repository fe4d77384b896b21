//! The ids of named volumes, moves, jobs and backups. They have the same text as those of VMs.
//!
//! Released clients know all ids by the schema `VmId`, so the OpenAPI document keeps that name.

use blixard_vmm_api::id_type;
pub use blixard_vmm_api::typed_id::{MoveId, NotAnId, VolumeId};

id_type! {
    /// Identity of a job.
    JobId, "job"
}

id_type! {
    /// Identity of a backup.
    BackupId, "backup"
}

id_type! {
    /// Identity of a standby copy.
    StandbyId, "standby"
}

#[cfg(test)]
mod tests {
    use blixard_vmm_api::VmId;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn they_have_the_json_form_of_a_vm_id_and_errors_name_their_kind() {
        let stored = json!(VmId::from_parts(7, 42));
        assert_eq!(json!(VolumeId::from_parts(7, 42)), stored);
        assert_eq!(json!(MoveId::from_parts(7, 42)), stored);
        assert_eq!(from_value::<JobId>(stored).unwrap(), JobId::from_parts(7, 42));
        assert!(from_value::<VolumeId>(json!("../x")).unwrap_err().to_string().contains("not a volume id"));
    }
}
