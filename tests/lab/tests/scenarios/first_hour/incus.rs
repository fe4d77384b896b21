//! The first hour of an Incus user: snapshots, changes in place, and networks.
//!
//! A guest's `/dev/shm` is in memory only, so a file there shows whether the guest has booted again.

use blixard_lab::Host;

use super::page_inside;
use crate::scenario::{Scenario, one_host};
use crate::terminal::Terminal;

pub const ALL: &[Scenario] = &[
    one_host!(a_vm_goes_back_to_a_snapshot_and_gets_another_name).warm().long(),
    one_host!(a_snapshot_with_memory_brings_back_the_running_guest).also_in_rig().long(),
    one_host!(an_update_takes_effect_at_once_or_at_the_next_start).warm().long(),
    one_host!(vms_of_different_networks_reach_each_other_only_after_network_allow).long(),
];

fn a_vm_goes_back_to_a_snapshot_and_gets_another_name(host: Host) {
    host.run_idle("box", &[]);
    host.enter("blixard exec box sh -c 'echo good >/etc/state'");
    host.enter("blixard snapshot box clean");
    host.enter("blixard exec box sh -c 'echo bad >/etc/state; sync'");
    host.enter("blixard restore --stop box clean");
    host.enter("blixard start box");
    assert_eq!(host.enter("blixard exec box cat /etc/state"), "good");

    host.enter("blixard rename box case");
    host.enter("blixard stop -t 1 case");
    host.enter("blixard cp case:/etc/state state");
    assert_eq!(host.enter("cat state"), "good");
    host.enter("blixard rm case");
}

fn a_snapshot_with_memory_brings_back_the_running_guest(host: Host) {
    host.enter("blixard network create --subnet 10.123.0.0/24 own");
    host.run_idle("one", &["--network=own", "--ip=10.123.0.9", "--hostname=first", "--network-alias=pages"]);
    host.enter("blixard exec one sh -c 'echo kept >/dev/shm/mark'");
    host.enter("blixard snapshot --memory one before");
    host.enter("blixard exec one rm /dev/shm/mark");
    host.enter("blixard restore --stop one before");
    assert_eq!(host.enter("blixard exec one cat /dev/shm/mark"), "kept");
    host.enter("blixard snapshot rm one-before");
    host.remove("one");
    host.until("blixard network rm own");
}

fn an_update_takes_effect_at_once_or_at_the_next_start(host: Host) {
    let command = || host.enter("blixard exec box cat /dev/shm/command");
    let inspect = |fields| host.enter(&format!("blixard inspect box | jq -c '.[0] | [{fields}]'"));
    host.run_idle("box", &[]);
    host.enter("blixard exec box sh -c 'echo first >/dev/shm/command; echo good >/etc/state'");

    // These change at once, so even --now does not restart the VM.
    host.enter("blixard update --now box --priority 300 --restart on-failure");
    assert_eq!(
        inspect(".spec.placement.priority, .spec.restart.when, .next_start"),
        r#"[300,"on_failure",null]"#
    );
    host.shows(
        "blixard update box --health-cmd 'grep -qx second /dev/shm/command' --health-interval 2s \
        --health-start-period 10m -- sh -c 'echo second >/dev/shm/command; exec sleep 100000'",
        "at the next start: command, health (",
    );
    assert_eq!(command(), "first");
    assert_eq!(inspect(".health"), "[null]");
    host.enter("blixard restart box");
    host.wait_for("healthy", "box").good();
    assert_eq!(command(), "second");

    host.enter(
        "blixard update --now box --cpus 2 -m 320M --disk 2G --priority 400 \
        --health-cmd 'grep -qx third /dev/shm/command' \
        -- sh -c 'echo third >/dev/shm/command; exec sleep 100000'",
    );
    host.wait_for("healthy", "box").good();
    assert_eq!(command(), "third");
    assert_eq!(inspect(".spec.placement.priority, .next_start"), "[400,null]");
    assert_eq!(host.enter("blixard exec box nproc"), "2");
    assert_eq!(host.enter("blixard exec box cat /etc/state"), "good");
}

fn vms_of_different_networks_reach_each_other_only_after_network_allow(host: Host) {
    host.import("debian");
    host.enter("blixard network create back");
    host.run(
        "db",
        &["--network=back"],
        "busybox",
        &["sh", "-c", "echo rows >/index.html; exec httpd -f -h /"],
    );
    host.run("app", &[], "debian", &["sleep", "100000"]);
    let address = host.enter("blixard inspect db | jq -r '.[0].addresses[0]'");
    host.soon_shows(&format!("blixard exec db wget -qO- http://{address}/"), "rows");
    let connect = format!("blixard exec app timeout 5 bash -c 'exec 3<>/dev/tcp/{address}/80'");
    assert_ne!(host.sh(&connect).code, 0);

    host.enter("blixard network allow default back");
    host.until(&connect);
    assert_eq!(page_inside(host, "app", &address, 80), "rows");
    assert_eq!(page_inside(host, "app", "db", 80), "rows");
    host.enter("blixard rm -f db app");
    host.enter("blixard network rm back");
}
