//! Content: images and guest kernels.

mod apply;
pub mod disk_image;
pub(crate) mod image;
pub mod keepers;
pub(crate) mod kernel;
mod settings;
