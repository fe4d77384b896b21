//! VMs that are paused, suspended or asleep.

use blixard_lab::{Cluster, Host, STATE, assert_no_traces, eventually, until};
use blixard_tests::search::{KNOWN, assert_no_secret};

use crate::moves::{SMALL, boot_id, until_empty};
use crate::scenario::{Scenario, one_host, three_hosts};
use crate::workers::only_on;

pub const ALL: &[Scenario] = &[
    three_hosts!(a_vm_is_paused_and_suspended_and_resumes_on_another_host).also_in_rig(),
    one_host!(an_idle_vm_sleeps_and_answers_its_first_packet_and_exec).also_in_rig(),
    three_hosts!(a_vm_with_secrets_and_a_shared_volume_resumes_on_another_host).long(),
    one_host!(a_vm_with_secrets_and_shared_files_sleeps_unless_it_has_them_open).also_in_rig(),
    one_host!(a_guest_does_not_continue_with_open_files_that_it_has_lost).long(),
];

const SERVER: [&str; 3] = ["sh", "-c", "echo memory >/dev/shm/page; exec httpd -f -h /dev/shm"];

fn a_vm_is_paused_and_suspended_and_resumes_on_another_host(cluster: &Cluster) {
    let [first, second, third] = cluster.hosts();
    let options =
        [&SMALL[..], &["-v", "data:/data:size=64M", "-p", "8080:80", "--restart", "always"]].concat();
    only_on(cluster, second, || first.run("web", &options, "busybox", &SERVER));
    first.exec("web", &["sh", "-c", "echo volume >/data/file"]);
    let (boot, before) = (boot_id(first, "web"), first.vm("web"));

    first.blixard(&["pause", "web"]).good();
    second.sh("systemctl restart blixard-agent").good();
    assert!(cluster.stands_still(second, "web"));
    assert_eq!(first.vm("web")["phase"], "paused");
    first.blixard(&["unpause", "web"]).good();
    assert_eq!(boot_id(first, "web"), boot);

    first.blixard(&["suspend", "web"]).good();
    assert_eq!(first.vm("web")["phase"], "suspended");
    second.until(&format!("! grep -qs . {}/cgroup.procs", cluster.cgroup("web")));
    assert!(first.blixard(&["exec", "web", "true"]).err.contains("blixard resume"));
    let other = first.blixard(&["run", "--rm", "-v", "data:/data", "busybox", "true"]);
    assert!(other.code != 0 && other.err.contains("web"), "the volume must stay with its VM: {other:?}");

    first.blixard(&["resume", "web", "--on", &third.name()]).good();
    assert_eq!(cluster.place("web"), Some(third));
    assert_eq!(boot_id(first, "web"), boot);
    assert_eq!(first.exec("web", &["cat", "/data/file"]), "volume\n");
    assert_eq!(first.until(&format!("curl -fsS -m 5 {}:8080/page", third.ip())), "memory\n");
    for field in ["id", "start", "addresses"] {
        assert_eq!(first.vm("web")[field], before[field], "{field}");
    }
    until_empty(second);
}

fn until_asleep(host: Host) {
    eventually("the VM sleeps", || host.vm("web"), |vm| vm["asleep"] == true);
    host.until("! pgrep -x blixard-vmm && ! pgrep -x blixard-fs");
}

fn an_idle_vm_sleeps_and_answers_its_first_packet_and_exec(host: Host) {
    host.run("web", &[&SMALL[..], &["-p", "8080:80", "--idle-suspend", "2s"]].concat(), "busybox", &SERVER);
    let boot = boot_id(host, "web");
    let page = || host.sh("curl -fsS -m 120 127.0.0.1:8080/page").good();
    until_asleep(host);
    assert!(host.blixard(&["ps"]).good().contains("sleeping"));
    assert_eq!(page(), "memory\n");
    until_asleep(host);
    assert_eq!(host.exec("web", &["cat", "/proc/sys/kernel/random/boot_id"]), boot);
    until_asleep(host);
    // Unlike TCP, ping does not repeat a packet that was lost.
    host.sh(&format!("ping -c 1 -W 120 {}", host.vm("web")["addresses"][0].as_str().unwrap())).good();
    until_asleep(host);
    host.sh("systemctl restart blixard-netd blixard-agent").good();
    assert_eq!(page(), "memory\n");
    assert_eq!(boot_id(host, "web"), boot);
}

fn a_vm_with_secrets_and_a_shared_volume_resumes_on_another_host(cluster: &Cluster) {
    let [first, second, third] = cluster.hosts();
    first.blixard_with_input(&["secret", "set", "key"], KNOWN.as_bytes()).good();
    first.blixard(&["volume", "create", "--shared", "--size", "16M", "files"]).good();
    let options = [&SMALL[..], &["-v", "files:/files", "--secret", "key"]].concat();
    only_on(cluster, second, || first.run("web", &options, "busybox", &SERVER));
    let inside = |script| first.exec("web", &["sh", "-ec", script]);
    inside("echo volume >/files/file; setsid sleep 9999 </files/file >/dev/null 2>&1 &");
    let boot = boot_id(first, "web");
    let resume_on_third = || first.blixard(&["resume", "web", "--on", &third.name()]);

    first.blixard(&["suspend", "web"]).good();
    resume_on_third().refused(1, &["has files of a shared volume open"]);
    first.blixard(&["resume", "web"]).good();
    inside("killall sleep");
    first.blixard(&["suspend", "web"]).good();
    // The memory must not depend on a key that operators delete.
    first.blixard(&["secret", "rotate-key"]).good();
    cluster.on_all(|host| drop(host.sh(&format!("rm -f {STATE}/node/secret-keys/00000001-*")).good()));
    resume_on_third().good();
    assert_eq!((cluster.place("web"), boot_id(first, "web")), (Some(third), boot));
    assert_eq!(
        inside("echo more >>/files/file; cat /files/file /run/secrets/key"),
        format!("volume\nmore\n{KNOWN}")
    );
    until_empty(second);
}

/// Starts the VM `web` with the shared volume `files` and the share `/srv/app`.
fn run_with_shared_files(host: Host, options: &[&str], script: &str) {
    host.sh("mkdir -p /srv/app/data; echo cached >/srv/app/data/old; chown -R 1234:1234 /srv/app").good();
    host.blixard(&["share", "add", "/srv/app"]).good();
    host.blixard(&["volume", "create", "--shared", "--size", "16M", "files"]).good();
    let options = [&SMALL[..], &["-v", "files:/files", "-v", "/srv/app/data:/data"], options].concat();
    host.run("web", &options, "busybox", &["sh", "-ec", script]);
}

fn a_vm_with_secrets_and_shared_files_sleeps_unless_it_has_them_open(host: Host) {
    let mark = tempfile::NamedTempFile::new().unwrap();
    host.blixard_with_input(&["secret", "set", "key"], KNOWN.as_bytes()).good();
    let script = "cat /data/old; echo memory >/dev/shm/page
        note() { [ -e /data/log ] || exec 3<>/files/app.db 4>>/data/log
            echo db >&3; echo log >&4; echo \"key $(cat /run/secrets/key).\"; }
        trap note USR1; httpd -p 80 -h /dev/shm; echo $$ >/pid; while :; do sleep 1 & wait $! || :; done";
    run_with_shared_files(host, &["-t", "-p", "8080:80", "--idle-suspend", "2s", "--secret", "key"], script);
    let boot = boot_id(host, "web");
    let page = || host.sh("curl -fsS -m 120 127.0.0.1:8080/page").good();
    until_asleep(host);
    assert_no_secret(&[STATE.into(), "/run".into()], mark.path());
    host.sh("cd /srv/app/data; rm old; echo host >new").good();
    assert_eq!(page(), "memory\n");
    until_asleep(host);
    // The next agent gets the key again, and then no longer needs the node.
    let keys = || host.log().matches("got the key of its memory").count();
    let keys_before = keys();
    host.sh("systemctl restart blixard-agent").good();
    until("the agent has the key", || keys() > keys_before);
    assert_eq!(host.vm("web")["asleep"], true);
    host.sh("systemctl stop blixard-node").good();
    assert_eq!(page(), "memory\n");
    host.sh("systemctl start blixard-node").good();
    let in_group = "echo ann:x:7:7::/:/bin/sh >>/etc/passwd; echo staff:x:8:ann >>/etc/group
        mkdir -m 770 /files/staff; chgrp 8 /files/staff; su ann -c 'mkdir /files/staff/hers'";
    host.retry(&["exec", "web", "true"]);
    assert_eq!(boot_id(host, "web"), boot);
    host.exec("web", &["sh", "-ec", in_group]);

    let note = || host.exec("web", &["sh", "-c", "kill -USR1 $(cat /pid)"]);
    note();
    let stays_awake = |vm: &serde_json::Value| vm["reason"].to_string().contains("has shared files open");
    eventually("the VM says why it does not sleep", || host.vm("web"), stays_awake);
    assert_ne!(host.vm("web")["asleep"], true);
    host.blixard(&["suspend", "web"]).good();
    host.blixard(&["resume", "web"]).good();
    note();
    until("the log has the value masked", || {
        host.blixard(&["logs", "web"]).out.matches("key ***.").count() == 2
    });
    let files = host.exec("web", &["sh", "-c", "ls /data; cat /files/app.db /data/log"]);
    assert_eq!(files, "log\nnew\ndb\ndb\nlog\nlog\n");
    // `-perm -200` selects descriptors that are open for writing. They must not have O_APPEND (02000).
    host.until(
        "blixard exec web true; for pid in $(pgrep -x blixard-fs); do
            find /proc/$pid/fd -lname '*/log' -perm -200 | sed s/fd/fdinfo/ | xargs -r cat
        done | grep -E '^flags:.*[04]001$'",
    );
    host.blixard(&["suspend", "web"]).good();
    host.remove("web");
    host.blixard(&["volume", "rm", "files"]).good();
    assert_no_traces();
}

fn a_guest_does_not_continue_with_open_files_that_it_has_lost(host: Host) {
    run_with_shared_files(host, &[], "exec 4</data/old 5<>/data/log; exec sleep 9999");
    let (boot, inside) = (boot_id(host, "web"), |script| host.exec("web", &["sh", "-ec", script]));
    inside(
        "echo kept >/data/temporary; setsid tail -f /dev/null </data/temporary >/dev/null 2>&1 & sleep 2; rm /data/temporary",
    );
    host.blixard(&["suspend", "web"]).refused(1, &["the file temporary was deleted"]);
    assert_eq!(inside("cat /proc/$(pidof tail)/fd/0; killall tail"), "kept\n");

    host.blixard(&["suspend", "web"]).good();
    let refused = |why: &str| {
        let answer = host.blixard(&["resume", "web"]);
        assert!(answer.code != 0 && answer.err.contains(why), "{answer:?}");
        assert_eq!(host.vm("web")["phase"], "suspended");
    };
    host.sh("cd /srv/app/data; mv old away; cp -p away old").good();
    refused("the file old open, which was replaced");
    host.sh("cd /srv/app/data; mv away old; echo host >>log").good();
    host.retry(&["resume", "web"]);
    assert_eq!(boot_id(host, "web"), boot);

    host.blixard(&["suspend", "web"]).good();
    host.blixard(&["kill", "web"]).good();
    host.until("! pgrep -x blixard-fs");
}
