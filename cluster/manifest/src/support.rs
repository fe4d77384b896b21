//! What becomes of each field of a compose service. `docs/reference/compose-fields.md` gives the reasons.

use super::fields::{items, text, unknown};
use super::notes::Notes;
use super::tree::{Entry, Node, Problem, Value, problem};
use crate::syntax::container::{self, Check};

#[derive(Clone, Copy)]
enum Support {
    /// A reader carries it out, with all fields below it.
    Read,
    /// The fields below it have their own rows. `*` stands for any name.
    Parts,
    /// It is resolved before services are read, or the commands carry it out.
    Elsewhere,
    /// The service does the same without it.
    Harmless,
    /// Only the speed differs without it, which this note says.
    Noted(&'static str),
    /// Some values are harmless, and the others are refused.
    Checked(Check),
    /// It is refused with this reason and next step.
    Refused(&'static str),
}

/// The fields, separated by spaces.
const FIELDS: &[(&str, Support)] = &[
    (
        "build cap_add cap_drop command configs container_name cpus dns dns_opt dns_search domainname \
         entrypoint environment external_links extra_hosts group_add hostname image labels links mac_address \
         mem_limit mem_reservation network_mode networks oom_score_adj pids_limit platform privileged \
         profiles read_only restart scale secrets security_opt shm_size stdin_open stop_grace_period \
         stop_signal sysctls tmpfs tty ulimits user volumes volumes_from working_dir \
         cpu_count cpu_period cpu_quota storage_opt \
         depends_on.*.condition deploy.replicas deploy.resources.limits.cpus deploy.resources.limits.memory \
         deploy.resources.limits.pids deploy.resources.reservations.cpus \
         deploy.resources.reservations.memory deploy.restart_policy.condition \
         deploy.restart_policy.max_attempts healthcheck.disable healthcheck.interval healthcheck.retries \
         healthcheck.start_interval healthcheck.start_period healthcheck.test healthcheck.timeout \
         ports.host_ip ports.mode ports.protocol ports.published ports.target",
        Support::Read,
    ),
    (
        "depends_on depends_on.* deploy deploy.resources deploy.resources.limits \
         deploy.resources.reservations deploy.restart_policy healthcheck logging ports",
        Support::Parts,
    ),
    (
        "attach env_file extends label_file pull_policy pull_refresh_after depends_on.*.required \
         depends_on.*.restart",
        Support::Elsewhere,
    ),
    (
        "annotations cgroup cgroup_parent cpu_percent cpu_rt_period cpu_rt_runtime cpu_shares develop \
         device_cgroup_rules expose init isolation mem_swappiness memswap_limit oom_kill_disable userns_mode \
         deploy.endpoint_mode deploy.labels deploy.mode deploy.placement deploy.rollback_config \
         deploy.update_config deploy.resources.reservations.generic_resources deploy.restart_policy.delay \
         deploy.restart_policy.window logging.options ports.app_protocol ports.name",
        Support::Harmless,
    ),
    (
        "blkio_config",
        Support::Noted(
            "limits of a VM are for reads and writes together: use `x-blixard: {disk_bps: 50MB, disk_iops: 500}`",
        ),
    ),
    ("cpuset", Support::Noted("the host chooses the processors of a VM, and `cpus` sets their number")),
    ("devices", Support::Checked(container::device)),
    ("ipc", Support::Checked(container::ipc)),
    ("logging.driver", Support::Checked(container::log_driver)),
    ("pid", Support::Checked(container::pid)),
    ("runtime", Support::Checked(container::runtime)),
    ("uts", Support::Checked(container::uts)),
    (
        "gpus deploy.resources.reservations.devices",
        Support::Refused("a service gets no devices of the host; leave it out, or use `blixard run --gpus`"),
    ),
    (
        "pre_start post_start pre_stop",
        Support::Refused(
            "hooks are not run; put the command into the entry point, or into a service with `depends_on`",
        ),
    ),
    ("provider models", Support::Refused("it needs a plugin of Docker; use a service with an image")),
    (
        "use_api_socket",
        Support::Refused(
            "a VM gets no registry credentials of yours; list /var/run/docker.sock:/var/run/docker.sock under `volumes`",
        ),
    ),
    ("credential_spec", Support::Refused("it is for Windows; leave it out")),
];

fn support(path: &str) -> Option<Support> {
    FIELDS.iter().find(|(paths, _)| paths.split(' ').any(|known| known == path)).map(|(_, support)| *support)
}

/// The name of a field with an effect that differs from this one by one letter. Other unknown fields are only
/// noted, because a file with them still runs correctly.
fn misspelt(path: &str) -> Option<&'static str> {
    let rows =
        FIELDS.iter().filter(|(_, it)| matches!(it, Support::Read | Support::Parts | Support::Elsewhere));
    let is_near =
        |known: &&str| known.len().abs_diff(path.len()) <= 1 && strsim::osa_distance(known, path) == 1;
    rows.flat_map(|(paths, _)| paths.split(' ')).find(is_near)?.rsplit('.').next()
}

/// Judges a field of the service at `place`, and the fields below it. `is_read`: a reader has taken it.
///
/// # Errors
/// The service would have another meaning in a VM.
pub fn judge(place: &str, entry: &Entry, is_read: bool, notes: &mut Notes) -> Result<(), Problem> {
    match (support(&entry.key), is_read) {
        (None, true) => Ok(()),
        (Some(Support::Read), false) => {
            notes.unknown(entry.line, place, &entry.key);
            Ok(())
        }
        _ => judge_path(place, &entry.key, entry, notes),
    }
}

fn judge_path(parent: &str, path: &str, entry: &Entry, notes: &mut Notes) -> Result<(), Problem> {
    let place = format!("{parent}.{}", entry.key);
    let values = items(&entry.node);
    match support(path) {
        None if !entry.key.starts_with("x-") => {
            if let Some(meant) = misspelt(path) {
                return Err(problem(entry.line, unknown(&entry.key, parent, &[meant])));
            }
            notes.unknown(entry.line, parent, &entry.key);
        }
        Some(Support::Parts) => {
            let any = Some(format!("{path}.*")).filter(|any| support(any).is_some());
            for inner in values.into_iter().flat_map(Node::entries) {
                let path = any.clone().unwrap_or_else(|| format!("{path}.{}", inner.key));
                judge_path(&place, &path, inner, notes)?;
            }
        }
        Some(Support::Noted(why)) => notes.add(entry.line, &place, &format!("is left out: {why}")),
        Some(Support::Checked(check)) => {
            let judge = |value: &Node| {
                let short = short_form(value, &place)?;
                check(&short)
                    .map_err(|why| problem(value.line, format!("{place}: {short:?} is not possible: {why}")))
            };
            Problem::check(values.into_iter().map(judge).filter_map(Result::err))?;
        }
        Some(Support::Refused(why)) if values.iter().any(|value| is_set(value)) => {
            return Err(problem(entry.line, format!("{place} is not possible: {why}")));
        }
        _ => {}
    }
    Ok(())
}

fn is_set(node: &Node) -> bool {
    !matches!(&node.value, Value::Text(text) if text.is_empty() || text == "false")
}

/// A single value, or `SOURCE:TARGET` for the long form of a device.
fn short_form(node: &Node, place: &str) -> Result<String, Problem> {
    let source = text(node.get("source").unwrap_or(node), place)?;
    match node.get("target") {
        Some(target) => Ok(format!("{source}:{}", text(target, place)?)),
        None => Ok(source.to_owned()),
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// The fields of a service in the schema of Docker Compose 5.5.
    pub const SPECIFIED: &str = "\
    annotations attach blkio_config build cap_add cap_drop cgroup cgroup_parent command configs \
    container_name cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpus \
    cpuset credential_spec depends_on deploy develop device_cgroup_rules devices dns dns_opt dns_search \
    domainname entrypoint env_file environment expose extends external_links extra_hosts gpus group_add \
    healthcheck hostname image init ipc isolation label_file labels links logging mac_address mem_limit \
    mem_reservation mem_swappiness memswap_limit models network_mode networks oom_kill_disable \
    oom_score_adj pid pids_limit platform ports post_start pre_start pre_stop privileged profiles provider \
    pull_policy pull_refresh_after read_only restart runtime scale secrets security_opt shm_size \
    stdin_open stop_grace_period stop_signal storage_opt sysctls tmpfs tty ulimits use_api_socket user \
    userns_mode uts volumes volumes_from working_dir depends_on.*.condition depends_on.*.required \
    depends_on.*.restart deploy.mode deploy.endpoint_mode deploy.replicas deploy.labels \
    deploy.rollback_config deploy.update_config deploy.placement deploy.resources.limits.cpus \
    deploy.resources.limits.memory deploy.resources.limits.pids deploy.resources.reservations.cpus \
    deploy.resources.reservations.memory deploy.resources.reservations.generic_resources \
    deploy.resources.reservations.devices deploy.restart_policy.condition deploy.restart_policy.delay \
    deploy.restart_policy.max_attempts deploy.restart_policy.window healthcheck.disable \
    healthcheck.interval healthcheck.retries healthcheck.test healthcheck.timeout healthcheck.start_period \
    healthcheck.start_interval logging.driver logging.options ports.name ports.mode ports.host_ip \
    ports.target ports.published ports.protocol ports.app_protocol";

    #[test]
    fn each_field_of_the_specification_has_one_row_and_is_in_the_manual() {
        let page = include_str!("../../../docs/reference/compose-fields.md");
        for path in SPECIFIED.split(' ') {
            let rows = FIELDS.iter().flat_map(|(paths, _)| paths.split(' ')).filter(|known| *known == path);
            assert_eq!(rows.count(), 1, "{path}");
            let name = path.rsplit('.').next().unwrap();
            assert!(page.contains(&format!("`{name}`")) || page.contains(&format!(".{name}`")), "{path}");
        }
    }
}
