//! Encodes and decodes the headers of tar archives: POSIX ustar with pax headers (IEEE 1003.1-2017, utility
//! `pax`), and what GNU tar adds (its manual, "Basic Tar Format").
//!
//! This crate does no I/O, because `blixard-images` seeks in a file and `blixard-copy` reads a stream. It has
//! no dependencies, because init links it. The digests of images depend on the values that it decodes.
#![forbid(unsafe_code)]

pub mod header;
pub mod pax;
pub mod sparse;
pub mod write;
