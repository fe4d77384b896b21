//! The file of a snapshot that has the processor features of its guest. It is missing if they are unknown.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use blixard_vmm_api::cpu::Baseline;

use crate::durable;

const NAME: &str = "cpu";
const BYTES_MAX: usize = 16 << 10;

pub(super) fn write(folder: &Path, cpu: Option<&Baseline>) -> io::Result<()> {
    cpu.map_or(Ok(()), |cpu| fs::write(folder.join(NAME), serde_json::to_vec(cpu)?))
}

pub(super) fn flush(folder: &Path) -> io::Result<()> {
    match File::open(folder.join(NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        file => file?.sync_all(),
    }
}

pub(super) fn read(folder: &Path) -> Option<Baseline> {
    serde_json::from_slice(&durable::read_bounded(&folder.join(NAME), BYTES_MAX).ok()??).ok()
}
