//! Ids of other things than VMs. They have the same text as those of VMs, but types of their own.

use crate::id::NotAVmId;

/// A text that is not an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a {kind} id: 26 characters of Crockford base 32 (a ULID) are needed")]
pub struct NotAnId {
    kind: &'static str,
    text: String,
}

impl NotAnId {
    /// The error for an id of this kind, such as `volume`.
    pub fn new(kind: &'static str, error: NotAVmId) -> Self {
        Self { kind, text: error.text }
    }
}

/// Declares a type of ids, with the word by which errors name its kind.
#[macro_export]
macro_rules! id_type {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name($crate::VmId);

        impl $name {
            /// Creates an id from 48 bits of Unix time in milliseconds and 80 random bits.
            pub fn from_parts(unix_ms: u64, random: u128) -> Self {
                Self($crate::VmId::from_parts(unix_ms, random))
            }

            /// The id with this number.
            pub const fn from_u128(value: u128) -> Self {
                Self($crate::VmId::from_u128(value))
            }

            /// The id as a number.
            pub fn to_u128(self) -> u128 {
                self.0.to_u128()
            }

            /// The id for a place that has ids of several kinds, such as the disks of an agent.
            pub const fn untyped(self) -> $crate::VmId {
                self.0
            }

            /// The reverse of [`Self::untyped`].
            pub const fn from_untyped(id: $crate::VmId) -> Self {
                Self(id)
            }
        }

        impl std::str::FromStr for $name {
            type Err = $crate::typed_id::NotAnId;

            fn from_str(text: &str) -> Result<Self, $crate::typed_id::NotAnId> {
                text.parse().map(Self).map_err(|error| $crate::typed_id::NotAnId::new($kind, error))
            }
        }

        impl TryFrom<String> for $name {
            type Error = $crate::typed_id::NotAnId;

            fn try_from(text: String) -> Result<Self, $crate::typed_id::NotAnId> {
                text.parse()
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Display::fmt(&self.0, f)
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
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
    /// Identity of a move between hosts.
    MoveId, "move"
}
