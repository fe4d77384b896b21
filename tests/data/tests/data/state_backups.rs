//! The cluster's state returns from its backups: to a chosen time, and with its VMs onto empty hosts.

use std::thread::sleep;
use std::time::Duration;

use crate::backups::add_target;
use crate::harness::{Case, Cluster, User, case, stays, until, within};

pub const ALL: &[Case] = &[
    case!(1, a_node_without_any_setup_goes_back_to_a_time_and_survives_the_loss_of_raft),
    case!(0, the_cluster_that_a_node_creates_without_raft_does_not_hide_the_lost_one).long(),
    case!(0, a_disk_with_little_room_gets_no_backup_and_says_so).long(),
    case!(1, a_cluster_returns_onto_an_empty_host_with_one_command).long(),
    case!(1, an_earlier_time_has_earlier_data_and_what_has_no_backup_is_listed).long(),
    case!(1, a_wrong_key_and_damage_are_refused_before_anything_changes).long(),
    case!(1, no_older_volume_replaces_a_damaged_one_and_a_second_disaster_finds_the_data).long(),
    case!(1, a_damaged_end_of_the_log_does_not_bring_back_a_replaced_authority).long(),
    case!(1, two_clusters_share_a_target_and_its_failures_are_shown).long(),
    case!(1, a_node_that_has_lost_its_folder_gets_state_and_secrets_from_the_target).long(),
    case!(2, a_node_that_has_joined_another_cluster_does_not_mix_their_backups).long(),
    case!(3, an_old_state_does_not_return_among_other_voters).long(),
    case!(3, three_hosts_are_restored_although_the_client_and_the_leader_are_lost).long(),
];

const RESTORE: &str = "blixard-node --state $PWD/1/node --restore";
const FROM: &str = "blixard cluster restore from $PWD/nas --key-file key --start";
/// Changes 8 bytes in the middle of `$file`.
const DAMAGE: &str = "chmod u+w $file
    dd if=/dev/urandom of=$file bs=1 seek=$(($(stat -c %s $file) / 2)) count=8 conv=notrunc status=none";

/// A time between the earlier and the later commands.
fn now(c: &Cluster) -> String {
    let time = c.good("date -u +%Y-%m-%dT%H:%M:%S.%3NZ");
    sleep(Duration::from_millis(5));
    time
}

fn names(c: &User, words: &str) -> String {
    c.good(format!("blixard -o name {words} | sort | xargs"))
}

/// Replaces all hosts by empty ones, which form a new cluster.
fn wipe(c: &Cluster, hosts: u32) {
    c.power_off(&Vec::from_iter(1..=hosts));
    c.good("rm -r ?/node ?/agent");
    (1..=hosts).for_each(|host| c.add_host(host));
    c.until_formed(hosts);
}

fn start(c: &Cluster) {
    c.start("node", 1);
    c.until_serves(1);
    until("the host is compared", || c.json("cluster restore status")["unheard_hosts"][0].is_null());
}

/// Whether the cluster can decrypt its secrets: a rotation needs the key of each.
fn assert_secrets(c: &Cluster) {
    c.good("blixard secret rotate-key");
}

fn a_node_without_any_setup_goes_back_to_a_time_and_survives_the_loss_of_raft(c: &Cluster) {
    until("there is a backup", || c.json("cluster backup ls")["local"]["periods"][0].is_object());
    c.run("--name db -e MODE=hidden-value img serve");
    c.good("blixard exec db put /file orders; echo value | blixard secret set password");
    let before = now(c);
    c.good("blixard secret rm password; blixard network create later");
    c.run("--name newer img serve");
    c.fails(RESTORE, "the node is running");
    c.stop("node", 1);
    c.good("! grep -r hidden-value 1/node/state-backups; cp -a 1/node/raft before");
    c.fails(format!("{RESTORE} --at 2020-01-01T00:00:00Z"), "choose a time from");
    c.good(format!("{RESTORE} --at {before}; diff -r before 1/node/raft.replaced-*"));
    start(c);
    assert_eq!((names(c, "secret ls"), names(c, "network ls")), ("password".into(), "default".into()));
    c.says("blixard cluster restore status", "vm default/newer: it is newer, and was adopted");
    c.good("blixard cluster restore finish; blixard network create last");

    // Nothing but time saves this change.
    until("it is saved", || c.json("cluster backup ls")["local"]["current"] == true);
    c.says("blixard cluster backup ls", "a gap follows");
    c.kill("node", 1);
    c.good(format!("rm -r 1/node/raft*; {RESTORE}"));
    start(c);
    assert_eq!(names(c, "network ls"), "default last");
    assert_eq!(c.vm("db")["spec"]["env"]["MODE"], "hidden-value");
    assert_secrets(c);
    c.has("db", "/file", "orders");
    assert_eq!(c.started_ids().len(), 2);
}

fn the_cluster_that_a_node_creates_without_raft_does_not_hide_the_lost_one(c: &Cluster) {
    let node = "blixard-node --state $PWD/alone --socket $PWD/alone.sock --agent $PWD/none.sock";
    let (alone, ready) = ("BLIXARD_HOST=$PWD/alone.sock blixard", "cluster backup create");
    for project in ["lost", "empty"] {
        c.good("rm -rf alone/raft");
        let _node = c.spawn(node);
        c.until(format!("{alone} {ready}"));
        c.good(format!("{alone} quota set -p {project} --vms 1; {alone} {ready}"));
    }
    c.fails(format!("{node} --restore"), "is of a new cluster");
    c.good(format!("{node} --restore --at $({node} --list-backups | head -n 1 | cut -d ' ' -f 3)"));
    let _node = c.spawn(node);
    c.until(format!("{alone} {ready}"));
    assert_eq!(c.good(format!("{alone} -o name quota ls | grep -v default")), "lost");
}

fn a_disk_with_little_room_gets_no_backup_and_says_so(c: &Cluster) {
    c.good("mkdir -p 1/node/state-backups; mount -t tmpfs -o size=900M none 1/node/state-backups");
    c.form(1);
    c.fails("blixard cluster backup create", "less than 1024 MiB free");
    c.says("blixard cluster backup ls", "warning: node n1: cannot write");
    c.good("mount -o remount,size=2G 1/node/state-backups; blixard cluster backup create");
    assert_eq!(c.good("ls 1/node/state-backups"), "00000001");
    assert!(c.json("cluster backup ls")["local"]["problem"].is_null());
}

fn a_cluster_returns_onto_an_empty_host_with_one_command(c: &Cluster) {
    add_target(c);
    let (shop, holder) = (c.in_project("shop"), c.member("shop", "operator"));
    c.write("no.cedar", r#"forbid (principal, action == Action::"vm:delete", resource);"#);
    c.write("app.yaml", "name: app\nvms:\n  web: {image: img, command: serve, memory: 64M, disk: 64M}");
    shop.run("--name db -l app=db -v data:/data -e MODE=hidden-value --publish 8080:80 img serve");
    shop.run("--name idle img serve");
    shop.image("task", "task");
    shop.good(
        "blixard exec db put /data/file orders + put /file own + sync; blixard apply -f app.yaml
        blixard quota set --vms 9; blixard policy put no.cedar; blixard network create back
        echo value | blixard secret set password; blixard service create sql --selector app=db
        blixard volume create --size 64M unused
        blixard run --pull never --name often --schedule '* * * * *' -m 64M --disk 64M task exit 0
        blixard schedule create nightly --backup project --cron @daily
        blixard backup create project; blixard stop idle; blixard -q backup key >key",
    );
    // Nobody asks for a backup of the state: that of the data causes it.
    until("the target has it", || {
        let newest = c.json("cluster backup ls")["remote"]["periods"][0]["until_ms"].as_u64();
        newest >= shop.vm("idle")["ended_at_ms"].as_u64()
    });
    c.good("! grep -r -e hidden-value -f key nas");
    let lists = || {
        let kinds =
            ["network ls", "service ls", "secret ls", "volume ls", "schedule ls", "job ls", "policy ls"];
        (kinds.map(|kind| names(&shop, kind)), shop.json("quota show")["quota"].clone())
    };
    let (before, db, sql) = (lists(), shop.vm("db"), shop.get("services/sql"));
    c.fails(FROM, "this one has VMs");
    wipe(c, 1);

    c.says("blixard cluster restore from $PWD/nas --start --key-file - <key", "with 5 of 5 VMs and volumes");
    assert_eq!(lists(), before);
    shop.has("db", "/data/file", "orders");
    shop.has("db", "/file", "own");
    shop.has("web", "/version", "img");
    shop.says("blixard exec db env MODE", "hidden-value");
    assert_eq!(shop.vm("db")["addresses"], db["addresses"]);
    assert_eq!(shop.get("services/sql")["addresses"], sql["addresses"]);
    assert_eq!(shop.vm("idle")["phase"], "stopped");
    shop.says("blixard apply -f app.yaml", "up to date");
    c.good("blixard -q backup key | cmp - key");
    assert_secrets(c);
    // A token names the authority of its cluster, and only its secret stays.
    let new = c.good("blixard -q token create --role viewer fresh");
    let secret = holder.token.as_ref().unwrap().rsplit_once('.').unwrap().1;
    let mut holder = holder.clone();
    holder.token = Some(format!("{}.{secret}", new.rsplit_once('.').unwrap().0));
    holder.fails("blixard ps", "token");
    c.good("blixard token resume shop-operator");
    holder.good("blixard ps");
    holder.fails("blixard rm -f db", "no");

    let runs = || shop.get("jobs/often")["succeeded"].as_u64().unwrap();
    let earlier = runs();
    stays(62, "the job is paused", || runs() == earlier);
    c.good("blixard cluster restore finish");
    within(Duration::from_secs(90), "the job runs again", || runs() > earlier);
    c.fails(FROM, "this one has VMs");
    shop.good("blixard schedule run nightly; blixard cluster backup create");
    c.restart("node", 1);
}

fn an_earlier_time_has_earlier_data_and_what_has_no_backup_is_listed(c: &Cluster) {
    add_target(c);
    c.run("--name db -v data:/data img serve");
    c.good("blixard exec db put /data/file one + sync; blixard backup create vm:db");
    c.run("--name cache -v scratch:/scratch img serve");
    c.good("blixard run --pull never --name tidy --schedule @yearly -v scratch:/scratch img exit 0");
    c.good("blixard update -e LATER=1 db; blixard -q backup key >key");
    let before = now(c);
    c.good("blixard exec db put /data/file two + sync; blixard backup create project");
    c.good("blixard network create later; blixard cluster backup create");
    wipe(c, 1);

    c.fails(format!("{FROM} --at 2020-01-01"), "choose a time from");
    let answer = c.shell(format!("{FROM} --at {before}"));
    for text in [
        "with 2 of 4 VMs",
        "vm default/cache: it has no backup",
        "volume default/scratch: it has no backup",
        "job default/tidy: it was paused",
        "vm default/db: it is as in its backup, and these were changed since: environment",
    ] {
        assert!(!answer.is_good && answer.out.contains(text), "{text}");
    }
    c.has("db", "/data/file", "one");
    assert_eq!([names(c, "ps -a"), names(c, "volume ls"), names(c, "network ls")], ["db", "data", "default"]);
    c.fails(FROM, &format!("--at {before}"));
    c.fails("blixard cluster restore finish", "it has no backup");
    c.good("blixard backup restore vm:cache; blixard cluster restore finish");
}

fn a_wrong_key_and_damage_are_refused_before_anything_changes(c: &Cluster) {
    add_target(c);
    c.run("--name db -v data:/data:size=128M img serve");
    c.run("--name web img serve");
    c.good("blixard network create --subnet 10.99.0.0/24 inner");
    c.good("blixard exec db fill /data 8 8 1; blixard backup create project; blixard -q backup key >key");
    c.good("blixard cluster backup create");
    wipe(c, 1);
    c.good("cp -a nas whole; head -c 32 /dev/urandom | base64 >wrong; echo word >word; mkdir empty");
    c.fails("blixard cluster restore from $PWD/nas", "recovery key");
    c.fails("blixard cluster restore from $PWD/nas --key-file wrong", "key");
    c.fails("blixard cluster restore from $PWD/nas --key-file word", "is not what");
    c.fails("blixard cluster restore from $PWD/empty --key-file key", "empty");
    for (files, harm, reason) in [
        ("data/*/*", DAMAGE, "cannot restore the backup"),
        ("data/*/*", "chmod u+w $file; truncate -s 50 $file", "cannot restore the backup"),
        ("snapshots/*", DAMAGE, "damaged"),
    ] {
        c.good(format!("for file in nas/cluster/{files}; do {harm}; done"));
        c.fails(FROM, reason);
        c.good("rm -r nas; cp -a whole nas; [ -z \"$(ls empty)\" ]");
    }
    c.good("blixard cluster mesh --trusted-network --range 10.99.0.0/18");
    c.fails(FROM, "the network \"inner\" cannot be restored");
    c.good("blixard cluster mesh --range 10.47.192.0/18");
    assert_eq!(names(c, "backup target ls"), "");
    c.says("blixard cluster restore status", "not in the restored state");

    // One damaged disk does not keep the other VMs of its backup from returning, and a repetition brings it.
    c.good(format!("file=$(ls -S nas/projects/default/data/*/* | head -n 1); {DAMAGE}"));
    c.fails(FROM, "vm default/db: it was not restored");
    assert_eq!(names(c, "ps -a"), "web");
    c.good("rm -r nas; cp -a whole nas");
    c.says(FROM, "with 3 of 3");
    c.until_phase("db", "running");
    until("each VM has started once in each cluster", || c.started_ids().len() == 4);
}

fn no_older_volume_replaces_a_damaged_one_and_a_second_disaster_finds_the_data(c: &Cluster) {
    add_target(c);
    c.run("--name db -v data:/data:size=128M img serve");
    c.good(
        "blixard exec db put /data/file one + sync; blixard backup create vm:db; blixard -q backup key >key",
    );
    c.good("blixard exec db put /data/file two + fill /data 8 8 1 + sync; blixard backup create volume:data");
    c.good("blixard cluster backup create");
    wipe(c, 1);
    c.good(format!("cp -a nas whole; file=$(ls -S nas/projects/default/data/*/* | head -n 1); {DAMAGE}"));
    c.fails(FROM, "vm default/db: it was not restored: it needs the volume data");
    assert_eq!([names(c, "ps -a"), names(c, "volume ls")], ["", ""]);
    // An unfinished restore must not become a second cluster in the place.
    c.fails("blixard cluster backup create", "until the restore is finished");
    stays(3, "it stores nothing", || {
        c.quietly("diff -r nas/cluster/snapshots whole/cluster/snapshots").is_good
    });
    c.good(format!(
        "rm -r nas; mv whole nas; {FROM}; blixard cluster restore finish; blixard cluster backup create"
    ));
    c.has("db", "/data/file", "two");

    let id = c.json("cluster backup ls")["cluster"].as_str().unwrap().to_owned();
    wipe(c, 1);
    c.says(format!("{FROM} --cluster {id} --unshare"), "with 2 of 2");
    c.has("db", "/data/file", "two");
}

fn a_damaged_end_of_the_log_does_not_bring_back_a_replaced_authority(c: &Cluster) {
    c.good("blixard cluster backup create");
    let before = now(c);
    c.good("blixard cluster rotate-authority; blixard cluster backup create; blixard network create last");
    let authority = c.good("blixard cluster ca");
    c.stop("node", 1);
    c.good("truncate -s -1 $(ls 1/node/state-backups/*/log | tail -n 1)");
    c.fails(RESTORE, "was cut off");
    c.says(format!("{RESTORE} --at {before}"), "the newest backup is damaged");
    start(c);
    assert_eq!(c.good("blixard cluster ca"), authority);
}

fn two_clusters_share_a_target_and_its_failures_are_shown(c: &Cluster) {
    add_target(c);
    c.good("blixard -q backup key >key; blixard network create first; blixard cluster backup create");
    let first = c.json("cluster backup ls")["cluster"].as_str().unwrap().to_owned();
    c.stop("node", 1);
    let theirs = c.good("ls nas/cluster/snapshots");
    c.start("node", 1);
    wipe(c, 1);
    c.good("blixard backup target add other $PWD/nas --key-file key");
    for number in 0..6 {
        c.good(format!("blixard network create second{number}; blixard cluster backup create"));
    }
    c.good(format!("cd nas/cluster/snapshots; ls {}", theirs.replace('\n', " ")));
    assert_eq!(c.good("ls nas/cluster/snapshots").lines().count(), theirs.lines().count() + 3);
    assert_eq!(c.json("cluster backup ls")["remote"]["current"], true);
    c.good("mv nas away; mkdir nas");
    c.fails("blixard cluster backup create", "mounted");
    c.says("blixard cluster backup ls", "warning: target other");
    c.good("rmdir nas; mv away nas");
    // A local file that has changed must not reach the target.
    c.good(format!("file=$(ls 1/node/state-backups/*/base); {DAMAGE}; blixard cluster backup create"));
    let listed = c.json("cluster backup ls");
    assert!(listed["remote"]["problem"].is_null());
    wipe(c, 1);
    c.fails(FROM, &format!("--cluster: {first} (node n1"));
    c.good(format!("{FROM} --cluster {}", listed["cluster"].as_str().unwrap()));
    assert_eq!(c.list("network ls").len(), 7);
    wipe(c, 1);
    c.good("blixard backup target add manual $PWD/nas --key-file key");
    c.good(format!("{FROM} --cluster {first}"));
    assert_eq!([names(c, "network ls"), names(c, "backup target ls")], ["default first", "nas"]);
}

fn a_node_that_has_lost_its_folder_gets_state_and_secrets_from_the_target(c: &Cluster) {
    add_target(c);
    c.run("--name db -e MODE=hidden-value img serve");
    c.good("blixard exec db put /file orders; echo value | blixard secret set password");
    c.good("blixard cluster backup create; blixard -q backup key >key");
    let before = now(c);
    c.good("blixard cluster rotate-authority; blixard secret rm password; blixard cluster backup create");
    let authority = c.good("blixard cluster ca");
    c.stop("node", 1);
    c.good("rm -r 1/node/*; head -c 32 /dev/urandom | base64 >wrong");
    c.fails(RESTORE, "--from PLACE");
    c.fails(format!("{RESTORE} --from $PWD/nas --key-file wrong"), "key");
    assert_eq!(c.good("ls 1/node"), "");
    c.says("blixard-node --state $PWD/1/node --list-backups --from $PWD/nas --key-file key", "Z to ");
    c.write("windows", format!("\u{feff}{}\r\n", c.good("cat key")));
    c.good(format!("{RESTORE} --from $PWD/nas --key-file - --at {before} <windows"));
    start(c);
    assert_eq!(names(c, "secret ls"), "password");
    assert_secrets(c);
    assert_eq!(c.good("blixard cluster ca"), authority);
    c.has("db", "/file", "orders");
    c.good("blixard cluster restore finish; blixard cluster backup create");
    c.add_host(2);
}

fn a_node_that_has_joined_another_cluster_does_not_mix_their_backups(c: &Cluster) {
    let other = "blixard-node --state $PWD/2/node";
    c.on(2).good("blixard cluster backup create");
    let first = c.on(2).json("cluster backup ls")["local"]["periods"][0]["from_ms"].as_u64().unwrap();
    c.power_off(&[1, 2]);
    c.good("mv 2/node/state-backups kept; rm -r ?/node ?/agent; mkdir 2/node; mv kept 2/node/state-backups");
    [1, 2].into_iter().for_each(|host| c.add_host(host));
    c.on(2).good("blixard cluster backup create");
    let periods = c.on(2).json("cluster backup ls")["local"]["periods"].clone();
    assert!(periods[0]["from_ms"].as_u64().unwrap() > first && periods[1].is_null(), "{periods}");
    c.stop("node", 2);
    assert_eq!(c.good(format!("{other} --list-backups")).lines().count(), 1);
    c.fails(format!("{other} --restore"), "these are running: 127.0.0.1:7441");
}

fn an_old_state_does_not_return_among_other_voters(c: &Cluster) {
    (1..=3).for_each(|host| c.run(format!("--name db{host} --constraint node=n{host} img serve")));
    c.good("blixard exec db2 put /file orders; blixard network create kept; blixard cluster backup create");
    let before = now(c);
    c.good("blixard network create later");
    c.stop("node", 1);
    c.fails(format!("{RESTORE} --at {before} --force-new-cluster"), "these are running");
    [2, 3].into_iter().for_each(|host| c.stop("node", host));
    c.fails(format!("{RESTORE} --at {before}"), "add --force-new-cluster");
    c.good(format!("! ls -d 1/node/raft.*; {RESTORE} --at {before} --force-new-cluster"));
    [2, 3].into_iter().for_each(|host| c.start("node", host));
    start(c);
    c.until_formed(3);
    c.on(3).until("[ \"$(blixard -o name network ls | xargs)\" = 'default kept' ]");
    c.good("blixard cluster restore finish");
    c.has("db2", "/file", "orders");
    c.on(3).says("blixard cluster backup create", "a gap follows");
}

fn three_hosts_are_restored_although_the_client_and_the_leader_are_lost(c: &Cluster) {
    add_target(c);
    for host in 1..=3 {
        // No host has room for two of them.
        c.good(format!(
            "blixard run -d --wait ready --pull never -m 2500M --disk 64M --name db{host} img serve"
        ));
        c.good(format!(
            "blixard exec db{host} put /file orders{host} + sync; blixard backup create vm:db{host}"
        ));
    }
    c.good("echo value | blixard secret set password; blixard -q backup key >key");
    c.on(2).good("blixard cluster backup create");
    wipe(c, 3);
    c.on(2).good(format!("{FROM} --detach"));
    c.on(2).fails("blixard cluster restore finish --forget-missing", "still being restored");
    let progress = || c.on(2).get("/v1/cluster/state-restore");
    until("a VM is on its way", || progress()["progress"]["running"].is_object());
    assert_eq!(c.get("/v1/cluster")["leader"], "n1");
    c.kill("node", 1);
    c.on(2).until("blixard -o json cluster status | grep -q '\"leader\": \"n[23]\"'");
    c.start("node", 1);
    until("it has ended", || progress()["phase"] == "ended");
    c.until_formed(3);
    for host in 1..=3 {
        c.has(&format!("db{host}"), "/file", &format!("orders{host}"));
    }
    assert_eq!(names(c, "ps -a"), "db1 db2 db3");
    assert_secrets(c);
    c.good("blixard cluster restore finish");
}
