//! Live migration: the stream that carries a VM, its sender and its receiver. `README.md` has design and
//! format. `worker/migrate.rs` handles the requests.

pub mod digest;
pub mod frame;
pub mod header;
pub mod pages;
pub mod receiver;
mod recent;
pub mod sender;
#[cfg(test)]
mod test;
pub mod throttle;
