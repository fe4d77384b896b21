//! The events that take a feature from its host: drain, move and loss.

use super::look::{are_on, serves};
use super::scene::{check_all, form, join_lan, populate};
use crate::harness::{Cluster, until};

pub fn everything_but_a_share_leaves_a_drained_host(c: &Cluster) {
    form(c, 3);
    populate(c);
    c.good("blixard node uncordon n1 n2");
    c.fails("blixard node drain --wait n3", "default/site");
    are_on(c, "site", 3);
    c.until("[ $( (blixard ps -a -o wide; blixard volume ls; blixard address ls) | grep -cw n3) = 1 ]");
    check_all(c);
}

pub fn everything_but_a_share_moves_on_request(c: &Cluster) {
    form(c, 2);
    populate(c);
    c.good("blixard node uncordon n1");
    c.fails("blixard migrate site --to n1 --restart", "uses a folder of its host");
    c.good("for vm in db nap shop-till-1 sandbox-$(cat box); do blixard migrate $vm --to n1; done");
    c.good("blixard volume move in --node n1");
    are_on(c, "db db-warm nap shop-till-1", 1);
    are_on(c, "site", 2);
    c.until("[ $( (blixard ps -a -o wide; blixard volume ls) | grep -cw n2) = 1 ]");
    check_all(c);
}

/// Without the mesh, only a user's own move separates the VMs of a compose file.
pub fn an_application_is_not_split_by_a_preemption_and_heals_after_a_move(c: &Cluster) {
    c.without_mesh();
    let usual = "image: img, command: serve, healthcheck: {test: ok}";
    c.write(
        "compose.yaml",
        format!(
            "name: shop
volumes: {{orders: }}
services:
  cache: {{{usual}, mem_limit: 2G}}
  till: {{{usual}, mem_limit: 128M, depends_on: [cache], volumes: ['orders:/orders']}}"
        ),
    );
    c.good("blixard node cordon n2; blixard compose up -d; blixard node uncordon n2");
    c.good("blixard exec shop-till-1 put /orders/file sold");
    let urgent = "--priority 900 --preempt lower-priority --constraint node=n1";
    c.good(format!(
        "blixard run -d --wait ready --pull never --disk 64M -m 3G --name urgent {urgent} img serve"
    ));
    c.good("blixard rm -f urgent");
    until("both run", || ["shop-cache-1", "shop-till-1"].iter().all(|vm| c.vm(vm)["phase"] == "running"));
    are_on(c, "shop-cache-1 shop-till-1", 1);

    c.good("blixard migrate shop-cache-1 --to n2; blixard compose up -d --no-deps --force-recreate till");
    c.has("shop-till-1", "/orders/file", "sold");
    c.good("blixard compose up -d --no-deps --force-recreate cache");
    are_on(c, "shop-cache-1 shop-till-1", 1);
}

pub fn everything_waits_for_a_lost_host_and_returns_with_it(c: &Cluster) {
    form(c, 3);
    populate(c);
    c.good("blixard node uncordon n1 n2; for vm in db site shop-till-1; do blixard exec $vm sync; done");
    c.power_off(&[3]);
    c.declare_down(3);

    serves(c, "front", "");
    c.until("blixard address ls | grep -w front | grep -w active | grep -w 'n[12]'");
    c.fails("blixard resume nap", "n3, which is down");
    c.fails("blixard resume nap --on n1", "n3");
    c.fails("blixard volume move data --node n1", "n3");
    c.fails("blixard restore --stop db cold", "n3 is down");
    c.fails("blixard schedule run nightly", "n3");
    c.fails("blixard compose up -d --force-recreate", "No VM was removed or changed");
    c.fails(r#"sh e2b /sandboxes/$(cat box)/connect '{"timeout": 3600}'"#, "n3");
    are_on(c, "db db-warm nap site shop-till-1", 3);

    c.boot(&[3]);
    join_lan(c, 3);
    c.until_formed(3);
    c.until("for vm in db site shop-till-1; do blixard exec $vm sync; done");
    check_all(c);
}
