//! Content: images and guest kernels.

mod apply;
pub(crate) mod image;
pub mod keepers;
pub(crate) mod kernel;
