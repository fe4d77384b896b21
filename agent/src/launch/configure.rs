//! Derives the configuration of a VMM from the plan of its VM. Pure.

use std::collections::BTreeMap;

use blixard_agent_api::plan::NicPlan;
use blixard_agent_api::{MountPlan, VmPlan};
use blixard_vmm_api::config::{
    BalloonConfig, ConfigError, ConsoleConfig, DiskConfig, FileSystemConfig, NicConfig, VsockConfig,
};
use blixard_vmm_api::guest::stack::Stack;
use blixard_vmm_api::guest::{GuestConfig, MountConfig, NicAddresses, RootConfig};
use blixard_vmm_api::migration::Incoming;
use blixard_vmm_api::names::NameOptions;
use blixard_vmm_api::rate::{Bucket, RateLimit};
use blixard_vmm_api::snapshot::{MemoryConfig, Paging, RestoreConfig, SnapshotFiles};
use blixard_vmm_api::streams::StreamMode;
use blixard_vmm_api::{MoveId, VmConfig, VmId};

use crate::jail::FIRST_DESCRIPTOR;
use crate::record::Slot;
use crate::share::devices;
use crate::vm_disks::{self, OWN_DISK};

/// Words of every guest kernel's command line.
///
/// * `console=ttyS0 quiet loglevel=4`: warnings and worse on the serial console; each byte there is an exit
///   to the VMM.
/// * `panic=-1 oops=panic`: a guest kernel that failed resets at once, so its VM ends instead of hanging half
///   alive.
/// * `reboot=a`: a reset writes the ACPI reset register. Without this, Linux calls EFI on hardware-reduced
///   ACPI, even where there is none, and hangs (`reboot_init`, arch/x86/kernel/reboot.c).
/// * `tsc=reliable no_timer_check`: the clock and timer of a VM need no measuring.
/// * `cryptomgr.notests random.trust_cpu=on`: no self-tests at boot; entropy from the processor at once.
/// * `8250.nr_uarts=1`: no probing of serial ports that are not there.
/// * `pci=lastbus=0`: one root bus.
///
/// Nothing about the keyboard controller: ACPI says that there is none, and `i8042.nopnp` would make the
/// kernel probe it.
pub const CMDLINE: &str = "console=ttyS0 quiet loglevel=4 panic=-1 oops=panic reboot=a tsc=reliable no_timer_check cryptomgr.notests \
     random.trust_cpu=on 8250.nr_uarts=1 pci=lastbus=0";
/// Below this much memory in MiB a guest kernel gets [`SMALL_CMDLINE`] too.
const SMALL_MIB: u32 = 96;
/// More words for a guest whose memory is hardly larger than its kernel.
///
/// `initcall_blacklist=tracer_init_tracefs`: no files for trace events, which take 9 MiB before init runs.
/// With them Debian's cloud kernel 6.1, which occupies 46 MiB, panics for lack of memory in a guest of 64
/// MiB.
const SMALL_CMDLINE: &str = " initcall_blacklist=tracer_init_tracefs";
/// Size at which the VMM empties the console log, in bytes.
pub const CONSOLE_LOG_BYTES_MAX: u64 = 8 << 20;
/// How long a guest waits for its workload when the VM is stopped, in milliseconds (one day, the longest
/// grace time). The guest does not know the grace time of a stop request. The agent does, and ends the VM
/// when it is over.
const STOP_LIMIT_MS: u64 = 86_400_000;
/// Context id of the VM in slot 0. 0 to 2 are reserved (virtio 1.3 section 5.10.4).
const FIRST_CID: u32 = 3;
/// Disk id and serial number of the image.
const IMAGE_DISK: &str = "root";
/// Disk id and serial number of the kernel's modules.
pub const MODULES_DISK: &str = "modules";
/// Names of the descriptors from which a guest boots, and of those from which it continues.
pub(super) const KERNEL: [&str; 3] = ["kernel", "initramfs", "init"];
pub(super) const SNAPSHOT: [&str; 2] = ["state", "memory"];
/// Name of the descriptor on which a VM arrives from another host.
const INCOMING: &str = "incoming";
/// Name of the descriptor for the output of the workload.
const OUTPUT: &str = "output-log";

/// The names of the descriptors that every VMM has, in the order of `first_descriptors`. `source` names
/// those of the [`Origin`].
pub(super) fn first_names<'a>(source: &[&'a str]) -> Vec<&'a str> {
    [&["kvm"], source, &["control", "exit-record", "console-log", "console", "vsock"]].concat()
}

/// A machine with the parts that all VMs and templates have. `words` are added to the kernel's command line,
/// and `names` are those of all descriptors.
pub(super) fn machine(
    (vm, slot): (VmId, Slot),
    vcpus: u8,
    memory_mib: u32,
    words: &str,
    names: &[&str],
) -> VmConfig {
    let small = if memory_mib < SMALL_MIB { SMALL_CMDLINE } else { "" };
    let separator = if words.is_empty() { "" } else { " " };
    VmConfig {
        cmdline: format!("{CMDLINE}{small}{separator}{words}"),
        vsock: Some(VsockConfig {
            cid: FIRST_CID.saturating_add(slot),
            listener: "vsock".into(),
            hook: None,
            output: names.contains(&OUTPUT).then(|| OUTPUT.into()),
        }),
        rng: true,
        // Memory that the guest has freed goes back to the host.
        balloon: Some(BalloonConfig { free_page_reporting: true, ..BalloonConfig::default() }),
        console: ConsoleConfig {
            log: Some("console-log".into()),
            log_bytes_max: CONSOLE_LOG_BYTES_MAX,
            listener: Some("console".into()),
            stdio: false,
        },
        control: Some("control".into()),
        exit_record: Some("exit-record".into()),
        memory: memory(),
        descriptors: numbered(names),
        ..VmConfig::new(vm, vcpus, memory_mib, "kvm")
    }
}

/// Asks for huge pages, since some hosts give them only on request. With them a guest kernel causes far fewer
/// page faults while it boots.
pub(super) fn memory() -> MemoryConfig {
    MemoryConfig { transparent_huge_pages: true, ..MemoryConfig::default() }
}

pub(super) fn numbered(names: &[&str]) -> BTreeMap<String, i32> {
    (FIRST_DESCRIPTOR..).zip(names).map(|(number, name)| ((*name).into(), number)).collect()
}

/// The configuration to restore from the [`SNAPSHOT`] descriptors; `template` is true for a template.
pub(super) fn restore(template: bool) -> RestoreConfig {
    let [first, second] = SNAPSHOT;
    RestoreConfig {
        snapshot: SnapshotFiles { state: first.into(), memory: second.into() },
        bases: [],
        paging: Paging::Map,
        working_set: None,
        // The snapshot may be years old. So the guest's timers continue from where they were, and init gets
        // the current time.
        clock_went_on: false,
        paused: false,
        same_vm: false,
        template,
    }
}

/// Where a VMM gets its guest from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// Kernel, initramfs and init, or the state and memory of the snapshot of a fork.
    Plan,
    /// The state and memory of a template.
    Template,
    /// The state and memory that were saved when the VM was suspended. The guest stays paused.
    Memory,
    /// Like [`Self::Memory`], for a VM that was saved as a stream.
    Stream,
    /// The stream of this move. The guest stays paused.
    Move(MoveId),
}

/// The configuration for a plan. With `vhost` the kernel passes the frames of the nic. With `is_warm` the VM
/// starts from a template.
///
/// # Errors
/// The first field with an invalid value.
pub fn config(
    plan: &VmPlan,
    slot: Slot,
    mtu: u16,
    vhost: bool,
    is_warm: bool,
) -> Result<VmConfig, ConfigError> {
    config_from(plan, slot, mtu, vhost, if is_warm { Origin::Template } else { Origin::Plan })
}

pub(super) fn config_from(
    plan: &VmPlan,
    slot: Slot,
    mtu: u16,
    vhost: bool,
    origin: Origin,
) -> Result<VmConfig, ConfigError> {
    let volumes = vm_disks::planned(plan);
    let served = devices::planned(plan);
    let (source, restore, incoming): (&[&str], _, _) = match origin {
        Origin::Plan if plan.fork.is_none() => (&KERNEL, None, None),
        Origin::Plan | Origin::Template => (&SNAPSHOT, Some(restore(origin == Origin::Template)), None),
        Origin::Memory => {
            (&SNAPSHOT, Some(RestoreConfig { same_vm: true, paused: true, ..restore(false) }), None)
        }
        Origin::Stream => (&[INCOMING], None, Some(Incoming { id: plan.vm, stream: INCOMING.into() })),
        Origin::Move(id) => (&[INCOMING], None, Some(Incoming { id: id.untyped(), stream: INCOMING.into() })),
    };
    let mut names = first_names(source);
    names.push("disk-root");
    // Serial numbers of named volumes have no lower-case letters, so they differ from all other names.
    names.extend(volumes.iter().map(|disk| disk.id.as_str()));
    names.extend(served.iter().map(|(tag, _)| tag.as_str()));
    names.extend(plan.module_image.is_some().then_some("disk-modules"));
    let nics = nics(plan, mtu, vhost);
    names.extend(nics.iter().map(|nic| nic.tap.as_str()));
    names.extend(nics.iter().flat_map(|nic| &nic.vhost).map(String::as_str));
    let disk_limit =
        RateLimit { bytes: bucket(plan.limits.disk_bps), operations: bucket(plan.limits.disk_iops) };
    let streams = StreamMode::in_cmdline(&plan.cmdline);
    names.extend(streams.map(|_| OUTPUT));
    let disk = |id: &str, backing: &str, read_only| DiskConfig {
        id: id.into(),
        serial: None,
        backing: backing.into(),
        read_only,
        limit: disk_limit,
    };
    let mut disks = vec![disk(IMAGE_DISK, "disk-root", true)];
    disks.extend(volumes.iter().map(|volume| disk(&volume.id, &volume.id, volume.read_only)));
    disks.extend(plan.module_image.map(|_| disk(MODULES_DISK, "disk-modules", true)));
    let addresses = |nic: &NicPlan| NicAddresses {
        mac: nic.spec.mac,
        addresses: nic.addresses.clone(),
        gateways: nic.gateways.clone(),
        mtu,
    };
    let mount = |mount: &MountPlan| MountConfig {
        disk: vm_disks::serial(mount.volume.untyped()),
        path: mount.path.clone(),
        read_only: mount.read_only,
        shared: mount.shared,
    };
    let (boots, [kernel, initramfs, init]) = (source == KERNEL, KERNEL);
    let config = VmConfig {
        kernel: if boots { kernel.into() } else { String::new() },
        initramfs: boots.then(|| initramfs.into()),
        init: boots.then(|| init.into()),
        guest: Some(GuestConfig {
            hostname: if plan.hostname.is_empty() { plan.name.clone() } else { plan.hostname.clone() },
            vm: Some(plan.vm),
            root: Some(RootConfig {
                image_disk: IMAGE_DISK.into(),
                image_fs: plan.image_fs.clone(),
                volume_disk: Some(OWN_DISK.into()),
                modules_disk: plan.module_image.map(|_| MODULES_DISK.into()),
            }),
            nics: plan.nics().map(addresses).collect(),
            domainname: plan.domains.as_ref().map(|own| own.domainname.clone()).unwrap_or_default(),
            resolvers: plan.resolvers.clone(),
            name_options: NameOptions::default(),
            workload: plan.workload.clone(),
            health: plan.health.clone(),
            stop_limit_ms: Some(STOP_LIMIT_MS),
            streams,
            hosts: plan.hosts.clone(),
            more_hosts: plan.domains.as_ref().map(|own| own.more_hosts.clone()).unwrap_or_default(),
            ipv4_names_only: plan.ipv4_names_only,
            growing: Some(vm_disks::growing(plan).map(|(_, name)| name).collect()),
            mounts: vm_disks::mounts(plan).map(mount).collect(),
            stack: Stack { shares: devices::guest_parts(&served), ..plan.stack.clone() },
        }),
        disks,
        file_systems: served
            .iter()
            .map(|(tag, _)| FileSystemConfig { tag: tag.clone(), socket: tag.clone() })
            .collect(),
        nics: nics.clone(),
        restore,
        incoming,
        ..machine((plan.vm, slot), plan.vcpus, plan.memory_mib, &plan.cmdline, &names)
    };
    config.validate()?;
    Ok(config)
}

fn nics(plan: &VmPlan, mtu: u16, vhost: bool) -> Vec<NicConfig> {
    let limit = plan.limits.nic_bps.map(|rate| RateLimit { bytes: bucket(Some(rate)), operations: None });
    let config = |(index, nic): (usize, &NicPlan)| NicConfig {
        id: format!("nic{index}"),
        tap: format!("nic-{index}"),
        more_taps: vec![],
        vhost: vhost.then(|| format!("vhost-{index}")).into_iter().collect(),
        mac: nic.spec.mac,
        mtu,
        receive_limit: limit,
        send_limit: limit,
    };
    plan.nics().enumerate().map(config).collect()
}

/// A bucket that lets this many pass per second. It is full after a second without traffic.
fn bucket(rate: Option<u64>) -> Option<Bucket> {
    rate.map(|size| Bucket { size, burst: 0, refill_ms: 1000 })
}

#[cfg(test)]
mod tests {
    use blixard_agent_api::LimitsPlan;
    use blixard_netd_api::{NicId, NicSpec};
    use blixard_vmm_api::config::MacAddr;

    use super::*;
    use crate::launch::can_use_vhost;

    fn plan(limits: LimitsPlan) -> VmPlan {
        let plan: VmPlan = serde_json::from_str(include_str!("../../tests/plan.json")).unwrap();
        let spec = NicSpec {
            id: NicId::new(plan.vm, 0),
            network: "default".into(),
            mac: MacAddr([2, 0, 0, 0, 0, 1]),
            addresses: vec![],
            ports: vec![],
            outbound: Default::default(),
            standby: false,
        };
        VmPlan { nic: Some(NicPlan { spec, addresses: vec![], gateways: vec![] }), limits, ..plan }
    }

    #[test]
    fn limits_are_those_of_each_disk_and_of_each_direction_of_the_nic() {
        let limits = LimitsPlan { disk_bps: Some(5_000_000), disk_iops: Some(300), nic_bps: Some(400_000) };
        let plan = plan(limits);
        assert!(!can_use_vhost(&plan), "the kernel does not count the frames that it passes");
        let config = config(&plan, 0, 1500, false, false).unwrap();
        let rate = |size| Some(Bucket { size, burst: 0, refill_ms: 1000 });
        let disk = RateLimit { bytes: rate(5_000_000), operations: rate(300) };
        assert!(config.disks.len() == 2 && config.disks.iter().all(|other| other.limit == disk));
        let nic = Some(RateLimit { bytes: rate(400_000), operations: None });
        assert_eq!((config.nics[0].receive_limit, config.nics[0].send_limit), (nic, nic));
    }

    #[test]
    fn without_limits_the_kernel_may_pass_the_frames() {
        let plan = plan(LimitsPlan::default());
        assert!(can_use_vhost(&plan));
        let config = config(&plan, 0, 1500, true, false).unwrap();
        assert!(config.disks.iter().all(|disk| disk.limit == RateLimit::default()));
        assert_eq!((config.nics[0].vhost.len(), config.nics[0].send_limit), (1, None));
    }
}
