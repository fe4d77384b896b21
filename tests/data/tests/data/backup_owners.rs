//! A backup belongs to the cluster that has made it, and retention keeps the last one of a replaced disk.

use serde_json::Value;

use crate::backups::add_target;
use crate::harness::{Case, Cluster, User, case, stays, until};

pub const ALL: &[Case] = &[
    case!(1, each_cluster_in_a_target_restores_its_own_data_unless_it_names_another),
    case!(1, a_trial_restore_expires_no_backup_of_its_original).long(),
    case!(1, a_read_only_target_serves_restores_and_gets_no_write).long(),
    case!(1, a_recovery_key_that_was_never_fetched_is_a_problem),
    case!(1, the_last_run_before_a_vm_or_volume_was_created_again_stays),
    case!(1, the_last_run_with_a_removed_vm_stays),
    case!(3, the_last_run_before_a_failover_with_an_empty_disk_stays_and_a_move_keeps_none).long(),
];

const ADD: &str = "blixard backup target add nas $PWD/nas --key-file key";
/// Options for a schedule that is never due during a test.
const KEEP_ONE: &str = "--cron '0 0 29 2 *' --keep-last 1";

fn backups(user: &User) -> Vec<String> {
    user.list("backup ls").iter().map(|backup| backup["id"].as_str().unwrap().to_owned()).collect()
}

fn id_of(user: &User) -> String {
    user.json("cluster backup ls")["cluster"].as_str().unwrap().to_owned()
}

/// Runs the VM `db` with a word on its volume, and writes the file `key`.
fn production(c: &Cluster) {
    add_target(c);
    c.run("--name db -v data:/data:size=32M img serve");
    c.good("blixard exec db put /data/file production + sync; blixard -q backup key >key");
}

fn each_cluster_in_a_target_restores_its_own_data_unless_it_names_another(c: &Cluster) {
    production(c);
    c.good("blixard backup create vm:db");
    let staging = c.add_cluster(2);
    staging.good(ADD);
    staging.says("blixard backup restore vm:db", "from another cluster");
    staging.has("db", "/data/file", "production");
    staging.fails("blixard backup restore vm:db --replace", &format!("--cluster {}", id_of(c)));
    staging.good("blixard exec db put /data/file staging + sync; blixard volume clone data extra");
    let theirs = staging.good("blixard -q backup create project");

    c.good("blixard backup target sync nas");
    c.says("blixard backup ls", &id_of(&staging));
    c.fails("blixard backup restore volume:extra", "only other clusters");
    c.good("blixard stop db; blixard backup restore vm:db --replace");
    c.has("db", "/data/file", "production");
    c.good(format!("blixard backup restore vm:db --cluster {} --as check", id_of(&staging)));
    c.has("check", "/data/file", "staging");

    c.good(format!("blixard backup target rm nas; {ADD}"));
    let clusters = Vec::from_iter(c.list("backup ls").iter().map(|backup| backup["cluster"].clone()));
    assert_eq!(clusters, [Value::Null, id_of(&staging).into()]);
    staging.good(format!("blixard backup rm {theirs}"));
    assert!(!c.good("blixard backup target sync nas 2>&1").contains("removed by another program"));
    assert_eq!(backups(c).len(), 1);
}

fn a_trial_restore_expires_no_backup_of_its_original(c: &Cluster) {
    production(c);
    c.good(format!("blixard schedule create s --backup vm:db {KEEP_ONE}"));
    let first = c.good("blixard schedule run s");
    c.good("blixard cluster backup create");
    let trial = c.add_cluster(2);
    trial.good("blixard cluster restore from $PWD/nas --key-file key; blixard cluster restore finish");
    trial.has("db", "/data/file", "production");
    let [_, theirs] = [(); 2].map(|()| trial.good("blixard schedule run s"));
    until("the trial has expired its own", || backups(&trial) == [first.as_str(), &theirs]);

    c.good("blixard backup target sync nas");
    let second = c.good("blixard schedule run s");
    until("the original has expired its own", || backups(c) == [theirs.as_str(), &second]);
}

fn a_read_only_target_serves_restores_and_gets_no_write(c: &Cluster) {
    production(c);
    let id = c.good("blixard -q backup create vm:db");
    c.good("blixard cluster backup create");
    // The time of a folder also shows a file that was deleted again.
    let files = "find copy -printf '%p %T@ %s\\n' | sort";
    c.good("blixard backup target rm nas; cp -a nas copy");
    let before = c.good(files);
    let add = "blixard backup target add copy $PWD/copy --key-file key";
    let other = c.add_cluster(2);
    other.good(format!("{add} --read-only; {add}"));
    other.says("blixard backup target ls", "read-only");
    other.good("blixard cluster restore from $PWD/copy --key-file key; blixard cluster restore finish");
    other.has("db", "/data/file", "production");
    other.good(format!("blixard backup verify {id}; blixard backup restore vm:db --as second"));
    other.has("second", "/data/file", "production");

    // The restore has given the target the name that it had in the first cluster.
    other.fails("blixard backup create vm:db", "no default target");
    other.fails("blixard backup create vm:db --target nas", "is read-only");
    other.fails(format!("blixard schedule create s --backup vm:db --target nas {KEEP_ONE}"), "is read-only");
    other.fails(format!("blixard backup rm {id}"), "is read-only");
    other.good("blixard cluster backup create; blixard backup target sync nas");
    until("it is checked", || other.get("/v1/backup-targets/nas")["checked_at_ms"].is_u64());
    assert!(other.get("/v1/backup-targets/nas")["problem"].is_null());
    other.good("mkdir own; blixard backup target add own $PWD/own; blixard backup create vm:db");
    assert_eq!(c.good(files), before);
}

fn a_recovery_key_that_was_never_fetched_is_a_problem(c: &Cluster) {
    let shown = || {
        let metrics =
            c.good("curl -fsS --unix-socket 1/api.sock http://localhost/metrics | grep ^blixard_backup_key");
        [
            c.good("blixard cluster status").contains("never fetched"),
            c.get("/v1/doctor").to_string().contains("never fetched"),
            metrics.contains("blixard_backup_key_unfetched 1"),
        ]
    };
    assert_eq!(shown(), [false; 3]);
    add_target(c);
    assert_eq!(shown(), [true; 3]);
    c.good("blixard -q backup key >key");
    assert_eq!(shown(), [false; 3]);
    let other = c.add_cluster(2);
    other.good(ADD);
    assert!(other.get("/v1/cluster")["recovery_key_unfetched"].is_null(), "its operator has the key");
}

/// Creates the schedules `b` of backups and `s` of snapshots.
fn schedule_both(c: &Cluster, subject: &str) {
    add_target(c);
    c.good(format!("blixard schedule create b --backup {subject} {KEEP_ONE}"));
    c.good(format!("blixard schedule create s --snapshot {subject} {KEEP_ONE}"));
}

/// Runs both. Returns the id of the backup and the name of the snapshots.
fn run_both(c: &Cluster) -> [String; 2] {
    ["b", "s"].map(|name| c.good(format!("blixard schedule run {name}")))
}

/// Waits until exactly these runs are left of `disk`.
#[track_caller]
fn assert_left(c: &Cluster, disk: &str, runs: &[&[String; 2]]) {
    let ids = Vec::from_iter(runs.iter().map(|[id, _]| id.clone()));
    let mut names = Vec::from_iter(runs.iter().map(|[_, name]| format!("{disk}@{name}")));
    names.sort();
    let are_left = || {
        let all = c.list("snapshot ls");
        let mut found = Vec::from_iter(all.iter().map(|it| it["name"].as_str().unwrap()));
        found.retain(|name| name.starts_with(&format!("{disk}@")));
        found.sort_unstable();
        backups(c) == ids && found == names
    };
    until("the other runs have expired", are_left);
    stays(1, "these runs stay", are_left);
}

fn the_last_run_before_a_vm_or_volume_was_created_again_stays(c: &Cluster) {
    let run = "--name db -v data:/data:size=32M img serve";
    c.run(run);
    schedule_both(c, "vm:db");
    let [_, of_old_vm] = [(); 2].map(|()| run_both(c));
    c.good("blixard rm -f db");
    c.run(run);
    c.good("blixard exec db put /data/file orders + sync");
    let of_old_volume = run_both(c);
    c.good(format!("blixard stop db; blixard volume restore data {}; blixard start db", of_old_vm[1]));
    c.has("db", "/data/file", "-");
    let [_, newest] = [(); 2].map(|()| run_both(c));
    assert_left(c, "data", &[&of_old_vm, &of_old_volume, &newest]);
    c.good(format!("blixard backup restore {} --as check", of_old_volume[0]));
    c.has("check", "/data/file", "orders");
    c.good(format!("blixard backup rm {}", of_old_vm[0]));
    assert_eq!(backups(c), [of_old_volume[0].as_str(), &newest[0]]);
}

fn the_last_run_with_a_removed_vm_stays(c: &Cluster) {
    c.run("--name db img serve");
    c.run("--name web img serve");
    schedule_both(c, "project");
    let [_, with_db] = [(); 2].map(|()| run_both(c));
    c.good("blixard rm -f db");
    let [_, newest] = [(); 2].map(|()| run_both(c));
    assert_left(c, "web", &[&with_db, &newest]);
    c.says("blixard snapshot ls", &format!("db@{}", with_db[1]));
}

fn the_last_run_before_a_failover_with_an_empty_disk_stays_and_a_move_keeps_none(c: &Cluster) {
    c.run("--name db --on-node-loss restart img serve");
    c.good("blixard exec db put /file orders + sync");
    schedule_both(c, "vm:db");
    let _ = [(); 2].map(|()| run_both(c));
    // The commands go to n1, so the VM must be elsewhere.
    let home = if c.host_of("db") == 2 { 3 } else { 2 };
    c.good(format!("blixard migrate db --to n{home}"));
    let good = run_both(c);
    assert_left(c, "db", &[&good]);

    c.power_off(&[home]);
    until("the VM runs elsewhere", || {
        c.vm("db")["node"] != format!("n{home}") && c.vm("db")["phase"] == "running"
    });
    c.has("db", "/file", "-");
    c.boot(&[home]);
    c.until_formed(3);
    let [_, newest] = [(); 2].map(|()| run_both(c));
    assert_left(c, "db", &[&good, &newest]);
    c.good(format!("blixard backup restore {} --as check", good[0]));
    c.has("check", "/file", "orders");
}
