//! The events that give an object a twin, a past or another name: copy, restore and rename.

use super::look::{leads_to, prints, serves};
use super::scene::{
    check_all, check_application, check_backups, check_job, check_sandbox, check_service_and_addresses,
    check_snapshots, check_suspension, check_volume, end_run, form, populate,
};
use crate::harness::Cluster;

pub fn a_copy_has_the_data_and_takes_nothing_from_its_original(c: &Cluster) {
    form(c, 1);
    populate(c);
    c.write("token", c.add_cluster(3).good("blixard -q token create --role admin --ttl 1d all"));
    c.good("blixard context add b -H https://127.0.0.1:7443 --token-stdin <token");

    c.good("blixard stop site shop-till-1");
    c.fails("blixard copy shop-till-1 --to b", "application");
    c.fails("blixard copy nap --to b", "suspended");
    c.fails("blixard copy db-warm --to b", "a snapshot with memory");
    c.fails("blixard copy sandbox-$(cat box) --to b", "suspended");
    c.fails("blixard copy site --to b", "shares");
    prints(c, "blixard --context b -o name ps -a; blixard --context b -o name volume ls", "");

    c.good("blixard start site shop-till-1; blixard stop db; blixard copy db --to b; blixard start db");
    c.good("blixard --context b start db; blixard volume snapshot data mark");
    c.good("blixard volume copy data@mark --name marked --to b");
    prints(c, "blixard --context b exec db get /file /data/file + put /data/file other", "own rows");
    prints(
        c,
        "for it in address service schedule backup snapshot; do blixard --context b -o name $it ls; done",
        "",
    );

    c.fails("blixard fork site", "share");
    c.good("blixard fork nap twin; blixard fork sandbox-$(cat box) loose; blixard fork --suspended db spare");
    prints(
        c,
        "for vm in twin loose; do blixard exec $vm get /file + put /file other + sync; done",
        "cached draft",
    );
    check_all(c);
    c.good("blixard job run report");
    c.until_phase("report-3", "running");
    c.fails("blixard copy report-3 --to b", "job");
}

pub fn a_restore_in_place_keeps_what_refers_to_its_vms(c: &Cluster) {
    form(c, 1);
    populate(c);
    c.good("blixard backup create project");
    c.good("blixard exec db put /file wrong + put /data/file wrong; blixard exec shop-till-1 put /orders/file wrong");
    c.good("blixard exec site put /file wrong; blixard stop db site shop-till-1");
    c.fails("blixard backup restore vm:nap --replace", "nap");
    c.good("blixard job rm report; blixard service rm front; blixard volume rm in out");
    c.good("blixard backup restore vm:site --replace; blixard backup restore app:shop --replace");
    c.good("blixard backup restore vm:db --replace; blixard backup restore project --skip-existing");

    check_volume(c, "db");
    check_suspension(c, "nap");
    c.good("blixard job run report");
    c.has("report-1", "/in/file /out/file", "asked\nanswered");
    check_application(c);
    check_sandbox(c);
    check_service_and_addresses(c, "db");
    c.has("site", "/file", "page");
    c.says("blixard inspect site", "/www");
    c.good("blixard schedule run nightly");
    c.fails("blixard restore --stop db db-warm", "snapshot");
    c.good("blixard restore --stop db cold");
    c.has("db", "/file /data/file", "early\nearly");
    leads_to(c, "203.0.113.64", "db");
}

pub fn a_renamed_vm_keeps_all_that_it_has(c: &Cluster) {
    form(c, 1);
    populate(c);
    c.says("blixard rename db store", "the schedule nightly now covers vm:store");
    c.good("blixard rename nap doze; blixard rename site pages; blixard rename sandbox-$(cat box) mine");
    // Nothing of the renamed VM may pass to the next one with its name.
    c.run("--name db img serve");

    check_volume(c, "store");
    check_suspension(c, "doze");
    check_sandbox(c);
    check_service_and_addresses(c, "store");
    c.good("blixard restart pages");
    c.has("pages", "/file", "page");
    check_backups(c, "store");
    check_snapshots(c, "store");

    check_job(c);
    c.good("blixard job run report");
    c.until_phase("report-3", "running");
    c.good("blixard rename report-3 late");
    end_run(c, "late");
    c.until("[ $(blixard job ls report | grep -c succeeded) = 3 ]");

    c.good("blixard rename shop-till-1 counter");
    c.fails("blixard compose up -d", "the VM \"counter\" uses the volume");
    c.good("blixard compose up -d --remove-orphans");
    c.has("shop-till-1", "/orders/file /cache/file", "sold\nseen");
    serves(c, "front", "store");
}
