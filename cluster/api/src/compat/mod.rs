//! Everything that depends on how version 0.1.0 describes a VM.
//!
//! That version has no fields for some options, and spells them with other fields. So a specification has
//! three forms:
//!
//! | form | has | used by |
//! |---|---|---|
//! | typed ([`upgrade`]) | only the fields | programs that use the client |
//! | stored ([`store`]) | only the old spellings | the log, the state, plans, and requests of the client |
//! | shown ([`shown`]) | both | responses, and JSON that the command line prints |
//!
//! A field without an old spelling is the same in all three forms, and needs no code here.

mod patch;
mod released;
mod spelling;

pub use self::patch::{keep_word_order, patch_base};
pub use self::released::{downgrade, newer_fields};
pub(crate) use self::spelling::in_view;
pub use self::spelling::{shown, store, typed, upgrade};

#[cfg(test)]
mod tests;
