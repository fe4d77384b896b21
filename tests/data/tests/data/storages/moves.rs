//! `volume move` between the hosts' disks and Ceph.

use nix::sys::signal::Signal;

use super::ceph::{Ceph, POOLS};
use super::{names, remove_all, storage_of, until_moved};
use crate::harness::{Case, Cluster, case, host_in, until};

pub const ALL: &[Case] = &[
    case!(0, volumes_and_disks_move_to_ceph_and_back).long(),
    case!(0, a_move_outlives_its_client_and_its_agent_and_can_be_cancelled).long(),
];

fn volumes_and_disks_move_to_ceph_and_back(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 2) else { return };
    c.good("blixard volume create --node n1 --size 64M --label tier=db data");
    c.run("--name db -v data:/data img serve");
    c.good("blixard exec db put /a own + put /data/a early; blixard volume snapshot data s");
    c.good("blixard exec db put /data/a rows + fill /data 8 8 1");
    let digest = c.good("blixard exec db digest /data 8 8");
    let is_intact = || {
        c.has("db", "/a /data/a", "own\nrows");
        assert_eq!(c.good("blixard exec db digest /data 8 8"), digest);
        assert_eq!(c.get("volumes/data")["labels"]["tier"], "db");
    };
    for subject in ["data", "vm:db"] {
        c.fails(format!("blixard volume move {subject} --storage fast"), "stop");
    }
    c.good("blixard stop db");
    c.fails("blixard volume move data --storage missing", "there is no storage");
    for _ in 0..2 {
        c.good("blixard volume move data --storage fast; blixard volume move vm:db --storage fast");
    }
    assert_eq!(["vms/db", "volumes/data"].map(|it| storage_of(c, it)), ["fast"; 2]);
    until("the volume is deleted and the disk is kept", || {
        !c.is_stored("rows") && c.list("volume ls --kept").len() == 1
    });
    c.good("blixard start db");
    is_intact();
    c.good("blixard update --now --on-node-loss restart db; blixard node drain n1");
    until_moved(c, "db", 1);
    is_intact();

    c.good("blixard node uncordon n1; blixard stop db; blixard volume move data --storage slow");
    until("each pool has one image", || POOLS.map(|pool| ceph.images(pool).len()) == [1, 1]);
    c.fails("blixard volume move data --storage local --node n1", "mounts it and is not there");
    c.good("blixard volume move data --storage local; blixard volume move vm:db --storage local");
    ceph.until_unused();
    c.good("blixard start db");
    is_intact();
    assert_eq!([c.host_of("db"), host_in(&c.get("volumes/data"))], [2, 2]);
    assert_eq!(c.vm("db")["spec"]["placement"]["on_node_loss"], "wait");
    // The snapshot is still on the disk of a host.
    c.good("blixard volume clone data@s old");
    c.run("--name reader -v old:/old img serve");
    c.has("reader", "/old/a", "early");
}

fn a_move_outlives_its_client_and_its_agent_and_can_be_cancelled(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 1) else { return };
    c.run("--name db -v data:/data:size=128M img serve");
    c.good("blixard exec db put /data/a rows + fill /data 8 32 1");
    let digest = c.good("blixard exec db digest /data 8 32");
    let is_on = |storage: &str, images: usize| {
        until("the move has ended", || c.get("volumes/data")["moving"].is_null());
        assert_eq!(storage_of(c, "volumes/data"), storage);
        c.good("blixard start db");
        c.has("db", "/data/a", "rows");
        assert_eq!(c.good("blixard exec db digest /data 8 32"), digest);
        assert_eq!(names(c, "volume ls"), ["data"]);
        until("no other copy is left", || {
            ceph.count_images() == images && c.is_stored("rows") == (images == 0)
        });
        c.good("blixard stop db");
    };
    let until_moving = || until("it moves", || c.get("volumes/data")["moving"].is_object());
    c.good("blixard stop db");

    c.signal("rbd", 1, Signal::SIGSTOP);
    c.good("blixard volume move --detach data --storage fast");
    c.fails("blixard start db", "move");
    c.good("blixard volume move data --cancel");
    c.signal("rbd", 1, Signal::SIGCONT);
    is_on("local", 0);

    let client = c.spawn("blixard volume move data --storage fast");
    until_moving();
    drop(client);
    until("the copy has begun", || ceph.count_images() > 0);
    c.kill("agent", 1);
    c.start("agent", 1);
    is_on("fast", 1);

    c.good("blixard volume move --detach data --storage slow");
    until("the copy has begun", || !ceph.images(POOLS[1]).is_empty());
    c.power_off(&[1]);
    c.boot(&[1]);
    is_on("slow", 1);
    remove_all(c);
    ceph.until_unused();
}
