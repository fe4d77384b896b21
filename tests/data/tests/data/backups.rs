//! Backups are complete or say that they are not, read only what has changed, and are found again.

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(1, restic_restores_each_backup_and_the_second_reads_only_the_changes),
    case!(1, the_parts_of_a_node_share_one_lock_and_one_reading_of_the_index),
    case!(1, an_idle_disk_is_not_copied_for_a_backup_or_a_restore_and_its_vm_can_start).long(),
    case!(1, a_target_that_is_away_or_full_fails_the_backup_and_keeps_earlier_ones).long(),
    case!(1, a_changed_byte_is_found_and_the_next_backup_is_sound).long(),
    case!(1, backups_are_found_again_only_with_their_key).long(),
    case!(1, projects_and_targets_have_backups_of_their_own).long(),
    case!(1, a_missing_snapshot_or_a_broken_repository_is_reported_and_hurts_no_other).long(),
    case!(1, a_restored_state_does_not_repeat_a_backup_with_newer_data).long(),
    case!(3, a_backup_outlives_its_client_and_its_node_and_reports_a_lost_host).long(),
];

/// Adds the folder `nas` as the target of that name.
pub fn add_target(c: &Cluster) {
    c.good("mkdir -p nas; blixard backup target add nas $PWD/nas");
}

fn back_up(c: &Cluster, words: &str) -> Value {
    let id = c.good(format!("blixard -q backup create {words}"));
    c.get(format!("backups/{id}"))
}

fn restic(place: &str) -> String {
    format!("RESTIC_PASSWORD=$(blixard -q backup key) restic --no-cache -q -r {place}/projects/default")
}

/// Restores a disk to the file `out.img` as the manual describes.
fn restore_with_restic(c: &Cluster, backup: &Value, disk: &str) {
    let snapshot = backup["parts"][0]["snapshot"].as_str().unwrap();
    c.good(format!(
        "rm -rf parts out.img; {} restore --no-lock {snapshot} --target parts --include /disks/{disk}
        truncate -s $(cat parts/disks/{disk}/size) out.img
        for part in parts/disks/{disk}/*/*; do
            dd if=$part of=out.img bs=4M seek=${{part##*/}} conv=notrunc,sparse status=none
        done",
        restic(backup["target"].as_str().unwrap())
    ));
}

fn phases(c: &Cluster) -> Vec<String> {
    let list = c.get("backups")["items"].as_array().unwrap().clone();
    list.iter().map(|backup| backup["phase"].as_str().unwrap().to_owned()).collect()
}

fn restic_restores_each_backup_and_the_second_reads_only_the_changes(c: &Cluster) {
    c.run("--name db -v data:/data:size=128M img serve");
    c.fails("blixard backup create vm:db", "backup target add");
    add_target(c);
    c.good("blixard exec db fill /data 8 16 1 + put /data/file one");
    let first = back_up(c, "vm:db");
    assert_eq!(first["phase"], "complete");
    c.good(format!("cp --sparse=always {} first.img", c.file_of("volumes/data")));
    c.good("blixard exec db fill /data 64 4 2; blixard restart db");
    let second = back_up(c, "vm:db");
    // The guest also writes to the first segment of each disk.
    assert!(second["progress"]["done"].as_u64().unwrap() <= 12 << 20, "{second}");
    assert_eq!(c.get("volumes/data")["backed_up_at_ms"], second["parts"][0]["at_ms"]);
    restore_with_restic(c, &second, "volume-data");
    c.good(format!("cmp out.img {}", c.file_of("volumes/data")));
    restore_with_restic(c, &first, "volume-data");
    c.good("cmp out.img first.img");
}

/// Runs a command, and prints how often files of the index were opened and how many locks were written.
const COUNT: &str = r#"import ctypes, os, struct, subprocess, sys
libc, OPEN, MOVED_TO = ctypes.CDLL(None), 0x20, 0x80
events, counts = libc.inotify_init(), [0, 0]
for folder, mask in ((b"index", OPEN), (b"locks", MOVED_TO)):
    libc.inotify_add_watch(events, b"nas/projects/default/" + folder, mask)
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
data = os.read(events, 1 << 20)
while data:
    _, mask, _, length = struct.unpack("iIII", data[:16])
    counts[mask == MOVED_TO] += len(data[16:16 + length].rstrip(b"\0")) == 64
    data = data[16 + length:]
print(*counts)"#;

fn the_parts_of_a_node_share_one_lock_and_one_reading_of_the_index(c: &Cluster) {
    (0..5).for_each(|number| c.run(format!("--name v{number} img serve")));
    add_target(c);
    back_up(c, "project");
    c.until("[ -z \"$(ls nas/projects/default/locks)\" ]");
    let files: u32 = c.good("ls nas/projects/default/index | wc -l").parse().unwrap();
    let counts = c.good(format!("python3 -c '{COUNT}' blixard backup create project"));
    let (reads, locks) = counts.split_once(' ').unwrap();
    assert_eq!(locks, "2", "one for the parts and one for the manifest");
    // The manifest also reads what the parts have added.
    assert!((2 * files..=2 * files + 5).contains(&reads.parse().unwrap()), "{reads} reads of {files} files");
    c.good(format!("{} check --no-lock --read-data", restic("nas")));
}

/// Waits until `blixard-backup` has a file open whose path matches, and returns `/proc/PID/fd/NUMBER`.
fn until_open(c: &Cluster, pattern: &str) -> String {
    let find = format!(
        "for pid in $(pgrep -x blixard-backup); do find /proc/$pid/fd -lname '{pattern}' || :; done | head -n 1"
    );
    let mut found = String::new();
    until("the program has the file", || {
        found = c.quietly(&find).out;
        !found.is_empty()
    });
    found
}

fn an_idle_disk_is_not_copied_for_a_backup_or_a_restore_and_its_vm_can_start(c: &Cluster) {
    c.run("--name db -v data:/data:size=256M img serve");
    add_target(c);
    c.good("blixard exec db fill /data 8 192 1 + put /data/file one; blixard stop db; sleep 3");
    let path = format!("backups/{}", c.good("blixard -q backup create -d volume:data"));
    let open = until_open(c, &format!("*/{}.img", c.get("volumes/data")["id"].as_str().unwrap()));
    let pid = open.split('/').nth(2).unwrap();
    c.good(format!("kill -STOP {pid}; blixard start db"));
    c.until_phase("db", "running");
    c.good("blixard exec db put /data/file two + fill /data 8 4 2 + fill /data 196 4 2 + sync");
    let digest = c.good("blixard exec db digest /data 8 192");
    c.good(format!("kill -CONT {pid}"));
    until("it has ended", || c.get(&path)["phase"] != "running");
    assert_eq!(c.get(&path)["phase"], "complete");
    assert_eq!(c.good("ls nas/projects/default/snapshots | wc -l"), "2", "the part and the manifest");

    let restore = format!("backup-restores/{}", c.good("blixard -q backup restore -d volume:data --as copy"));
    let inode = c.good(format!("stat -L -c %i {}", until_open(c, "*/agent/volumes/#*")));
    until("it is restored", || c.get(&restore)["phase"] == "complete");
    assert_eq!(c.good(format!("stat -c %i {}", c.file_of("volumes/copy"))), inode);
    c.run("--name check -v copy:/data img serve");
    c.has("check", "/data/file", "two");
    assert_eq!(c.good("blixard exec check digest /data 8 192"), digest);
}

fn a_target_that_is_away_or_full_fails_the_backup_and_keeps_earlier_ones(c: &Cluster) {
    c.run("--name db -v data:/data:size=128M img serve");
    c.fails("blixard backup target add nas $PWD/nas", "nas");
    c.good("mkdir nas disk; mount -t tmpfs -o size=12M none disk; mount --bind disk nas");
    add_target(c);
    let first = back_up(c, "volume:data");
    // The folder is busy while the cluster saves its state there.
    c.until("umount nas");
    c.good("blixard exec db fill /data 8 16 1");
    c.fails("blixard backup create volume:data", "mounted");
    c.fails("blixard backup target add nas $PWD/nas", "backup target rm nas");
    assert_eq!(c.good("ls -A nas"), "", "an unmounted folder gets no repository");
    c.good("mount --bind disk nas");
    c.fails("blixard backup create volume:data", "space");
    assert_eq!(phases(c), ["complete", "failed", "failed"]);
    c.good(format!("blixard backup verify {}", first["id"].as_str().unwrap()));
    c.good("mount -o remount,size=100M disk");
    restore_with_restic(c, &back_up(c, "volume:data"), "volume-data");
    c.good(format!("cmp out.img {}; {} check --read-data", c.file_of("volumes/data"), restic("nas")));
}

fn a_changed_byte_is_found_and_the_next_backup_is_sound(c: &Cluster) {
    c.run("--name db -v data:/data:size=128M img serve");
    add_target(c);
    c.good("blixard exec db fill /data 8 8 1");
    let first = back_up(c, "volume:data");
    let id = first["id"].as_str().unwrap();
    back_up(c, "volume:data");
    c.good(
        "pack=$(ls -S nas/projects/default/data/*/* | head -n 1); chmod u+w $pack
        dd if=/dev/urandom of=$pack bs=1 seek=1000000 count=8 conv=notrunc status=none",
    );
    c.fails(format!("blixard backup verify {id}"), "are lost");
    until("both backups are damaged", || c.get("volumes/data")["backed_up_at_ms"].is_null());
    let second = back_up(c, "volume:data");
    restore_with_restic(c, &second, "volume-data");
    c.good(format!("cmp out.img {}", c.file_of("volumes/data")));
    c.good(format!("blixard backup verify {}", second["id"].as_str().unwrap()));
}

fn backups_are_found_again_only_with_their_key(c: &Cluster) {
    c.run("--name db img serve");
    add_target(c);
    let backup = back_up(c, "vm:db");
    c.good("blixard -q backup key >key; blixard rm -f db");
    assert!(!c.shell("grep -rqF -f key nas 1/node/raft 1/node.log").is_good, "the key is stored openly");
    c.power_off(&[1]);
    c.good("rm -r 1/node 1/agent");
    c.boot(&[1]);
    c.fails("blixard backup target add nas $PWD/nas", "--key-file");
    c.good("head -c 32 /dev/urandom | base64 >wrong");
    c.fails("blixard backup target add nas $PWD/nas --key-file wrong", "key");
    c.good("blixard backup target add nas $PWD/nas --key-file key; blixard -q backup key | cmp - key");
    let path = format!("backups/{}", backup["id"].as_str().unwrap());
    assert_eq!(c.get(&path)["parts"], backup["parts"]);
    c.good("blixard backup target rm nas");
    assert!(phases(c).is_empty());
    add_target(c);
    assert_eq!(phases(c), ["complete"]);
    c.good(format!("{} forget $(ls nas/projects/default/snapshots)", restic("nas")));
    c.good("blixard backup target sync nas");
    assert!(phases(c).is_empty());
}

fn projects_and_targets_have_backups_of_their_own(c: &Cluster) {
    add_target(c);
    c.good("mkdir far; blixard backup target add far $PWD/far");
    let (shop, viewer) = (c.member("shop", "operator"), c.member("default", "viewer"));
    c.run("--name db -v data:/data:size=128M img serve");
    shop.run("--name db img serve");
    let mut ids = Vec::new();
    for (seed, target) in [(1, "nas"), (2, "far"), (3, "nas"), (4, "far")] {
        c.good(format!("blixard exec db fill /data {} 4 {seed}", seed * 8));
        let backup = back_up(c, &format!("project --target {target}"));
        restore_with_restic(c, &backup, "volume-data");
        c.good(format!("cmp out.img {}", c.file_of("volumes/data")));
        ids.push(backup["id"].as_str().unwrap().to_owned());
    }
    shop.good("blixard backup create vm:db");
    assert_eq!(shop.list("backup ls").len(), 1);
    shop.fails(format!("blixard backup rm {}", ids[0]), "no backup");
    viewer.fails(format!("blixard backup rm {}", ids[0]), "backup:delete");
    shop.fails("blixard backup key", "cluster:read-recovery-key");
    assert!(shop.list("backup target ls").iter().all(|target| target["place"].is_null()));

    c.good(format!("blixard backup rm {}", ids[0]));
    c.good(format!("blixard backup verify {}; {} check --read-data", ids[2], restic("nas")));
    c.good(format!("blixard backup rm {}", ids[2]));
    c.good("[ $(du -sm nas/projects/default | cut -f 1) -le 2 ]; blixard backup target sync far");
    until("the target is checked", || c.get("/v1/backup-targets")["items"][0]["checked_at_ms"].is_u64());
    assert!(c.get("/v1/backup-targets")["items"][0]["problem"].is_null());
    assert_eq!(phases(c), ["complete", "complete"]);
}

fn a_missing_snapshot_or_a_broken_repository_is_reported_and_hurts_no_other(c: &Cluster) {
    add_target(c);
    c.in_project("a").run("--name db img serve");
    c.in_project("a").good("blixard backup create vm:db");
    c.run("--name db -v data:/data:size=128M img serve");
    c.good("blixard exec db fill /data 8 8 1");
    let backup = back_up(c, "volume:data");
    let (id, snapshot) = (backup["id"].as_str().unwrap(), backup["parts"][0]["snapshot"].as_str().unwrap());
    c.good(format!("mv nas/projects/default/snapshots/{snapshot} ."));
    c.says("blixard backup target sync nas", "lack a snapshot");
    until("it is checked", || c.get("/v1/backup-targets/nas")["checked_at_ms"].is_u64());
    until("it is damaged", || c.get(format!("backups/{id}"))["damage"].is_string());
    c.good(format!("mv {snapshot} nas/projects/default/snapshots; blixard backup verify {id}"));

    c.good("mkdir copy; cp -a nas/blixard-target nas/projects copy");
    c.says("blixard backup target add copy $PWD/copy", "listed with another target");
    c.good(
        "rm -r copy/projects/a/snapshots; rm -f copy/projects/a/config; echo junk >copy/projects/a/config",
    );
    c.good("blixard backup target rm nas");
    c.says("blixard backup target sync copy", "projects/a");
    assert_eq!(c.get(format!("backups/{id}"))["target"], "copy");
}

fn a_restored_state_does_not_repeat_a_backup_with_newer_data(c: &Cluster) {
    add_target(c);
    c.run("--name db img serve");
    c.good("blixard exec db put /file good");
    c.signal("agent", 1, Signal::SIGSTOP);
    let id = c.good("blixard -q backup create -d vm:db");
    c.kill("node", 1);
    c.good("tar -C 1 -cf node.tar node/raft");
    c.signal("agent", 1, Signal::SIGCONT);
    c.start("node", 1);
    let path = format!("backups/{id}");
    until("it is complete", || c.get(&path)["phase"] == "complete");
    let parts = c.get(&path)["parts"].clone();
    c.good("blixard exec db put /file ruined");
    c.restore_backup(|| {});
    until("it has ended", || c.get(&path)["phase"] == "complete");
    assert_eq!(c.get(&path)["parts"], parts);
    c.good(format!("blixard backup restore {id} --as old"));
    c.has("old", "/file", "good");
}

fn a_backup_outlives_its_client_and_its_node_and_reports_a_lost_host(c: &Cluster) {
    add_target(c);
    for host in 1..=3 {
        c.good(format!("blixard volume create --node n{host} --size 128M data{host}"));
        c.run(format!("--name db{host} -v data{host}:/data img serve"));
    }
    c.good("blixard exec db2 fill /data 8 64 1");
    let id = c.good("blixard -q backup create -d project");
    let path = format!("backups/{id}");
    until("a part is under way", || c.quietly("ls nas/projects/default/locks/*").is_good);
    c.kill("node", 2);
    c.start("node", 2);
    until("it has ended", || c.get(&path)["phase"] != "running");
    assert_eq!(c.get(&path)["phase"], "complete");
    c.good(format!("blixard backup verify {id}"));
    c.until_formed(3);
    c.power_off(&[3]);
    c.until("blixard node ls | grep -q down");
    c.fails("blixard backup create project", "n3 is down");
    assert_eq!(phases(c), ["complete", "incomplete"]);
}
