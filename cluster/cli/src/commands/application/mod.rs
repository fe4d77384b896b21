//! `apply`, `diff`, `delete`, `compose` and `scale`: they read files with `blixard-manifest`, and pass the
//! result to `rollout`.

pub mod apply;
mod build;
mod build_in_vm;
pub mod compose;
mod conditions;
mod digests;
mod namesakes;
pub mod rollout;
pub mod scale;
mod secrets;
mod storage;
mod upgrade;
