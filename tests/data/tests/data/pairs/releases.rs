//! The events of applications: rollback and scale.

use super::look::{leads_to, prints, serves};
use super::scene::{end_run, form};
use crate::harness::Cluster;

/// Applies release 1 of an application that has every feature which it can have.
fn deploy(c: &Cluster) {
    form(c, 1);
    c.write(
        "shop.yaml",
        "name: shop
volumes: {data: 64M, out: 64M}
vms:
  db: {image: shop, command: serve, memory: 64M, disk: 64M, health: ok, replicas: 1, volumes: ['data:/data']}
  web: {image: shop, command: serve, memory: 64M, disk: 64M, health: ok, replicas: 2, service: {drain: 10ms}}
  site: {image: shop, command: serve, memory: 64M, disk: 64M, health: ok, replicas: 1, volumes: ['./www:/www']}
  report: {image: shop, command: work, memory: 64M, disk: 64M, schedule: '@yearly', volumes: ['out:/out']}",
    );
    c.image("shop", "1");
    c.good(
        "blixard apply -f shop.yaml; blixard exec db-1 put /data/file rows; blixard exec web-2 put /file two",
    );
    c.good(
        "blixard address add --vm web-2 203.0.113.64; blixard address add --service shop-web 203.0.113.65",
    );
    c.good("blixard schedule create nightly --backup app:shop --cron @yearly");
}

pub fn a_rollback_changes_the_program_and_keeps_the_data(c: &Cluster) {
    deploy(c);
    c.image("shop", "2");
    c.good(
        "blixard apply -f shop.yaml; blixard exec db-1 put /data/file newer; blixard snapshot db-1 second",
    );
    c.good("blixard schedule run nightly; blixard exec db-1 put /data/file newest");
    c.good("blixard exec web-2 put /file cached; blixard suspend web-2; blixard job run report");
    c.until("blixard exec report-1 put /out/file sum");

    c.good("blixard apply --rollback -f shop.yaml");
    c.has("db-1", "/version /data/file", "1\nnewest");
    c.has("web-2", "/version /file", "1\ncached");
    c.has("site-1", "/version", "1");
    c.says("blixard inspect site-1", "\"shares\"");
    serves(c, "shop-web", "web-1 web-2");
    leads_to(c, "203.0.113.64", "web-2");
    // The run that has begun ends with its own release.
    c.has("report-1", "/version", "2");
    end_run(c, "report-1");
    c.good("blixard job run report");
    c.has("report-2", "/version /out/file", "1\nsum");

    c.good("blixard backup restore vm:db-1 --as saved; blixard restore --stop db-1 second");
    c.has("saved", "/version /data/file", "2\nnewer");
    c.has("db-1", "/version /data/file", "2\nnewer");
}

pub fn scaling_touches_only_the_replicas_that_come_and_go(c: &Cluster) {
    deploy(c);
    c.fails("blixard scale db=2", "data");
    c.fails("blixard scale report=2", "report");
    prints(c, "blixard ps -a -o name | sort", "db-1 site-1 web-1 web-2");

    c.good(
        "blixard snapshot web-2 before; blixard snapshot --memory web-2 warm; blixard schedule run nightly",
    );
    c.good("blixard exec web-1 put /file cached; blixard suspend web-1; blixard scale web=3 site=2 db=0");
    c.until_phase("web-1", "suspended");
    serves(c, "shop-web", "web-2 web-3");
    c.says("blixard inspect site-2", "\"shares\"");

    c.good("blixard exec web-3 put /file three; blixard suspend web-3; blixard scale web=1 site=1");
    prints(c, "blixard ps -a -o name | sort", "site-1 web-1 web-2-warm");
    c.until("blixard address ls | grep -F 203.0.113.64 | grep reserved");
    c.until("head -qc 1024 1/agent/volumes/*.img | grep -a three");

    c.good("blixard scale web=2 db=1; blixard resume web-1");
    c.has("web-1", "/file", "cached");
    c.has("db-1", "/data/file", "rows");
    serves(c, "shop-web", "web-1 web-2");
    leads_to(c, "203.0.113.64", "web-2");
    c.good("blixard restore --stop web-2 before; blixard backup restore vm:web-2 --as saved");
    c.has("web-2", "/file", "two");
    c.has("saved", "/file", "two");
    c.good("blixard schedule run nightly");
    serves(c, "shop-web", "web-1 web-2");
}
