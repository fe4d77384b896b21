//! `apply` and `compose` against a node that keeps its VMs in memory.

use std::path::Path;

use blixard_api::update::merge;
use serde_json::{Value, json};

use super::memory_node::Node;
use super::*;

const FILE: &str = "name: shop\nvms:\n  app:\n    image: shop:1\n    replicas: 2\n    health: look\n    depends_on: {db: healthy}\n  \
                    db: {image: postgres}\n";

pub fn run(folder: &Path, file: &str, words: &[&str]) -> (i32, String, String) {
    let path = folder.join("shop.yaml");
    std::fs::write(&path, file).unwrap();
    let words: Vec<&str> = words.iter().copied().chain(["-f", path.to_str().unwrap()]).collect();
    code_out_err(&blixard(folder, &words))
}

pub fn code_out_err_of(folder: &Path, words: &[&str]) -> (i32, String, String) {
    code_out_err(&blixard(folder, words))
}

#[test]
fn an_application_is_created_in_order_and_applying_it_again_changes_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["diff"]).0, 1);
    let (code, out, err) = run(folder.path(), FILE, &["apply"]);
    assert_eq!((code, out.as_str()), (0, "created db\ncreated app-1\ncreated app-2\n"), "{err}");
    node.lock().unwrap().take_changes();
    let (code, out, err) = run(folder.path(), FILE, &["apply"]);
    assert_eq!((code, out.as_str(), err.as_str()), (0, "", "shop is up to date.\n"));
    assert_eq!(run(folder.path(), FILE, &["diff"]), (0, String::new(), String::new()));
    assert_eq!(node.lock().unwrap().changes, [""; 0]);
    let (code, out, err) = run(folder.path(), FILE, &["delete"]);
    assert_eq!((code, out.lines().count()), (0, 3), "{err}");
    assert!(node.lock().unwrap().vms.is_empty());
}

#[test]
fn an_update_changes_one_vm_at_a_time_and_is_rolled_back_on_failure() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    node.lock().unwrap().take_changes();
    let (code, _, err) = run(folder.path(), &FILE.replace("shop:1", "shop:broken"), &["apply"]);
    assert_eq!(code, 1, "{err}");
    for part in ["\"app-1\"", "no answer", "earlier configuration again", "1 other VM was not changed"] {
        assert!(err.contains(part), "{part}: {err}");
    }
    assert_eq!(node.lock().unwrap().take_changes(), ["PATCH app-1", "PATCH app-1"]);
    assert_eq!(node.lock().unwrap().images(), ["postgres", "sha256:1", "shop:1"]);
    let (code, out, err) = run(folder.path(), &FILE.replace("shop:1", "shop:2"), &["apply"]);
    assert_eq!((code, out.as_str()), (0, "changed app-1\nchanged app-2\n"), "{err}");
    assert_eq!(node.lock().unwrap().images(), ["postgres", "shop:2", "shop:2"]);
}

#[test]
fn a_rollback_keeps_changes_made_by_others() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    node.lock().unwrap().meddles = true;
    let file = FILE.replace("shop:1", "shop:broken").replace("replicas: 2", "replicas: 2\n    vcpus: 4");
    let (code, _, err) = run(folder.path(), &file, &["apply"]);
    assert!(code == 1 && err.contains("earlier configuration again"), "{err}");
    let spec = node.lock().unwrap().vms[1]["spec"].clone();
    assert_eq!(
        (&spec["image"], &spec["vcpus"], &spec["memory_mib"]),
        (&json!("sha256:1"), &json!(1), &json!(999))
    );
}

#[test]
fn files_of_the_same_name_do_not_change_vms_of_each_other() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let apply = |person: &str, more: &[&str]| {
        let folder = folder.path().join(person);
        std::fs::create_dir_all(&folder).unwrap();
        run(&folder, &format!("vms: {{web: {{image: '{person}'}}}}"), &[["apply"].as_slice(), more].concat())
    };
    for person in ["alice", "bob"] {
        std::fs::create_dir_all(folder.path().join(person)).unwrap();
        std::os::unix::fs::symlink(
            folder.path().join("node.sock"),
            folder.path().join(person).join("node.sock"),
        )
        .unwrap();
    }
    assert_eq!(apply("alice", &[]).0, 0);
    node.lock().unwrap().take_changes();
    let (code, out, err) = apply("bob", &[]);
    assert_eq!((code, out.as_str()), (4, ""), "{err}");
    assert!(err.contains("web of the application \"alice-shop\"") && err.contains("--take-over"), "{err}");
    assert_eq!(apply("bob", &["--dry-run"]).0, 4);
    assert_eq!(node.lock().unwrap().take_changes(), [""; 0]);
    let (code, out, err) = apply("bob", &["--take-over"]);
    assert_eq!((code, out.as_str()), (0, "changed web\n"), "{err}");
    assert_eq!(node.lock().unwrap().vms[0]["spec"]["labels"]["blixard.app"], "bob-shop");
}

#[test]
fn a_rollback_restores_the_previous_revision_and_a_second_one_undoes_it() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let (code, _, err) = run(folder.path(), FILE, &["apply", "--rollback"]);
    assert!(code == 3 && err.contains("kept nothing"), "{err}");
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    assert_eq!(run(folder.path(), FILE, &["apply", "--rollback"]).0, 3, "there is nothing before");
    let newer = FILE.replace("shop:1", "shop:2").replace("replicas: 2", "replicas: 1");
    assert_eq!(run(folder.path(), &newer, &["apply"]).0, 0);
    // This one fails, so the revision before stays the one to go back to.
    let broken = newer.replace("shop:2", "shop:broken");
    assert_eq!(run(folder.path(), &broken, &["apply"]).0, 1);
    let (code, out, err) = run(folder.path(), &newer, &["apply", "--rollback", "--dry-run"]);
    assert!(code <= 1 && !out.contains("shop:1"), "{out}{err}");
    assert_eq!(run(folder.path(), &newer, &["apply"]).0, 0);
    let (code, out, err) = code_out_err_of(folder.path(), &["apply", "--rollback=shop"]);
    assert_eq!(code, 0, "{err}");
    assert!(out.contains("changed app-1") && out.contains("created app-2"), "{out}");
    assert_eq!(node.lock().unwrap().images(), ["postgres", "shop:1", "shop:1"]);
    assert_eq!(code_out_err_of(folder.path(), &["apply", "--rollback=shop"]).0, 0);
    assert_eq!(node.lock().unwrap().images(), ["postgres", "shop:2"]);
}

#[test]
fn scaling_a_service_does_not_change_other_vms() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    node.lock().unwrap().vms[1]["spec"]["memory_mib"] = json!(999);
    node.lock().unwrap().take_changes();
    let (code, out, err) = code_out_err_of(folder.path(), &["scale", "app=3"]);
    assert_eq!((code, out.as_str()), (0, "created app-3\n"), "{err}");
    let (code, out, err) = code_out_err_of(folder.path(), &["scale", "app=1"]);
    assert_eq!((code, out.lines().count()), (0, 2), "{err}");
    assert_eq!(node.lock().unwrap().vms[1]["spec"]["memory_mib"], 999);
    let (code, _, err) = code_out_err_of(folder.path(), &["scale", "db=2"]);
    assert!(code == 2 && err.contains("replicas"), "{err}");
}

#[test]
fn an_apply_that_changes_nothing_completes_what_was_interrupted() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    node.lock().unwrap().revisions[0]["complete"] = json!(false);
    let is_complete = || node.lock().unwrap().revisions[0]["complete"] == true;
    for count in ["app=3", "app=2"] {
        let (code, _, err) = code_out_err_of(folder.path(), &["scale", count]);
        assert!(code == 0 && !is_complete(), "{err}");
    }
    let (code, _, err) = run(folder.path(), FILE, &["apply"]);
    assert_eq!((code, err.as_str()), (0, "shop is up to date.\n"));
    assert!(is_complete());
}

#[test]
fn concurrent_changes_by_others_are_not_overwritten() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    node.lock().unwrap().take_changes();
    node.lock().unwrap().is_busy = true;
    let (code, _, err) = run(folder.path(), &FILE.replace("shop:1", "shop:2"), &["apply"]);
    assert!(code != 0 && err.contains("another generation"), "{err}");
    assert_eq!(node.lock().unwrap().take_changes(), ["PATCH app-1"]);
}

#[test]
fn a_file_of_the_same_name_does_not_delete_the_vms_of_another() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    let other = "name: shop\nvms: {app: {image: shop, replicas: 2}}\n";
    let (code, _, err) = run(folder.path(), other, &["delete"]);
    assert!(code == 0 && err.contains("kept: db (--prune"), "{err}");
    assert_eq!(node.lock().unwrap().images(), ["postgres"]);
}

#[test]
fn deleting_an_application_keeps_volumes_that_it_did_not_create_and_networks_that_others_use() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let volume = |(name, labels): (&str, Value)| {
        json!({
            "id": "01KAJXG0RG0000000000000001", "project": "default", "name": name, "size_mib": 1, "generation": 1,
            "created_at_ms": 1, "exists": true, "labels": labels,
        })
    };
    let all = [
        ("own", json!({ "blixard.app": "shop" })),
        ("other", json!({ "blixard.app": "bank" })),
        ("plain", json!({})),
    ];
    node.lock().unwrap().volumes = all.map(volume).into();
    node.lock().unwrap().has_busy_networks = true;
    let file = "name: shop\nvms: {app: {image: shop}}\nvolumes: {own: , other: , plain: , missing: }\nnetworks: [back]\n";
    let (code, out, err) = run(folder.path(), file, &["delete", "--volumes"]);
    assert_eq!((code, out.as_str()), (0, "removed volume own\n"), "{err}");
    for part in ["\"bank\": the volume other", "no application: the volume plain", "the network back"] {
        assert!(err.contains(part), "{part}: {err}");
    }
    assert_eq!(node.lock().unwrap().volumes.len(), 2);
}

#[test]
fn a_volume_that_no_vm_mounts_is_created_once_and_belongs_to_the_application() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let file = "name: shop\nvolumes: {spare: 2G}\n";
    assert_eq!(run(folder.path(), file, &["diff"]), (1, "+ volume spare\n".into(), String::new()));
    let (code, out, err) = run(folder.path(), file, &["apply"]);
    assert_eq!((code, out.as_str()), (0, "created volume spare\n"), "{err}");
    assert_eq!(node.lock().unwrap().volumes[0]["size_mib"], 2048);
    assert_eq!(run(folder.path(), file, &["diff"]), (0, String::new(), String::new()));
    let (code, out, err) = run(folder.path(), file, &["delete", "--volumes"]);
    assert_eq!((code, out.as_str()), (0, "removed volume spare\n"), "{err}");
}

#[test]
fn a_vm_with_a_volume_does_not_differ_from_the_file_that_created_it() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let file = "name: shop\nvms: {db: {image: db, volumes: ['rows:/data']}}\nvolumes: {rows: 1G}\n";
    assert_eq!(run(folder.path(), file, &["apply"]).0, 0);
    assert_eq!(node.lock().unwrap().vms[0]["spec"]["placement"]["on_node_loss"], "wait");
    assert_eq!(run(folder.path(), file, &["diff"]), (0, String::new(), String::new()));
}

#[test]
fn a_hundred_vms_without_a_change_take_five_requests() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let file = "vms:\n  app: {image: shop, replicas: 100}\n";
    assert_eq!(run(folder.path(), file, &["apply"]).0, 0);
    node.lock().unwrap().requests = 0;
    assert_eq!(run(folder.path(), file, &["apply"]).0, 0);
    assert_eq!(node.lock().unwrap().requests, 5, "VMs, images, jobs, services, and what was applied");
}

#[test]
fn compose_builds_missing_images_with_docker_and_merges_the_override_file() {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
    write("compose.yaml", "name: shop\nservices: {web: {build: .}, db: {image: postgres}}");
    write("compose.override.yaml", "services: {db: {cpus: 3}}");
    write("docker", "#!/bin/sh\necho \"$@\" >> log\n[ \"$1\" != save ] || echo archive\n");
    std::fs::set_permissions(folder.path().join("docker"), std::fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", folder.path().display(), std::env::var("PATH").unwrap_or_default());
    let compose = |words: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
        command
            .env("BLIXARD_HOST", folder.path().join("node.sock"))
            .env("PATH", &path)
            .arg("compose")
            .args(words);
        code_out_err(&command.current_dir(folder.path()).stdin(Stdio::null()).output().unwrap())
    };
    let (code, out, err) = compose(&["up", "-d", "web"]);
    assert_eq!((code, out.as_str()), (0, "created network shop\ncreated shop-web-1\n"), "{err}");
    let log = std::fs::read_to_string(folder.path().join("log")).unwrap();
    assert!(log.contains("--project-name shop build -- web") && log.ends_with("save -- shop-web\n"), "{log}");
    assert_eq!(node.lock().unwrap().images(), ["shop-web"]);
    assert_eq!(compose(&["up", "-d"]).0, 0);
    assert_eq!(node.lock().unwrap().vms[1]["spec"]["vcpus"], 3);
    let (code, out, err) = compose(&["stop", "db"]);
    assert_eq!((code, out.as_str()), (0, "shop-db-1\n"), "{err}");
}

#[test]
fn compose_finds_the_file_of_the_folder_and_runs_its_services() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let file = folder.path().join("compose.yaml");
    std::fs::write(&file, "name: shop\nservices:\n  web: {image: nginx, network_mode: none, colour: red}\n")
        .unwrap();
    let compose = |words: &[&str]| {
        let words: Vec<&str> =
            ["compose", "-f", file.to_str().unwrap()].iter().chain(words).copied().collect();
        code_out_err(&blixard(folder.path(), &words))
    };
    let (code, out, err) = compose(&["up", "-d"]);
    assert_eq!((code, out.as_str()), (0, "created shop-web-1\n"), "{err}");
    assert!(err.contains("line 3: services.web.colour is not known"), "{err}");
    let (code, out, _) = compose(&["config"]);
    assert!(code == 0 && out.contains("image: nginx"), "{out}");
    assert!(compose(&["ps"]).1.contains("shop-web-1"));
    assert_eq!(compose(&["down"]).0, 0);
    assert!(node.lock().unwrap().vms.is_empty());
}

#[test]
fn vms_that_depend_on_each_other_share_a_node_and_others_are_spread() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    node.lock().unwrap().hosts = vec!["a", "b"];
    let file = format!("{FILE}  other: {{image: other, replicas: 2}}\n");
    let (code, _, err) = run(folder.path(), &file, &["apply"]);
    assert!(code == 0 && !err.contains("Warning"), "{err}");
    let place =
        |name: &str| node.lock().unwrap().vms.iter().find(|vm| vm["name"] == name).unwrap()["node"].clone();
    assert_eq!(["app-1", "app-2"].map(place), ["db"; 2].map(place));
    let is_free = |vm: &&serde_json::Value| vm["spec"]["placement"]["constraints"].get(0).is_none();
    assert_eq!(node.lock().unwrap().vms.iter().filter(is_free).count(), 3, "db and the others");
    assert_eq!(run(folder.path(), &file, &["diff"]), (0, String::new(), String::new()));
    assert_eq!(code_out_err_of(folder.path(), &["scale", "app=3"]).0, 0);
    assert_eq!(place("app-3"), place("db"));
}

#[test]
fn linked_vms_on_different_nodes_stay_there_with_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    node.lock().unwrap().hosts = vec!["a", "b"];
    let placed = FILE.replace("replicas: 2", "replicas: 2\n    constraints: [node=b]");
    assert_eq!(run(folder.path(), &placed, &["apply"]).0, 0);
    assert_eq!(node.lock().unwrap().places(), ["a", "b", "b"]);
    for vm in &mut node.lock().unwrap().vms {
        merge(vm, json!({ "spec": { "placement": { "constraints": null } } }));
    }
    assert_eq!(run(folder.path(), FILE, &["diff"]), (0, String::new(), String::new()));
    let (code, out, err) = run(folder.path(), FILE, &["apply"]);
    assert_eq!((code, out.as_str()), (0, ""), "{err}");
    for part in ["db on a, app-1 on b", "published ports", "blixard rm -f app-1 app-2"] {
        assert!(err.contains(part), "{part}: {err}");
    }
}

#[test]
fn updates_and_removal_give_a_vm_its_stop_grace_period() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    assert_eq!(run(folder.path(), FILE, &["apply"]).0, 0);
    let file = FILE.replace("postgres", "postgres, stop_grace_period: 1m30s");
    assert_eq!(run(folder.path(), &file, &["diff"]), (0, String::new(), String::new()));
    let (code, _, err) = run(folder.path(), &file.replace("postgres", "postgres:18"), &["apply"]);
    assert_eq!(code, 0, "{err}");
    assert_eq!(node.lock().unwrap().take_graces(), ["db 90000"]);
    assert_eq!(run(folder.path(), &file, &["delete"]).0, 0);
    assert_eq!(node.lock().unwrap().take_graces(), ["app-1 10000", "app-2 10000", "db 90000"]);
}

#[test]
fn compose_uses_the_stop_grace_period_unless_the_command_gives_a_time() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path());
    let file = folder.path().join("compose.yaml");
    let text = "name: shop\nservices: {db: {image: postgres, stop_grace_period: 2m}, web: {image: nginx}}";
    std::fs::write(&file, text).unwrap();
    let graces = |words: &[&str]| {
        let words = [["compose", "-f", file.to_str().unwrap()].as_slice(), words].concat();
        let (code, _, err) = code_out_err_of(folder.path(), &words);
        assert!(code == 0 && !err.contains("stop_grace_period"), "{err}");
        node.lock().unwrap().take_graces()
    };
    assert_eq!(graces(&["up", "-d"]), [""; 0]);
    assert_eq!(graces(&["restart"]), ["shop-db-1 120000", "shop-web-1 10000"]);
    assert_eq!(graces(&["restart", "-t", "3", "db"]), ["shop-db-1 3000"]);
    assert_eq!(graces(&["stop", "db"]), ["shop-db-1 120000"]);
    assert_eq!(graces(&["down"]), ["shop-web-1 10000"]);
}
