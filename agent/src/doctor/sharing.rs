//! Whether the host can serve folders and shared volumes.

use std::cmp::Reverse;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use blixard_agent_api::Finding;
use blixard_agent_api::request::FindingState;
use blixard_vmm_api::share::Share;

use super::finding;
use super::scratch::Scratch;
use crate::config::Config;
use crate::share::daemon::{self, Owners, Served};
use crate::share::{declared, tree};

/// After this time no further share is tried. A host may have a thousand.
const TRIALS_TIME: Duration = Duration::from_secs(5);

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
    // Only root can start a daemon.
    if sharing.has_virtiofsd && nix::unistd::geteuid().is_root() {
        let mut shares = sharing.shares;
        shares.retain(|share| is_folder(Path::new(&share.path)));
        // `share add` relies on the finding for the newest one.
        let file = |share: &Share| config.shares.join(format!("{}.json", share.name));
        shares.sort_by_cached_key(|it| Reverse(file(it).metadata().and_then(|it| it.modified()).ok()));
        let began = Instant::now();
        let in_time = shares.iter().take_while(|_| began.elapsed() < TRIALS_TIME);
        findings.extend(in_time.map(|share| tried(&config.fs, share)));
    }
    findings
}

fn tried(program: &Path, share: &Share) -> Finding {
    let check = format!("share {}", share.name);
    match serve(program, Path::new(&share.path), Owners::Declared(share.uid, share.gid)) {
        Ok(()) => finding(&check, FindingState::Ok, "can be served", None),
        Err(error) => {
            let fix = "repair that, or remove the share: sudo blixard share rm NAME";
            finding(&check, FindingState::Warning, format!("cannot serve {}: {error}", share.path), Some(fix))
        }
    }
}

/// The daemon only reads, because VMs may write to a folder below one that they cannot change.
fn serve(program: &Path, folder: &Path, owners: Owners) -> io::Result<()> {
    let (tree, parts) = (tree::of(tree::open(folder)?.as_fd())?, vec![(String::new(), true)]);
    daemon::try_out(program, &Served { tree, read_only: true, owners, parts }, &Scratch::new()?.0)
}

fn serve_empty_folder(program: &Path) -> io::Result<()> {
    let empty = Scratch::new()?;
    fs::set_permissions(&empty.0, Permissions::from_mode(0o755))?;
    serve(program, &empty.0.canonicalize()?, Owners::Declared(0, 0))
}

fn program(config: &Config) -> Finding {
    let (check, path) = ("file sharing", config.fs.as_path());
    let warning = |found: &str, fix: &str| finding(check, FindingState::Warning, found, Some(fix));
    if !path.is_file() {
        let found =
            format!("{} is missing: VMs cannot share volumes, or folders of this host", path.display());
        return warning(&found, daemon::FIX);
    }
    if !fs::read_to_string("/proc/sys/user/max_user_namespaces").is_ok_and(|most| most.trim() != "0") {
        let fix = "set user.max_user_namespaces = 10000 in a file in /etc/sysctl.d, and run sysctl --system";
        return warning("cannot run: user namespaces are turned off", fix);
    }
    if nix::unistd::geteuid().is_root() {
        if let Err(error) = serve_empty_folder(path) {
            let fix = "look for what refuses it in `dmesg` and in the log of AppArmor or SELinux";
            return warning(&format!("does not start: {error}"), fix);
        }
        if let Err(error) = File::open("/dev/loop-control") {
            let found = format!("cannot serve shared volumes: there are no loop devices: {error}");
            return warning(&found, "modprobe loop");
        }
    }
    finding(check, FindingState::Ok, path.display().to_string(), None)
}
