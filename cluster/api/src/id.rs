//! The ids of named volumes, jobs and backups. They have the same text as those of VMs.
//!
//! Released clients know all ids by the schema `VmId`, so the OpenAPI document keeps that name.

use std::fmt;
use std::str::FromStr;

use blixard_vmm_api::VmId;
use serde::{Deserialize, Serialize};

/// A text that is not an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a {kind} id: 26 characters of Crockford base 32 (a ULID) are needed")]
pub struct NotAnId {
    kind: &'static str,
    text: String,
}

macro_rules! id_type {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(VmId);

        impl $name {
            /// Creates an id from 48 bits of Unix time in milliseconds and 80 random bits.
            pub fn from_parts(unix_ms: u64, random: u128) -> Self {
                Self(VmId::from_parts(unix_ms, random))
            }

            /// The id with this number.
            pub const fn from_u128(value: u128) -> Self {
                Self(VmId::from_u128(value))
            }

            /// The id as a number.
            pub fn to_u128(self) -> u128 {
                self.0.to_u128()
            }

            /// The id for a place that has ids of several kinds, such as the disks of an agent.
            pub const fn untyped(self) -> VmId {
                self.0
            }

            /// The reverse of [`Self::untyped`].
            pub const fn from_untyped(id: VmId) -> Self {
                Self(id)
            }
        }

        impl FromStr for $name {
            type Err = NotAnId;

            fn from_str(text: &str) -> Result<Self, NotAnId> {
                VmId::from_str(text).map(Self).map_err(|error| NotAnId { kind: $kind, text: error.text })
            }
        }

        impl TryFrom<String> for $name {
            type Error = NotAnId;

            fn try_from(text: String) -> Result<Self, NotAnId> {
                text.parse()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }
    };
}

id_type! {
    /// Identity of a named volume or of a snapshot of a disk. No VM has the same one.
    VolumeId, "volume"
}

id_type! {
    /// Identity of a job.
    JobId, "job"
}

id_type! {
    /// Identity of a backup.
    BackupId, "backup"
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn they_have_the_json_form_of_a_vm_id_and_errors_name_their_kind() {
        let stored = json!(VmId::from_parts(7, 42));
        assert_eq!(json!(VolumeId::from_parts(7, 42)), stored);
        assert_eq!(from_value::<JobId>(stored).unwrap(), JobId::from_parts(7, 42));
        assert!(from_value::<VolumeId>(json!("../x")).unwrap_err().to_string().contains("not a volume id"));
    }
}
