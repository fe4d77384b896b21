//! Checks by other programs: the agent, the VMM, nft, restorecon, and the time service.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;
use std::time::Duration;

use blixard_api::server::Finding;
use blixard_doctor::program::run;
use blixard_doctor::{BAD, OK, WARNING, finding, tools};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::process::Command;

use crate::local::programs;

/// Longest time of one program.
pub const TIME_MAX: Duration = Duration::from_secs(30);
/// The cgroup that `blixard dev` and the systemd units use.
const CGROUP: &str = "/sys/fs/cgroup/blixard";
/// The settings of an installed agent.
const AGENT_SETTINGS: &str = "/etc/blixard/agent.toml";
/// First version of nft that can read the packet filter.
const NFT_MIN: [u32; 3] = [1, 0, 6];
/// Advice if virtualisation works, but KVM refuses processor features that it offers.
const FEATURES_FIX: &str =
    "update the host's kernel; if that does not help, report a bug with `blixard doctor --report`";

/// Makes all these checks. `folder` has the programs of Blixard, if the user named one.
pub async fn examine(root: &Path, folder: Option<&Path>) -> Vec<Finding> {
    let is_root = nix::unistd::geteuid().is_root();
    // The agent runs the VMM's checks too.
    let guests = async { if is_root { agent(folder).await } else { probe(folder).await } };
    let (mut findings, nft, others) =
        tokio::join!(guests, nft(root, folder, is_root), tools::examine(root, TIME_MAX));
    findings.push(nft);
    findings.extend(others);
    findings
}

/// What the VMM found out by running guests (its `probe --json`).
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case", tag = "guests")]
enum Probe {
    NoKvm { reason: String },
    SmallGuestsOnly { lacks: String, reason: String },
    LinuxGuests,
}

/// The agent's own checks.
async fn agent(folder: Option<&Path>) -> Vec<Finding> {
    let mut arguments = vec!["--cgroup", CGROUP, "doctor", "--json"];
    if Path::new(AGENT_SETTINGS).exists() {
        arguments.splice(0..0, ["--config", AGENT_SETTINGS]);
    }
    answer(folder, "blixard-agent", &arguments).await.unwrap_or_else(|finding| vec![finding])
}

/// Which guests this host can run, found out by the VMM.
async fn probe(folder: Option<&Path>) -> Vec<Finding> {
    let check = "guests";
    let fix = "use a machine with VT-x or AMD-V, or one with nested virtualisation";
    vec![match answer(folder, "blixard-vmm", &["probe", "--json"]).await {
        Ok(Probe::LinuxGuests) => finding(check, OK, "Linux guests run (tried)", None),
        Ok(Probe::SmallGuestsOnly { lacks, reason }) => {
            let fix = if lacks == "features" { FEATURES_FIX } else { fix };
            finding(check, BAD, format!("/dev/kvm cannot run Linux: {reason}"), Some(fix))
        }
        Ok(Probe::NoKvm { reason }) => {
            let denied = OpenOptions::new().read(true).write(true).open("/dev/kvm");
            match denied {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    let found = "not tried: this user may not open /dev/kvm";
                    finding(check, WARNING, found, Some("sudo blixard doctor"))
                }
                _ => finding(check, BAD, reason, Some(fix)),
            }
        }
        Err(finding) => finding,
    }]
}

/// Runs another program of Blixard and parses its output. Returns a finding if that fails.
async fn answer<T: DeserializeOwned>(
    folder: Option<&Path>,
    name: &str,
    arguments: &[&str],
) -> Result<T, Finding> {
    let path = programs::find(folder, name).map_err(|_| {
        let fix = "put it beside blixard, or name its folder with --bin-dir";
        finding(name, WARNING, format!("the program {name} is not found"), Some(fix))
    })?;
    let answer =
        run(Command::new(path).args(arguments), &[], TIME_MAX).await.map_err(|error| match error.kind() {
            io::ErrorKind::TimedOut => finding(name, BAD, "it did not finish in time", None),
            _ => finding(name, BAD, format!("it cannot be started: {error}"), None),
        })?;
    serde_json::from_str(&answer.out).map_err(|_| {
        let said: String = answer.err.chars().take(200).collect();
        let found = format!("cannot parse its output ({}) {said}", answer.status);
        finding(name, BAD, found, Some("install all programs from the same release"))
    })
}

/// Whether nft is there and new enough. Root can also try the packet filter, without loading it.
async fn nft(root: &Path, folder: Option<&Path>, is_root: bool) -> Finding {
    let check = "nft";
    let program = match tools::find_nft(root) {
        Ok(program) => program,
        Err(missing) => return missing,
    };
    let version = match run(Command::new(&program).arg("--version"), &[], TIME_MAX).await {
        Ok(answer) => answer.out,
        Err(error) => return finding(check, BAD, format!("{}: {error}", program.display()), None),
    };
    // `nftables v1.0.6 (Lester Gooch #5)`
    let word = version.split_whitespace().find_map(|word| word.strip_prefix('v')).unwrap_or_default();
    let mut numbers = word.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
    let numbers = [(); 3].map(|()| numbers.next().unwrap_or(0));
    if numbers < NFT_MIN {
        let found = format!("version {word} cannot read the packet filter of VMs, which needs 1.0.6");
        return finding(check, BAD, found, Some("upgrade the package nftables, or the distribution"));
    }
    let refused = if is_root { trial(&program, folder).await } else { None };
    match refused {
        None => finding(check, OK, format!("version {word}"), None),
        Some(message) => {
            // nft prints the error, the rule, and a line that underlines a part of the rule.
            let lines: Vec<String> =
                message.lines().take(2).map(|line| line.trim().chars().take(300).collect()).collect();
            let reason = lines.join(", in: ");
            let found = format!("version {word} does not accept the packet filter of VMs: {reason}");
            finding(check, BAD, found, Some(nft_advice(&reason)))
        }
    }
}

/// Only errors that nft passes on from the kernel are a reason to change the kernel.
fn nft_advice(message: &str) -> &'static str {
    if message.contains("Operation not permitted") {
        "run this on the host itself, or give its container CAP_NET_ADMIN"
    } else if message.contains("Could not process rule") || message.contains("Protocol not supported") {
        "use a kernel with nftables for the families bridge and inet, with NAT and ct count"
    } else {
        "upgrade Blixard, or report this as a bug with the output of `sudo blixard doctor --report`"
    }
}

/// Has nft check an example of the packet filter. Returns its message if it refuses.
async fn trial(nft: &Path, folder: Option<&Path>) -> Option<String> {
    // A missing netd says nothing about nft.
    let netd = programs::find(folder, "blixard-netd").ok()?;
    let rules = run(Command::new(netd).arg("--print-rules"), &[], TIME_MAX)
        .await
        .ok()
        .filter(|rules| rules.status.success())?;
    let checked =
        run(Command::new(nft).args(["-c", "-f", "-"]), rules.out.as_bytes(), TIME_MAX).await.ok()?;
    let reason = || if checked.err.is_empty() { checked.status.to_string() } else { checked.err.clone() };
    (!checked.status.success()).then(reason)
}
