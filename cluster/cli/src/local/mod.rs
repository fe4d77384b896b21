//! Files, programs, credentials and signals of this computer.

pub mod build_files;
pub mod contexts;
pub mod credentials;
pub mod env_file;
pub mod folder;
pub mod host_paths;
pub mod nix;
pub mod paths;
pub mod place;
pub mod programs;
pub mod share_files;
pub mod signals;
pub mod text_file;
pub mod upload;
