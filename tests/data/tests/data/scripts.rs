//! What scripts for version 0.1.0 do still works, now that folders are mounts and changes replace VMs.

use serde_json::json;

use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(1, removals_free_the_quota_and_refused_fields_stop_only_up),
    case!(1, a_new_config_keeps_the_settings_of_update_and_has_no_plain_digest),
    case!(1, a_service_keeps_its_folders_in_snapshots_and_updates),
    case!(1, forks_of_a_service_get_copies_of_its_folders),
    case!(3, anonymous_volumes_move_in_a_drain_and_stay_on_a_lost_node).long(),
];

const DB: &str = "shop-db-1";
const UP: &str = "blixard compose up -d";

fn write(c: &Cluster, fields: &str, rest: &str) {
    let db = format!("db: {{image: img, command: serve, pull_policy: never, {fields}}}");
    c.write("compose.yaml", format!("name: shop\nservices:\n  {db}\n{rest}"));
}

fn removals_free_the_quota_and_refused_fields_stop_only_up(c: &Cluster) {
    c.good("mkdir rows; blixard quota set -p loop --disk 1G");
    let user = c.in_project("loop");
    for (word, option) in [("orders", ""), ("bills", "--keep-disk")] {
        user.run("--name work -v ./rows:/rows:copy img serve");
        user.good(format!("blixard exec work put /rows/file {word}; blixard rm -f {option} work"));
    }
    assert!(c.is_stored("bills"));
    user.fails("blixard run -d --pull never img serve", "quota");

    for version in 1..=2 {
        write(c, &format!("labels: [v={version}]"), "  hook: {image: img, post_start: [{command: x}]}");
        c.good(format!("{UP} db"));
    }
    c.fails(UP, "hooks are not run");
    let refused =
        [("logging: {driver: gelf}", ""), ("networks: [lan]", "networks: {lan: {driver: macvlan}}")];
    for ((fields, rest), version) in refused.into_iter().zip(["1", "2"]) {
        write(c, fields, rest);
        c.fails(UP, "compose.yaml");
        c.good("blixard compose pull; blixard compose build; blixard apply --rollback -f compose.yaml");
        assert_eq!(c.vm(DB)["spec"]["labels"]["v"], version);
    }
    c.good("blixard compose down; blixard compose down; blixard compose ps; blixard delete -f compose.yaml");
    assert!(c.list("ps -a").is_empty());
}

fn a_new_config_keeps_the_settings_of_update_and_has_no_plain_digest(c: &Cluster) {
    write(c, "configs: [key], volumes: [/rows]", "configs: {key: {file: ./key}}");
    c.good(format!("echo weak >key; {UP}; blixard compose -p other up -d"));
    let first = c.vm(DB);
    for field in ["/attachments/copies/0/digest", "/spec/labels/blixard.files"] {
        assert_ne!(first.pointer(field), c.vm("other-db-1").pointer(field), "{field}");
    }
    c.good("echo x | blixard secret set x; blixard secret rotate-key; blixard diff -f compose.yaml");
    c.member("default", "viewer").says("blixard diff -f compose.yaml 2>&1", "not compared");

    c.good(format!("blixard update --cold --priority 7 --constraint node=n1 --disk 2G {DB}"));
    let settings = || ["cold", "placement", "disk_mib"].map(|field| c.vm(DB)["spec"][field].take());
    let before = settings();
    c.good(format!("echo strong >key; {UP}; blixard diff -f compose.yaml"));
    assert_ne!(c.vm(DB)["id"], first["id"]);
    assert_eq!(settings(), before);
    c.fails("echo other >key; blixard scale --app shop db=2", "as it was applied");
    c.good("echo strong >key; blixard scale --app shop db=2");
    assert_eq!(c.vm("shop-db-2")["attachments"]["copies"], c.vm(DB)["attachments"]["copies"]);
    c.good(format!("{UP} --force-recreate"));
    assert_eq!(c.vm(DB)["spec"]["placement"], first["spec"]["placement"]);
}

fn anonymous_volumes_move_in_a_drain_and_stay_on_a_lost_node(c: &Cluster) {
    write(c, "volumes: [/rows], x-on_node_loss: restart", "");
    c.good(format!("blixard node cordon n1 n3; {UP}; blixard node uncordon n3"));
    c.says("blixard node drain --dry-run n2", "moves to n3 with its disk");
    c.good(format!("blixard exec {DB} put /rows/file orders"));
    c.good("blixard node drain --wait n2");
    until("the drain has moved it", || c.vm(DB)["node"] == "n3");
    c.has(DB, "/rows/file", "orders");

    c.good(format!(
        "blixard exec {DB} put /rows/file bills; blixard exec {DB} sync; blixard node uncordon n1"
    ));
    c.power_off(&[3]);
    c.declare_down(3);
    until("it has left the lost node", || c.vm(DB)["node"] == "n1");
    c.has(DB, "/rows/file", "-");
    c.boot(&[3]);
    until("the old volume stays", || {
        c.list("volume ls --kept").iter().filter(|disk| disk["stays"] == json!(true)).count() == 1
    });
    assert!(c.is_stored("bills"));
    c.good("blixard diff -f compose.yaml");
}

fn a_service_keeps_its_folders_in_snapshots_and_updates(c: &Cluster) {
    write(c, "volumes: [/cache, './rows:/rows:copy']", "");
    let files = "/file /cache/file /rows/file";
    let put = |word: &str| {
        format!("for file in {files}; do blixard exec {DB} put $file {word}; done; blixard exec {DB} sync")
    };
    c.good(format!("{UP}; {}; blixard snapshot {DB} before; {}", put("old"), put("new")));
    c.fails(format!("blixard snapshot {DB} before"), "exists already");
    assert_eq!(c.good("blixard snapshot ls -q"), "shop-db-1@before");
    for copy in ["export shop-db-1@before -o disk", "clone shop-db-1@before old", "clone vm:shop-db-1 now"] {
        c.fails(format!("blixard volume {copy}"), "shop.dir.rows");
    }
    let plain = json!({"id": "01KAJXG0RG0000000000000001", "name": "plain", "copy_of": {"vm": DB}});
    let answer = c.request("POST", "/v1/projects/default/volumes", plain.to_string().as_bytes());
    assert!(answer.to_string().contains("would lack its data"), "{answer}");
    c.good("blixard volume clone --disk-only shop-db-1@before old; blixard volume clone old older");
    c.good(format!("blixard stop {DB}; blixard compose run -d --name once db"));
    c.fails(format!("blixard restore {DB} before"), "nothing was changed");
    c.good(format!("blixard snapshot {DB} used"));
    c.fails(format!("blixard volume export {DB}@used -o disk"), "shop.dir.rows");
    c.run("--name plain img serve");
    for (vm, snapshot) in [(DB, "before"), ("plain", "used")] {
        let path = format!("/v1/projects/default/volumes/{DB}@{snapshot}:restore");
        let answer = c.request("POST", &path, json!({"vm": vm}).to_string().as_bytes()).to_string();
        assert!(answer.contains("would leave out the data") && answer.contains("shop.dir.rows"), "{answer}");
    }
    c.good(format!("blixard restore --stop --disk-only plain {DB}@used; blixard snapshot rm {DB}@used"));
    c.good(format!("blixard stop once; blixard start {DB}"));
    c.good(format!("blixard restore --stop {DB} before; blixard snapshot rm {DB}@before"));
    c.has(DB, files, "old\nold\nold");
    assert_eq!(c.good("blixard snapshot ls -q"), "");

    for (change, count) in [("-v extra:/extra", 3), ("--clear volumes", 2)] {
        c.good(format!("blixard stop {DB}; blixard update {DB} {change}; blixard start {DB}"));
        assert_eq!(c.vm(DB)["attachments"]["mounts"].as_array().map(Vec::len), Some(count));
        c.has(DB, files, "old\nold\nold");
    }
}

fn forks_of_a_service_get_copies_of_its_folders(c: &Cluster) {
    write(c, "volumes: [/cache, './rows:/rows:copy']", "");
    let files = "/file /cache/file /rows/file";
    let put = |vm: &str, word: &str| {
        c.good(format!(
            "for file in {files}; do blixard exec {vm} put $file {word}; done; blixard exec {vm} sync"
        ));
    };
    c.good(UP);
    put(DB, "first");
    c.good(format!("blixard fork {DB} one two; blixard fork --suspended {DB} later"));
    put(DB, "parent");
    put("two", "child");
    c.good("blixard fork two three; blixard fork later four; blixard start later; blixard restart one two");
    for (vms, word) in [(DB, "parent"), ("one later four", "first"), ("two three", "child")] {
        vms.split(' ').for_each(|vm| c.has(vm, files, &[word; 3].join("\n")));
    }

    put("one", "kept");
    put("later", "borrowed");
    let volume = c.vm("later")["attachments"]["mounts"][0]["volume"].take();
    c.good("blixard compose down -v; blixard stop later");
    c.run(format!("--name reader -v {volume}:/other img serve"));
    c.good("blixard rm -f two three four later; blixard rm -f --keep-disk one");
    assert_eq!(c.good("blixard volume ls -q | grep -c ^fork-"), "3");
    until("the copies are deleted", || !c.is_stored("child"));
    assert!(["parent", "kept", "borrowed"].iter().all(|word| c.is_stored(word)));
}
