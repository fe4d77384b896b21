//! Checks whether the host can run VMs, and says how to fix what is missing. Where possible it tries things
//! instead of guessing. The checks that need no root are in `cluster/doctor`: the agent has a network
//! namespace of its own and does not see the host's settings there.

mod capabilities;
mod cores;
mod devices;
mod firewall;
mod io_uring;
mod kvm;
mod saved;
mod scratch;
mod sharing;
mod user_ids;
mod vhost_net;

use std::path::Path;
use std::{fs, io};

use blixard_agent_api::Finding;
use blixard_agent_api::request::{FindingCode, FindingState};
use blixard_vmm_api::template::finding::CHECK;
use nix::sys::resource::{Resource, getrlimit};

pub use self::saved::saved_memory;
use self::scratch::Scratch;
use crate::cgroup::{self, CONTROLLERS};
use crate::config::Config;
use crate::disk::file::{MKFS, make_file_system};
use crate::disk::{DiskDriver, Space};
use crate::guest_init::{self, GuestInit};
use crate::host::templates::TemplateStatus;
use crate::{guard, lease_file};

/// Minimum number of descriptors that the agent needs for a thousand VMs.
const FILES_MIN: u64 = 16_384;
/// Below this many free bytes on disk there is a warning.
const DISK_MIN: u64 = 5 << 30;

fn finding(check: &str, state: FindingState, found: impl Into<String>, fix: Option<&str>) -> Finding {
    Finding { check: check.into(), state, found: found.into(), fix: fix.map(Into::into), code: None }
}

/// Runs all checks.
pub fn examine(config: &Config) -> Vec<Finding> {
    let mut findings = vec![
        kvm::kvm(&config.vmm),
        init(&config.init),
        cgroups(config),
        device_mapper(config),
        tun(),
        vhost_net::vhost_net(config),
        io_uring::io_uring(),
        cores::cores(),
        mkfs(),
        user_ids::user_ids(config, Path::new("/")),
    ];
    findings.extend(firewall::firewall(&config.netd));
    findings.extend(capabilities::capabilities());
    findings.extend(sharing::sharing(config));
    findings.extend(devices::devices(&config.devices, Path::new(crate::passthrough::sysfs::DEVICES)));
    findings.push(files());
    findings.push(disk(&config.state));
    findings.extend(lease_guard(config));
    findings
}

fn init(path: &Path) -> Finding {
    let check = "init of guests";
    match GuestInit::load(path) {
        Ok(_) => finding(check, FindingState::Ok, path.display().to_string(), None),
        Err(error) => {
            finding(check, FindingState::Bad, crate::error::sentence(&error), Some(guest_init::FIX))
        }
    }
}

/// Checks that the guard runs; `None` where it is not needed.
fn lease_guard(config: &Config) -> Option<Finding> {
    let check = "lease guard";
    let fix = "systemctl enable --now blixard-guard.service";
    if !lease_file::has_leases(&config.state) || config.no_cgroup {
        return None;
    }
    Some(match guard::is_running(&config.run) {
        Ok(true) => finding(check, FindingState::Ok, "runs", None),
        Ok(false) => finding(
            check,
            FindingState::Warning,
            "does not run: if the agent is dead when the lease ends, VMs run both here and elsewhere",
            Some(fix),
        ),
        Err(error) => finding(check, FindingState::Warning, format!("cannot be checked: {error}"), None),
    })
}

fn cgroups(config: &Config) -> Finding {
    let check = "cgroup v2";
    let fix = "boot with systemd.unified_cgroup_hierarchy=1, and start the agent with --cgroup /sys/fs/cgroup/blixard";
    let bad = |found: String| finding(check, FindingState::Bad, found, Some(fix));
    if config.no_cgroup {
        return finding(check, FindingState::Warning, "VMs run without limits (--no-cgroup)", Some(fix));
    }
    let root = match config.cgroup.clone().map_or_else(cgroup::own, Ok) {
        Ok(root) => root,
        Err(error) => return bad(crate::error::sentence(&error)),
    };
    // Before the agent has created this folder, check the nearest parent that exists.
    let place = root.ancestors().find(|p| p.exists()).unwrap_or(Path::new("/"));
    let Ok(offered) = fs::read_to_string(place.join("cgroup.controllers")) else {
        return bad(format!("{} is not in a cgroup v2 hierarchy", root.display()));
    };
    let offered: Vec<&str> = offered.split_ascii_whitespace().collect();
    let missing: Vec<&str> = CONTROLLERS.into_iter().filter(|c| !offered.contains(c)).collect();
    if !can_kill(place) {
        let found = "this kernel cannot end a whole cgroup, so VMs may not stop";
        return finding(check, FindingState::Warning, found, Some("install Linux 5.14 or newer"));
    }
    if config.no_limits {
        let fix = "remove the agent's setting no_limits";
        return finding(check, FindingState::Warning, "VMs run without limits (--no-limits)", Some(fix));
    }
    if missing.is_empty() {
        return finding(
            check,
            FindingState::Ok,
            format!("{} has {}", place.display(), offered.join(" ")),
            None,
        );
    }
    bad(format!("{} has no controller {}", place.display(), missing.join(", ")))
}

/// Whether cgroups have the file `cgroup.kill`. The root has none, so look below it.
fn can_kill(place: &Path) -> bool {
    let below = fs::read_dir(place).into_iter().flatten().flatten().map(|entry| entry.path());
    std::iter::once(place.to_path_buf()).chain(below).any(|path| path.join("cgroup.kill").exists())
}

fn device_mapper(config: &Config) -> Finding {
    let check = "device mapper";
    let fix = "modprobe dm_thin_pool";
    // The kernel loads device mapper and its targets when they are needed, if they are installed.
    let there = Path::new("/dev/mapper/control").exists();
    match (&config.pool, there) {
        (Some(disk), true) => finding(
            check,
            FindingState::Ok,
            format!("volumes are in a thin pool on {}", disk.display()),
            None,
        ),
        (Some(_), false) => {
            finding(check, FindingState::Bad, "missing: there is no thin pool for volumes", Some(fix))
        }
        (None, true) => finding(
            check,
            FindingState::Ok,
            "volumes are files; with --pool DEVICE they share a disk and its blocks",
            None,
        ),
        (None, false) => finding(check, FindingState::Ok, "not needed: volumes are files", None),
    }
}

/// Checks the volumes of a running agent.
pub fn volumes(driver: &dyn DiskDriver) -> Finding {
    let check = "volumes";
    match driver.problem() {
        Some(problem) => finding(check, FindingState::Warning, problem, None),
        None => {
            let Space { bytes, free_bytes } = driver.space();
            finding(
                check,
                FindingState::Ok,
                format!("{} of {} MiB are free", free_bytes >> 20, bytes >> 20),
                None,
            )
        }
    }
}

/// Says whether VMs of a running agent start warm.
pub(crate) fn templates(status: TemplateStatus) -> Finding {
    let (code, found) = match status {
        TemplateStatus::Off => {
            (FindingCode::TemplatesOff, "the agent's settings switch templates off, so every VM boots")
        }
        TemplateStatus::Busy => (FindingCode::TemplatesBusy, "the agent is making or checking a template"),
        TemplateStatus::Full => (
            FindingCode::TemplatesFull,
            "the agent's settings leave no room for another template, so some VMs boot",
        ),
        TemplateStatus::Ready(count) => {
            return finding(CHECK, FindingState::Ok, format!("{count} ready for warm starts"), None);
        }
        TemplateStatus::Failed(reason) => {
            let found = format!("some VMs have no template: {reason}");
            let fix = "remove the cause; the agent tries again by itself";
            return finding(CHECK, FindingState::Warning, found, Some(fix));
        }
    };
    Finding { code: Some(code), ..finding(CHECK, FindingState::Ok, found, None) }
}

/// Warns if there are kept disks, because only a user frees their space.
pub fn kept_disks(count: usize) -> Option<Finding> {
    let found = format!("disks that stay until you remove them: {count}");
    let fix = "attach, adopt or remove them; `blixard volume ls --kept -A` lists them";
    (count > 0).then(|| finding("kept disks", FindingState::Warning, found, Some(fix)))
}

fn tun() -> Finding {
    // The file also exists if its module cannot be loaded, as after an upgrade of the kernel's package.
    let found = match fs::File::open("/dev/net/tun") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => "missing: VMs cannot have a nic".into(),
        // netd has rights of its own.
        Err(error) if error.kind() != io::ErrorKind::PermissionDenied => {
            format!("cannot be opened, so VMs cannot have a nic: {error}")
        }
        _ => return finding("/dev/net/tun", FindingState::Ok, "there", None),
    };
    finding("/dev/net/tun", FindingState::Bad, found, Some("modprobe tun"))
}

fn mkfs() -> Finding {
    const BYTES: u64 = 16 << 20;
    let (check, fix) = ("mkfs.ext4", Some("install the package e2fsprogs"));
    let Some(path) = MKFS.iter().find(|path| Path::new(path).exists()) else {
        return finding(check, FindingState::Bad, "missing: volumes cannot be created", fix);
    };
    let tried = Scratch::new().and_then(|scratch| {
        let disk = scratch.0.join("disk");
        fs::File::create(&disk)?.set_len(BYTES)?;
        Ok(make_file_system(&disk, BYTES))
    });
    match tried {
        Ok(Ok(())) => finding(check, FindingState::Ok, *path, None),
        Ok(Err(error)) => finding(check, FindingState::Bad, crate::error::sentence(&error), fix),
        Err(error) => finding(check, FindingState::Warning, format!("cannot be tried: {error}"), None),
    }
}

fn files() -> Finding {
    let check = "nofile";
    match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok((_, hard)) if hard < FILES_MIN => {
            let found = format!("{hard}: too few for a thousand VMs");
            finding(check, FindingState::Warning, found, Some("LimitNOFILE=1048576 in the agent's unit"))
        }
        Ok((_, hard)) => finding(check, FindingState::Ok, hard.to_string(), None),
        Err(errno) => finding(check, FindingState::Warning, format!("cannot be read: {errno}"), None),
    }
}

fn disk(state: &Path) -> Finding {
    let place = state.ancestors().find(|p| p.exists()).unwrap_or(Path::new("/"));
    match nix::sys::statvfs::statvfs(place) {
        Ok(disk) => {
            let free = disk.blocks_available().saturating_mul(disk.fragment_size());
            let found = format!("{} MiB free in {}", free >> 20, place.display());
            if free < DISK_MIN {
                finding(
                    "free disk",
                    FindingState::Warning,
                    found,
                    Some("free some space, or choose another --state"),
                )
            } else {
                finding("free disk", FindingState::Ok, found, None)
            }
        }
        Err(errno) => {
            finding("free disk", FindingState::Warning, format!("{}: {errno}", place.display()), None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_that_cannot_kill_a_cgroup_is_noticed_also_from_the_root_cgroup() {
        let root = tempfile::tempdir().unwrap();
        let below = root.path().join("system.slice");
        fs::create_dir(&below).unwrap();
        assert!(!can_kill(root.path()));
        fs::write(below.join("cgroup.kill"), "").unwrap();
        assert!(can_kill(root.path()) && can_kill(&below));
    }
}
