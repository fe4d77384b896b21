//! Feature levels: what every member of a cluster supports (see `ARCHITECTURE.md`).

/// Feature level of the clusters that the first release creates. There are none with a lower one.
pub const FIRST_LEVEL: u32 = 8;

/// First feature level at which API tokens can be limited to a role and to projects.
pub const ACCESS_LEVEL: u32 = 9;

/// First feature level at which the state records which VMs have a volume and which plan a lease requires,
/// and nodes report when their agent does not work.
pub const AGENT_LEVEL: u32 = 9;

/// First feature level at which the state records where an image was pulled from, its stop signal, volumes
/// and ports, and at which images can have further names.
pub const IMAGE_LEVEL: u32 = 10;

/// First feature level at which VMs are started again when their guest has rebooted, or after their host went
/// down, and at which the reboot of a host can be announced.
pub const REBOOT_LEVEL: u32 = 11;

/// First feature level at which few nodes keep an image, and at which the state records all modules of a
/// kernel.
pub const CONTENT_LEVEL: u32 = 11;

/// First feature level of programs that examine their host for other nodes.
pub const DOCTOR_LEVEL: u32 = 11;

/// First feature level at which VMs have ports, names and volumes, networks belong to projects, and VMs can
/// be changed in place.
pub const ATTACHMENT_LEVEL: u32 = 12;

/// First feature level at which the state has policies, secrets and an audit chain.
pub const CONTROL_LEVEL: u32 = 13;

/// First feature level at which a snapshot with memory has copies of the named volumes of its VM.
pub const SAVED_VOLUME_LEVEL: u32 = 14;

/// First feature level at which the kernel of a disk has the parameters of the disk's boot loader.
pub const PARAMETER_LEVEL: u32 = 15;

/// First feature level at which the key of a new certificate authority is encrypted.
pub const AUTHORITY_LEVEL: u32 = 16;

/// First feature level at which a change can depend on the version of a list.
pub const LIST_LEVEL: u32 = 17;

/// First feature level at which the leader checks the token and the policies behind a proposal.
pub const BASIS_LEVEL: u32 = 17;

/// First feature level at which the names of a network's VMs can resolve to IPv4 addresses only.
pub const IPV4_NAMES_LEVEL: u32 = 18;

/// First feature level at which VMs have several networks, networks can be internal, and names are as free as
/// in Docker.
pub const NICS_LEVEL: u32 = 18;

/// First feature level at which the leader removes VMs that have ended.
pub const AUTO_REMOVE_LEVEL: u32 = 18;

/// First feature level at which the preemptions of a VM can be limited to its project.
pub const PREEMPTION_LEVEL: u32 = 18;

/// First feature level at which images can belong to a project.
pub const PROJECT_IMAGE_LEVEL: u32 = blixard_api::image::PROJECT_IMAGE_LEVEL;

/// First feature level at which the files of an image can have holes.
pub const HOLE_LEVEL: u32 = 18;

/// First feature level at which snapshots record their image, and jobs keep their network.
pub const NEEDS_LEVEL: u32 = 18;

/// First feature level at which a VM can be created without a start.
pub const UNSTARTED_LEVEL: u32 = 18;

/// First feature level at which the next run of a job moves when the rules of its time zone change.
pub const ZONE_LEVEL: u32 = 18;

/// First feature level at which each attempt of a job runs once, and reads volumes through snapshots.
pub const ATTEMPT_LEVEL: u32 = 18;

/// First feature level at which the leader runs the rollouts of applications.
pub const ROLLOUT_LEVEL: u32 = 18;

/// First feature level at which the removal of a VM can keep its disk.
pub const KEEP_DISK_LEVEL: u32 = blixard_api::removal::KEEP_DISK_LEVEL;

/// First feature level at which an evicted VM keeps its disk until it is placed on another node.
pub const OWN_DISK_LEVEL: u32 = 18;

/// First feature level at which a restored cluster adopts what its hosts run.
pub const RESTORE_LEVEL: u32 = 18;

/// First feature level at which a snapshot or clone has the time at which its data was copied.
pub const COPY_TIME_LEVEL: u32 = 18;

/// First feature level at which VMs have process settings, and higher limits for labels and variables.
pub const PROCESS_LEVEL: u32 = 18;

/// First feature level at which VMs mount more than whole volumes.
pub const STACK_LEVEL: u32 = blixard_api::attachments::STACK_LEVEL;

/// First feature level at which a VM has its own time to shut down.
pub const STOP_GRACE_LEVEL: u32 = 18;

/// First feature level with shares and shared volumes.
pub const SHARE_LEVEL: u32 = blixard_api::share::SHARE_LEVEL;

/// First feature level at which nodes encrypt environment values and cloud-init data in their files.
pub const ENCRYPTION_LEVEL: u32 = 18;

/// First feature level at which clusters and projects have default sizes, and disks grow by themselves.
pub const SIZES_LEVEL: u32 = 18;

/// First feature level at which the replacement of an unused volume gets the labels of its request.
pub const RELABEL_LEVEL: u32 = 18;

/// First feature level with one network across hosts, services, address pools and rules for traffic.
pub const MESH: u32 = 18;

/// First feature level with backups, their restores, and schedules.
pub const BACKUP_LEVEL: u32 = blixard_api::backup::BACKUP_LEVEL;

/// First feature level with storages.
pub const STORAGE_LEVEL: u32 = blixard_api::storage::STORAGE_LEVEL;

/// First feature level at which VMs move with their data, and are paused or suspended.
pub const MOVE_LEVEL: u32 = blixard_api::moves::MOVE_LEVEL;

/// Nodes send their agents the differences between plans.
pub const PLAN_CHANGE_LEVEL: u32 = 18;

/// First feature level at which nodes report anomalies, and slow hosts can be drained.
pub const ANOMALY_LEVEL: u32 = 18;

/// First feature level at which VMs get PCI devices of their hosts.
pub const DEVICE_LEVEL: u32 = 18;

/// First feature level at which hosts behind NAT can join.
pub const NAT_LEVEL: u32 = 18;

/// First feature level at which VMs have annotations and a time to live.
pub const EXPIRY_LEVEL: u32 = 18;

/// First feature level at which VMs with local disks wait by default, and backups name their cluster.
pub const DEFAULTS_LEVEL: u32 = blixard_api::removal::DEFAULTS_LEVEL;

/// Returns the highest feature level that this program supports.
pub fn feature_level() -> u32 {
    crate::upgrade::LEVEL.saturating_add_signed(test_offset())
}

/// Tests of upgrades write `+1` or `-1` here into the program file of a development build. It then supports
/// one more level, which adds nothing, or keeps its cluster at the level of the last release. Release builds
/// cannot do this, because a cluster at the next level could never run a real version again.
#[cfg(debug_assertions)]
fn test_offset() -> i32 {
    static MARK: &[u8] = b"blixard-node-test-feature-level+0";
    let mark = std::hint::black_box(MARK);
    i32::from(mark.ends_with(b"+1")) - i32::from(mark.ends_with(b"-1"))
}

#[cfg(not(debug_assertions))]
const fn test_offset() -> i32 {
    0
}
