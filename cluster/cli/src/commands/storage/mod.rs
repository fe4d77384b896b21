//! `volume`, `storage`, `share`, `snapshot` and `restore`.

mod at;
mod disk;
mod kept;
mod memory;
mod moving;
mod new_volume;
mod parts;
pub mod pools;
pub mod share;
pub mod snapshot;
pub mod volume;
mod volume_list;
