//! The lower layers of the command line, which its commands share with the gateway for Docker's API.
//! `../README.md` describes them.
#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "only parts of one program use these items")]
#![cfg_attr(test, allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing))]

pub mod error;
pub mod exit;
pub mod local;
pub mod options;
pub mod output;
pub mod remote;
pub mod units;
pub mod upgrade;
