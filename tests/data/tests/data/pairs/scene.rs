//! A project with every feature, all on one host, and a check for each of them.
//!
//! Guests do not flush their newest words, so an event that loses memory loses those.

use super::look::{leads_to, prints, serves};
use crate::backups::add_target;
use crate::harness::Cluster;

/// Forms a cluster whose last host offers the share `www`, and is the only one that takes VMs.
pub fn form(c: &Cluster, hosts: u32) {
    Cluster::share_reserve(hosts);
    c.good("mkdir www; chown 1000:1000 www");
    c.form(hosts);
    crate::folders::make_local(c, hosts);
    c.on(hosts).good(format!("blixard share --declarations {hosts}/shares add www --user 1000:1000"));
    if hosts > 1 {
        c.with_mesh(hosts);
    }
    for host in 1..=hosts {
        join_lan(c, host);
        if host < hosts {
            c.good(format!("blixard node cordon n{host}"));
        }
    }
    c.until("blixard share ls | grep www");
    c.good("blixard address-pool create lan 203.0.113.64/30");
    add_target(c);
}

/// Gives a host an interface whose prefix covers the pool. It leads nowhere.
pub fn join_lan(c: &Cluster, host: u32) {
    c.good(format!(
        "nsenter --net={host}/net sh -ec 'ip link add lan type veth peer name switch
        ip address add 203.0.113.{host}/24 dev lan; ip link set switch up; ip link set lan up'"
    ));
}

pub fn populate(c: &Cluster) {
    c.run("--name db -l app=db --health-cmd ok -v data:/data img serve");
    c.good("blixard exec db put /file early + put /data/file early; blixard snapshot db cold");
    c.good("blixard exec db put /file warm + put /data/file warm; blixard snapshot --memory db warm");
    c.good("blixard exec db put /file saved + put /data/file saved");
    c.good("blixard schedule create nightly --backup vm:db --cron @yearly; blixard schedule run nightly");
    c.good("blixard exec db put /file own + put /data/file rows");
    c.good("blixard service create front --selector app=db --drain 10ms");
    c.good("blixard address add --vm db 203.0.113.64; blixard address add --service front 203.0.113.65");

    c.run("--name nap img serve");
    c.good("blixard exec nap put /file cached; blixard suspend nap");
    c.run("--name site --share www:/www img serve");
    c.good("blixard exec site put /file page");

    c.good("blixard run --pull never -m 64M --disk 64M --name report --schedule @yearly -v in:/in -v out:/out img work");
    c.good("blixard job run report");
    c.until("blixard exec report-1 put /in/file asked + put /out/file answered");
    end_run(c, "report-1");

    c.write(
        "compose.yaml",
        "name: shop
volumes: {orders: }
services:
  till: {image: img, command: serve, mem_limit: 64M, healthcheck: {test: ok}, volumes: ['orders:/orders', /cache]}",
    );
    c.good("blixard compose up -d; blixard exec shop-till-1 put /orders/file sold + put /cache/file seen");
    add_sandbox(c);
}

/// Ends the attempt of a job with success, and waits until its VM is gone.
pub fn end_run(c: &Cluster, vm: &str) {
    c.good(format!("blixard exec {vm} exit 0"));
    c.until(format!("! blixard ps -a -o name | grep -x {vm}"));
}

/// Starts the gateway and a sandbox, whose id is in the file `box`. `sh e2b PATH [BODY]` calls the gateway.
fn add_sandbox(c: &Cluster) {
    c.good("blixard -q token create --role user --project default sdk >key");
    c.write(
        "e2b",
        r#"curl -sS --fail-with-body -m 50 -H "X-API-Key: $(cat key)" http://127.0.0.1:7450$1 ${2:+--json "$2"}"#,
    );
    c.good(
        "blixard --host https://127.0.0.1:7441 sandbox serve --memory 64M --disk 64M >1/gateway.log 2>&1 &",
    );
    c.until("sh e2b /health");
    c.good(
        r#"sh e2b /sandboxes '{"templateID": "img", "timeout": 3600}' | grep -oP '"sandboxID":"\K\w+' >box"#,
    );
    c.good("blixard exec sandbox-$(cat box) put /file draft; sh e2b /sandboxes/$(cat box)/pause {}");
}

/// Uses each feature, and finds all its data. This consumes the scene.
pub fn check_all(c: &Cluster) {
    check_volume(c, "db");
    check_suspension(c, "nap");
    check_job(c);
    check_application(c);
    check_sandbox(c);
    check_service_and_addresses(c, "db");
    c.has("site", "/file", "page");
    check_backups(c, "db");
    check_snapshots(c, "db");
}

pub fn check_volume(c: &Cluster, vm: &str) {
    c.has(vm, "/file /data/file", "own\nrows");
}

pub fn check_suspension(c: &Cluster, vm: &str) {
    c.until_phase(vm, "suspended");
    c.good(format!("blixard resume {vm}"));
    c.has(vm, "/file", "cached");
}

pub fn check_job(c: &Cluster) {
    c.good("blixard job run report");
    c.has("report-2", "/in/file /out/file", "asked\nanswered");
    end_run(c, "report-2");
}

pub fn check_application(c: &Cluster) {
    c.says("blixard compose up -d", "up to date");
    c.has("shop-till-1", "/orders/file /cache/file", "sold\nseen");
    c.good("blixard compose up -d --force-recreate");
    c.has("shop-till-1", "/orders/file /cache/file", "sold\nseen");
}

/// The gateway lists only this sandbox, and resumes it.
pub fn check_sandbox(c: &Cluster) {
    c.good(r#"sh e2b /v2/sandboxes | grep -oP '"sandboxID":"\K\w+' | cmp - box"#);
    c.good(r#"sh e2b /sandboxes/$(cat box)/connect '{"timeout": 3600}'"#);
    prints(c, "blixard exec $(tr a-z A-Z <box) get /file", "draft");
}

pub fn check_service_and_addresses(c: &Cluster, vm: &str) {
    serves(c, "front", vm);
    leads_to(c, "203.0.113.64", vm);
    c.until("blixard address ls | grep -w front | grep -w active");
}

/// The backup from before the event can be restored, and the schedule makes a newer one.
pub fn check_backups(c: &Cluster, vm: &str) {
    c.good("blixard backup restore vm:db --as before");
    c.has("before", "/file /data/file", "saved\nsaved");
    c.good(format!("blixard schedule run nightly; blixard backup restore vm:{vm} --as after"));
    check_volume(c, "after");
}

pub fn check_snapshots(c: &Cluster, vm: &str) {
    c.good(format!("blixard restore --stop {vm} db-warm"));
    c.has(vm, "/file /data/file", "warm\nwarm");
    c.good(format!("blixard restore --stop {vm} cold"));
    c.has(vm, "/file /data/file", "early\nearly");
}
