//! What stored data, and clients of the last release, need beside today's types.
//!
//! * [`spelling`]: the options of a VM that version 0.1.0 has spelled with other fields
//! * [`first_release`]: specifications as that version has stored them

pub mod first_release;
pub mod spelling;
