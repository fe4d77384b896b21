//! The protocol between node and agent: plans, reports and a few requests.
//!
//! The node sends the whole [`HostPlan`]. The agent makes the host match it and returns a [`HostReport`] of
//! what it observes. A plan is desired state, so sending it again is harmless. A plan with a lower generation
//! than the stored one is refused. The agent keeps working between requests and never calls the node: to get
//! news, the node sends [`Request::Observe`]. Once both have a whole plan and a whole report, they can
//! exchange differences: [`PlanChange`] and [`ReportChange`].
//!
//! * `blob`: content by digest (images, kernels, initramfs)
//! * [`plan`]: the desired state of a host
//! * [`report`]: the observed state of a host
//! * [`request`]: requests and replies; [`protocol`]: the number that they carry
//! * [`capture`]: copies of disks for backups
//! * [`storage`]: volumes on Ceph
//! * [`moves`]: moves of VMs and volumes between hosts
//! * [`standby`]: copies of the disks of other hosts
//! * [`memory_key`]: keys for the saved memory of VMs with secrets
//! * [`held`]: the node's own record of its lease, in a file
//! * [`reserve`]: reserved disk space, with which both can write their records on a full disk
//! * [`offer`]: the call with which a user of the host offers a folder
//! * [`client`]: typed calls for the node
#![forbid(unsafe_code)]

mod blob;
pub mod capture;
mod changes;
pub mod client;
pub mod held;
pub mod memory_key;
pub mod moves;
pub mod offer;
pub mod plan;
pub mod protocol;
pub mod report;
pub mod request;
pub mod reserve;
pub mod standby;
pub mod storage;
mod upgrade;
pub mod usage;

pub use blixard_netd_api::routing;
pub use blixard_project::{ProjectName, ProjectStr};
pub use blob::{BlobRef, Digest};
pub use capture::{Capture, CapturedDisk, Mark, SEGMENT_BYTES, WantedDisk};
pub use changes::{PlanChange, ReportChange, ReportVersion};
pub use client::{AgentClient, AgentError};
pub use held::HeldLease;
pub use memory_key::MemoryKey;
pub use moves::{MovePlan, MovesPlan};
pub use plan::{
    DiskPlan, Epoch, ForkPlan, Generation, HostPlan, Inactive, LimitsPlan, MountPlan, NamedVolumePlan, Run,
    SavedPlan, Start, VmPlan,
};
pub use report::{HostReport, KeptDisk, Phase, VmReport, VolumeReport};
pub use request::{Finding, Problem, ProblemKind, Reply, Request};
