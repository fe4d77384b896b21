//! The client's part of a rollout: it pulls images, copies files and shows the progress. The cluster does the
//! rest, with the code in `blixard-workflow`. `begin` is the entry point.

pub mod begin;
pub mod files;
pub mod follow;
pub mod history;
mod kept;
pub mod known;
pub mod lines;
mod one_off;
pub mod outdated;
pub mod report;

#[cfg(test)]
mod plan_test;
