//! A secret is set on one host and used on another. After all other tests no disk and no log contains it.

use std::path::{Path, PathBuf};

use blixard_tests::hosts::{name, request};
use blixard_tests::search::{CONTROL, KNOWN, assert_no_secret};

use super::{LAST, STAYS, hosts};

/// Name of the secret.
pub const NAME: &str = "known";
/// With this variable the test program only searches the files of its host.
pub const SEARCH: &str = "BLIXARD_SEARCH_THIS_HOST";
/// A file on each host that is older than the secret.
const MARK: &str = "/root/before-the-secret";
/// Files on each host that the search must find. They are on four file systems.
const PLANTED: [&str; 5] =
    ["/var/lib/blixard/planted", "/usr/lib/planted", "/run/planted", "/dev/planted", "/dev/shm/planted"];

/// A shell command with which a workload prints the secret, if its VM has it.
pub fn print_command() -> String {
    format!("[ ! -e /run/secrets/{NAME} ] || echo \"secret $(cat /run/secrets/{NAME})\"")
}

pub fn set() {
    let hosts = hosts();
    hosts.on_all(|host| drop(hosts.sh(host, &format!("touch {MARK}")).good()));
    let path = format!("/v1/projects/default/secrets/{NAME}");
    let is_set = || matches!(request(&hosts.socket(0), "PUT", &path, KNOWN), Ok((200, _)));
    hosts.until("the secret is set", is_set);
}

/// Fails if a file on any mounted file system contains the secret. Prints the files that contain the control
/// text. These hosts have no thin pool, so the disks of VMs are files too.
pub fn search_this_host() {
    for file in assert_no_secret(&[PathBuf::from("/")], Path::new(MARK)) {
        println!("{}", file.display());
    }
}

pub fn search_all_hosts() {
    let hosts = hosts();
    // The value also passes through the nodes of two hosts on its way to the client.
    let script = format!("echo {CONTROL} >/control; sync; cat /run/secrets/{NAME}");
    assert_eq!(hosts.blixard(0, &["exec", STAYS, "sh", "-c", &script]).good(), KNOWN);
    // The workload has printed the value at its start. The VM is not on the host that is asked.
    let logs = hosts.blixard(0, &["logs", STAYS]).good();
    assert!(logs.lines().any(|line| line == "secret ***"), "the log must have the value masked: {logs}");
    // All hosts have the folder of this program.
    let program = std::env::current_exe().unwrap();
    let planted = PLANTED.join(" ");
    hosts.say("the search for the secret begins");
    hosts.on_all(|host| {
        let (node, program) = (name(host), program.display());
        let search = format!("echo {CONTROL} | tee {planted} | systemd-cat -t control; {SEARCH}=1 {program}");
        let found = hosts.sh(host, &search).good();
        for file in PLANTED {
            assert!(found.lines().any(|line| line == file), "the search must find {file} on {node}: {found}");
        }
        let has_volume = found.contains("/agent/volumes/");
        assert!(has_volume || host != LAST, "the search must read the disk of the VM: {found}");
        // The files of the journal may be compressed, so journalctl reads them.
        hosts.until_there(host, &format!("journalctl -q -t control | grep -q {CONTROL}"));
        let lines = format!("journalctl -q -a -o cat | grep -aF -e {CONTROL} -e {KNOWN}");
        let lines = hosts.sh(host, &lines).good();
        assert!(lines.contains(CONTROL) && !lines.contains(KNOWN), "the log of {node}: {lines}");
    });
    for text in [logs, hosts.vm(0, STAYS).to_string()] {
        assert!(!text.contains(KNOWN), "{text}");
    }
    hosts.say("a secret of a VM is on no disk and in no log");
}
