//! `doctor`: finds what keeps VMs from running on this host, and repairs it. Works without a node.
//!
//! There are three sources: what any user can see, the checks of the agent and the VMM (as root they see
//! more), and the report of a running node. Of two findings for the same check, the worse one is shown.
//!
//! * `devices`, `kernel`: devices of this host, and its kernel for guests
//! * `commands`: what other programs find out: the agent, the VMM, nft, restorecon and the time service
//! * `findings`: their table and exit code
//! * `repair`: `--fix`
//! * `nodes`: `--cluster`
//! * `trial`: `--try` and `--long`
//! * `report`: `--report`

mod commands;
mod devices;
mod findings;
mod kernel;
mod nodes;
mod repair;
mod report;
mod trial;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use blixard_api::client::{ClientError, Host};
use blixard_api::endpoint;
use blixard_api::server::Finding;
use blixard_doctor::{BAD, OK, WARNING, finding};
use clap::Args;

use crate::error::{CliError, code};
use crate::remote::context::Context;
use findings::{exit_code, text};
use trial::Outcome;

/// Options of `doctor`.
#[derive(Debug, Args)]
pub struct DoctorOptions {
    /// Check the hosts of all nodes and the paths between them, instead of this host
    ///
    /// It shows what needs attention, or everything with `-o wide`. A node that does not answer is `bad`. An
    /// API token needs the role `viewer` in all projects.
    #[arg(long, conflicts_with_all = ["fix", "bin_dir", "trial", "report"])]
    pub cluster: bool,
    /// Also run real VMs on the node: cold and warm start, volume, network, names and fork
    #[arg(long = "try")]
    pub trial: bool,
    /// With --try: instead, check that a guest loses nothing in snapshot, restore, suspension, fork and move
    ///
    /// It takes a few minutes, and prints a report without secrets, names or addresses.
    #[arg(long, requires = "trial", conflicts_with = "report")]
    pub long: bool,
    /// Print what a bug report needs: versions, checks, settings and logs, without secrets
    #[arg(long)]
    pub report: bool,
    /// Show how to repair settings of this host, ask (on a terminal), and change them for good (needs root)
    ///
    /// Without a terminal it does not ask.
    #[arg(long)]
    pub fix: bool,
    /// With --fix: apply all repairs without asking, also those to services such as firewalld
    #[arg(short, long, requires = "fix")]
    pub yes: bool,
    /// Folder with the other Blixard programs [default: searched beside this one, in libexec and in PATH]
    #[arg(long, value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
}

/// `doctor`.
pub async fn doctor(context: &Context, options: &DoctorOptions) -> Result<u8, CliError> {
    if options.cluster {
        return nodes::doctor(context).await;
    }
    let (root, folder) = (Path::new("/"), options.bin_dir.as_deref());
    let mut findings = examine(root, folder).await;
    let mut is_repaired = true;
    if options.fix {
        is_repaired = repair::repair(context.output, root, &findings, options.yes)?;
        findings = examine(root, folder).await;
    }
    merge(&mut findings, node(context).await);
    let system =
        if options.long { Some(before_long_trial(context, root, folder, &findings).await) } else { None };
    let tried =
        if options.trial { trial::run(context, folder, options.long).await? } else { Outcome::default() };
    findings.extend(tried.findings());
    let code = tried.signal.unwrap_or(if is_repaired { exit_code(&findings) } else { code::ERROR });
    if let Some(system) = system {
        trial::summary::print(context.output, system, tried)?;
    } else if options.report {
        report::print(context, root, folder, findings).await?;
    } else if context.output.structured() {
        context.output.value(&findings)?;
    } else {
        context.output.text(&text(&findings))?;
    }
    Ok(code)
}

/// Shows the findings that need attention, and returns the facts for the report of `--long`. That only counts
/// the findings, because they have names and addresses.
async fn before_long_trial(
    context: &Context,
    root: &Path,
    folder: Option<&Path>,
    findings: &[Finding],
) -> BTreeMap<String, String> {
    let problems: Vec<Finding> = findings.iter().filter(|f| f.state != OK).cloned().collect();
    if !problems.is_empty() && !context.output.quiet {
        context.output.note(&text(&problems));
    }
    let mut system = report::public_facts(context, root, folder).await;
    let counts =
        [OK, WARNING, BAD].map(|state| (state, findings.iter().filter(|f| f.state == state).count()));
    system.insert("checks".into(), counts.map(|(state, count)| format!("{count} {state}")).join(", "));
    system
}

/// All checks that need no node.
async fn examine(root: &Path, folder: Option<&Path>) -> Vec<Finding> {
    let mut findings = own(root);
    merge(&mut findings, commands::examine(root, folder).await);
    findings
}

/// What any user can see. `root` is `/`, except in tests.
fn own(root: &Path) -> Vec<Finding> {
    let mut findings = devices::examine(root);
    findings.push(kernel::examine(root));
    findings.extend(blixard_doctor::examine(root));
    findings
}

/// Adds findings. Of two for the same check, the worse one stays. If both are equally bad, the new one stays,
/// because it is from a program that tried more.
fn merge(findings: &mut Vec<Finding>, more: Vec<Finding>) {
    let weight = |f: &Finding| match f.state.as_str() {
        OK => 0,
        WARNING => 1,
        _ => 2,
    };
    for new in more {
        match findings.iter_mut().find(|f| f.check == new.check) {
            Some(old) if weight(&new) >= weight(old) => *old = new,
            Some(_) => {}
            None => findings.push(new),
        }
    }
}

/// What a running node reports.
async fn node(context: &Context) -> Vec<Finding> {
    let host = context.client.host();
    // A node elsewhere knows nothing about this host.
    let asked = match host {
        Host::Unix(_) | Host::InProcess(_) => context.client.call(endpoint::CheckHost.at([])).await,
        Host::Http(_) | Host::Https(..) | Host::ForVm(_) => {
            context.client.call(endpoint::GetVersion.at([])).await.map(|_| Vec::new())
        }
    };
    match asked {
        Ok(mut findings) => {
            findings.push(finding("node", OK, format!("responds at {host}"), None));
            findings
        }
        Err(error @ ClientError::Connect { .. }) => {
            vec![finding("node", WARNING, error.to_string(), error.suggestion().as_deref())]
        }
        Err(error) => vec![finding("node", BAD, error.to_string(), error.suggestion().as_deref())],
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn host(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        root
    }

    pub fn of<'a>(findings: &'a [Finding], check: &str) -> &'a Finding {
        findings.iter().find(|f| f.check == check).unwrap()
    }

    #[test]
    fn a_bare_host_gets_a_list_of_what_is_missing_and_how_to_install_it() {
        let root = host(&[("proc/cpuinfo", "flags : fpu svm\n"), ("proc/sys/kernel/osrelease", "6.1.0\n")]);
        let findings = own(root.path());
        assert_eq!(
            (of(&findings, "/dev/kvm").state.as_str(), of(&findings, "/dev/kvm").fix.as_deref()),
            (BAD, Some("modprobe kvm_amd"))
        );
        assert_eq!(of(&findings, "/dev/net/tun").state, BAD);
        assert_eq!(of(&findings, "cgroup v2").state, WARNING);
        assert!(
            findings.iter().all(|f| f.state == OK || f.fix.is_some() || f.found.contains("cannot be read"))
        );
    }

    #[test]
    fn a_correctly_configured_host_has_no_findings() {
        let mut files = vec![
            ("dev/kvm", ""),
            ("dev/net/tun", ""),
            ("sys/fs/cgroup/cgroup.controllers", "cpuset cpu io memory pids\n"),
            ("proc/sys/kernel/osrelease", "6.1.0\n"),
            ("boot/vmlinuz-6.1.0", ""),
            ("lib/modules/6.1.0/modules.dep", "kernel/fs/erofs/erofs.ko.xz: kernel/lib/crc.ko.xz\n"),
            ("etc/resolv.conf", "nameserver 192.0.2.1\n"),
        ];
        let limits: Vec<String> = blixard_doctor::limits::LIMITS.iter().map(|l| l.file()).collect();
        files.extend(limits.iter().map(|l| (l.as_str(), "4194304\n")));
        let root = host(&files);
        let with_tun = |mode| {
            let mode = std::os::unix::fs::PermissionsExt::from_mode(mode);
            std::fs::set_permissions(root.path().join("dev/net/tun"), mode).unwrap();
            own(root.path())
        };
        for mode in [0o600, 0o660, 0o644] {
            assert_eq!(of(&with_tun(mode), "/dev/net/tun").state, BAD, "netd cannot open it with {mode:o}");
        }
        let findings = with_tun(0o666);
        assert!(findings.iter().all(|f| f.state == OK), "{findings:?}");
    }

    #[test]
    fn of_two_findings_about_the_same_thing_the_worse_one_is_shown() {
        let mut findings = vec![finding("kvm", OK, "can be opened", None)];
        merge(&mut findings, vec![finding("kvm", BAD, "cannot run", None), finding("new", OK, "", None)]);
        merge(&mut findings, vec![finding("kvm", OK, "can be opened", None)]);
        merge(&mut findings, vec![finding("new", OK, "was tried", None)]);
        assert_eq!(of(&findings, "new").found, "was tried");
        assert_eq!((findings.len(), of(&findings, "kvm").state.as_str()), (2, BAD));
        assert_eq!((exit_code(&findings), exit_code(&[])), (1, 0));
    }
}
