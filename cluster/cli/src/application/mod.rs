//! The wanted state of an application, and the plan that leads to it. Pure: it reads no files, makes no
//! requests and prints nothing.

pub mod disks;
pub mod job_plan;
pub mod links;
pub mod plan;
pub mod reverse;
pub mod revision;
pub mod wanted;
