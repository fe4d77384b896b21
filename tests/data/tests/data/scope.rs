//! Commands about applications and nodes do all that they say and no more, or refuse before any change.

use serde_json::json;

use crate::compose_data::UP;
use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, down_deletes_no_data_of_a_service_whose_profile_is_off),
    case!(2, a_node_that_is_off_is_removed_only_by_force),
    case!(1, apply_and_its_rollback_send_changed_files_or_refuse),
    case!(1, a_dependency_that_cannot_be_met_is_refused),
];

fn down_deletes_no_data_of_a_service_whose_profile_is_off(c: &Cluster) {
    let file = "
name: shop
services:
  app: {image: img, command: serve, volumes: ['uploads:/uploads']}
  tool: {image: img, command: serve, profiles: [tools], volumes: ['notes:/notes', /cache]}
volumes: {uploads: , notes: }";
    c.write("compose.yaml", file);
    let up = "blixard compose --profile tools up -d";
    c.good(format!("{up}; blixard exec shop-app-1 put /uploads/a photo"));
    c.good("blixard exec shop-tool-1 put /notes/a minutes + put /cache/a drafts");
    // The second one finds no VM that mounts the volume.
    c.good("blixard compose down -v; blixard compose down -v");
    assert!(c.list("ps -a").is_empty() && c.is_stored("drafts"));
    c.good(up);
    c.has("shop-app-1", "/uploads/a", "-");
    c.has("shop-tool-1", "/notes/a", "minutes");
    c.good(format!("blixard compose --profile tools down -v; {UP} tool"));
    c.has("shop-tool-1", "/notes/a", "-");
}

fn a_node_that_is_off_is_removed_only_by_force(c: &Cluster) {
    c.power_off(&[2]);
    c.fails("blixard node rm n2", "may have kept disks");
    assert_eq!(c.list("node ls").len(), 2);
    c.good("blixard node rm --force n2");
    assert_eq!(c.list("node ls").len(), 1);
}

fn apply_and_its_rollback_send_changed_files_or_refuse(c: &Cluster) {
    let write = |command: &str, volumes: &str| {
        let web = format!("image: img, command: {command}, health: {{command: check}}");
        c.write("app.yaml", format!("name: shop\nvms:\n  web: {{{web}, volumes: [{volumes}]}}"));
    };
    let (apply, diff) = ("blixard apply -f app.yaml", "blixard diff -f app.yaml");
    let (back, copies) = ("blixard apply --rollback=shop", || c.vm("web")["attachments"]["copies"].clone());
    let both = "'./conf:/conf:ro', './rows:/rows:copy'";
    write("serve", both);
    c.good(format!("mkdir rows; echo one >conf; {apply}; blixard exec web put /a own; echo two >conf"));
    let first = copies();
    c.says(format!("{diff} || echo result $?"), "result 1");
    c.says(apply, "sent files to web");
    assert_ne!(copies(), first);
    assert_eq!(c.vm("web")["start"], 2);
    c.has("web", "/a", "own");
    c.good(diff);

    c.fails(back, "this folder lacks them");
    c.says(format!("echo one >conf; {back}"), "sent files to web");
    assert_eq!(copies(), first);

    write("sick", both);
    c.fails(format!("echo three >conf; {apply}"), "except for the files that were sent");
    assert_ne!(copies(), first);
    assert_eq!(c.vm("web")["spec"]["command"], json!(["serve"]));

    let last = copies();
    write("serve", "'./conf:/conf:ro'");
    c.fails(apply, "what it has written");
    c.good(format!("{apply} --keep-files"));
    assert_eq!(copies(), last);
}

fn a_dependency_that_cannot_be_met_is_refused(c: &Cluster) {
    let write = |db: &str| {
        let app = "app: {image: img, command: serve, depends_on: {db: {condition: service_healthy}}}";
        c.write(
            "compose.yaml",
            format!("name: shop\nservices:\n  {app}\n  db: {{image: img, command: serve, {db}}}"),
        );
    };
    for (db, reason) in [
        ("healthcheck: {retries: 2}", "no health check"),
        ("healthcheck: {test: check, disable: true}", "no health check"),
        ("healthcheck: {test: check}, profiles: [data]", "its profile is off"),
    ] {
        write(db);
        c.fails(UP, reason);
    }
    assert!(c.list("ps -a").is_empty());
    c.good("blixard compose --profile data up -d; blixard compose down");
    assert!(c.list("ps -a").is_empty());
}
