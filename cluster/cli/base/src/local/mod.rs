//! Files, programs, credentials and signals of this computer.

pub mod build_files;
pub mod contexts;
pub mod credentials;
pub mod nix;
pub mod place;
pub mod programs;
pub mod share_files;
pub mod signals;
pub mod upload;
