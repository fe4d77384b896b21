//! Whether the host can serve shares and shared volumes.

use std::fs;
use std::path::Path;
use std::process::Command;

use blixard_agent_api::Finding;
use blixard_agent_api::request::FindingState;

use super::finding;
use crate::config::Config;
use crate::share::declared;

/// Checks the program, what it needs of the kernel, and the declarations.
pub fn sharing(config: &Config) -> Vec<Finding> {
    let (sharing, mut problems) = declared::read(config);
    let is_folder = |path: &Path| path.is_dir() && path.canonicalize().is_ok_and(|real| real == path);
    let gone = sharing.shares.iter().filter(|share| !is_folder(Path::new(&share.path)));
    problems.extend(gone.map(|it| format!("the folder {} of {} is missing, or a link", it.path, it.name)));
    let mut findings = vec![program(config)];
    if !problems.is_empty() {
        let fix = "repair that, or remove the share: sudo blixard share rm NAME";
        findings.push(finding("shares", FindingState::Warning, problems.join("; "), Some(fix)));
    }
    findings
}

fn program(config: &Config) -> Finding {
    let check = "virtiofsd";
    let warning = |found: &str, fix: &str| finding(check, FindingState::Warning, found, Some(fix));
    let Some(path) = declared::program(config) else {
        let found = "missing: VMs cannot share volumes, or folders of this host";
        return warning(found, "install the package virtiofsd, version 1.10 or later");
    };
    let printed = Command::new(path).arg("--version").env_clear().output();
    if !printed.is_ok_and(|output| is_new_enough(&String::from_utf8_lossy(&output.stdout))) {
        let found = format!("{} is too old, or does not run", path.display());
        return warning(&found, "install virtiofsd 1.10 or later in its place");
    }
    if !fs::read_to_string("/proc/sys/user/max_user_namespaces").is_ok_and(|most| most.trim() != "0") {
        let fix = "set user.max_user_namespaces = 10000 in a file in /etc/sysctl.d, and run sysctl --system";
        return warning("cannot run: user namespaces are turned off", fix);
    }
    if !Path::new("/dev/loop-control").exists() {
        return warning("cannot serve shared volumes: there are no loop devices", "modprobe loop");
    }
    finding(check, FindingState::Ok, path.display().to_string(), None)
}

/// Reads the output of `--version`. The older program of QEMU prints its number after the word `version`.
fn is_new_enough(printed: &str) -> bool {
    let word = printed.split_whitespace().find(|word| !matches!(*word, "virtiofsd" | "backend"));
    word.unwrap_or_default().split('.').map_while(|part| part.parse::<u32>().ok()).ge([1, 10])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_virtiofsd_before_1_10_are_too_old() {
        assert!(["virtiofsd backend 1.10.0", "virtiofsd 1.14.0-dev\n"].into_iter().all(is_new_enough));
        assert!(!["virtiofsd backend 1.7.2", "virtiofsd version 7.2.0", ""].into_iter().any(is_new_enough));
    }
}
