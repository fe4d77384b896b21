//! Snapshots, exports and imports are complete, and only a command that names data deletes it.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::harness::{Case, Cluster, case, stays, until};

pub const ALL: &[Case] = &[
    case!(1, an_export_that_was_cut_off_is_not_imported),
    case!(1, a_missing_external_volume_is_an_error),
    case!(0, a_failed_snapshot_is_not_taken_later),
    case!(1, a_snapshot_has_the_time_of_its_data),
    case!(1, snapshots_fail_if_the_agent_was_away).long(),
    case!(0, restores_of_one_project_do_not_evict_the_kept_disks_of_another).long(),
    case!(2, kept_disks_count_for_their_project_and_only_its_users_reach_them),
    case!(1, a_vm_runs_after_a_restore_with_a_full_quota),
    case!(1, a_quota_stops_no_routine_cycle_and_no_rollout_halfway),
    case!(1, a_wrong_job_or_a_missing_right_is_found_before_the_first_removal),
    case!(1, a_forced_removal_flushes_the_volumes),
    case!(1, a_guest_that_ignores_a_stop_flushes_before_it_is_killed),
];

fn an_export_that_was_cut_off_is_not_imported(c: &Cluster) {
    c.good("mkdir files; head -c 3M /dev/urandom >files/table; mkfs.ext4 -q -d files whole.img 64M");
    c.good("blixard volume import data whole.img");
    c.good("blixard volume export data | head -c 20M | gzip -1 >backup.img.gz; gzip -t backup.img.gz");
    c.fails("blixard volume import copy backup.img.gz", "file system");
    c.good("blixard volume export data -o out.img; cmp out.img whole.img; gzip -1 out.img");
    c.good("(head -c -8 out.img.gz; printf 12345678) >damaged.gz");
    c.fails("blixard volume import copy damaged.gz", "checksum");
    c.fails("blixard volume inspect copy", "copy");
    c.good("blixard volume import copy - <out.img.gz");
}

fn a_missing_external_volume_is_an_error(c: &Cluster) {
    c.write(
        "compose.yaml",
        "name: shop
services: {db: {image: img, command: serve, volumes: ['pg:/data']}}
volumes: {pg: {external: true}}",
    );
    c.fails("blixard compose up -d", "pg");
    assert!(c.list("volume ls").is_empty() && c.list("ps -a").is_empty());
    c.good("blixard volume create pg; printf '\\nnetworks: {default: {external: true, name: back}}' >>compose.yaml");
    c.fails("blixard compose up -d", "external network");
    c.good("blixard network create back; blixard compose up -d");
}

fn a_failed_snapshot_is_not_taken_later(c: &Cluster) {
    c.good("mkdir -p 1/agent; mount -t tmpfs -o size=900M none 1/agent");
    c.form(1);
    c.run("--name db -v data:/data:size=128M img serve");
    c.good("blixard exec db put /data/file before; blixard stop db");
    c.good(format!(
        "dd if=/dev/urandom of={} bs=1M seek=20 count=60 conv=notrunc",
        c.file_of("volumes/data")
    ));
    c.good("fallocate -l $(($(df --output=avail -B1 1/agent | tail -n 1) - (20 << 20))) 1/agent/filler");
    c.fails("blixard volume snapshot data before", "before");
    // The command line has removed its snapshot. Other clients may leave theirs.
    request_snapshot(c);
    until("it has failed", || snapshot(c)["problem"].is_string());
    c.good("rm 1/agent/filler; blixard start db; blixard exec db put /data/file after");
    stays(2, "there is no snapshot", || snapshot(c)["exists"] == false);
    c.restart("agent", 1);
    c.good("blixard volume snapshot data later");
    stays(1, "there is no snapshot", || snapshot(c)["exists"] == false);
    c.says("blixard snapshot ls", "not tried again");
    c.good("blixard snapshot rm data@before; blixard volume snapshot data before");
}

/// Asks for `data@before`, and does not wait for it.
fn request_snapshot(c: &Cluster) {
    let id = "01ARZ3NDEKTSV4RRFFQ69G5FAV";
    let body = json!({ "id": id, "name": "before", "snapshot": true, "copy_of": { "volume": "data" } });
    assert_eq!(c.request("POST", "/v1/projects/default/volumes", body.to_string().as_bytes())["id"], id);
}

fn snapshot(c: &Cluster) -> Value {
    c.get("volumes/data@before")
}

fn a_snapshot_has_the_time_of_its_data(c: &Cluster) {
    c.run("--name db -v data:/data img serve");
    c.signal("agent", 1, Signal::SIGSTOP);
    request_snapshot(c);
    let asked = snapshot(c)["created_at_ms"].as_u64().unwrap();
    stays(1, "it waits", || snapshot(c)["exists"] == false);
    c.signal("agent", 1, Signal::SIGCONT);
    until("it exists", || snapshot(c)["exists"] == true);
    assert!(snapshot(c)["created_at_ms"].as_u64().unwrap() >= asked + 1000);
}

fn snapshots_fail_if_the_agent_was_away(c: &Cluster) {
    c.run("--name db -v data:/data img serve");
    c.kill("agent", 1);
    request_snapshot(c);
    let _client = c.spawn("blixard snapshot --memory db all");
    until("it is requested", || c.vm("db-all")["id"].is_string());
    stays(31, "it waits", || snapshot(c)["exists"] == false);
    c.start("agent", 1);
    c.until("test $(blixard snapshot ls | grep -c 'was away') = 2");
}

fn restores_of_one_project_do_not_evict_the_kept_disks_of_another(c: &Cluster) {
    c.good("mkdir -p 1/agent; mount -t tmpfs -o size=900M none 1/agent");
    c.form(1);
    c.run("--name db img serve");
    c.good("blixard snapshot db s; blixard exec db put /file orders; blixard restore --stop db s");
    let tester = c.member("test", "user");
    c.good("blixard quota set -p test --disk 128M");
    c.good("mkdir files; head -c 45M /dev/urandom >files/table; mkfs.ext4 -q -d files data.img 64M");
    tester.good("blixard volume import data data.img; blixard volume snapshot data clean");
    tester.fails("for round in $(seq 17); do blixard volume restore data clean; done", "quota");
    c.good("blixard quota rm -p test");
    tester.fails("for round in $(seq 20); do blixard volume restore data clean; done", "cannot be made");
    stays(70, "the kept disk of db exists", || c.is_stored("orders"));
}

fn a_forced_removal_flushes_the_volumes(c: &Cluster) {
    c.run("--name db -v data:/data img stubborn");
    c.good("blixard exec db put /data/file orders; blixard rm -f db");
    c.run("--name next -v data:/mnt img serve");
    c.has("next", "/mnt/file", "orders");
}

fn a_guest_that_ignores_a_stop_flushes_before_it_is_killed(c: &Cluster) {
    c.run("--name db img stubborn");
    for (word, end) in [("one", "stop -t 0"), ("two", "stop -t 1"), ("three", "restart -t 1")] {
        c.good(format!("blixard exec db put /file {word}; blixard {end} db; blixard start db"));
        c.has("db", "/file", word);
    }
}

fn kept_disks_count_for_their_project_and_only_its_users_reach_them(c: &Cluster) {
    let (shop, bank) = (c.member("shop", "user"), c.member("bank", "user"));
    let kept = || shop.good("blixard -q volume ls --kept").trim().to_owned();
    c.good("blixard quota set -p shop --disk 128M");
    shop.run("--name db --constraint node=n2 img serve");
    shop.good("blixard snapshot db s; blixard exec db put /file orders; blixard restore --stop db s");
    shop.has("db", "/file", "-");
    shop.fails("blixard restore --stop db s", "volume ls --kept");
    shop.says("blixard quota show", "192/128 MiB (64 kept)");

    let id = kept();
    assert!(bank.list("volume ls --kept").is_empty());
    for words in [format!("rm {id}"), format!("attach {id} db"), format!("adopt {id}")] {
        bank.fails(format!("blixard volume {words}"), "there is no");
        bank.fails(format!("blixard volume {words} -p shop"), "no policy permits");
    }
    shop.good(format!("blixard stop db; blixard volume attach {id} db; blixard start db"));
    shop.has("db", "/file", "orders");
    shop.good(format!("blixard volume rm {}; blixard restore --stop db s", kept()));
    shop.good(format!("blixard volume rm {}; blixard snapshot rm db@s; blixard rm -f db", kept()));

    shop.good("blixard volume create --node n2 --size 64M data");
    shop.until("blixard volume snapshot data s");
    shop.good("blixard volume restore data s");
    shop.fails("blixard volume restore data s", "quota");
    until("the old volume is listed", || !kept().is_empty());
    c.good("blixard quota set -p shop --disk 192M");
    shop.good(format!("blixard volume adopt {} old", kept()));
    until("it counts once", || shop.get("quota")["used"]["disk_mib"] == 192);
}

fn a_quota_stops_no_routine_cycle_and_no_rollout_halfway(c: &Cluster) {
    let shop = c.member("shop", "user");
    let write = |more: &str| {
        let service = format!("{{image: img, command: serve{more}}}");
        c.write("compose.yaml", format!("name: shop\nservices: {{a: {service}, b: {service}}}"));
    };
    write("");
    c.good("blixard quota set -p shop --disk 2G");
    shop.good("for round in 1 2; do blixard compose up -d; blixard compose up -d --force-recreate; blixard compose down; done");

    write(", volumes: [/data]");
    c.good("blixard quota set -p shop --disk 5G");
    shop.good("blixard compose up -d; blixard exec shop-a-1 put /data/file orders");
    shop.good("blixard compose up -d --force-recreate");
    write(", volumes: [/data], x-blixard: {disk: 2G}");
    shop.fails("blixard compose up -d --force-recreate", "quota");
    assert_eq!(shop.vm("shop-a-1")["spec"]["disk_mib"], 1024);
    shop.has("shop-a-1", "/data/file", "orders");
    write(", volumes: [/data]");
    shop.good("blixard compose down");
    shop.fails("blixard compose up -d", "volume ls --kept");
    assert!(shop.list("ps -a").is_empty());
    shop.good("blixard volume rm $(blixard -q volume ls --kept); blixard compose up -d");
}

fn a_wrong_job_or_a_missing_right_is_found_before_the_first_removal(c: &Cluster) {
    let shop = c.member("shop", "user");
    let vms = "name: app\nvms:\n  web: {image: img, command: serve}\n";
    c.write("app.yaml", format!("{vms}  db: {{image: img, command: serve}}"));
    shop.good("blixard apply -f app.yaml");
    c.write("app.yaml", format!("{vms}  dump: {{image: img, schedule: '0 3 * * *', network: missing}}"));
    shop.fails("blixard apply --prune -f app.yaml", "job \"dump\"");
    c.write("frozen.cedar", r#"forbid (principal, action == Action::"vm:update", resource);"#);
    c.good("blixard policy put -p shop frozen.cedar");
    c.write("app.yaml", vms.replace("serve", "work"));
    shop.fails("blixard apply --prune -f app.yaml", "vm:update");
    assert_eq!(shop.vm("db")["phase"], "running");
}

fn a_vm_runs_after_a_restore_with_a_full_quota(c: &Cluster) {
    c.good("blixard volume create --size 64M data");
    c.run("--name db -v data:/data img serve");
    c.good("blixard exec db put /data/file good; blixard volume snapshot data s");
    c.good("blixard snapshot --memory db all");
    c.good(format!("blixard quota set --disk {}M", c.get("quota")["used"]["disk_mib"]));
    for restore in ["volume restore data s", "restore db all"] {
        c.good(format!("blixard exec db put /data/file bad; blixard stop db; blixard {restore}"));
        c.good("blixard start db");
        c.has("db", "/data/file", "good");
        c.fails(format!("blixard stop db; blixard {restore}"), "volume ls --kept");
        c.until("blixard volume rm $(blixard -q volume ls --kept)");
        c.good("blixard start db");
    }
}
