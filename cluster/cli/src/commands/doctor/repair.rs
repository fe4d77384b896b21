//! `doctor --fix`: carries out the commands that findings suggest, now and for each boot, as far as they
//! need no decision of the operator. The user sees all changes first.

use std::fmt::{self, Write as _};
use std::fs::{self, Permissions};
use std::io::{self, IsTerminal};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use blixard_api::server::Finding;
use blixard_doctor::{OK, read, setting_file};

use crate::error::{CliError, code};
use crate::output::Output;
use crate::output::terminal::confirm;

/// Settings for each boot. The name sorts after `99-sysctl.conf`, through which many distributions read
/// `/etc/sysctl.conf`.
const SETTINGS: &str = "etc/sysctl.d/99-zz-blixard.conf";
/// Modules for each boot.
const MODULES: &str = "etc/modules-load.d/blixard.conf";
const HEAD: &str = "# Written by `blixard doctor --fix`. Without this file the host has its own settings again after \
                    the next boot.\n";

/// Remedies that may run in a shell, as (check, command prefix). The commands are constants in local
/// programs. Findings from a node never reach this code.
const COMMANDS: [(&str, &str); 5] = [
    ("NetworkManager", "printf "),
    ("systemd-networkd", "printf "),
    // The other remedy for firewalld would open all ports of the host to guests.
    ("other firewalls", "firewall-cmd --reload"),
    ("SELinux", "restorecon "),
    ("shutdown", "systemctl enable "),
];
/// Longest time of one command, in seconds.
const COMMAND_SECONDS: &str = "120";

/// What `--fix` would change.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    /// Settings as `sysctl` names them, with their old and new values.
    settings: Vec<(String, String, String)>,
    modules: Vec<String>,
    commands: Vec<String>,
    /// Files with their old and new lines.
    files: Vec<(&'static str, String, String)>,
}

/// Shows what would be changed, asks if there is a terminal, and changes it. Returns false if a part of it
/// failed.
pub fn repair(output: Output, root: &Path, findings: &[Finding], yes: bool) -> Result<bool, CliError> {
    let plan = plan(root, findings);
    if plan == Plan::default() {
        output.note("There is nothing that --fix can repair.");
        return Ok(true);
    }
    output.note(&plan.to_string());
    if !nix::unistd::geteuid().is_root() {
        return Err(CliError::Vm {
            message: "changing this host needs root, so nothing was changed".into(),
            suggestion: "sudo blixard doctor --fix".into(),
            code: code::DENIED,
        });
    }
    plan.carry_out(output, root, yes)
}

/// Collects the changes that findings suggest.
fn plan(root: &Path, findings: &[Finding]) -> Plan {
    let mut plan = Plan::default();
    let problems = findings.iter().filter(|f| f.state != OK);
    for (check, fix) in problems.filter_map(|f| Some((&f.check, f.fix.as_deref()?))) {
        let words: Vec<&str> = fix.split(' ').collect();
        match words.as_slice() {
            ["modprobe", module] => plan.modules.push((*module).to_owned()),
            ["sysctl", "-w", settings @ ..] => {
                let settings = settings.iter().filter_map(|setting| setting.split_once('='));
                plan.settings.extend(settings.filter_map(|(name, value)| {
                    let now = read(root, &setting_file(name))?.trim().to_owned();
                    // Some settings of a finding may already be high enough.
                    let is_enough = now.parse::<u64>().ok() >= value.parse::<u64>().ok();
                    (!is_enough).then(|| (name.to_owned(), now, value.to_owned()))
                }));
            }
            _ if COMMANDS.iter().any(|(name, begin)| name == check && fix.starts_with(begin)) => {
                plan.commands.push(fix.to_owned());
            }
            _ => {}
        }
    }
    let settings: Vec<(&str, String)> =
        plan.settings.iter().map(|(name, _, value)| (name.as_str(), format!("{name} = {value}"))).collect();
    let modules: Vec<(&str, String)> =
        plan.modules.iter().map(|name| (name.as_str(), name.clone())).collect();
    for (path, lines) in [(SETTINGS, settings), (MODULES, modules)] {
        if !lines.is_empty() {
            let before = read(root, path).unwrap_or_default();
            let after = with_lines(&before, &lines);
            plan.files.push((path, before, after));
        }
    }
    plan
}

/// A configuration file in which these lines replace those with the same names.
fn with_lines(before: &str, lines: &[(&str, String)]) -> String {
    let name = |line: &str| line.split('=').next().unwrap_or_default().trim().to_owned();
    let kept = before.lines().filter(|line| !lines.iter().any(|(new, _)| name(line) == *new));
    let mut text: String = if before.is_empty() { HEAD.into() } else { String::new() };
    text.extend(kept.chain(lines.iter().map(|(_, line)| line.as_str())).flat_map(|line| [line, "\n"]));
    text
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Now:\n")?;
        for module in &self.modules {
            writeln!(f, "  load the module {module}")?;
        }
        for (name, now, value) in &self.settings {
            writeln!(f, "  {name}: {now} -> {value}")?;
        }
        for command in &self.commands {
            writeln!(f, "  run: {command}")?;
        }
        if !self.files.is_empty() {
            f.write_str("For each boot:\n")?;
        }
        for (path, before, after) in &self.files {
            writeln!(f, "  /{path}{}", if before.is_empty() { " (new)" } else { "" })?;
            let lacking = |text: &str, other: &str, sign: char| {
                let missing = text.lines().filter(|line| !other.lines().any(|there| there == *line));
                missing.fold(String::new(), |mut all, line| {
                    let _ = writeln!(all, "  {sign} {line}");
                    all
                })
            };
            f.write_str(&lacking(before, after, '-'))?;
            f.write_str(&lacking(after, before, '+'))?;
        }
        Ok(())
    }
}

impl Plan {
    /// Asks if there is a terminal, and makes the changes. Without a terminal and `--yes`, only sysctls and
    /// modules change.
    fn carry_out(mut self, output: Output, root: &Path, yes: bool) -> Result<bool, CliError> {
        let asks = !yes && io::stdin().is_terminal() && io::stderr().is_terminal();
        if asks && !confirm("Change this host?", "blixard doctor --fix --yes")? {
            output.note("Nothing was changed.");
            return Ok(true);
        }
        if !asks && !yes && !std::mem::take(&mut self.commands).is_empty() {
            output.note("Skipped the `run:` steps. Without a terminal, pass --yes to run them.");
        }
        let failures = self.apply(root);
        failures.iter().for_each(|failure| output.note(failure));
        Ok(failures.is_empty())
    }

    /// Makes the changes. Returns what failed; the rest is done.
    fn apply(&self, root: &Path) -> Vec<String> {
        let mut failures = Vec::new();
        for module in &self.modules {
            if let Err(error) = run(&["modprobe", module]) {
                failures.push(format!("cannot load the module {module}: {error}"));
            }
        }
        for (name, _, value) in &self.settings {
            if let Err(error) = fs::write(root.join(setting_file(name)), value) {
                failures.push(format!("cannot set {name}: {error}"));
            }
        }
        for (path, _, text) in &self.files {
            if let Err(error) = replace(&root.join(path), text) {
                failures.push(format!("cannot write /{path}: {error}"));
            }
        }
        for command in &self.commands {
            if let Err(error) = run(&["sh", "-c", &format!("umask 022; {command}")]) {
                failures.push(format!("`{command}` failed: {error}"));
            }
        }
        failures
    }
}

fn run(words: &[&str]) -> io::Result<()> {
    let answer = Command::new("timeout").arg(COMMAND_SECONDS).args(words).stdin(Stdio::null()).output()?;
    if answer.status.code() == Some(124) {
        return Err(io::Error::other(format!("timed out after {COMMAND_SECONDS} s")));
    }
    let said: String = String::from_utf8_lossy(&answer.stderr).trim().chars().take(200).collect();
    let reason = || if said.is_empty() { answer.status.to_string() } else { said };
    if answer.status.success() { Ok(()) } else { Err(io::Error::other(reason())) }
}

/// Replaces a file as a whole, so that a boot after a power loss finds the old or the new one.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    blixard_util::file::replace(path, 0o644, text.as_bytes())?;
    fs::set_permissions(path, Permissions::from_mode(0o644))
}

#[cfg(test)]
mod tests {
    use blixard_doctor::finding;

    use super::*;
    use crate::commands::doctor::own;
    use crate::commands::doctor::tests::host;
    use crate::output::Format;

    #[test]
    fn low_limits_are_raised_at_once_and_persistently_without_changing_other_lines() {
        let root = host(&[
            ("proc/sys/kernel/pid_max", "32768\n"),
            ("proc/sys/kernel/threads-max", "4194304\n"),
            ("proc/sys/net/ipv4/neigh/default/gc_thresh1", "9000\n"),
            ("proc/sys/net/ipv4/neigh/default/gc_thresh2", "512\n"),
            ("proc/sys/net/ipv4/neigh/default/gc_thresh3", "1024\n"),
            (SETTINGS, "# mine\nkernel.pid_max=99\nvm.swappiness = 1\n"),
        ]);
        let plan = plan(root.path(), &own(root.path()));
        let text = plan.to_string();
        assert!(text.contains("  kernel.pid_max: 32768 -> 4194304\n"), "{text}");
        assert!(text.contains("  - kernel.pid_max=99\n  + kernel.pid_max = 4194304\n"), "{text}");
        assert!(
            !text.contains("mine") && !text.contains("threads-max") && !text.contains("thresh1"),
            "{text}"
        );
        let now = |file: &str| fs::read_to_string(root.path().join(file)).unwrap();
        assert_eq!(now("proc/sys/kernel/pid_max"), "32768\n", "a plan changes nothing");

        let settings = Plan { modules: vec![], ..plan };
        assert_eq!(settings.apply(root.path()), Vec::<String>::new());
        assert_eq!(now("proc/sys/kernel/pid_max"), "4194304");
        assert_eq!(now("proc/sys/net/ipv4/neigh/default/gc_thresh1"), "9000\n");
        let expected = "# mine\nvm.swappiness = 1\nkernel.pid_max = 4194304\n\
                        net.ipv4.neigh.default.gc_thresh2 = 32768\nnet.ipv4.neigh.default.gc_thresh3 = 65536\n";
        assert_eq!(now(SETTINGS), expected);
        let left = own(root.path());
        assert!(
            left.iter().all(|f| f.state == OK || !f.fix.as_ref().is_some_and(|f| f.starts_with("sysctl")))
        );
    }

    #[test]
    fn only_known_remedies_are_applied_without_the_user() {
        let root = host(&[]);
        let suggest = |state: &str, fix: &str| finding("x", state, "", Some(fix));
        let findings = [
            suggest("bad", "modprobe tun"),
            suggest("ok", "modprobe kvm_intel"),
            suggest("warning", "apt install nftables"),
            suggest("warning", "sysctl -w kernel.absent=1"),
            suggest("warning", "systemctl enable other"),
            finding("other firewalls", "bad", "", Some("firewall-cmd --permanent --zone=trusted")),
            finding("other firewalls", "bad", "", Some("firewall-cmd --reload")),
        ];
        let plan = plan(root.path(), &findings);
        assert_eq!(plan.commands, ["firewall-cmd --reload"]);
        assert_eq!((plan.modules.as_slice(), plan.settings.len()), (&["tun".to_owned()][..], 0));
        assert_eq!(plan.files, [(MODULES, String::new(), format!("{HEAD}tun\n"))]);
        assert!(plan.to_string().contains("/etc/modules-load.d/blixard.conf (new)\n"));
    }

    #[test]
    fn without_a_terminal_there_is_no_prompt_and_commands_need_yes() {
        if io::stdin().is_terminal() && io::stderr().is_terminal() {
            return blixard_needs::missing("a standard input that is not a terminal");
        }
        let root = host(&[("proc/sys/kernel/pid_max", "32768\n")]);
        let plan =
            plan(root.path(), &[finding("x", "warning", "", Some("sysctl -w kernel.pid_max=4194304"))]);
        let output = Output { format: Format::Table, quiet: true };
        let failing = |plan| Plan { commands: vec!["false".into()], ..plan };
        assert!(!failing(Plan::default()).carry_out(output, root.path(), true).unwrap());
        assert!(failing(plan).carry_out(output, root.path(), false).unwrap());
        assert_eq!(read(root.path(), "proc/sys/kernel/pid_max").unwrap(), "4194304");
        assert!(read(root.path(), SETTINGS).unwrap().ends_with("kernel.pid_max = 4194304\n"));
    }

    #[test]
    fn a_command_is_shown_first_and_one_that_fails_does_not_stop_the_others() {
        let root = host(&[]);
        let write = format!("printf done >{}/file", root.path().display());
        let plan = Plan { commands: vec!["exit 3".into(), write.clone()], ..Plan::default() };
        assert_eq!(plan.to_string(), format!("Now:\n  run: exit 3\n  run: {write}\n"));
        assert_eq!(plan.apply(root.path()), ["`exit 3` failed: exit status: 3"]);
        assert_eq!(read(root.path(), "file").unwrap(), "done");
    }

    #[test]
    fn settings_that_cannot_be_changed_are_named() {
        let root = host(&[("proc/sys/kernel", "a file instead of a folder")]);
        let settings = vec![("kernel.pid_max".to_owned(), "1".to_owned(), "2".to_owned())];
        let failures = Plan { settings, ..Plan::default() }.apply(root.path());
        assert!(matches!(failures.as_slice(), [one] if one.starts_with("cannot set kernel.pid_max: ")));
    }
}
