//! Tables of numbers, whose defaults, ranges and descriptions are written once.

/// One setting of a table that [`table!`](crate::table!) defines.
#[derive(Debug)]
pub struct Number {
    /// Name of its field.
    pub name: &'static str,
    /// The comment of its field.
    pub about: &'static str,
    /// Its default.
    pub default: u32,
    /// Its smallest value.
    pub least: u32,
    /// Its largest value.
    pub most: u32,
}

impl Number {
    pub(crate) fn allowed(&self) -> String {
        format!("{} to {}", self.least, self.most)
    }
}

/// Defines a table of numbers. Each field is `name = default, least..=most;` below its comment. The ranges
/// are checked if the table is listed in [`Program::tables`](crate::Program::tables).
#[macro_export]
macro_rules! table {
    (
        $(#[doc = $doc:literal])+
        pub struct $name:ident {
            $($(#[doc = $about:literal])+ $field:ident = $default:literal, $least:literal..=$most:literal;)+
        }
    ) => {
        $(#[doc = $doc])+
        #[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Deserialize)]
        #[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
        pub struct $name {
            $($(#[doc = $about])+ pub $field: u32,)+
        }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $default),+ }
            }
        }

        impl $name {
            /// The settings of this table.
            pub const NUMBERS: &'static [$crate::Number] = &[$($crate::Number {
                name: stringify!($field),
                about: concat!($($about),+),
                default: $default,
                least: $least,
                most: $most,
            }),+];
        }
    };
}
