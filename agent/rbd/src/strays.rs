//! Devices that were mapped and never recorded, because the service died or the mapping failed halfway. Ceph
//! does not delete an image while such a device watches it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use blixard_rbd_api::{Image, Problem};
use serde::Deserialize;

use crate::ceph::Ceph;
use crate::mapping::{self, Mapping};

#[derive(Debug, Deserialize)]
struct Mapped {
    pool: String,
    name: String,
    device: PathBuf,
}

/// A folder with a file for each image that may have such a device. Images that an operator has mapped are
/// not among them.
#[derive(Debug)]
pub struct Strays(PathBuf);

impl Strays {
    pub fn open(folder: &Path) -> io::Result<Self> {
        fs::create_dir_all(folder).map(|()| Self(folder.into()))
    }

    /// Notes that an image is about to be mapped.
    pub fn expect(&self, volume: &Image, name: &str) -> Result<(), Problem> {
        let written =
            serde_json::to_vec(volume).map_err(Into::into).and_then(|it| fs::write(self.0.join(name), it));
        written.map_err(|error| Problem::failed(format!("cannot write to {}: {error}", self.0.display())))
    }

    /// Notes that all devices of an image are recorded.
    pub fn forget(&self, name: &str) {
        fs::remove_file(self.0.join(name)).ok();
    }

    /// The images that may have such a device, each with its volume.
    pub fn list(&self) -> Vec<(Image, String)> {
        let read = |file: fs::DirEntry| {
            Some((
                serde_json::from_slice(&fs::read(file.path()).ok()?).ok()?,
                file.file_name().into_string().ok()?,
            ))
        };
        fs::read_dir(&self.0).into_iter().flatten().flatten().filter_map(read).collect()
    }

    /// Unmaps the devices of an image that are not among the `recorded` ones.
    pub fn unmap(&self, ceph: Ceph<'_>, name: &str, recorded: &[Mapping]) -> Result<(), Problem> {
        if !self.0.join(name).exists() {
            return Ok(());
        }
        let mapped: Vec<Mapped> = ceph.json("list the mapped images", &["device", "list"])?;
        let is_recorded = |device: &Path| recorded.iter().any(|it| it.device == device && it.exists());
        let mut strays = mapped
            .iter()
            .filter(|it| it.pool == ceph.pool.name && it.name == name && !is_recorded(&it.device));
        strays.try_for_each(|it| mapping::unmap(ceph, &it.device)).map(|()| self.forget(name))
    }
}
