//! Process 1 of a lab. It connects and starts the hosts, and runs the command on host 0.

use std::fs::{self, File};
use std::io::IsTerminal;
use std::net::TcpStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blixard_lab::{PROGRAMS, SOURCE};
use blixard_tests::patience::Patience;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::Mode;

use crate::host::{AGENT_SETTINGS, address};
use crate::options::{Options, Stage};
use crate::{FOLDER, OWN_FAILURE, exit_code, mounts, output, say};

/// Returns the exit code of the command.
pub fn run(options: &Options) -> Result<u8> {
    nix::sys::prctl::set_pdeathsig(Signal::SIGKILL).context("cannot tie the lab to its parent")?;
    SigSet::empty().thread_set_mask().context("cannot unblock signals")?;
    mounts::write(format!("{FOLDER}/cgroup/cgroup.procs"), "0")?;
    mounts::new("proc", "/proc", "")?;
    connect(options.hosts)?;

    // Each host has this pipe as /dev/kvm. VMMs ask for a QEMU through it.
    let kvm = format!("{FOLDER}/kvm");
    nix::unistd::mkfifo(kvm.as_str(), Mode::from_bits_truncate(0o600)).context("cannot create a pipe")?;
    let _open = File::options().read(true).write(true).open(&kvm).context("cannot open the pipe")?;
    let programs = format!("{FOLDER}/blixard/programs{PROGRAMS}");
    let _server = start(Command::new(format!("{programs}/blixard-vmm")).args(["serve", &kvm]))?;

    let mut hosts = Vec::new();
    for index in 0..options.hosts {
        let mut host = Command::new("nsenter");
        host.arg(format!("--net=/run/netns/rig{index}"));
        host.args(["unshare", "--pid", "--fork", "--mount", "--uts", "--ipc"]);
        host.arg(format!("{programs}/blixard-lab")).args(["--role=host", &format!("--index={index}")]);
        hosts.push((index, start(host.args(std::env::args_os().skip(2)))?));
    }
    for (index, host) in &mut hosts {
        wait_for_ssh(*index, host)?;
    }
    if options.command.is_empty() {
        say("this shell is on rig0, and ssh leads to the other hosts. `exit` removes them all.");
    }
    Ok(exit_code(session(options)?.status().context("cannot run ssh")?))
}

fn start(command: &mut Command) -> Result<Child> {
    command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
    command.spawn().with_context(|| format!("cannot start {command:?}"))
}

/// Creates the network namespace of each host. `eth1` leads to the other hosts, and `eth0` to nothing.
fn connect(hosts: u8) -> Result<()> {
    let mut batch = "link add segment up type bridge\naddress add 10.77.0.254/24 dev segment\n".to_owned();
    for index in 0..hosts {
        batch += &format!(
            "netns add rig{index}
            link add uplink{index} up arp off type veth peer name eth0 netns rig{index}
            link add port{index} master segment up type veth peer name eth1 netns rig{index}\n"
        );
    }
    let file = format!("{FOLDER}/links");
    mounts::write(&file, &batch)?;
    output(Command::new("ip").args(["-batch", &file])).map(drop)
}

fn wait_for_ssh(index: u8, host: &mut Child) -> Result<()> {
    let mut patience = Patience::new(Duration::from_secs(20));
    let console = || fs::read_to_string(format!("{FOLDER}/console{index}")).unwrap_or_default();
    while TcpStream::connect((address(index), 22)).is_err() {
        let runs = host.try_wait().context("cannot wait for a host")?.is_none();
        ensure!(runs && !patience.is_over(), "rig{index} did not start\n{}", console());
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// The ssh command that runs the user's command.
fn session(options: &Options) -> Result<Command> {
    let addresses: Vec<String> = (0..options.hosts).map(address).collect();
    let folder = shlex::try_quote(options.share.first().map_or(SOURCE, |share| &share.target))?;
    let mut script = format!("export RIG_HOSTS='{}' {AGENT_SETTINGS}; cd {folder}\n", addresses.join(" "));
    if options.stage == Stage::Ready {
        script += &format!("{PROGRAMS}/blixard-lab --role=operator || exit {OWN_FAILURE}\n");
    }
    script += &match options.command.as_slice() {
        [] => "exec bash -l".into(),
        [script] => without_survivors(script),
        words => without_survivors(&shlex::try_join(words.iter().map(String::as_str))?),
    };
    let (mut ssh, keys) = (Command::new("ssh"), format!("{FOLDER}/debian/root/.ssh"));
    ssh.args(["-F", &format!("{keys}/config"), "-i", &format!("{keys}/id_ed25519")]);
    ssh.args(["-oControlPath=none", "-oIdentityAgent=none", "-oBatchMode=yes", "-oServerAliveInterval=0"]);
    ssh.arg(if options.command.is_empty() && std::io::stdin().is_terminal() { "-t" } else { "-T" });
    ssh.arg(format!("root@{}", address(0))).arg(script);
    Ok(ssh)
}

/// Ends the background processes of a script with it. ssh would wait until they have closed their output.
fn without_survivors(script: &str) -> String {
    format!("(:\n{script}\n); code=$?; trap '' TERM; kill 0; exit $code")
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;

    use super::*;

    #[test]
    fn the_output_of_a_script_ends_although_it_leaves_a_background_process() {
        let script = without_survivors("(sleep 30; echo survived) & exit 3");
        let output = Command::new("bash").args(["-c", &script]).process_group(0).output().unwrap();
        assert_eq!((output.status.code(), output.stdout), (Some(3), vec![]));
    }
}
