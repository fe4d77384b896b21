//! Runs a test in new namespaces, so that it reaches nothing and leaves nothing behind.

use std::env;
use std::path::absolute;
use std::process::{Command, Stdio};

use libtest_mimic::{Failed, Trial};

/// With this argument and a name, the program plays that test.
pub const INSIDE: &str = "--inside-namespaces";
/// The working directory of a test.
pub const FOLDER: &str = "/run/test";
/// An empty file that takes no memory when it grows.
pub const ON_DISK: &str = "/run/on-disk";

/// The shell stays as process 1, because it collects the VMMs of killed agents. `/run` is shared, so that
/// services see what a test mounts later. The agent opens `/dev/kvm` for each VMM, but the stand-in does not
/// use it.
const SCRIPT: &str = r#"exec 2>&1
ip link set lo up
mount -t tmpfs -o size=16G,mode=755 --make-shared none /run
mkdir "$HOME" /run/dev
ln -s null /run/dev/kvm
[ -e /dev/kvm ] || mount -t overlay -o lowerdir=/run/dev:/dev none /dev
cd "$HOME"
printf '%s: 4194304 kB\n' MemTotal MemFree MemAvailable >/run/meminfo
mount --bind /run/meminfo /proc/meminfo
file=$(mktemp -p /var/tmp); : >/run/on-disk; mount --bind "$file" /run/on-disk; rm "$file"
"$@" && exit
tail -n 12 ?/*.log
[ -z "$DATA_LOGS" ] || { mkdir -p "$DATA_LOGS/$3"; cp --parents ?/*.log "$DATA_LOGS/$3"; }
exit 1"#;

pub fn trial(name: String) -> Trial {
    Trial::test(name.clone(), move || if can_run() { run(&name) } else { Ok(()) })
}

fn unshare() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"]);
    command
}

fn can_run() -> bool {
    let works = unshare().arg("true").output().is_ok_and(|trial| trial.status.success());
    blixard_needs::check(works, "root with namespaces")
        && ["ip", "nft", "mkfs.ext4", "curl"].into_iter().all(blixard_needs::program)
}

fn run(name: &str) -> Result<(), Failed> {
    let built = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/programs");
    let programs = absolute(env::var("BLIXARD_PROGRAMS").unwrap_or(built.into()))?;
    if !programs.join("blixard-node").exists() {
        return Err(format!("{} has no programs: run `sh tests/build.sh`", programs.display()).into());
    }
    let mut command = unshare();
    command.args(["sh", "-ec", SCRIPT, "sh"]).arg(env::current_exe()?).args([INSIDE, name]);
    for (name, value) in env::vars() {
        if name.starts_with("BLIXARD_") || name.starts_with("XDG_") || name.to_lowercase().ends_with("_proxy")
        {
            command.env_remove(name);
        } else if name == "DATA_LOGS" {
            command.env(name, absolute(value)?);
        }
    }
    command.env("PATH", format!("{}:{}", programs.display(), env::var("PATH")?)).env("HOME", FOLDER);
    command.env("RUST_BACKTRACE", "0");
    // Programs start faster without a locale and without the certificate authorities of this machine.
    command.env("LC_ALL", "C").env("SSL_CERT_FILE", "/dev/null").env_remove("SSL_CERT_DIR");
    // Memory that mimalloc returns to the kernel costs page faults when it is needed again.
    command.env("MIMALLOC_PURGE_DELAY", "-1");
    if env::args().any(|word| word == "--nocapture") {
        command.stdout(Stdio::inherit());
    }
    let output = command.output()?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stdout).into()) }
}
