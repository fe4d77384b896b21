//! Uses a small image as a VM would. Ceph's programs prove nothing about the kernel's client, which has its
//! own ciphers and protocols, and a right to read proves none to write.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::FileExt;
use std::time::{SystemTime, UNIX_EPOCH};

use blixard_rbd_api::{Image, Pool, Problem, ProblemKind};

use crate::devices::Devices;
use crate::images;

/// Takes the place of the project in the name of the image. No project has an underscore.
const PROJECT: &str = "pool_check";
/// An image of this age in seconds belongs to a trial that was interrupted.
const AGE_MAX: u64 = 3600;
const BLOCK_BYTES: usize = 4096;

/// A buffer for direct I/O.
#[repr(align(4096))]
struct Block([u8; BLOCK_BYTES]);

/// How a trial has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    /// The pool has volumes, and takes no new image.
    Full,
    /// The image was created, and could not be used or deleted.
    Failed(Problem),
}

/// Creates, maps, writes, reads and deletes an image. An error means that it has created none.
pub fn run(devices: &Devices, pool: &Pool) -> Result<Verdict, Problem> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let id = format!("{now:016}{:010}", RandomState::new().hash_one(now) % 10_u64.pow(10));
    let volume = id.parse().map_err(|error| Problem::failed(format!("cannot name an image: {error}")))?;
    let image = Image { pool: pool.clone(), project: PROJECT.into(), volume, claim: 0 };
    let (ceph, name) = (devices.ceph(&image), image.name());
    let names: Vec<String> = ceph.json("list the images", &["ls", &pool.name])?;
    let has_volumes = names.iter().any(|name| name.starts_with("blixard.") && begun_at(name).is_none());
    for old in names.iter().filter(|name| begun_at(name).is_some_and(|at| now.abs_diff(at) > AGE_MAX)) {
        images::delete(ceph, old).ok();
    }
    match images::create_empty(ceph, &name, 1 << 20) {
        // A pool that is full must stay in use, because only deleting volumes makes room.
        Err(problem) if problem.kind == ProblemKind::Failed && has_volumes => return Ok(Verdict::Full),
        created => created?,
    }
    let tried = devices.try_out(&image, write_and_read);
    Ok(tried.and(images::delete(ceph, &name)).map_or_else(Verdict::Failed, |()| Verdict::Passed))
}

/// When the trial of this image has begun. `None` for any other image.
fn begun_at(name: &str) -> Option<u64> {
    name.strip_prefix(&format!("blixard.{PROJECT}."))?.get(..16)?.parse().ok()
}

fn write_and_read(device: &File) -> io::Result<()> {
    let (written, mut read) = (Block([0xb1; BLOCK_BYTES]), Block([0; BLOCK_BYTES]));
    device.write_all_at(&written.0, 0)?;
    device.sync_data()?;
    device.read_exact_at(&mut read.0, 0)?;
    if read.0 == written.0 { Ok(()) } else { Err(io::Error::other("it returns other data")) }
}
