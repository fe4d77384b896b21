//! How VMs begin and end without a client.

use std::io::Read;
use std::process::Stdio;

use blixard_lab::{Answer, Host, assert_no_traces};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(rm_removes_the_vm_of_a_killed_client_and_waits_for_a_slow_one).warm().long(),
    one_host!(a_created_vm_gets_files_before_its_first_start).long(),
];

fn rm_removes_the_vm_of_a_killed_client_and_waits_for_a_slow_one(host: Host) {
    let attach = |name: &str, script: &str| {
        let mut command = host.command(&["run", "--rm", "--name", name, "busybox", "sh", "-c", script]);
        let mut client = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        client.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        client
    };
    // This is more than a pipe takes, so the client blocks. The sockets take the rest, so the VM ends.
    let slow = attach("slow", "head -c 80001 /dev/zero; exit 3");
    host.wait_for("stopped", "slow").good();
    let mut killed = attach("killed", "echo; sleep 2");
    killed.kill().unwrap();
    killed.wait().unwrap();

    host.run_idle("detached", &["--rm"]);
    host.blixard(&["snapshot", "detached", "before"]).good();
    host.blixard(&["restore", "--stop", "detached", "before"]).refused(4, &["update --keep"]);
    host.blixard(&["stop", "detached"]).good();
    assert!(host.vm("detached").is_null());
    host.blixard(&["volume", "rm", "detached@before"]).good();

    host.wait_for("gone", "killed").good();
    let slow = Answer::from(slow.wait_with_output().unwrap());
    assert_eq!((slow.code, slow.out.len(), slow.err.as_str()), (3, 80_000, ""));
    assert!(host.vm("slow").is_null());
    assert_no_traces();
}

fn a_created_vm_gets_files_before_its_first_start(host: Host) {
    let script = "cat /greeting; sleep 5; exit 4";
    let id = host.blixard(&["create", "--rm", "--name", "later", "busybox", "sh", "-c", script]).good();
    assert_eq!(host.inspect("later")["id"], id.trim());
    assert_eq!(host.blixard(&["logs", "later"]).good(), "");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "hello\n").unwrap();
    host.blixard(&["cp", file.path().to_str().unwrap(), "later:/greeting"]).good();
    host.blixard(&["start", "later"]).good();
    let logs = host.command(&["logs", "-f", "later"]).stdout(Stdio::piped()).spawn().unwrap();
    assert_eq!(host.blixard(&["wait", "later"]).good(), "4\n");
    assert!(Answer::from(logs.wait_with_output().unwrap()).good().contains("hello"));
    host.wait_for("gone", "later").good();
    assert_no_traces();
}
