//! Checks that use programs of the distribution: nft, restorecon and timedatectl.

use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::server::Finding;
use tokio::process::Command;

use crate::program::{find_system_program, run};
use crate::{BAD, OK, WARNING, finding, number, read};

/// The folder of the programs that systemd starts, below the root.
const SERVICES: &str = "usr/libexec/blixard";

/// Checks the clock and the SELinux labels. A check whose program exceeds `timeout` is left out.
pub async fn examine(root: &Path, timeout: Duration) -> Vec<Finding> {
    let (clock, selinux) = tokio::join!(clock(timeout), selinux(root, timeout));
    clock.into_iter().chain(selinux).collect()
}

/// The path of nft.
///
/// # Errors
/// It is not installed.
pub fn find_nft(root: &Path) -> Result<PathBuf, Finding> {
    let found = "missing: VMs cannot have a network";
    find_system_program("nft")
        .ok_or_else(|| finding("nft", BAD, found, Some(&install_command(root, "nftables"))))
}

/// A command with an empty environment, because that of the node has secrets.
fn tool(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear();
    command
}

/// Whether SELinux lets systemd start the services. `None` where it is not enforced or they are not
/// installed.
async fn selinux(root: &Path, timeout: Duration) -> Option<Finding> {
    if number(root, "sys/fs/selinux/enforce") != Some(1) {
        return None;
    }
    let (program, folder) = (find_system_program("restorecon")?, root.join(SERVICES));
    // With -n it changes nothing. It fails if the folder is missing.
    let answer = run(tool(&program).args(["-n", "-v", "-R", folder.to_str()?]), &[], timeout).await.ok()?;
    answer.status.success().then(|| labels(&answer.out))
}

/// Judges what `restorecon -n -v` has printed: a line for each file whose label differs from the policy's.
fn labels(listing: &str) -> Finding {
    let check = "SELinux";
    match listing.lines().find_map(|line| line.strip_prefix("Would relabel ")?.split(' ').next()) {
        None => finding(check, OK, "the programs have the labels of the policy", None),
        Some(file) => {
            let found = format!("{file} has a wrong label: systemd may be unable to start the services");
            finding(check, WARNING, found, Some(&format!("restorecon -R /{SERVICES}")))
        }
    }
}

/// The command that installs a package on this distribution.
fn install_command(root: &Path, package: &str) -> String {
    let text = read(root, "etc/os-release").unwrap_or_default();
    let values = text.lines().filter_map(|line| line.strip_prefix("ID=").or(line.strip_prefix("ID_LIKE=")));
    for name in values.flat_map(|value| value.trim_matches('"').split_whitespace()) {
        let command = match name {
            "debian" | "ubuntu" => "apt install",
            "fedora" | "rhel" | "centos" => "dnf install",
            "arch" => "pacman -S",
            "suse" | "opensuse" => "zypper install",
            _ => continue,
        };
        return format!("{command} {package}");
    }
    format!("install the package {package}")
}

/// Whether a time service keeps the clock right. `None` where systemd does not know.
async fn clock(timeout: Duration) -> Option<Finding> {
    let check = "clock";
    let program = find_system_program("timedatectl")?;
    let answer = run(tool(&program).args(["show", "--property=NTPSynchronized", "--value"]), &[], timeout)
        .await
        .ok()?;
    match answer.out.trim() {
        "yes" => Some(finding(check, OK, "synchronised", None)),
        "no" => {
            let found = "not synchronised: nodes may treat valid certificates and tokens as expired";
            Some(finding(check, WARNING, found, Some("timedatectl set-ntp true")))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::host;

    #[tokio::test]
    async fn a_tool_inherits_no_variables() {
        let env = find_system_program("env").unwrap();
        assert_eq!(run(&mut tool(&env), &[], Duration::from_secs(60)).await.unwrap().out, "LC_ALL=C\n");
    }

    #[test]
    fn a_missing_package_has_the_command_of_the_distribution() {
        let command = |text: &str| install_command(host(&[("etc/os-release", text)]).path(), "nftables");
        assert_eq!(command("NAME=\"Debian\"\nID=debian\n"), "apt install nftables");
        assert_eq!(command("ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n"), "dnf install nftables");
        assert_eq!(command("ID=nixos\n"), "install the package nftables");
    }

    #[test]
    fn a_program_with_a_wrong_selinux_label_is_named_with_the_command_that_repairs_it() {
        assert_eq!(labels("").state, OK);
        let wrong = labels(
            "Would relabel /usr/libexec/blixard/blixard-node from unconfined_u:object_r:user_home_t:s0 to \
             unconfined_u:object_r:bin_t:s0\n",
        );
        assert_eq!(wrong.state, WARNING);
        assert!(wrong.found.starts_with("/usr/libexec/blixard/blixard-node has"), "{}", wrong.found);
        assert_eq!(wrong.fix.as_deref(), Some("restorecon -R /usr/libexec/blixard"));
    }
}
