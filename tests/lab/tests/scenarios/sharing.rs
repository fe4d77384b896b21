//! Shared volumes and folders of the host, with real guests.

use blixard_lab::{Host, assert_no_traces, until};

use crate::locks::copy_tools;
use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(two_vms_write_to_one_volume_and_to_a_folder_of_the_host).also_in_rig(),
    one_host!(the_host_holds_few_of_the_files_that_a_guest_has_seen).long(),
    // Growth needs CAP_SYS_RESOURCE, which the machine of a lab may lack.
    one_host!(a_shared_volume_grows_while_a_vm_uses_it).only_in_rig(),
];

#[track_caller]
fn inside(host: Host, vm: &str, script: &str) -> String {
    host.exec(vm, &["sh", "-ec", script])
}

#[track_caller]
fn refused_inside(host: Host, vm: &str, script: &str, why: &str) {
    host.blixard(&["exec", vm, "sh", "-c", script]).refused(1, &[why]);
}

fn two_vms_write_to_one_volume_and_to_a_folder_of_the_host(host: Host) {
    host.sh(
        "mkdir -m 700 /home/ann; cd /home/ann; mkdir app other; echo old >app/conf; ln -s ../other app/out",
    )
    .good();
    host.blixard(&["share", "add", "/home/ann/app"]).refused(4, &["chown"]);
    host.blixard(&["share", "add", "--read-only", "/home/ann"]).refused(4, &["guests have no right"]);
    host.sh("test ! -e /etc/blixard/shares/ann.json").good();
    copy_tools(host, "/home/ann/app/tools", "flock");
    host.sh("chown -R 1234:1234 /home/ann").good();
    assert_eq!(host.blixard(&["share", "add", "/home/ann/app"]).good(), "app\n");
    host.blixard(&["share", "add", "--name", "app", "/home/ann/other"]).refused(4, &["/home/ann/app"]);
    host.blixard(&["volume", "create", "--shared", "--size", "16M", "files"]).good();
    let both = ["-v", "files:/files", "--share", "app/tools:/tools:ro"];
    host.run_idle(
        "a",
        &[&both[..], &["-v", "/home/ann/app/db/data:/data", "--share", "app/conf:/conf"]].concat(),
    );
    // The next agent must find the file system that this one has mounted.
    host.sh("systemctl restart blixard-agent").good();
    host.run_idle("b", &[&["--share", "app:/app:ro"], &both[..]].concat());

    take_turns_with_a_lock(host);
    use_the_volume(host);
    use_the_folder(host);
    host.blixard(&["fork", "a"]).refused(4, &["shared volumes"]);
    let start =
        |options: &[&str]| host.blixard(&[&["run", "-d", "--wait", "ready"], options, &["busybox"]].concat());
    start(&["--project", "other", "--share", "app:/app"]).refused(3, &["share add"]);
    start(&["--name", "out", "--share", "app/out:/out"]).refused(1, &["leads out of the share"]);
    assert!(host.blixard(&["share", "rm", "app"]).err.contains("a, b, out"));
    host.blixard(&["restart", "-t", "0", "--wait", "ready", "b"]).refused(1, &["does not offer it"]);

    host.blixard(&["rm", "-f", "a", "b", "out"]).good();
    until("the daemons have ended", || host.pids("blixard-fs").is_empty());
    host.blixard(&["volume", "rm", "files"]).good();
    assert_no_traces();
    host.sh("test -e /home/ann/app/db/data/table").good();
}

fn take_turns_with_a_lock(host: Host) {
    inside(
        host,
        "a",
        "exec 3<>/files/lock; /tools/flock 3; sleep 600 </dev/null >/dev/null 2>&1 & echo $! >/holder",
    );
    assert_eq!(
        inside(host, "b", "/tools/flock -w 0.2 -E 42 /files/lock true || echo $?; ls /files"),
        "42\nlock\n"
    );
    inside(host, "a", "mkdir -m 777 /files/all; kill $(cat /holder)");
    let create = "umask 2; /tools/flock /files/lock touch /files/all/new; stat -c '%u:%g %a' /files/all/new";
    assert_eq!(host.blixard(&["exec", "-u", "70:71", "b", "sh", "-ec", create]).good(), "70:71 664\n");
}

fn use_the_volume(host: Host) {
    inside(host, "a", "echo a >>/files/log; chown 70:71 /files/log");
    inside(
        host,
        "b",
        "echo b >>/files/log; cp /bin/busybox /files/true; chmod 4755 /files/true; /files/true",
    );
    until("a sees what b has written", || inside(host, "a", "cat /files/log") == "a\nb\n");
    assert_eq!(inside(host, "b", "stat -c %u:%g /files /files/log"), "0:0\n70:71\n");
    // An export has what running VMs have written, with the owners that guests see.
    let script = "blixard volume export files >/tmp/disk && debugfs -R 'stat log' /tmp/disk";
    let exported = host.sh(script).good();
    assert!(exported.contains("User:    70") && exported.contains("Size: 4\n"), "{exported}");
    refused_inside(host, "a", "dd if=/dev/zero of=/files/big bs=1M count=17", "No space left");
}

fn use_the_folder(host: Host) {
    // PostgreSQL's image takes these steps.
    inside(host, "a", "chown 999:999 /data; chmod 700 /data; echo new >/conf");
    host.blixard(&["exec", "-u", "999:999", "a", "sh", "-ec", "echo row >/data/table; sync /data/table"])
        .good();
    assert_eq!(inside(host, "a", "stat -c '%u %a' /data /conf"), "999 700\n1234 644\n");
    let on_host = host.sh("cd /home/ann/app; cat conf db/data/table; stat -c %u db db/data/table").good();
    assert_eq!(on_host, "new\nrow\n2100000000\n2100000999\n");
    host.sh("echo edited >/home/ann/app/conf").good();
    until("b sees what the host has written", || inside(host, "b", "cat /app/conf") == "edited\n");
    for script in ["chmod u+s /conf", "chmod g+s /conf", "cp /files/true /data/", "mknod /data/null c 1 3"] {
        refused_inside(host, "a", script, "not permitted");
    }
    // The host enforces `ro`, so a writable mount in the guest changes nothing.
    let script =
        "mkdir /again; mount -t virtiofs share-0 /again; mount -o remount,rw /again; touch /again/0/new";
    refused_inside(host, "b", script, "Read-only");
    assert_eq!(host.sh("ps -o uid= -C blixard-fs | sort -u").good().trim(), "2100000000");
}

fn a_shared_volume_grows_while_a_vm_uses_it(host: Host) {
    host.blixard(&["volume", "create", "--shared", "--size", "16M", "files"]).good();
    host.run_idle("a", &["-v", "files:/files"]);
    let fill = "dd if=/dev/zero of=/files/big bs=1M count=20";
    refused_inside(host, "a", fill, "No space left");
    host.blixard(&["volume", "grow", "files", "256M"]).good();
    host.retry(&["exec", "a", "sh", "-c", fill]);
}

fn the_host_holds_few_of_the_files_that_a_guest_has_seen(host: Host) {
    host.sh("set -e; mkdir -p /home/ann; cd /home/ann; seq 30000 | xargs touch; chown 1234:1234 .").good();
    host.blixard(&["share", "add", "/home/ann"]).good();
    // With so few descriptors, the guest has to give files back.
    host.sh("prlimit --nofile=20000 --pid $(systemctl show -P MainPID blixard-agent)").good();
    host.run_idle("a", &["--share", "ann:/many"]);
    assert_eq!(inside(host, "a", "find /many -type f | wc -l").trim(), "30000");
    host.until("[ $(for pid in $(pgrep -x blixard-fs); do ls -f /proc/$pid/fd; done | wc -l) -lt 15000 ]");
}
