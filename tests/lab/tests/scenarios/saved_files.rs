//! Single files out of snapshots and backups.

use blixard_lab::{Cluster, Host};

use crate::scenario::{Scenario, one_host, three_hosts};

pub const ALL: &[Scenario] = &[
    three_hosts!(single_files_come_back_from_a_snapshot_on_another_host).long(),
    one_host!(single_files_come_back_from_the_backup_of_a_removed_vm).long(),
];

/// Starts the VM `web` with files on its disks, and returns the digest of one. Nothing unmounts the disks, so
/// the newest files are only in their journals.
fn fill(host: Host, node: &str) -> String {
    host.run_idle("web", &["--constraint", &format!("node={node}"), "-v", "data:/srv/data", "-v", "/cache"]);
    let script = "cd /srv/data; yes | head -c 200000000 >large; sync; mkdir rows; echo one >rows/1
        head -c 9000000 /dev/urandom >rows/2; echo cached >/cache/c; echo mine >/etc/mine
        ln -s /srv/data/rows /rows; ln -s /srv/data /data; rm /bin/vi; sync rows/1 rows/2 /cache/c /etc/mine /bin /; md5sum <rows/2";
    host.exec("web", &["sh", "-ec", script])
}

fn assert_has_files(host: Host, name: &str, digest: &str) {
    host.sh(&format!("cd /root; blixard cp {name}:/rows/. rows && test $(cat rows/1) = one")).good();
    assert_eq!(host.sh("md5sum </root/rows/2").good(), digest);
}

fn single_files_come_back_from_a_snapshot_on_another_host(cluster: &Cluster) {
    let [first, second] = cluster.hosts();
    let digest = fill(first, &second.name());
    first.blixard(&["snapshot", "web", "before"]).good();
    first.exec("web", &["rm", "-r", "/srv/data/rows", "/etc/mine", "/cache/c"]);
    let life = cluster.life("web");
    let read = || -> u64 {
        let script = "sed -n 's/^rchar: //p' /proc/$(systemctl show -P MainPID blixard-node)/io";
        second.sh(script).good().trim().parse().unwrap()
    };
    let before = read();
    assert_has_files(first, "web@before", &digest);
    let bytes = read() - before;
    assert!((9_000_000..150_000_000).contains(&bytes), "{bytes} bytes were read for files of 9 MB");

    let names = first.blixard(&["-q", "file", "ls", "--depth", "3", "web@before:/"]).good();
    let has = |name: &str| names.lines().any(|line| line == name);
    assert!(["/bin/ls", "/etc/mine", "/cache/c", "/srv/data/large"].into_iter().all(has), "{names}");
    assert!(!has("/bin/vi"));
    first.blixard(&["cp", "web@before:/srv/data/rows", "web:/srv/data"]).good();
    assert_eq!(first.exec("web", &["cat", "/rows/1"]), "one\n");
    assert_eq!(cluster.life("web"), life);

    first.blixard(&["cp", "/etc/passwd", "web@before:/"]).refused(2, &["can only be read"]);
    first.blixard(&["cp", "web@never:/etc", "/root"]).refused(3, &["no snapshot or backup"]);
    first.blixard(&["snapshot", "--disk-only", "web", "bare"]).good();
    first.blixard(&["cp", "web@bare:/srv/data/rows", "/root"]).refused(3, &["lacks the mount /srv/data"]);
    first.blixard(&["cp", "web@bare:/data/.", "/root"]).refused(1, &["/srv/data was not saved"]);
    first.until("! blixard ps -a | grep blixard-reader");
}

fn single_files_come_back_from_the_backup_of_a_removed_vm(host: Host) {
    let digest = fill(host, &host.name());
    host.sh("install -d -o blixard /srv/backups && blixard backup target add nas /srv/backups").good();
    let id = host.blixard(&["-q", "backup", "create", "vm:web"]).good();
    host.sh("blixard rm -f -v --wait web && blixard volume rm data").good();
    assert_has_files(host, "web@backup", &digest);
    assert_eq!(host.blixard(&["file", "cat", &format!("data@{}:/rows/1", id.trim())]).good(), "one\n");

    host.blixard(&["cp", "data@backup:/none", "/root"]).refused(3, &["in data@backup: "]);

    // The random bytes are in blobs of 1 MiB, so this damages most of them.
    let damage = "for pack in $(find /srv/backups/projects/default/data -type f -size +2M); do
        for at in $(seq 1000000 1000000 $(stat -c %s $pack)); do
            echo rot | dd of=$pack bs=1 seek=$at conv=notrunc status=none
        done
    done";
    host.sh(damage).good();
    host.blixard(&["cp", "data@backup:/rows/2", "/root/damaged"]).refused(1, &["are lost"]);
    host.until("test ! -e /root/damaged && test -z \"$(blixard -q ps -a)\" && ! pgrep -x blixard-backup");
}
