//! The files and folders of this computer that a file or an option names.

pub mod env_file;
pub mod folder;
pub mod host_paths;
pub(crate) mod paths;
