//! A temporary folder for the checks that try something.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use crate::system;

/// It is removed when this is dropped.
pub struct Scratch(pub PathBuf);

impl Scratch {
    pub fn new() -> io::Result<Self> {
        let name = format!("blixard-doctor-{:x}", system::random().map_err(io::Error::other)?);
        // /run is in memory, so it also works while the disk is full.
        let create = |above: PathBuf| {
            let path = above.join(&name);
            DirBuilder::new().mode(0o700).create(&path).map(|()| Self(path))
        };
        create("/run".into()).or_else(|_| create(std::env::temp_dir()))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
