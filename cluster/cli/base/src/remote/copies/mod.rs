//! Copies of images, volumes and stopped VMs to another cluster. The data passes through this process.
//!
//! The source only gets requests that read. In the target, a copy can be used only when it is complete.

pub mod image;
mod relay;
mod settings;
pub mod sites;
pub mod vm;
pub mod volume;
