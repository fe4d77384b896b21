//! `blixard-rbd` keeps volumes as images in Ceph pools, for the agent of its host. See `README.md`.
//!
//! * [`server`]: serves the agent
//! * `images`: creates, copies, enlarges and deletes images; `diff`: sends content to one; `trash`: deleted
//!   parents
//! * `claims`: what the metadata of an image says about its users; `fence`: locks out earlier users
//! * [`devices`]: the mapped images of this host; `mapping`: one of them; `strays`: unrecorded ones
//! * [`ceph`]: runs Ceph's programs; `failures`: interprets their errors; `check`: checks a pool;
//!   `trial`: uses an image for that
#![forbid(unsafe_code)]

pub mod ceph;
mod check;
mod claims;
pub mod devices;
mod diff;
mod failures;
mod fence;
mod images;
mod mapping;
pub mod server;
mod strays;
mod trash;
mod trial;
