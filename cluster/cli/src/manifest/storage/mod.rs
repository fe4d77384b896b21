//! Reads what gives a service files: volumes, folders, secrets and configs.

pub mod files;
pub mod mounts;
pub mod secrets;
pub mod volumes;
