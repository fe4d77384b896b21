//! The first hour of a kubectl user: diff, apply, a rollback, and delete.

use std::fs;

use blixard_lab::Host;

use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] =
    &[one_host!(an_application_is_applied_rolled_back_scaled_and_deleted).warm().long()];

const APP: &str = r#"
name: app
vms:
  web:
    image: busybox
    command: [sh, -c, "echo version $VERSION; exec httpd -f -h /etc"]
    env: {VERSION: one}
    replicas: 2
volumes:
  spare: 64M
"#;

fn an_application_is_applied_rolled_back_scaled_and_deleted(host: Host) {
    let version = || host.enter("blixard exec pod/web-2 -- sh -c 'echo $VERSION'");
    fs::write("app.yaml", APP).unwrap();
    host.fails("blixard diff -f app.yaml", "web-2");
    host.enter("blixard apply -f app.yaml");
    assert_eq!(host.enter("blixard diff -f app.yaml"), "");
    assert_eq!(host.enter("blixard ps --sort name -o name"), "web-1\nweb-2");
    assert_eq!(host.enter("blixard volume ls -q -l blixard.app=app"), "spare");

    fs::write("next.yaml", APP.replace("VERSION: one", "VERSION: two")).unwrap();
    host.enter("blixard apply -f next.yaml");
    assert_eq!(version(), "two");
    host.soon_shows("blixard logs --since 1h --timestamps -l blixard.app=app", "version two");
    host.enter("blixard apply --rollback -f next.yaml");
    assert_eq!(version(), "one");

    fs::write("app.yaml", APP.replace("replicas: 2", "replicas: 1")).unwrap();
    host.enter("blixard apply -f app.yaml");
    assert_eq!(host.enter("blixard ps -o name"), "web-1");
    host.enter(r#"blixard volume rm "$(blixard volume ls --kept | awk '$2 == "web-2" { print $1 }')""#);
    host.enter("blixard delete -f app.yaml --volumes");
    assert_eq!(host.enter("blixard volume ls -q -l blixard.app=app"), "");
}
