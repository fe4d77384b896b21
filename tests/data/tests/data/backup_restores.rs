//! A restore brings back all that a VM needs, and changes no original until it has all data.

mod guards;
mod on_ceph;

use std::fs;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use self::guards::{
    a_hook_sees_a_job_that_is_missing_only_at_the_end, a_volume_that_a_vm_only_reads_is_not_replaced,
    what_is_staged_takes_no_data_of_users_and_outlasts_a_cordon,
};
use self::on_ceph::{
    a_cluster_on_ceph_returns_from_its_backups_or_with_its_newest_data,
    backups_on_ceph_follow_a_failover_and_a_move_and_restores_choose_a_storage,
};
use crate::backups::add_target;
use crate::compose_data::{self, DB, UP, WRITE, sees};
use crate::harness::{Case, Cluster, User, case, host_in, until};

pub const ALL: &[Case] = &[
    case!(1, a_vm_comes_back_in_place_as_a_copy_and_after_its_removal),
    case!(1, volumes_come_from_the_backup_of_the_chosen_time).long(),
    case!(1, a_project_comes_back_on_a_cluster_that_has_only_the_target).long(),
    case!(1, a_vm_and_a_root_volume_get_the_images_below_their_disks).long(),
    case!(1, a_damaged_backup_changes_nothing_and_can_be_salvaged).long(),
    case!(1, a_restore_outlives_its_node_and_can_be_cancelled).long(),
    case!(1, a_restore_needs_the_rights_and_the_quota_for_what_it_creates).long(),
    case!(1, a_shared_volume_comes_back_only_as_an_ordinary_one).long(),
    case!(1, what_is_staged_takes_no_data_of_users_and_outlasts_a_cordon).long(),
    case!(1, a_volume_that_a_vm_only_reads_is_not_replaced).long(),
    case!(1, a_hook_sees_a_job_that_is_missing_only_at_the_end).long(),
    case!(3, the_vm_of_a_lost_host_comes_back_on_another_one).long(),
    case!(0, backups_on_ceph_follow_a_failover_and_a_move_and_restores_choose_a_storage).long(),
    case!(0, a_cluster_on_ceph_returns_from_its_backups_or_with_its_newest_data).long(),
];

fn back_up(user: &User, subject: &str) -> String {
    user.good(format!("blixard -q backup create {subject}"))
}

fn names(user: &User, list: &str) -> String {
    let items = user.get(list)["items"].as_array().unwrap().clone();
    Vec::from_iter(items.iter().map(|item| item["name"].as_str().unwrap().to_owned())).join(" ")
}

#[track_caller]
fn until_only(c: &Cluster, vms: &str, volumes: &str, disks: usize) {
    until(&format!("there are only the VMs {vms:?}, the volumes {volumes:?} and {disks} disks"), || {
        let files = fs::read_dir("1/agent/volumes").unwrap().map(|file| file.unwrap().file_name());
        let stored =
            files.filter(|name| name.to_str().unwrap().ends_with(".img") && name.len() == 30).count();
        names(c, "vms") == vms && names(c, "volumes") == volumes && stored == disks
    });
}

fn phase_of(user: &User, restore: &str) -> Value {
    user.get(format!("backup-restores/{restore}"))["phase"].clone()
}

/// Replaces the cluster by one that has only the target.
fn wipe(c: &Cluster) {
    c.good("blixard -q backup key >key");
    c.power_off(&[1]);
    c.good("rm -r 1/node 1/agent");
    c.boot(&[1]);
    c.until_formed(1);
    c.good("blixard backup target add nas $PWD/nas --key-file key");
}

fn a_vm_comes_back_in_place_as_a_copy_and_after_its_removal(c: &Cluster) {
    add_target(c);
    c.run("--name db -l app=db -l tier=gold -p 5432:5432 -v data:/data:size=64M img serve");
    c.good("blixard exec db put /own one + put /data/row first + sync");
    let (backup, before) = (back_up(c, "vm:db"), c.vm("db"));
    c.good("blixard exec db put /own two + put /data/row second + sync");
    c.fails(format!("blixard backup restore {backup}"), "vm:db, volume:data exist already");
    c.fails("blixard backup restore vm:db --replace", "blixard stop db");

    let service = json!({ "name": "pool", "spec": { "selector": { "app": "db" } } }).to_string();
    assert_eq!(c.request("POST", "/v1/projects/default/services", service.as_bytes())["name"], "pool");
    assert_eq!(c.good("blixard backup restore vm:db --as probe"), "vm:probe\nvolume:probe-data");
    c.has("probe", "/own /data/row", "one\nfirst");
    c.good("blixard exec probe put /data/row third + sync");
    c.has("db", "/own /data/row", "two\nsecond");
    let copy = c.vm("probe");
    assert!(copy["attachments"]["ports"].is_null() && copy["addresses"] != before["addresses"], "{copy}");
    assert_eq!(copy["spec"]["labels"], json!({ "tier": "gold" }));

    c.good("blixard stop db; blixard backup restore vm:db --replace");
    c.has("db", "/own /data/row", "one\nfirst");
    for field in ["spec", "attachments", "addresses"] {
        assert_eq!(c.vm("db")[field], before[field]);
    }
    until("the old disks are kept", || c.list("volume ls --kept").len() == 2);
    assert!(c.is_stored("two") && c.is_stored("second"));

    c.good("blixard exec db put /data/row fourth; blixard stop db; blixard rm db");
    c.good("blixard backup restore vm:db --skip-existing");
    c.has("db", "/own /data/row", "one\nfourth");
    assert_eq!((names(c, "vms"), names(c, "volumes")), ("db probe".into(), "data probe-data".into()));
}

fn volumes_come_from_the_backup_of_the_chosen_time(c: &Cluster) {
    add_target(c);
    c.good("blixard volume create --size 64M --label tier=db data; blixard volume create --size 32M logs");
    c.run("--name db -v data:/data -v logs:/logs img serve");
    c.good("blixard exec db put /data/row first + put /logs/row early + fill /data 8 8 1 + sync");
    let (digest, first) = (c.good("blixard exec db digest /data 8 8"), back_up(c, "volume:data"));
    let at_ms = c.get(format!("backups/{first}"))["ended_at_ms"].as_u64().unwrap();
    c.good("blixard exec db put /data/row second + put /logs/row late + fill /data 8 8 2 + sync");
    let project = back_up(c, "project");
    c.good(
        "blixard exec db put /data/row third + put /logs/row latest + sync; blixard volume snapshot data s",
    );

    c.fails("blixard backup restore volume:data --at 1h", "no usable backup of volume:data from");
    c.fails("blixard backup restore volume:data --at 2100-01-01", "in the future");
    c.fails("blixard backup restore data", "write vm:data, volume:data");
    c.fails(format!("blixard backup restore {first} --at 1h"), "needs a subject");
    c.fails(format!("blixard backup restore {first} --only vm:db"), "the backup has no vm:db");
    c.fails(format!("blixard backup restore {project} --as copy"), "one VM or one volume");
    c.fails("blixard backup restore volume:data --as logs", "volume:logs exists already");
    c.fails("blixard backup restore volume:data --as a/b", "letters, digits");
    c.fails("blixard backup restore volume:data --replace", "uses the volume");
    assert!(c.list("backup restores").is_empty());

    let at = format!("{}.{:03}", at_ms / 1000, at_ms % 1000);
    c.good(format!("blixard backup restore volume:data --at {at} --as old"));
    c.run("--name reader -v old:/data img serve");
    c.has("reader", "/data/row", "first");
    assert_eq!(c.good("blixard exec reader digest /data 8 8"), digest);
    c.good("blixard stop db; blixard backup restore volume:data --replace; blixard start db");
    c.has("db", "/data/row /logs/row", "second\nlatest");
    let data = c.get("volumes/data");
    assert_eq!((&data["labels"], &data["size_mib"]), (&json!({ "tier": "db" }), &json!(64)));
    c.says(format!("blixard backup restore {project} --skip-existing"), "No VM or volume was missing");

    // The host knows the restored volume by its final name.
    c.good(format!("blixard stop db; blixard backup restore {first} --replace"));
    let kept = || c.list("volume ls --kept").iter().filter(|disk| disk["vm_name"] == "data").count();
    until("both replaced volumes are kept", || kept() == 2);
}

fn a_project_comes_back_on_a_cluster_that_has_only_the_target(c: &Cluster) {
    add_target(c);
    compose_data::write(c, "db", &format!("{}, ports: ['8080:80']", compose_data::VOLUMES));
    c.good(format!("RUN=older {UP}; {UP}; {WRITE} + sync"));
    c.image("tool", "tool");
    c.good(
        "printf hunter2-value | blixard secret set password; blixard volume create --size 32M unused
        blixard network create --subnet 10.123.0.0/24 back; blixard network create front
        blixard network allow back front",
    );
    c.run("--name api --network back --ip 10.123.0.9 -l app=api --secret password=PASSWORD img serve");
    c.run("--name idle --network front img serve");
    c.good("blixard exec idle put /own resting; blixard stop idle");
    let post = |list: &str, body: Value| {
        let created = c.request("POST", &format!("/v1/projects/default/{list}"), body.to_string().as_bytes());
        assert_eq!(created["name"], body["name"], "{created}");
    };
    post("services", json!({ "name": "pool", "spec": { "selector": { "app": "api" }, "network": "back" } }));
    let spec = json!({ "image": "tool", "command": ["exit", "0"], "memory_mib": 64 });
    post("jobs", json!({ "id": "01KAJXG0RG0000000000000001", "name": "migrate", "spec": spec }));
    let settings = json!({ "schedule": "@yearly" });
    post(
        "jobs",
        json!({ "id": "01KAJXG0RG0000000000000002", "name": "report", "spec": spec, "settings": settings }),
    );
    until("the job has ended", || {
        c.get("jobs/migrate")["succeeded"] == 1 && !names(c, "vms").contains("migrate")
    });
    let facts = || {
        let of = |list: &str, fields: &[&str]| -> Vec<Value> {
            let items = c.get(list)["items"].as_array().unwrap().clone();
            items.iter().map(|item| fields.iter().map(|field| item[field].clone()).collect()).collect()
        };
        json!([
            of("vms", &["name", "spec", "attachments", "secrets", "addresses", "image_digest", "desired"]),
            of("volumes", &["name", "size_mib", "labels", "grows"]),
            of("networks", &["name", "allowed", "internal"]),
            c.get("networks/back")["subnets"],
            of("services", &["name", "spec"]),
            of("jobs", &["name", "spec", "settings", "paused", "next_ms"]),
            c.get("applications/shop")["revisions"],
        ])
    };
    let before = facts();
    back_up(c, "project");
    wipe(c);

    c.says("blixard backup restore project", "new VMs get the kernel of the backup");
    assert_eq!(facts().to_string(), before.to_string());
    sees(c, DB, "root rows cache");
    c.until_phase("api", "running");
    // The guest of these tests discards its secrets, so another backup shows the value.
    let again = c.get(format!("backups/{}", back_up(c, "vm:api")));
    let restic = "RESTIC_PASSWORD=$(cat key) restic --no-cache -r nas/projects/default dump";
    let stored =
        c.good(format!("{restic} {} /description.json", again["parts"][0]["snapshot"].as_str().unwrap()));
    assert_eq!(
        serde_json::from_str::<Value>(&stored).unwrap()["secrets"]["password"],
        "aHVudGVyMi12YWx1ZQ=="
    );
    assert!(
        !c.shell("grep -rq -e hunter2 -e aHVudGVy nas 1/node 1/node.log").is_good,
        "the secret is readable"
    );
    c.says(UP, "up to date");
    sees(c, DB, "root rows cache");
    c.good("blixard start idle");
    c.has("idle", "/own", "resting");
    assert_eq!(c.get("jobs/migrate")["runs"], json!([]), "a job without a schedule does not run again");
    c.good("blixard job run migrate");
    until("the job has its image", || c.get("jobs/migrate")["succeeded"] == 1);

    back_up(c, "app:shop");
    c.good(format!("RUN=newer {UP}; blixard exec {DB} put /rows/a newer; blixard compose stop"));
    c.good("blixard backup restore app:shop --replace");
    c.says(UP, "up to date");
    sees(c, DB, "root rows cache");

    c.good(format!("blixard exec {DB} put /rows/a nightly + sync"));
    let nightly = back_up(c, "project");
    c.good("blixard compose down");
    back_up(c, "project");
    c.says("blixard backup restore app:shop --replace", &nightly);
    sees(c, DB, "root nightly cache");
}

fn a_vm_and_a_root_volume_get_the_images_below_their_disks(c: &Cluster) {
    add_target(c);
    c.image("base", "first");
    c.run("--name db base serve");
    c.run("--name gone -v root:/ base serve");
    c.good(
        "blixard exec db put /own one + sync; blixard exec gone put /own kept
        blixard stop gone; blixard rm gone",
    );
    c.image("next", "second");
    c.good("blixard update --image next db");
    back_up(c, "project");
    wipe(c);
    c.image("base", "other");

    c.good("blixard backup restore volume:root");
    assert_eq!(c.get("/v1/projects/default/images")["items"].as_array().unwrap().len(), 2);
    c.good("blixard backup restore vm:db");
    c.has("db", "/version /own", "first\none");
    c.run("--name new base serve");
    c.has("new", "/version", "other");
    let digest = c.vm("db")["image_digest"].as_str().unwrap().to_owned();
    c.run(format!("--name back -v root:/ {digest} serve"));
    c.has("back", "/version /own", "first\nkept");
}

fn a_damaged_backup_changes_nothing_and_can_be_salvaged(c: &Cluster) {
    add_target(c);
    c.run("--name db -v data:/data:size=64M img serve");
    c.run("--name web img serve");
    c.good("blixard exec db put /data/row first + fill /data 8 16 1 + sync");
    c.good("blixard exec web put /own one + sync");
    let backup = back_up(c, "project");
    c.good("mv nas away; mkdir nas");
    c.fails("blixard backup restore vm:db --as copy", "mounted");
    c.good("rmdir nas; mv away nas");
    c.good(
        "blixard exec db put /data/row second; blixard exec web put /own two; blixard stop db web
        pack=$(ls -S nas/projects/default/data/*/* | head -n 1); chmod u+w $pack
        dd if=/dev/urandom of=$pack bs=1 seek=6000000 count=8 conv=notrunc status=none",
    );
    let before =
        c.get("vms")["items"].as_array().unwrap().iter().map(|vm| vm["id"].clone()).collect::<Value>();
    c.fails(format!("blixard backup restore {backup} --replace"), "--salvage");
    until_only(c, "db web", "data", 3);
    assert_eq!(json!([c.vm("db")["id"], c.vm("web")["id"]]), before);
    c.good("blixard start db web");
    c.has("db", "/data/row", "second");
    c.has("web", "/own", "two");

    c.good("blixard stop db web");
    c.fails(
        format!("blixard backup restore {backup} --replace --salvage"),
        "volume:data has zeros instead of",
    );
    c.has("web", "/own", "one");
    assert_eq!(c.vm("db")["phase"], "stopped");
    c.good("blixard start db");
    c.has("db", "/data/row", "first");
    assert_eq!(
        Value::from_iter(c.list("backup restores").iter().map(|it| it["phase"].clone())),
        json!(["failed", "incomplete"])
    );
}

fn a_restore_outlives_its_node_and_can_be_cancelled(c: &Cluster) {
    add_target(c);
    c.run("--name db -v data:/data:size=64M img serve");
    c.good("blixard exec db put /own one + fill /data 8 8 1 + sync");
    let (digest, backup) = (c.good("blixard exec db digest /data 8 8"), back_up(c, "vm:db"));
    let begin = |name: &str| {
        c.signal("agent", 1, Signal::SIGSTOP);
        let restore = c.good(format!("blixard -q backup restore -d vm:db --as {name}"));
        until("it waits for the agent", || phase_of(c, &restore) == "downloading");
        restore
    };
    let restore = begin("first");
    c.fails(format!("blixard backup rm {backup}"), "restore");
    c.fails("blixard backup restore vm:db --as first", "is being restored already");
    let staged = names(c, "vms").replace("db ", "");
    c.fails(format!("blixard start {staged}"), "temporary part of a restore");
    c.good(format!("blixard backup cancel-restore {restore}"));
    c.signal("agent", 1, Signal::SIGCONT);
    until_only(c, "db", "data", 2);
    assert_eq!(phase_of(c, &restore), "cancelled");

    let restore = begin("second");
    c.kill("node", 1);
    c.signal("agent", 1, Signal::SIGCONT);
    c.start("node", 1);
    until("the restore is complete", || phase_of(c, &restore) == "complete");
    c.has("second", "/own", "one");
    assert_eq!(c.good("blixard exec second digest /data 8 8"), digest);
    until_only(c, "db second", "data second-data", 4);
    c.fails(format!("blixard backup cancel-restore {restore}"), "complete already");
}

fn a_restore_needs_the_rights_and_the_quota_for_what_it_creates(c: &Cluster) {
    add_target(c);
    let (admin, operator) = (c.in_project("shop"), c.member("shop", "operator"));
    admin.run("--name db -v data:/data:size=64M img serve");
    admin.run("--name gate -p 22:22 img serve");
    admin.good("blixard exec db put /data/row first + sync");
    let backup = back_up(&admin, "project");
    c.member("shop", "viewer").fails("blixard backup restore vm:db --as copy", "backup:restore");
    c.member("other", "operator").fails(format!("blixard backup restore {backup}"), "no backup");
    admin.good("blixard rm -f gate");
    operator.fails("blixard backup restore vm:gate", "vm:publish-ssh");
    admin.good("blixard quota set --vms 1");
    operator.fails("blixard backup restore vm:db --as copy", "quota");
    assert!(admin.list("backup restores").is_empty());

    admin.good("blixard quota set --vms 5");
    c.signal("agent", 1, Signal::SIGSTOP);
    let restore = operator.good("blixard -q backup restore -d vm:db --as copy");
    until("it waits for the agent", || phase_of(&admin, &restore) == "downloading");
    c.good("blixard token rm shop-operator");
    c.signal("agent", 1, Signal::SIGCONT);
    until("the restore has failed", || phase_of(&admin, &restore) == "failed");
    until("nothing is left", || names(&admin, "vms") == "db" && names(&admin, "volumes") == "data");

    c.good("echo newer >>kernel; tar -cf kernel.tar kernel release");
    let kernel = fs::read("kernel.tar").unwrap();
    wipe(c);
    let operator = c.member("shop", "operator");
    operator.fails("blixard backup restore vm:db", "kernel:import");
    assert_eq!(c.request("POST", "/v1/kernels?name=default", &kernel)["name"], "default");
    operator.says("blixard backup restore vm:db", "the present kernel");
    operator.has("db", "/data/row /version", "first\nimg");
    assert_eq!((names(c, "/v1/images"), names(&admin, "images")), (String::new(), "img".into()));
}

fn a_shared_volume_comes_back_only_as_an_ordinary_one(c: &Cluster) {
    add_target(c);
    c.until("blixard volume create --shared --size 32M --node n1 files");
    until("the volume exists", || c.get("volumes/files")["exists"] == true);
    back_up(c, "volume:files");
    c.fails("blixard backup restore volume:files --as copy", "--unshare");
    c.says("blixard backup restore volume:files --as copy --unshare", "no longer shared");
    assert!(c.get("volumes/copy")["shared"].is_null());
    c.good(format!("cmp {} {}", c.file_of("volumes/files"), c.file_of("volumes/copy")));
}

fn the_vm_of_a_lost_host_comes_back_on_another_one(c: &Cluster) {
    add_target(c);
    c.good("blixard volume create --size 64M --node n3 data");
    c.run("--name db -v data:/data img serve");
    c.run("--name web --constraint node=n2 img serve");
    c.good("blixard exec db put /own one + put /data/row first + sync; blixard exec web put /own web + sync");
    let address = c.vm("db")["addresses"].clone();
    back_up(c, "project");
    c.good("blixard stop db web; blixard backup restore project --replace");
    assert_eq!((c.host_of("db"), c.host_of("web")), (3, 2));
    c.has("web", "/own", "web");
    c.has("db", "/own /data/row", "one\nfirst");

    c.power_off(&[3]);
    until("the node is down", || c.get("/v1/nodes/n3")["status"] == "down");
    c.fails("blixard backup create project", "n3");
    let partial = c.list("backup ls").pop().unwrap()["id"].as_str().unwrap().to_owned();
    c.good("blixard exec web put /own later; blixard stop web");
    c.fails(format!("blixard backup restore {partial} --replace"), "vm:db cannot be restored");
    c.fails(format!("blixard backup restore {partial} --replace --salvage"), "vm:db is not restored");
    c.has("web", "/own", "web");

    c.fails("blixard backup restore vm:db --replace", "blixard node down --force n3");
    c.good("blixard node down --force n3; blixard backup restore vm:db --replace");
    c.has("db", "/own /data/row", "one\nfirst");
    assert!(host_in(&c.get("volumes/data")) != 3 && c.vm("db")["addresses"] == address);
    c.boot(&[3]);
    until("the old host keeps its disks", || {
        let kept = c.list("volume ls --kept --node n3");
        let mut names: Vec<_> = kept.iter().map(|disk| disk["vm_name"].as_str().unwrap()).collect();
        names.sort_unstable();
        names == ["data", "data", "db", "db"]
    });
}
