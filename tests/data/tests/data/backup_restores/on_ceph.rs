//! Backups and restores of disks on Ceph whose storage, node or cluster changes.

use nix::sys::signal::Signal;

use super::{back_up, names};
use crate::backups::add_target;
use crate::harness::{Cluster, until};
use crate::storages::ceph::Ceph;
use crate::storages::{storage_of, until_moved};

const FROM: &str = "blixard cluster restore from $PWD/nas --key-file key";

fn storages(c: &Cluster, vm: &str, volume: &str) -> [String; 2] {
    [format!("vms/{vm}"), format!("volumes/{volume}")].map(|path| storage_of(c, &path))
}

pub fn backups_on_ceph_follow_a_failover_and_a_move_and_restores_choose_a_storage(c: &Cluster) {
    let Some(_ceph) = Ceph::with_storages(c, 3) else { return };
    add_target(c);
    c.good("blixard node cordon n1; blixard node cordon n2");
    c.run("--name db --storage slow -v data:/data:size=64M img serve");
    c.good("blixard node uncordon n1; blixard node uncordon n2");
    c.good("blixard exec db put /a one + put /data/a one + sync");
    // The host cannot begin the backup before it fails.
    c.signal("agent", 3, Signal::SIGSTOP);
    let backup = format!("backups/{}", c.good("blixard -q backup create -d vm:db"));
    c.power_off(&[3]);
    until_moved(c, "db", 3);
    until("it has ended", || c.get(&backup)["phase"] != "running");
    assert_eq!(c.get(&backup)["phase"], "complete", "{}", c.get(&backup));

    c.fails("blixard backup restore vm:db --as copy --storage none", "none");
    c.says("blixard backup restore vm:db --as copy --storage local", "waits for its node");
    c.has("copy", "/a /data/a", "one\none");
    assert_eq!(storages(c, "copy", "copy-data"), ["local"; 2]);
    back_up(c, "vm:copy");
    c.good("blixard stop copy; blixard backup restore vm:copy --replace --storage fast");
    c.has("copy", "/a /data/a", "one\none");
    assert_eq!(storages(c, "copy", "copy-data"), ["fast"; 2]);

    c.good("blixard stop db; blixard volume move data --storage fast");
    assert_eq!(c.get("volumes/data")["backed_up_at_ms"], c.get(&backup)["parts"][0]["at_ms"]);
    c.says("blixard backup restore volume:data --replace", "volume:data is on the storage fast");
    c.good("blixard rm -f copy; blixard volume rm copy-data");
    c.good(
        "blixard volume create --storage fast copy-data; blixard backup restore volume:copy-data --replace",
    );
    assert_eq!(storage_of(c, "volumes/copy-data"), "fast", "an unused volume has a storage too");
    c.good("blixard rm db");
    c.until("blixard storage rm slow");
    c.says("blixard backup restore vm:db --skip-existing", "the cluster has no storage slow");
    c.has("db", "/a /data/a", "one\none");
    assert_eq!(storages(c, "db", "data"), ["local", "fast"]);
}

pub fn a_cluster_on_ceph_returns_from_its_backups_or_with_its_newest_data(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 1) else { return };
    add_target(c);
    c.run("--name db --storage fast -v data:/data:size=64M img serve");
    c.good("blixard exec db put /a old + put /data/a old + sync; blixard -q backup key >key");
    back_up(c, "project");
    c.good("blixard volume snapshot data early");
    c.run("--name web -v pages:/pages:storage=slow img serve");
    c.good("blixard exec db put /a new + put /data/a new + sync; blixard exec web put /pages/a only + sync");
    c.good("blixard cluster backup create");
    let wipe = || {
        c.power_off(&[1]);
        c.good("rm -r 1/node 1/agent");
        c.add_host(1);
        c.until_formed(1);
    };
    wipe();
    let images = ceph.count_images();
    c.fails(FROM, "--adopt-volumes");
    c.fails(format!("{FROM} --no-adopt-volumes --start"), "was not adopted");
    c.has("db", "/a /data/a", "old\nold");
    assert_eq!(
        (storages(c, "db", "data"), ceph.count_images()),
        (["fast".into(), "fast".into()], images + 2)
    );
    c.fails(format!("{FROM} --adopt-volumes"), "volume restore data data@before-restore");
    c.good("blixard stop db; blixard volume restore data data@before-restore; blixard start db");
    c.has("db", "/a /data/a", "old\nnew");

    wipe();
    c.fails(format!("{FROM} --adopt-volumes"), "restore --disk-only --stop db db@before-restore");
    assert_eq!(c.vm("db")["phase"], "stopped");
    assert_eq!(names(c, "volumes"), "data data@early db@before-restore pages");
    c.good("blixard restore --disk-only db before-restore; blixard start db");
    c.has("db", "/a /data/a", "new\nnew");
    c.run("--name web -v pages:/pages img serve");
    c.has("web", "/pages/a", "only");
    c.good("blixard cluster restore finish");
}
