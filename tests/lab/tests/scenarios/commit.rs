//! `commit`: an image from a VM.

use blixard_lab::Host;
use serde_json::json;

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[
    one_host!(an_image_from_a_vm_has_its_files_and_settings_but_not_its_mounts),
    one_host!(an_image_from_a_stopped_vm_keeps_attributes_and_holes).long(),
];

const WRITE: &str = "set -e; mkdir /srv/app; cd /srv/app; echo text >file; chown 7:8 file; chmod 4750 file
    ln file same; ln -s file link; mknod null c 1 3; mkfifo pipe; rm /bin/tar
    echo private | tee /data/file /scratch/file /dev/shm/file; echo 192.0.2.1 earlier >>/etc/hosts";

const READ: &str = "stat -c '%n %F %u:%g %a %h' *; cat link; echo $A $B
    find /data /scratch /dev/shm /run /bin/tar -type f -size +0 -o -type l; grep -c earlier /etc/hosts; true";

fn an_image_from_a_vm_has_its_files_and_settings_but_not_its_mounts(host: Host) {
    host.blixard_with_input(&["secret", "set", "password"], b"private").good();
    let options = ["-e", "A=1", "-v", "data:/data", "--tmpfs", "/scratch", "--secret", "password"];
    host.run_idle("first", &options);
    host.exec("first", &["sh", "-c", &format!("mkdir -p /srv; {WRITE}")]);
    let command = format!("CMD {}", json!(["sh", "-c", READ]));
    let changes = ["-c", &command, "-c", "WORKDIR /srv/app", "-c", "ENV B=$A$A"];
    assert_eq!(host.blixard(&[&["commit"], &changes[..], &["first", "mine"]].concat()).good(), "mine\n");
    assert_eq!(host.get("/v1/projects/default/images/mine")["project"], "default");
    let wanted = "file regular file 7:8 4750 2\nlink symbolic link 0:0 777 1\n\
        null character special file 0:0 644 1\npipe fifo 0:0 644 1\nsame regular file 7:8 4750 2\n\
        text\n1 11\n0\n";
    assert_eq!(host.blixard(&["run", "--rm", "mine"]).good(), wanted);
    host.exec(
        "first",
        &[
            "sh",
            "-c",
            "setsid sh -c 'while sleep 0.1; do echo >>/srv/log; done' >/dev/null 2>&1 &
        until [ -s /srv/log ]; do sleep 0.1; done",
        ],
    );
    host.blixard(&["commit", "first", "torn"]).refused(1, &["/srv/log has changed", "--no-pause"]);
    host.sh("! blixard image inspect torn").good();
}

/// Gives the VM a file with an extended attribute, and one of 600 MiB without data.
const SEND: &str = r#"set -e; cd $(mktemp -d); mkdir files; echo x >files/tool; truncate -s 600M files/holes
    tar -cS --format=pax --pax-option='SCHILY.xattr.user.note:=kept' files | blixard cp - first:/"#;

fn an_image_from_a_stopped_vm_keeps_attributes_and_holes(host: Host) {
    host.run_idle("first", &[]);
    host.sh(SEND).good();
    host.blixard(&["suspend", "first"]).good();
    host.blixard(&["commit", "first", "mine"]).refused(4, &["blixard resume first"]);
    host.blixard(&["stop", "first"]).good();
    host.blixard(&["commit", "first", "mine"]).good();
    assert_eq!(host.inspect("first")["phase"], "stopped");
    let bytes = host.get("/v1/projects/default/images/mine")["size_bytes"].as_u64().unwrap();
    assert!(bytes < 100 << 20, "{bytes}");
    host.run("second", &[], "mine", &[]);
    assert_eq!(host.exec("second", &["stat", "-c", "%s", "/files/holes"]).trim(), "629145600");
    host.sh("blixard cp second:/files/tool - | grep -a SCHILY.xattr.user.note=kept").good();
}
