//! Kernel settings (sysctl): those that container engines apply, and those that let idle guests sleep.

use std::io;
use std::path::Path;

/// Any user may listen on low ports and send pings. Path below `/proc/sys` and value.
const SETTINGS: [(&str, &str); 2] =
    [("net/ipv4/ip_unprivileged_port_start", "0"), ("net/ipv4/ping_group_range", "0 2147483647")];
/// The values of usual hosts, which containers inherit. Search engines refuse to start with the kernel's
/// default of mappings, and its default of open files is small in a VM with little memory.
const OF_HOSTS: [(&str, &str); 2] = [("vm/max_map_count", "1048576"), ("fs/file-max", "9223372036854775807")];
/// Proactive compaction wakes an idle guest twice a second, which is most of its processor time. Without it,
/// the kernel still compacts memory when an allocation needs that.
const COMPACTION: (&str, &str) = ("vm/compaction_proactiveness", "0");
/// The soft lockup detector then wakes each vCPU every 24 s instead of every 4 s. It also reports fewer false
/// lockups on an overloaded host, where printing them adds to the load. This is the highest allowed value.
const WATCHDOG: (&str, &str) = ("kernel/watchdog_thresh", "60");

/// Applies the settings; `proc` is where procfs is mounted. Settings on the kernel's command line take
/// precedence. Returns one line for each failure, because a guest runs without them too.
pub fn make(proc: &Path) -> Vec<String> {
    let cmdline = std::fs::read_to_string(proc.join("cmdline")).unwrap_or_default();
    let configures_watchdog = cmdline.contains("watchdog") || cmdline.contains("softlockup");
    let for_idling = [&COMPACTION].into_iter().chain((!configures_watchdog).then_some(&WATCHDOG));
    // Whether these exist depends on the kernel's version and configuration.
    let optional = for_idling.chain(&OF_HOSTS).filter(|(name, _)| proc.join("sys").join(name).exists());
    let wanted = SETTINGS.iter().chain(optional).filter(|(name, _)| !is_given(&cmdline, name));
    let make = |(name, value): &(&str, &str)| -> io::Result<()> {
        std::fs::write(proc.join("sys").join(name), value)
    };
    wanted.filter_map(|setting| Some(format!("cannot set {}: {}", setting.0, make(setting).err()?))).collect()
}

/// Whether the kernel's command line has this setting, as `sysctl.NAME=VALUE`. NAME has dots or slashes.
fn is_given(cmdline: &str, name: &str) -> bool {
    let given = |word: &str| {
        let (given, _value) = word.strip_prefix("sysctl")?.split_once('=')?;
        Some(given.replace('.', "/").strip_prefix('/')? == name)
    };
    cmdline.split_ascii_whitespace().any(|word| given(word) == Some(true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_users_can_use_low_ports_and_ping_unless_the_kernel_command_line_forbids_it() {
        let proc = tempfile::tempdir().unwrap();
        let folder = proc.path().join("sys/net/ipv4");
        std::fs::create_dir_all(&folder).unwrap();
        let values = || {
            ["ip_unprivileged_port_start", "ping_group_range"]
                .map(|name| std::fs::read_to_string(folder.join(name)).unwrap_or_default())
        };
        let ports = "quiet sysctl.net.ipv4.ip_unprivileged_port_start=90 sysctl.vm.swappiness=1\n";
        std::fs::write(proc.path().join("cmdline"), ports).unwrap();
        assert!(make(proc.path()).is_empty());
        assert_eq!(values(), ["", "0 2147483647"]);
        std::fs::write(proc.path().join("cmdline"), "sysctl/net/ipv4/ping_group_range=1\n").unwrap();
        assert!(make(proc.path()).is_empty());
        assert_eq!(values(), ["0", "0 2147483647"]);
    }

    #[test]
    fn proactive_compaction_is_off_unless_the_kernel_command_line_sets_it() {
        let proc = tempfile::tempdir().unwrap();
        let file = proc.path().join("sys/vm/compaction_proactiveness");
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        for (cmdline, value) in [("quiet", "0"), ("sysctl.vm.compaction_proactiveness=20", "20")] {
            std::fs::write(&file, "20").unwrap();
            std::fs::write(proc.path().join("cmdline"), cmdline).unwrap();
            make(proc.path());
            assert_eq!(std::fs::read_to_string(&file).unwrap(), value);
        }
    }

    #[test]
    fn the_lockup_threshold_is_raised_unless_the_kernel_command_line_configures_the_detector() {
        let proc = tempfile::tempdir().unwrap();
        let file = proc.path().join("sys/kernel/watchdog_thresh");
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        for (cmdline, value) in [
            ("quiet", "60"),
            ("watchdog_thresh=10", "10"),
            ("sysctl.kernel.watchdog_thresh=10", "10"),
            ("softlockup_panic=1", "10"),
        ] {
            std::fs::write(&file, "10").unwrap();
            std::fs::write(proc.path().join("cmdline"), cmdline).unwrap();
            make(proc.path());
            assert_eq!(std::fs::read_to_string(&file).unwrap(), value, "{cmdline}");
        }
    }

    #[test]
    fn a_setting_that_the_kernel_lacks_is_reported() {
        let proc = tempfile::tempdir().unwrap();
        let failed = make(proc.path());
        assert_eq!(failed.len(), 2);
        assert!(failed[0].contains("ip_unprivileged_port_start"), "{failed:?}");
    }
}
