//! `volume`, `share`, `snapshot` and `restore`.

mod disk;
mod memory;
mod new_volume;
pub mod share;
pub mod snapshot;
pub mod volume;
