//! `volume`, `share`, `snapshot` and `restore`.

mod disk;
mod memory;
mod new_volume;
mod parts;
pub mod share;
pub mod snapshot;
pub mod volume;
