//! What a VM, job, application, snapshot or kept disk refers to exists.

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, a_network_stays_while_a_job_needs_it),
    case!(1, a_snapshot_keeps_its_image_and_a_restore_returns_to_it),
    case!(1, a_node_is_removed_only_when_its_images_are_elsewhere),
];

fn a_network_stays_while_a_job_needs_it(c: &Cluster) {
    c.good("blixard network create back");
    c.good("blixard run --pull never --name nightly --schedule @yearly --network back img work");
    c.fails("blixard network rm back", "nightly");
    c.good("blixard job run nightly");
    c.until_phase("nightly-1", "running");
}

fn a_snapshot_keeps_its_image_and_a_restore_returns_to_it(c: &Cluster) {
    c.image("app:1", "one");
    c.image("app:2", "two");
    c.run("--name web app:1 serve");
    c.good("blixard snapshot web before; blixard update --now --pull never --image app:2 web");
    c.has("web", "/version", "two");
    c.good("blixard image prune -f; blixard restore --stop web before");
    c.has("web", "/version", "one");
}

fn a_node_is_removed_only_when_its_images_are_elsewhere(c: &Cluster) {
    c.good("head -c 8M /dev/urandom >file; tar -c file | blixard image import - --name big");
    c.good("ip link set lo mtu 1500; tc qdisc add dev lo root tbf rate 4mbit burst 256k latency 20ms");
    c.add_host(2);
    c.good("blixard node drain n1");
    c.until("blixard node rm n1");
    c.power_off(&[1]);
    c.on(2).good("blixard image save big -o saved.tar");
    c.on(2).run("big serve");
}
