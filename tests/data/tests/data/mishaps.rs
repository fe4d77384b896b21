//! Disks survive lost folders, failing services and reboots.

use std::time::Duration;

use crate::harness::{Case, Cluster, case, stays, until, within};

pub const ALL: &[Case] = &[
    case!(1, a_service_that_starts_without_its_folder_costs_no_disk),
    case!(3, a_vm_stays_if_its_agent_cannot_store_plans_and_moves_if_the_agent_is_dead).long(),
    case!(3, an_announced_reboot_keeps_disks_and_keys_and_starts_each_vm_once),
    case!(1, vms_of_two_networks_restart_after_an_upgrade_of_the_services),
];

fn a_service_that_starts_without_its_folder_costs_no_disk(c: &Cluster) {
    c.run("--name db img serve");
    c.good("blixard exec db put /file orders");
    let while_stopped = |service, script| {
        c.stop(service, 1);
        c.good(script);
        c.start(service, 1);
    };
    while_stopped("node", "mv 1/node away");
    c.until("grep 'refuses the plan' 1/node.log");
    while_stopped("node", "rm -r 1/node; mv away 1/node");
    c.until_serves(1);
    c.has("db", "/file", "orders");
    assert_eq!(c.starts("db"), 1);

    c.good("blixard stop db");
    while_stopped("agent", "mv 1/agent away");
    c.fails("blixard start db", "volume");
    while_stopped("agent", "rm -r 1/agent; mv away 1/agent");
    c.good("blixard start db");
    c.has("db", "/file", "orders");
}

fn a_vm_stays_if_its_agent_cannot_store_plans_and_moves_if_the_agent_is_dead(c: &Cluster) {
    c.run("--name db --on-node-loss restart img serve");
    let home = c.host_of("db");
    // The agent has its journal open. The next agent begins with a whole plan, which it cannot store.
    c.good(format!("mount --bind {home}/agent/plan.json {home}/agent/plan.json"));
    c.restart("agent", home);
    c.image("another", "another");
    c.until(format!("grep 'refuses the plan' {home}/node.log"));
    stays(12, "db runs", || c.vm("db")["phase"] == "running" && c.host_of("db") == home);
    c.good(format!("umount {home}/agent/plan.json"));
    c.kill("agent", home);
    within(Duration::from_secs(120), "db has started again", || c.starts("db") == 2);
    assert_ne!(c.host_of("db"), home);
}

fn an_announced_reboot_keeps_disks_and_keys_and_starts_each_vm_once(c: &Cluster) {
    c.on(3).good("echo value | blixard secret set password; blixard secret rotate-key");
    c.good("blixard node cordon n1 n2");
    for words in ["db", "store -v data:/data", "idle"] {
        c.run(format!("--name {words} img serve"));
    }
    c.good("blixard node uncordon n1 n2; blixard stop idle; blixard exec db put /file orders");
    c.good("blixard node reboot n3");
    c.shut_down(3);
    c.good("rm -r 3/node/secret-keys");
    stays(12, "db waits for longer than two leases", || c.host_of("db") == 3);
    c.good("blixard secret rotate-key");
    c.boot(&[3]);
    c.has("db", "/file", "orders");
    c.until_phase("store", "running");
    c.on(3).good("blixard secret rotate-key");
    until("both starts are logged", || c.starts("db") > 1 && c.starts("store") > 1);
    assert_eq!(["db", "store", "idle"].map(|vm| c.starts(vm)), [2, 2, 1]);
}

fn vms_of_two_networks_restart_after_an_upgrade_of_the_services(c: &Cluster) {
    c.run("--name db img serve");
    for command in ["one", "two"] {
        c.write("compose.yaml", format!("name: shop\nservices:\n  web: {{image: img, command: {command}}}"));
        c.good("blixard compose up -d");
    }
    c.restart("netd", 1);
    c.restart("agent", 1);
    c.good("blixard restart shop-web-1 db");
    assert!(!c.get("/v1/health").to_string().contains("belongs to"));
}
