//! Checks all fields of a new VM, and reports all wrong ones at once.

use std::collections::BTreeMap;

use blixard_agent_api::plan::MOUNTS_MAX;
use blixard_api::attachments::{Attachments, Mount};
use blixard_api::image::ImageConfig;
use blixard_api::limits::{DISK_BPS_MIN, DISK_IOPS_MIN, Limits, NET_BPS_MIN};
use blixard_api::sizes::Sizes;
use blixard_api::upgrade::spelling;
use blixard_api::vm::VmSpec;
use blixard_api::volume::check_volume_name;
use blixard_api::{Detail, ProjectStr, check_name};
use blixard_vmm_api::config::{CMDLINE_MAX, MEMORY_MIB_MAX, VCPUS_MAX};
use blixard_vmm_api::guest::Command as Workload;

use super::{GRACE_MS_MAX, auto_remove, expiry, placement};
use crate::operations::error::detail;
use crate::state::secret::lost;
use crate::state::vm::workload;
use crate::state::{DEFAULT_KERNEL, State};

/// Minimum memory in MiB: a stock kernel with its initramfs needs about that much.
pub const MEMORY_MIB_MIN: u32 = 32;
/// Smallest and largest disk in MiB.
pub const DISK_MIB: (u64, u64) = (16, crate::state::vm::growth::DISK_MIB_MAX);
/// Longest text that users may add to the kernel's command line; the parameters of Blixard need the rest.
const CMDLINE_USER_MAX: usize = CMDLINE_MAX / 2;
/// Longest path: Linux's `PATH_MAX` without the final NUL.
const PATH_MAX: usize = 4095;
/// Longest `user:group`.
const USER_MAX: usize = 128;

/// Checks the project in the path, and the name of a new VM or network.
pub fn names(project: &ProjectStr, name: Option<&str>, found: &mut Vec<Detail>) {
    let name = name.map_or(Ok(()), blixard_api::docker_names::check);
    for (field, checked) in [("project", check_name(project, false)), ("name", name)] {
        if let Err(form) = checked {
            found.push(detail(field, "bad_format", form));
        }
    }
}

/// Checks a spec against the limits and the state. `without` lists fields that are already known to be wrong.
pub fn spec(state: &State, project: &ProjectStr, spec: &VmSpec, without: &[String], found: &mut Vec<Detail>) {
    let mut wrong = |field: &str, code: &str, message: String| {
        let field = format!("spec.{field}");
        if !without.contains(&field) {
            found.push(detail(field, code, message));
        }
    };
    let (vcpus, memory_mib, disk_mib) = (Some(spec.vcpus), Some(spec.memory_mib), Some(spec.disk_mib));
    sizes(Sizes { vcpus, memory_mib, disk_mib, standby_ms: spec.standby_ms }, &mut wrong);
    sizes(spec.default_sizes, &mut |field, code, text| wrong(&format!("default_sizes.{field}"), code, text));
    let image = state.image_in(project, &spec.image);
    if image.is_none() {
        wrong("image", "not_found", format!("there is no image {:?}", spec.image));
    }
    let kernel = spec.kernel.as_deref().unwrap_or(DEFAULT_KERNEL);
    if kernel != DEFAULT_KERNEL && state.kernel(kernel).is_none() {
        wrong("kernel", "not_found", format!("there is no kernel {kernel:?}"));
    }
    if spec.cmdline.len() > CMDLINE_USER_MAX || !spec.cmdline.bytes().all(|b| (0x20..0x7f).contains(&b)) {
        let form = format!("at most {CMDLINE_USER_MAX} printable ASCII characters are allowed");
        wrong("cmdline", "bad_format", form);
    }
    if let Some(ms) = spec.stop_grace_ms.filter(|ms| *ms > GRACE_MS_MAX) {
        wrong("stop_grace_ms", "out_of_range", format!("{ms} ms asked for, 0 to {GRACE_MS_MAX} are allowed"));
    }
    let absolute = |cwd: &String| cwd.is_empty() || (cwd.starts_with('/') && cwd.len() <= PATH_MAX);
    if !spec.cwd.as_ref().is_none_or(absolute) {
        wrong("cwd", "bad_format", format!("an absolute path of at most {PATH_MAX} bytes is needed"));
    }
    if spec.user.as_ref().is_some_and(|user| user.len() > USER_MAX || user.contains(char::is_whitespace)) {
        wrong("user", "bad_format", format!("user or user:group of at most {USER_MAX} characters is needed"));
    }
    let problems = spec.process.problems();
    // The commands below contain the process settings, whose problems would be reported again. Valid ones
    // stay, because they give a VM without a program a workload.
    let process = if problems.is_empty() { spec.process.clone() } else { Default::default() };
    let spec = &VmSpec { process, ..spec.clone() };
    for (field, problem) in problems {
        wrong(&format!("process.{field}"), "bad_format", problem);
    }
    let config = image.map(|image| image.config.clone()).unwrap_or_default();
    // Without a program the guest runs its own shell. The other settings are checked anyway.
    let check = |spec: &VmSpec| {
        let shell = || Workload { args: vec!["sh".into()], env: spec.env.clone(), ..Workload::default() };
        workload::effective(&config, spec).unwrap_or_else(shell).validate("command")
    };
    let lost = lost::names(spec);
    if let Some(names) = &lost {
        wrong("env", "missing", format!("the values of {names} are lost: set or remove all of them"));
    } else if let Err(error) = check(spec) {
        let field = match error.field.as_str() {
            // The guest gets the data for cloud-init with the workload, so they share its limits.
            _ if check(&spelling::typed(spec)).is_ok() => "cloud_init",
            "command.env" => "env",
            _ if check(&VmSpec { env: Default::default(), ..spec.clone() }).is_ok() => "env",
            _ => "command",
        };
        wrong(field, "bad_format", error.problem);
    }
    if lost.is_none() {
        health(&config, spec, &mut wrong);
    }
    labels(&spec.labels, &mut wrong);
    placement::check(spec, &mut wrong);
    auto_remove::check(spec, &mut wrong);
    expiry::check(spec, &mut wrong);
    if let Some((code, message)) = blixard_api::annotations::problem(&spec.annotations) {
        wrong("annotations", code, message);
    }
}

fn health(image: &ImageConfig, spec: &VmSpec, wrong: &mut impl FnMut(&str, &str, String)) {
    let wanted = spec.health.as_ref();
    match workload::health(image, spec) {
        Some(_) if wanted.is_some_and(|health| health.kinds() > 1) => {
            wrong("health", "bad_format", "only one of command, http and tcp is allowed".into());
        }
        Some(check) => {
            if let Err(error) = check.validate("health") {
                // User, directory and environment are those of the workload, where they are checked already.
                let field =
                    if error.field.starts_with("health.command") { "health.command" } else { &error.field };
                wrong(field, "out_of_range", error.problem);
            }
        }
        None if wanted.is_some_and(|health| health.command.is_none()) => {
            wrong("health.command", "missing", "is required, since the image has no health check".into());
        }
        None => {}
    }
}

/// Checks the sizes that are present.
pub(in crate::operations) fn sizes(sizes: Sizes, wrong: &mut impl FnMut(&str, &str, String)) {
    if let Some(asked) = sizes.vcpus.filter(|vcpus| !(1..=VCPUS_MAX).contains(vcpus)) {
        wrong("vcpus", "out_of_range", format!("{asked} asked for, 1 to {VCPUS_MAX} are allowed"));
    }
    if let Some(asked) = sizes.memory_mib.filter(|mib| !(MEMORY_MIB_MIN..=MEMORY_MIB_MAX).contains(mib)) {
        let text = format!("{asked} MiB asked for, {MEMORY_MIB_MIN} to {MEMORY_MIB_MAX} are allowed");
        wrong("memory_mib", "out_of_range", text);
    }
    if let Some(Err(form)) = sizes.standby_ms.map(blixard_api::standby::check_bound) {
        wrong("standby_ms", "out_of_range", form);
    }
    disk_size(sizes.disk_mib, "disk_mib", wrong);
}

/// Checks the size of a disk or volume, if there is one.
pub(in crate::operations) fn disk_size(
    mib: Option<u64>,
    field: &str,
    wrong: &mut impl FnMut(&str, &str, String),
) {
    let (least, most) = DISK_MIB;
    if let Some(mib) = mib.filter(|mib| !(least..=most).contains(mib)) {
        wrong(field, "out_of_range", format!("{mib} MiB asked for, {least} to {most} are allowed"));
    }
}

/// Checks the mounts of a new VM.
pub(in crate::operations) fn mounts(attachments: &Attachments, found: &mut Vec<Detail>) {
    let problems = attachments.check_mounts().into_iter();
    found.extend(problems.map(|(field, text)| detail(format!("attachments.{field}"), "bad_format", text)));
    let mounts = attachments.disks();
    let mut wrong = |code: &str, text: String| found.push(detail("attachments.mounts", code, text));
    if mounts.len() > MOUNTS_MAX {
        wrong("out_of_range", format!("{} volumes, at most {MOUNTS_MAX} are allowed", mounts.len()));
    }
    for Mount { volume, size_mib, .. } in &mounts {
        // The state refuses snapshots with a better reason.
        if let Err(form) = check_volume_name(volume).or_else(|form| {
            if volume.contains('@') {
                volume.splitn(2, '@').try_for_each(check_volume_name)
            } else {
                Err(form)
            }
        }) {
            wrong("bad_format", format!("the name of the volume {volume:?} {form}"));
        }
        disk_size(*size_mib, "size_mib", &mut |_, code, text| wrong(code, text));
    }
}

/// Checks the limits for disk and network traffic.
pub(in crate::operations) fn limits(limits: Limits, found: &mut Vec<Detail>) {
    let boot = "the VM could not boot in a useful time with less";
    let connect = "connections would break with less";
    for (field, value, least, unit, why) in [
        ("disk_bps", limits.disk_bps, DISK_BPS_MIN, "bytes", boot),
        ("disk_iops", limits.disk_iops, DISK_IOPS_MIN, "operations", boot),
        ("net_bps", limits.net_bps, NET_BPS_MIN, "bytes", connect),
    ] {
        let Some(value) = value.filter(|value| *value < least) else { continue };
        let text = format!("{value} {unit} per second asked for, {least} or more are allowed: {why}");
        found.push(detail(format!("attachments.limits.{field}"), "out_of_range", text));
    }
}

pub(in crate::operations) fn labels(
    labels: &BTreeMap<String, String>,
    wrong: &mut impl FnMut(&str, &str, String),
) {
    for (code, message) in blixard_api::labels::problems(labels) {
        wrong("labels", code, message);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::state::testing::Cluster;

    fn wrong_fields(wanted: Value) -> Vec<String> {
        let (cluster, mut found) = (Cluster::new(24), Vec::new());
        spec(&cluster.state, "default".into(), &serde_json::from_value(wanted).unwrap(), &[], &mut found);
        found.into_iter().map(|detail| detail.field).collect()
    }

    #[test]
    fn the_shell_that_gets_process_settings_is_checked_like_any_workload() {
        let with = |cwd| json!({"image": "img", "entrypoint": [], "cwd": cwd, "process": {"pids_limit": 9}});
        assert!(wrong_fields(with("/a")).is_empty());
        assert_eq!(wrong_fields(with("/a\0")), ["spec.command"]);
    }
}
