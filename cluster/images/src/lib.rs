//! Converts images and guest kernels from other formats. This code runs in an unprivileged process and treats
//! all input as hostile: every resource is limited, archives are never unpacked into a directory, and errors
//! name the entry at fault.
//!
//! * [`import_rootfs`] converts a tar, an OCI layout, a docker archive or a disk to an EROFS image.
//! * [`config_entry`] gives the tar of a root file system the settings of its image.
//! * [`import_layout`] does the same with an OCI layout in a folder, as a pull from a registry leaves it.
//! * [`convert_to_ext4`] makes an ext4 image of it, for kernels without EROFS.
//! * [`save`] writes images as an archive for other programs.
//! * [`extents`] packs a disk without its zeros, and unpacks and verifies it.
//! * [`build_initramfs`] builds the first root file system of a guest.
//! * [`kernel`] reads and checks guest kernels with their modules.
#![forbid(unsafe_code)]

mod config;
mod decompress;
mod described;
mod disk;
mod erofs;
mod ext4_image;
pub mod extents;
mod flush;
mod go_json;
mod hash;
mod import;
mod initramfs;
pub mod kernel;
mod layer;
mod limits;
mod oci;
mod parts;
pub mod save;
pub mod sparse;
mod spool;
mod tar;
#[cfg(test)]
mod tests;
mod tree;

pub use config::{Healthcheck, ImageConfig};
pub use decompress::Decoder;
pub use described::config_entry;
pub use disk::{DiskError, ext4_bytes};
pub use erofs::{ErofsError, Written};
pub use ext4_image::{ConvertError, convert_to_ext4};
pub use import::{ImageSource, ImportError, ImportedImage, import_layout, import_rootfs};
pub use initramfs::{InitramfsError, MODULES_MAX, build_initramfs};
pub use layer::LayerError;
pub use limits::{LimitReached, Limits, Reserve};
pub use oci::{OciError, hex};
pub use spool::SpoolError;
pub use tar::TarError;
pub use tree::TreeError;
