//! Starts a lab or a rig for a scenario, and this program on its host 0.

use std::env;
use std::process::{Command, Stdio};

use blixard_lab::{Answer, IMAGES, PROGRAMS, SOURCE, SOURCE_TREE};
use libtest_mimic::{Failed, Trial};

use crate::scenario::Scenario;

/// With this argument and a name, the program plays that scenario on the host where it runs.
pub const ON_HOST: &str = "--on-this-host";
/// The exit code after a fault of the rig's emulator (`tests/rig/README.md`).
pub const HUNG: u8 = 123;
/// The programs of a release, on each host of a scenario that needs them.
pub const RELEASE: &str = "/opt/release";

/// The folder `/usr` of this machine, on each host of a scenario that needs Nix.
pub const MACHINE_USR: &str = "/opt/machine-usr";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Place {
    Lab,
    Rig,
}

/// Whether all VMs must boot, also in scenarios that ask for templates.
pub fn is_cold() -> bool {
    env::var("COLD").is_ok_and(|value| value == "1")
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Release {
    Last,
    /// Commit 4288c88.
    First,
}

impl Release {
    /// The folder of this machine with its programs.
    fn programs(self) -> String {
        let mut build = Command::new("sh");
        build.arg(format!("{SOURCE_TREE}/tests/release/build.sh"));
        let commit = match self {
            Self::Last => None,
            Self::First => Some("4288c88"),
        };
        Answer::of(build.args(commit)).good().trim().into()
    }
}

fn has_releases() -> bool {
    env::var("BLIXARD_RELEASE_PROGRAMS").is_ok_and(|folder| !folder.is_empty())
}

fn can_run_lab() -> bool {
    let trial = Command::new("unshare").args(["--mount", "--net", "--pid", "--fork", "true"]).output();
    blixard_needs::check(trial.is_ok_and(|trial| trial.status.success()), "root with namespaces for the lab")
        && ["qemu-system-x86_64", "mmdebstrap", "ssh"].into_iter().all(blixard_needs::program)
}

impl Place {
    pub fn chosen() -> Self {
        match env::var("BLIXARD_SCENARIOS_IN").as_deref() {
            Ok("lab") | Err(_) => Self::Lab,
            Ok("rig") => Self::Rig,
            Ok(other) => panic!("BLIXARD_SCENARIOS_IN is {other:?}, but must be lab or rig"),
        }
    }

    /// The test for a scenario, if that runs here. Its name begins with `one_host::` or `hosts::`.
    pub fn trial(self, scenario: &'static Scenario) -> Option<Trial> {
        let is_off = (is_cold() && scenario.name().starts_with("warm::"))
            || (scenario.release.is_some() && !has_releases());
        let name = format!("{}::{}", if scenario.hosts == 1 { "one_host" } else { "hosts" }, scenario.name());
        let is_ignored = if self == Self::Lab { scenario.is_long } else { !scenario.tests_real_host };
        (scenario.only_in.is_none_or(|only| only == self) && !is_off)
            .then(|| Trial::test(name, move || self.run(scenario)).with_ignored_flag(is_ignored))
    }

    fn run(self, scenario: &Scenario) -> Result<(), Failed> {
        let lacks_nix = || scenario.needs_nix && !blixard_needs::program("/usr/bin/nix");
        if (self == Self::Lab && !can_run_lab()) || lacks_nix() {
            return Ok(());
        }
        if let Some(sdk) = scenario.sdk {
            if !blixard_needs::program("micromamba") {
                return Ok(());
            }
            let status = Command::new("sh").args([&format!("{SOURCE_TREE}/tests/e2b.sh"), sdk]).status()?;
            assert!(status.success(), "cannot install the SDKs");
        }
        if let Some(script) = scenario.image_script {
            let status = Command::new("sh").arg(format!("{SOURCE_TREE}/tests/{script}")).status()?;
            assert!(status.success(), "{script} cannot create its image");
        }
        let mut command = self.command(scenario);
        let mut run = || command.status().map_err(|error| format!("run `sh tests/build.sh` first: {error}"));
        let mut status = run()?;
        if status.code() == Some(HUNG.into()) {
            println!("a fault of QEMU has hung a host or a guest: trying once more");
            status = run()?;
        }
        if status.success() { Ok(()) } else { Err(status.into()) }
    }

    fn command(self, scenario: &Scenario) -> Command {
        let (tools, own) = (format!("{SOURCE_TREE}/target/programs"), env::current_exe().unwrap());
        let share = |folder: &str, target: &str| format!("--share={folder}:{target}:ro");
        let mut command =
            Command::new(format!("{tools}/blixard-{}", if self == Self::Lab { "lab" } else { "rig" }));
        let stage = if scenario.imports { "--stage=unpacked" } else { "--stage=loaded" };
        match self {
            Self::Lab => command.args([stage, "--timeout=1500", "--time"]),
            Self::Rig => command.args(["run", "--timeout=3600"]).args([
                // An emulated processor is fastest if it never waits for another one of its host.
                format!("--cpus={}", env::var("RIG_CPUS").unwrap_or("1".into())),
                share(&env::var("BLIXARD_PROGRAMS").unwrap_or(tools), PROGRAMS),
                share(&format!("{SOURCE_TREE}/target/guest-images"), IMAGES),
                share(SOURCE_TREE, SOURCE),
            ]),
        };
        command.arg(format!("--hosts={}", scenario.hosts));
        command.args(scenario.needs_server.then_some("--server"));
        command.arg(share(own.parent().unwrap().to_str().unwrap(), "/opt/scenarios"));
        command.args(scenario.needs_nix.then(|| share("/usr", MACHINE_USR)));
        command.args(scenario.release.map(|release| share(&release.programs(), RELEASE)));
        let (cold, program) = (u8::from(is_cold()), own.file_name().unwrap().display());
        let play = format!("cd /root; COLD={cold} /opt/scenarios/{program} {ON_HOST} {}", scenario.name());
        command.args(["--", &play]).stdin(Stdio::null());
        command
    }
}
