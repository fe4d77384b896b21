//! The first hour with a compose file: up, a change, and down.

use std::{env, fs};

use blixard_lab::Host;

use super::{page, page_inside};
use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(services_reach_each_other_and_keep_their_volume_through_a_change).warm().long(),
    one_host!(a_recreated_service_leaves_no_root_layer).warm().long(),
];

const SHOP: &str = r#"
services:
  web:
    image: busybox
    command: [sh, -c, "[ -e /data/index.html ] || echo $$GREETING >/data/index.html; exec httpd -f -h /data"]
    ports: ["8080:80"]
    environment: {GREETING: "${GREETING:-hello}"}
    volumes: ["rows:/data"]
    healthcheck: {test: ["CMD", "test", "-e", "/data/index.html"], interval: 1s}
  client:
    image: debian
    command: sleep 100000
    depends_on: {web: {condition: service_healthy}}
volumes:
  rows:
"#;

/// The application gets the name of its folder.
fn write_in_folder_shop(file: &str) {
    fs::create_dir("shop").unwrap();
    env::set_current_dir("shop").unwrap();
    fs::write("compose.yaml", file).unwrap();
}

fn services_reach_each_other_and_keep_their_volume_through_a_change(host: Host) {
    let greeting = || host.enter("blixard compose exec -T web sh -c 'echo $GREETING'");
    host.import("debian");
    write_in_folder_shop(SHOP);
    host.enter("blixard compose config");
    host.enter("blixard compose up -d");
    assert_eq!(page(host, "127.0.0.1", 8080), "hello");
    assert_eq!(page_inside(host, "shop-client-1", "web", 80), "hello");
    assert_eq!(greeting(), "hello");

    host.enter("GREETING=bye blixard compose up -d");
    assert_eq!(greeting(), "bye");
    assert_eq!(page(host, "127.0.0.1", 8080), "hello");
    host.shows("blixard compose ps", "shop-web-1");
    host.enter("blixard compose down -v");
    assert_eq!(host.enter("blixard ps -a -q && blixard volume ls -q -l blixard.app=shop"), "");
}

fn a_recreated_service_leaves_no_root_layer(host: Host) {
    write_in_folder_shop("services: {client: {image: busybox, command: sleep 100000}}");
    host.enter("blixard compose up -d");
    host.enter("blixard compose exec -T client sh -c 'echo mine >/root/notes'");
    host.enter("blixard compose up -d --force-recreate client");
    host.fails("blixard compose exec -T client cat /root/notes", "No such file");
    assert!(!host.enter("blixard volume ls --kept").contains("shop-client"), "as in Docker");
    host.enter("blixard compose down -v");
}
