//! Backups in real folders and in a real S3 server. Stock restic judges the repositories.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod bucket;
mod changes;
mod damage;
mod disks;
mod places;
mod process;
mod remote;
mod series;
mod server;
mod support;
mod uploads;
mod worker;
