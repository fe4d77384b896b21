//! The data of a compose service outlives its root layer, also if an older version has created its VM.

use std::thread;
use std::time::Duration;

use serde_json::json;

use crate::harness::{Case, Cluster, case, until};
use crate::older;

pub const ALL: &[Case] = &[
    case!(1, folders_and_anonymous_volumes_last_as_long_as_in_docker),
    case!(2, a_failed_change_brings_the_old_root_back_and_a_rollback_keeps_the_data),
    case!(1, nested_and_many_folders_show_the_same_files),
    case!(1, mounts_are_carried_out_or_refused_and_no_secret_is_stored),
    case!(1, the_data_of_an_older_vm_moves_to_volumes_whenever_that_is_interrupted),
    case!(1, the_data_of_an_older_vm_comes_back_after_down_and_only_once),
    case!(1, older_vms_with_two_copies_of_a_folder_stay_until_the_user_chooses),
    case!(1, an_older_vm_keeps_its_root_layer_until_its_service_changes),
];

pub const UP: &str = "blixard compose up -d";
pub const DB: &str = "shop-db-1";
pub const VOLUMES: &str = "volumes: ['./rows:/rows:copy', /cache]";
pub const WRITE: &str = "blixard exec shop-db-1 put /a root + put /rows/a rows + put /cache/a cache";

/// A service with a health check, because a rollout watches others for two seconds.
fn service(fields: &str) -> String {
    format!(
        "{{image: img, command: '${{RUN:-serve}}', mem_limit: 128m, healthcheck: {{test: check}}, {fields}}}"
    )
}

pub fn write(c: &Cluster, name: &str, fields: &str) {
    c.write("compose.yaml", format!("name: shop\nservices:\n  {name}: {}\n", service(fields)));
}

/// Checks the words on the root layer, in the folder and in the anonymous volume.
#[track_caller]
pub fn sees(c: &Cluster, vm: &str, words: &str) {
    c.has(vm, "/a /rows/a /cache/a", &words.replace(' ', "\n"));
}

/// Creates the VM of a service without mounts, as version 0.1.0 did.
pub fn create_older(c: &Cluster, service: &str, number: u64) {
    let (name, labels) =
        (format!("shop-{service}-1"), json!({"blixard.app": "shop", "blixard.service": service}));
    let spec = json!({"image": "img", "command": ["serve"], "memory_mib": 128, "labels": labels});
    let body = json!({"id": format!("01KAJXG0RG{number:016}"), "name": name, "spec": spec});
    assert_eq!(c.request("POST", "/v1/projects/default/vms", body.to_string().as_bytes())["name"], name);
    c.until_phase(&name, "running");
}

fn folders_and_anonymous_volumes_last_as_long_as_in_docker(c: &Cluster) {
    write(c, "db", VOLUMES);
    c.good(UP);
    c.good(WRITE);
    c.says(UP, "up to date");
    c.image("img", "second");
    c.good(UP);
    sees(c, DB, "- rows cache");
    c.has(DB, "/version", "second");
    until("the old root layer is deleted", || !c.is_stored("root"));
    assert_eq!(c.get("volumes/shop.dir.rows")["grows"], true);
    for (command, words) in [
        ("up -d --force-recreate", "- rows cache"),
        ("up -d -V", "- rows -"),
        ("down", "- rows -"),
        ("down -v", "- rows -"),
    ] {
        c.good(format!("{WRITE}; blixard compose {command}; {UP}"));
        sees(c, DB, words);
    }
    let kept = || c.list("volume ls --kept").len();
    until("only `down -v` has deleted an anonymous volume", || kept() == 2);
    write(c, "store", VOLUMES);
    c.good(format!("{UP} --remove-orphans"));
    sees(c, "shop-store-1", "- rows -");
    c.good(format!("blixard compose down; blixard volume rm shop.dir.rows; {UP}"));
    sees(c, "shop-store-1", "- - -");

    write(c, "db", "volumes: [/cache], scale: 2");
    c.good(format!("{UP}; {WRITE}; RUN=other {UP}"));
    sees(c, DB, "- - cache");
    sees(c, "shop-db-2", "- - -");
}

fn a_failed_change_brings_the_old_root_back_and_a_rollback_keeps_the_data(c: &Cluster) {
    c.with_mesh(2);
    let (user, volumes) =
        (c.member("default", "user"), VOLUMES.replace("/cache", "/cache, './conf:/conf:ro'"));
    write(c, "db", &format!("{volumes}, x-blixard: {{disk: '${{DISK:-64M}}'}}"));
    user.good(format!("echo one >conf; {UP}; {WRITE}"));
    let first = c.vm(DB);
    // A larger VM cannot take the old disk.
    for disk in ["64M", "128M"] {
        user.fails(format!("echo two >conf; DISK={disk} RUN=sick {UP}"), "earlier configuration again");
        sees(c, DB, "root rows cache");
        assert_eq!(c.vm(DB)["addresses"], first["addresses"]);
        user.good("echo one >conf; blixard diff -f compose.yaml");
    }
    user.good(format!("RUN=other {UP}; {WRITE}; blixard apply --rollback=shop"));
    sees(c, DB, "- rows cache");
    user.good(format!("{WRITE}; echo two >conf; {UP}"));
    sees(c, DB, "- rows cache");
    user.good(format!("echo three >conf; RUN=other {UP}; {WRITE}"));
    user.fails("blixard apply --rollback=shop", "this folder lacks them");
    assert_eq!(c.vm(DB)["spec"]["command"], json!(["other"]));
    user.good("blixard apply --rollback=shop --keep-files");
    sees(c, DB, "root rows cache");
    assert_eq!(c.vm(DB)["spec"]["command"], json!(["serve"]));
    assert_eq!(c.good("blixard volume ls --kept -q"), "");
}

fn nested_and_many_folders_show_the_same_files(c: &Cluster) {
    let up = |volumes: &str| {
        write(c, "db", &format!("volumes: [{volumes}]"));
        c.good(format!("{UP}; blixard diff -f compose.yaml"));
    };
    up("'./data/x:/x:copy'");
    c.good("blixard exec shop-db-1 put /x/a inner");
    up("'./data:/data:copy'");
    c.has(DB, "/data/x/a", "inner");
    c.good("blixard exec shop-db-1 put /data/y/a outer");
    let many: Vec<String> = (0..20).map(|number| format!("'./many/{number}:/m{number}:copy'")).collect();
    up(&format!("'${{PWD}}/data/y:/y:ro', {}", many.join(", ")));
    c.has(DB, "/y/a", "outer");
    c.good("blixard exec shop-db-1 put /m7/a seven");
    up("'./many/7:/seven:copy'");
    c.has(DB, "/seven/a", "seven");
    assert_eq!(
        c.good("blixard volume ls -q -l blixard.app=shop"),
        "shop.dir.data\nshop.dir.data.x\nshop.dir.many"
    );
}

fn mounts_are_carried_out_or_refused_and_no_secret_is_stored(c: &Cluster) {
    let file = |fields: &str| {
        let rest = "secrets: {key: {environment: KEY}, outer: {external: true}}
configs: {key: {content: inline-value}}
volumes:
  data: {labels: {kind: rows}}
  bound: {driver_opts: {type: none, o: bind, device: ./bound}}
  memory: {driver_opts: {type: tmpfs, device: tmpfs, o: 'size=2m,nodev'}}
  far: {driver_opts: {type: nfs, device: ':/export'}}";
        c.write("compose.yaml", format!("name: shop\nservices: {{db: {}}}\n{rest}", service(fields)));
    };
    for (fields, reason) in [
        ("volumes: ['/proc:/host']", "kernel of this computer"),
        ("volumes: ['far:/far']", "mount it on the host"),
        ("volumes: [{type: image, source: img, target: /a}]", "volume, bind and tmpfs"),
        ("volumes: [{type: bind, source: ./no, target: /a, bind: {create_host_path: false}}]", "cannot give"),
        ("volumes: [{type: volume, source: data, target: /a, volume: {subpath: ../b}}]", "subpath"),
        ("volumes_from: ['container:other']", "external volume"),
        ("secrets: [key]", "KEY"),
    ] {
        file(fields);
        c.fails("blixard compose config", reason);
    }
    file(
        "read_only: true, shm_size: 1m, tmpfs: /run, configs: [key], \
        secrets: [{source: key, uid: '7', mode: 0400}, {source: outer, target: /etc/outer}], \
        volumes: ['data:/data:nocopy', 'bound:/bound:copy', 'memory:/memory', '~/rows:/rows:copy']",
    );
    c.good(format!("echo x | blixard secret set outer; HOME=$PWD/home KEY=hidden-value {UP}"));
    let vm = c.vm(DB);
    let memory =
        json!({"path": "/memory", "size_bytes": 2 << 20, "mode": 0o1777, "options": ["exec", "suid"]});
    for (field, value) in [
        ("/attachments/read_only_root", json!(true)),
        ("/attachments/shm_bytes", json!(1 << 20)),
        ("/attachments/tmpfs", json!([{"path": "/run"}, memory])),
        ("/attachments/copies/0/path", json!("/key")),
        ("/secrets/1/uid", json!(7)),
        ("/secrets/1/mode", json!(0o400)),
        ("/attachments/mounts/0/no_copy", json!(true)),
        ("/attachments/mounts/1/volume", json!("shop.home.rows")),
        ("/attachments/mounts/2/volume", json!("shop.dir.bound")),
        ("/secrets/0/path", json!("/etc/outer")),
    ] {
        assert_eq!(vm.pointer(field), Some(&value), "{field} of {vm}");
    }
    assert_eq!(c.get("volumes/shop-data")["labels"]["kind"], "rows");
    let stored = format!("{vm}{}", c.get("applications/shop"));
    assert!(stored.contains("configs.key") && !stored.contains("-value"), "{stored}");
    c.good("blixard compose down");
}

fn the_data_of_an_older_vm_moves_to_volumes_whenever_that_is_interrupted(c: &Cluster) {
    write(c, "db", &VOLUMES.replace(":copy", ""));
    let moments: [&dyn Fn() -> bool; 4] = [
        &|| c.vm(DB)["desired"] == "stopped",
        &|| c.vm(DB)["attachments"]["mounts"].is_array(),
        &|| c.vm(DB)["start"] != 1,
        &|| c.vm(DB)["spec"]["labels"]["blixard.data-apart"].is_string(),
    ];
    for (round, has_come) in (0..).zip(moments) {
        create_older(c, "db", round);
        c.good(WRITE);
        c.fails("blixard diff -f compose.yaml", "its data moves to volumes");
        let mut client = c.spawn(UP);
        while !has_come() && client.0.try_wait().unwrap().is_none() {
            thread::sleep(Duration::from_millis(2));
        }
        drop(client);
        c.good(UP);
        sees(c, DB, "root rows cache");
        c.good("blixard diff -f compose.yaml; blixard compose down -v; blixard volume rm shop.dir.rows");
    }
    assert_eq!(c.list("volume ls --kept").len(), 4);
}

fn the_data_of_an_older_vm_comes_back_after_down_and_only_once(c: &Cluster) {
    write(c, "db", VOLUMES);
    create_older(c, "db", 1);
    c.good(format!("{WRITE}; blixard compose down"));
    c.image("img", "second");
    c.good(UP);
    sees(c, DB, "- rows cache");
    c.has(DB, "/version", "second");
    c.good(format!("blixard compose down -v; blixard volume rm shop.dir.rows; {UP}"));
    sees(c, DB, "- - -");
}

fn older_vms_with_two_copies_of_a_folder_stay_until_the_user_chooses(c: &Cluster) {
    let web = service("volumes: ['./rows:/rows:copy']");
    c.write("compose.yaml", format!("name: shop\nservices: {{db: {}, web: {web}}}", service(VOLUMES)));
    create_older(c, "db", 1);
    create_older(c, "web", 2);
    c.good(format!("{WRITE}; blixard exec shop-web-1 put /rows/a uploads"));
    for services in ["db", ""] {
        c.says(format!("{UP} {services}"), "separate copies");
        sees(c, DB, "root rows cache");
        sees(c, "shop-web-1", "- uploads -");
    }
    write(c, "db", VOLUMES);
    c.good(UP);
    sees(c, DB, "root rows cache");
    // The revision from before the move must not take the volumes away.
    c.good("blixard exec shop-db-1 put /rows/a newer; blixard apply --rollback=shop");
    sees(c, DB, "root newer cache");

    write(c, "web", "volumes: ['./rows:/rows:copy']");
    c.fails(UP, "--force-recreate web");
    c.good(format!("{UP} --remove-orphans --force-recreate web"));
    sees(c, "shop-web-1", "- newer -");
    assert!(c.is_stored("uploads"));
}

fn an_older_vm_keeps_its_root_layer_until_its_service_changes(c: &Cluster) {
    let (db, web) = (service(VOLUMES), service("volumes: ['./conf:/conf:ro'], tmpfs: /run"));
    c.write("compose.yaml", format!("name: shop\nservices: {{db: {db}, web: {web}}}"));
    let copied = |from: &str, to: &str, read_only: bool, digest: &str| {
        let files = json!([{"from": from, "to": to, "read_only": read_only}]);
        json!({"files": files, "spec": {"labels": {"blixard.files": digest}}})
    };
    let mut db = older::entry("db", DB, copied("./rows", "/rows", false, "012a1d328bd787da5852edf682c7c192"));
    db["data_on_disk"] = json!("folder");
    let conf = copied("./conf", "/conf", true, "42ffab59775a69acffdbe653dfe5ac7e");
    older::up(c, "shop", vec![db, older::entry("web", "shop-web-1", conf)]);
    c.good(format!("mkdir rows; touch rows/b conf; {WRITE}; blixard exec shop-web-1 put /a root"));
    c.good(format!("blixard exec {DB} sync; blixard snapshot {DB} older"));
    c.says(UP, "Moving the data");
    c.says(UP, "up to date");
    sees(c, "shop-web-1", "root - -");
    assert_eq!(c.vm("shop-web-1")["attachments"]["tmpfs"][0]["path"], "/run");
    c.good(format!("echo new >conf; {UP}"));
    sees(c, "shop-web-1", "- - -");
    sees(c, DB, "root rows cache");
    c.good(format!("RUN=other {UP}"));
    sees(c, DB, "- rows cache");
    c.fails(format!("blixard restore --stop {DB} older"), "nothing was changed");
    c.good(format!("blixard restore --stop --disk-only {DB} older"));
    sees(c, DB, "root rows cache");
}
