//! Backups are complete or say that they are not, read only what has changed, and are found again.

use serde_json::Value;

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, restic_restores_each_backup_and_the_second_reads_only_the_changes),
    case!(1, a_target_that_is_away_or_full_fails_the_backup_and_keeps_earlier_ones).long(),
    case!(1, a_changed_byte_is_found_and_the_next_backup_is_sound).long(),
    case!(1, backups_are_found_again_only_with_their_key).long(),
    case!(1, projects_and_targets_have_backups_of_their_own).long(),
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

fn a_target_that_is_away_or_full_fails_the_backup_and_keeps_earlier_ones(c: &Cluster) {
    c.run("--name db -v data:/data:size=128M img serve");
    c.fails("blixard backup target add nas $PWD/nas", "nas");
    c.good("mkdir nas disk; mount -t tmpfs -o size=12M none disk; mount --bind disk nas");
    add_target(c);
    let first = back_up(c, "volume:data");
    c.good("umount nas; blixard exec db fill /data 8 16 1");
    c.fails("blixard backup create volume:data", "mounted");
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
    c.good(
        "pack=$(ls -S nas/projects/default/data/*/* | head -n 1); chmod u+w $pack
        dd if=/dev/urandom of=$pack bs=1 seek=1000000 count=8 conv=notrunc status=none",
    );
    c.fails(format!("blixard backup verify {id}"), "are lost");
    assert!(c.get("volumes/data")["backed_up_at_ms"].is_null());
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
    crate::harness::until("the target is checked", || {
        c.get("/v1/backup-targets")["items"][0]["checked_at_ms"].is_u64()
    });
    assert!(c.get("/v1/backup-targets")["items"][0]["problem"].is_null());
    assert_eq!(phases(c), ["complete", "complete"]);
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
    crate::harness::until("a part is under way", || c.quietly("ls nas/projects/default/locks/*").is_good);
    c.kill("node", 2);
    c.start("node", 2);
    crate::harness::until("it has ended", || c.get(&path)["phase"] != "running");
    assert_eq!(c.get(&path)["phase"], "complete");
    c.good(format!("blixard backup verify {id}"));
    c.until_formed(3);
    c.power_off(&[3]);
    c.until("blixard node ls | grep -q down");
    c.fails("blixard backup create project", "n3 is down");
    assert_eq!(phases(c), ["complete", "incomplete"]);
}
