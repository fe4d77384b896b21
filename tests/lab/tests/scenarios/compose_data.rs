//! The data of compose services, with real guests.

use std::fs;

use blixard_lab::Host;

use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(data_survives_a_new_image_and_down),
    one_host!(volumes_become_shared_with_their_files_and_no_share_hides_them).long(),
    one_host!(data_moves_from_the_disk_of_an_older_vm_to_volumes).long(),
    one_host!(compose_run_works_beside_its_service).long(),
    one_host!(the_first_edit_of_a_moved_file_arrives).long(),
    one_host!(a_fork_of_a_service_continues_with_its_own_data).also_in_rig().warm().long(),
];

const UP: &str = "blixard compose up -d";
const IDLE: &str = "command: sleep 9999, stop_grace_period: 1s";

#[track_caller]
fn inside(host: Host, vm: &str, script: &str) -> String {
    host.exec(vm, &["sh", "-ec", script]).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Imports busybox as `app`, with the version in `/version` and `/cache/version`, and a `VOLUME`.
fn import(host: Host, version: &str) {
    host.enter(&format!(
        "set -e; mkdir -p cache; echo {version} | tee version >cache/version
        cp /opt/images/busybox.tar layer.tar; tar -rf layer.tar version cache"
    ));
    let layer = format!("sha256:{}", host.enter("sha256sum layer.tar | cut -c-64"));
    let config = serde_json::json!({
        "architecture": "amd64", "os": "linux",
        "config": {"Volumes": {"/declared": {}}, "Env": ["MODE=image"]},
        "rootfs": {"type": "layers", "diff_ids": [layer]},
    });
    fs::write("config.json", config.to_string()).unwrap();
    fs::write("manifest.json", r#"[{"Config": "config.json", "Layers": ["layer.tar"]}]"#).unwrap();
    host.enter("tar -c manifest.json config.json layer.tar | blixard image import - --name app");
}

fn data_survives_a_new_image_and_down(host: Host) {
    let file = format!(
        "name: shop
services:
  db:
    {{image: app, {IDLE}, configs: [site],
      volumes: ['files:/files', './pgdata:/pgdata:copy', './conf:/conf:copy', /cache]}}
  web: {{image: busybox, {IDLE}, volumes: ['files:/files:ro']}}
configs: {{site: {{content: hello}}}}
volumes: {{files: }}"
    );
    fs::write("compose.yaml", file).unwrap();
    import(host, "one");
    host.enter(&format!("echo first >conf && {UP}"));
    let write = "chown 7 /version; ls -A /pgdata; echo rows | tee /pgdata/a /declared/a >/files/a";
    assert_eq!(inside(host, "shop-db-1", &format!("{write}; cat /conf /site")), "first hello");
    assert_eq!(inside(host, "shop-web-1", "cat /files/a"), "rows");

    import(host, "two");
    host.enter(&format!("echo second >conf && {UP}"));
    let read = "cat /version /conf /pgdata/a /files/a /cache/version; ls /declared";
    assert_eq!(inside(host, "shop-db-1", read), "two second rows rows one a");
    host.enter(&format!("blixard compose down && {UP} db"));
    assert_eq!(inside(host, "shop-db-1", read), "two second rows rows two");
}

fn volumes_become_shared_with_their_files_and_no_share_hides_them(host: Host) {
    let write = |volumes: &str, more: &str| {
        let db = format!("{{image: busybox, {IDLE}, volumes: [/srv/shop/rows:/rows{volumes}]}}");
        fs::write("compose.yaml", format!("name: shop\nservices:\n  db: {db}\n{more}")).unwrap();
    };
    write(":copy", "");
    host.enter(&format!(
        "mkdir -p /srv/shop/rows && echo local | tee /srv/shop/rows/a /srv/shop/rows/b && {UP}"
    ));
    inside(host, "shop-db-1", "cd /rows; echo live >a; chown 7:8 a; rm b");
    host.enter("blixard compose stop && blixard compose run -d --name work db");

    host.enter("chown 1234:1234 /srv/shop && blixard share add /srv/shop");
    let one_file = "'/srv/shop/rows/a:/a:ro'";
    write(
        ", '/srv/shop/out:/out', /cache",
        &format!("  web: {{image: busybox, {IDLE}, volumes_from: ['db:ro'], volumes: [{one_file}]}}"),
    );
    host.fails(UP, "blixard stop work");
    host.enter("blixard rm -f work && blixard start shop-db-1");
    host.shows(UP, "volume rm shop.root.srv.shop.rows");
    inside(host, "shop-db-1", "echo new | tee /cache/a >/out/a");
    let read = "ls /rows; stat -c %u:%g /rows/a; cat /rows/a /cache/a /out/a /a";
    assert_eq!(inside(host, "shop-web-1", read), "a 7:8 live new new live");
    assert_eq!(host.enter("cat /srv/shop/out/a"), "new");
    host.shows("blixard volume ls --kept", "shop.root.srv.shop.rows");
    host.shows(UP, "up to date");
    host.enter("blixard compose down -v");
    assert_eq!(
        host.enter("blixard ps -aq; blixard volume ls -q -l blixard.app=shop"),
        "shop.root.srv.shop.rows"
    );
}

fn compose_run_works_beside_its_service(host: Host) {
    import(host, "one");
    let file = format!(
        "name: shop
services:
  web:
    {{image: app, {IDLE}, environment: [MODE], extra_hosts: ['two=192.0.2.1,::2'],
      healthcheck: {{test: 'true', interval: 3s}},
      volumes: ['./app:/app:copy', {{type: volume, target: /cache, read_only: true}},
        {{type: volume, target: /cache/inner}}]}}"
    );
    fs::write("compose.yaml", file).unwrap();
    host.enter(&format!("mkdir app && echo first >app/code && {UP}"));
    inside(host, "shop-web-1", "echo rows >/app/rows");
    let run = |options: &str, script: &str| {
        let command = format!("blixard compose run --rm -T {options} web sh -ec '{script}' </dev/null >out");
        host.enter(&command);
        host.enter("echo $(cat out)")
    };
    let script = "cat /app/rows /cache/version; echo ${MODE-unset}; grep -c two /etc/hosts
        touch /cache/inner/a; touch /cache/a || echo sealed; echo migrated >/app/rows";
    assert_eq!(run("", script), "rows one unset 2 sealed");
    assert_eq!(inside(host, "shop-web-1", "cat /app/rows; echo ${MODE-unset}"), "migrated unset");
    host.shows(UP, "up to date");
    host.fails("blixard compose run --rm web", "another VM");

    let start = host.vm("shop-web-1")["start"].clone();
    host.enter("echo second >app/code; sed -i 's/read_only: true/volume: {nocopy: true}/' compose.yaml");
    assert_eq!(run("-e MODE=own", "cat /app/code; ls /cache; echo $MODE"), "second inner own");
    assert_eq!(host.vm("shop-web-1")["start"], start);
}

const OLDER_PATHS: &str = "/rows/a /missing/a /conf /cache/a /declared/a";

fn write_older_project(host: Host) {
    let volumes = "'./rows:/rows', './missing:/missing', './conf:/conf', './site:/site:ro,copy', /cache";
    fs::write("compose.yaml", format!("services: {{db: {{image: app, {IDLE}, volumes: [{volumes}]}}}}"))
        .unwrap();
    import(host, "one");
    host.enter("mkdir rows && echo local | tee rows/a rows/b conf site");
}

fn write_data(host: Host, name: &str) {
    let write =
        format!("mkdir -p /missing /rows; echo {name} | tee {OLDER_PATHS}; chown 7:8 /rows/a; rm -f /rows/b");
    inside(host, &format!("{name}-db-1"), &write);
}

/// `image` is the version whose unchanged file the anonymous volume has.
fn has_data_after_up(host: Host, name: &str, image: &str) {
    host.enter(&format!("blixard compose -p {name} up -d"));
    let read = format!("cat {OLDER_PATHS} /site /cache/version /version; ls /rows; stat -c %u:%g /rows/a");
    let expected = format!("{} local {image} two a 7:8", [name; 5].join(" "));
    assert_eq!(inside(host, &format!("{name}-db-1"), &read), expected);
}

/// A VM without mounts has its data where version 0.1.0 had it.
fn data_moves_from_the_disk_of_an_older_vm_to_volumes(host: Host) {
    write_older_project(host);
    for name in ["running", "removed"] {
        let options =
            ["--stop-timeout=1", "--label=blixard.service=db", &format!("--label=blixard.app={name}")];
        host.run(&format!("{name}-db-1"), &options, "app", &["sleep", "9999"]);
        write_data(host, name);
    }
    host.enter("blixard compose -p removed down");
    import(host, "two");
    has_data_after_up(host, "running", "one");
    has_data_after_up(host, "removed", "one");
}

fn the_first_edit_of_a_moved_file_arrives(host: Host) {
    let file = format!("name: shop\nservices: {{db: {{image: busybox, {IDLE}, volumes: ['./conf:/conf']}}}}");
    fs::write("compose.yaml", file).unwrap();
    // Version 0.1.0 hashed the target, whether it is read-only, the length and the content.
    let digest = host.enter(r"printf '/conf\0false\0\4\0\0\0\0\0\0\0one\n' | sha256sum | cut -c-32");
    let files = format!("--label=blixard.files={digest}");
    let options = ["--stop-timeout=1", "--label=blixard.service=db", "--label=blixard.app=shop", &files];
    host.run("shop-db-1", &options, "busybox", &["sleep", "9999"]);
    inside(host, "shop-db-1", "echo one >/conf; echo root >/a");
    host.shows(&format!("echo one >conf && {UP}"), "Moving the data");
    assert_eq!(inside(host, "shop-db-1", "cat /conf /a; pidof sleep >/dev/null"), "one root");
    host.enter(&format!("echo two >conf && {UP}"));
    assert_eq!(inside(host, "shop-db-1", "cat /conf; test ! -e /a"), "two");
}

fn a_fork_of_a_service_continues_with_its_own_data(host: Host) {
    let db = format!("{{image: busybox, {IDLE}, volumes: ['./rows:/rows:copy', /cache]}}");
    fs::write("compose.yaml", format!("name: shop\nservices:\n  db: {db}")).unwrap();
    host.enter(&format!("mkdir rows && echo local >rows/a && {UP}"));
    let add =
        |vm: &str, word: &str| inside(host, vm, &format!("echo {word} | tee -a /rows/a /cache/a /dev/shm/a"));
    add("shop-db-1", "both");
    host.enter("blixard fork shop-db-1 copy");
    add("shop-db-1", "parent");
    add("copy", "child");
    assert_eq!(inside(host, "copy", "cat /dev/shm/a"), "both child");
    host.enter("blixard restart copy");
    assert_eq!(inside(host, "copy", "cat /rows/a /cache/a"), "local both child both child");
    assert_eq!(inside(host, "shop-db-1", "cat /rows/a /cache/a"), "local both parent both parent");
}
