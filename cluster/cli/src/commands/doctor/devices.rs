//! Devices and cgroups of this host, as any user sees them.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use blixard_api::server::Finding;
use blixard_doctor::{BAD, OK, WARNING, finding};
use nix::unistd::{Group, User};

/// The user of the installed netd.
const NETD_USER: &str = "blixard-net";

/// Makes the checks.
pub fn examine(root: &Path) -> Vec<Finding> {
    vec![kvm(root), cgroup(root), device_mapper(root), tun(root)]
}

fn kvm(root: &Path) -> Finding {
    let check = "/dev/kvm";
    match OpenOptions::new().read(true).write(true).open(root.join("dev/kvm")) {
        Ok(_) => finding(check, OK, "/dev/kvm can be opened", None),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let flags = fs::read_to_string(root.join("proc/cpuinfo")).unwrap_or_default();
            let has = |flag: &str| flags.split_whitespace().any(|word| word == flag);
            let (found, fix) = if has("vmx") {
                ("/dev/kvm is missing, but the processor has VT-x", "modprobe kvm_intel")
            } else if has("svm") {
                ("/dev/kvm is missing, but the processor has AMD-V", "modprobe kvm_amd")
            } else {
                (
                    "/dev/kvm is missing, and the processor reports no virtualisation",
                    "switch on VT-x or AMD-V in the firmware, or nested virtualisation on the host of this machine",
                )
            };
            finding(check, BAD, found, Some(fix))
        }
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            finding(check, OK, "/dev/kvm exists; this user may not open it, but the agent (root) may", None)
        }
        Err(error) => finding(check, BAD, format!("/dev/kvm cannot be opened: {error}"), None),
    }
}

fn cgroup(root: &Path) -> Finding {
    let check = "cgroup v2";
    let fix = "boot with systemd.unified_cgroup_hierarchy=1 (without it VMs run without limits)";
    let Ok(text) = fs::read_to_string(root.join("sys/fs/cgroup/cgroup.controllers")) else {
        return finding(check, WARNING, "cgroup v2 is not mounted at /sys/fs/cgroup", Some(fix));
    };
    let there: Vec<&str> = text.split_whitespace().collect();
    let missing: Vec<&str> = ["cpu", "memory", "pids"].into_iter().filter(|c| !there.contains(c)).collect();
    if missing.is_empty() {
        return finding(check, OK, format!("controllers {}", there.join(" ")), None);
    }
    let found = format!("controllers missing: {}", missing.join(" "));
    finding(
        check,
        WARNING,
        found,
        Some("boot without cgroup_disable= and without mounting them as cgroup v1"),
    )
}

fn device_mapper(root: &Path) -> Finding {
    let check = "device mapper";
    if root.join("dev/mapper/control").exists() {
        return finding(check, OK, "/dev/mapper/control exists: volumes can use a dedicated disk", None);
    }
    finding(check, OK, "not loaded, and only needed for volumes on a dedicated disk", None)
}

fn tun(root: &Path) -> Finding {
    let check = "/dev/net/tun";
    let path = root.join("dev/net/tun");
    let Ok(device) = fs::metadata(&path) else {
        return finding(check, BAD, "no /dev/net/tun: VMs get no network", Some("modprobe tun"));
    };
    // An access control list may allow more than the mode shows.
    let has_list = rustix::fs::getxattr(&path, "system.posix_acl_access", &mut [0_u8; 0][..]).is_ok();
    if has_list || netd_may_open(&device) {
        return finding(check, OK, "/dev/net/tun exists", None);
    }
    let mode = device.mode() & 0o777;
    let found = format!("netd's user cannot open it with the mode {mode:04o}: VMs get no network");
    finding(check, BAD, found, Some("chmod 0666 /dev/net/tun, and correct any udev rule that restricts it"))
}

/// netd has no capability that overrides the mode of a file.
fn netd_may_open(file: &fs::Metadata) -> bool {
    let group = Group::from_gid(file.gid().into()).ok().flatten();
    let is_member = group.is_some_and(|group| group.mem.iter().any(|member| member == NETD_USER));
    let needed = match User::from_name(NETD_USER).ok().flatten() {
        Some(user) if user.uid.as_raw() == file.uid() => 0o600,
        Some(user) if user.gid.as_raw() == file.gid() || is_member => 0o060,
        _ => 0o006,
    };
    file.mode() & needed == needed
}
