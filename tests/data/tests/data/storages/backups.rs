//! Backups and schedules of data on Ceph, and restores of the cluster.

use super::ceph::Ceph;
use super::{names, remove_all, storage_of, until_moved};
use crate::backups::add_target;
use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(0, a_vm_on_ceph_is_backed_up_incrementally_and_restored).long(),
    case!(0, a_restored_cluster_keeps_newer_volumes_and_claims).long(),
];

fn a_vm_on_ceph_is_backed_up_incrementally_and_restored(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 2) else { return };
    add_target(c);
    c.run("--name db --storage fast -v data:/data:size=128M img serve");
    c.good("blixard exec db put /a one + put /data/a one + fill /data 8 32 1");
    let first = c.good("blixard -q backup create vm:db");
    c.good("blixard exec db put /a two + put /data/a two + fill /data 64 4 2");
    let second = c.get(format!("backups/{}", c.good("blixard -q backup create vm:db")));
    // The guest also writes to the first segment of each disk.
    assert!(second["progress"]["done"].as_u64().unwrap() <= 12 << 20, "{second}");
    let digest = c.good("blixard exec db digest /data 8 64");
    c.good("blixard backup restore vm:db --as probe");
    c.has("probe", "/a /data/a", "two\ntwo");
    assert_eq!(c.good("blixard exec probe digest /data 8 64"), digest);
    assert_eq!(["vms/probe", "volumes/probe-data"].map(|it| storage_of(c, it)), ["fast"; 2]);

    // The first host does not know what was written on the second one.
    let home = c.host_of("db");
    c.good(format!("blixard rm -f probe; blixard node drain n{home}"));
    let away = until_moved(c, "db", home);
    c.good("blixard exec db fill /data 16 4 3");
    let digest = c.good("blixard exec db digest /data 8 64");
    c.good(format!("blixard node uncordon n{home}; blixard node drain n{away}"));
    until_moved(c, "db", away);
    c.good(format!("blixard node uncordon n{away}; blixard backup create volume:data"));
    c.good("blixard backup restore volume:data --as third");
    c.run("--name check -v third:/data img serve");
    assert_eq!(c.good("blixard exec check digest /data 8 64"), digest);

    c.good(format!("blixard stop db; blixard backup restore {first} --replace"));
    c.has("db", "/a /data/a", "one\none");
    assert_eq!(["vms/db", "volumes/data"].map(|it| storage_of(c, it)), ["fast"; 2]);
    assert!(names(c, "snapshot ls").iter().any(|name| name.starts_with("data@replaced-")));

    c.good("blixard schedule create s --snapshot vm:db --cron '0 0 29 2 *' --keep-last 1");
    for word in ["three", "four"] {
        c.good(format!("blixard exec db put /a {word} + put /data/a {word}; blixard schedule run s"));
    }
    until("a run has expired", || {
        names(c, "snapshot ls").iter().filter(|it| it.contains("@s-")).count() == 2
    });
    c.good("blixard exec db put /a five + put /data/a five; blixard restore --stop db --at now");
    c.has("db", "/a /data/a", "four\nfour");
    c.good("blixard schedule rm s");
    remove_all(c);
    ceph.until_unused();

    c.good("blixard backup restore vm:db");
    c.has("db", "/a /data/a", "two\ntwo");
}

fn a_restored_cluster_keeps_newer_volumes_and_claims(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 2) else { return };
    c.good("blixard node cordon n2");
    c.run("--name db --storage fast -v data:/data img serve");
    c.back_up();
    c.until_formed(2);
    c.good("blixard node uncordon n2; blixard node drain n1");
    until_moved(c, "db", 1);
    c.run("--name newer --storage slow -v rows:/rows img serve");
    c.good("blixard exec db put /a own + put /data/a data + sync; blixard exec newer put /a own + put /rows/a rows + sync");
    c.stop("node", 2);
    c.restore_backup(|| ());
    let token = c.good("mv 2/node 2/node.old; blixard -q cluster token create");
    c.start_with("node", 2, &format!("--join {token}"));
    c.until_serves(2);
    c.until("blixard exec newer get /a");
    c.good("blixard cluster restore status");
    c.until("blixard cluster restore finish");
    c.good("blixard restart db newer");
    c.has("db", "/a /data/a", "own\ndata");
    c.has("newer", "/a /rows/a", "own\nrows");
    assert_eq!(["vms/newer", "volumes/rows"].map(|it| storage_of(c, it)), ["slow"; 2]);
    remove_all(c);
    ceph.until_unused();
}
