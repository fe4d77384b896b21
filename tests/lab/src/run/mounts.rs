//! Mounts and files, with errors that name the path. Missing mount points and folders are created.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use nix::mount::{MsFlags, mount};

const NONE: Option<&str> = None;

pub fn create_folder(path: impl AsRef<Path>) -> Result<()> {
    let path = path.as_ref();
    fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))
}

pub fn write(path: impl AsRef<Path>, text: &str) -> Result<()> {
    let path = path.as_ref();
    path.parent().map(create_folder).transpose()?;
    fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

pub fn link(to: impl AsRef<Path>, path: &str) -> Result<()> {
    std::os::unix::fs::symlink(to, path).with_context(|| format!("cannot create the link {path}"))
}

/// Keeps all later mounts within this mount namespace.
pub fn make_private() -> Result<()> {
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE).context("cannot make mounts private")
}

/// Passes later mounts on to the mount namespaces of services, as systemd expects.
pub fn make_shared() -> Result<()> {
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_SHARED, NONE).context("cannot make mounts shared")
}

/// Mounts a new file system.
pub fn new(kind: &str, target: &str, options: &str) -> Result<()> {
    create_folder(target)?;
    mount(Some(kind), target, Some(kind), MsFlags::empty(), Some(options))
        .with_context(|| format!("cannot mount {kind} at {target}"))
}

/// Shows a file or a folder at another place.
pub fn bind(source: impl AsRef<Path>, target: &str) -> Result<()> {
    let source = source.as_ref();
    if source.is_dir() {
        create_folder(target)?;
    } else if !Path::new(target).exists() {
        write(target, "")?;
    }
    mount(Some(source), target, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)
        .with_context(|| format!("cannot mount {} at {target}", source.display()))
}

/// Makes one mount read-only. The mounts below it stay as they are.
pub fn make_read_only(target: &str) -> Result<()> {
    mount(NONE, target, NONE, MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, NONE)
        .with_context(|| format!("cannot make {target} read-only"))
}

pub fn bind_read_only(source: impl AsRef<Path>, target: &str) -> Result<()> {
    bind(source, target)?;
    make_read_only(target)
}
