//! Growth, snapshots, clones, exports and imports.

use super::ceph::{Ceph, POOLS};
use super::{names, remove_all, storage_of};
use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(0, volumes_and_disks_grow_and_are_copied_while_their_vm_runs).long(),
    case!(0, a_volume_outlasts_the_longest_chain_of_clones).long(),
];

fn replaced(c: &Cluster) -> Vec<String> {
    names(c, "snapshot ls").into_iter().filter(|name| name.contains("@replaced-")).collect()
}

fn volumes_and_disks_grow_and_are_copied_while_their_vm_runs(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 2) else { return };
    c.run("--name db --storage fast -v data:/data:size=32M img serve");
    c.fails("blixard exec db fill /data 40 4 1", "not on the disk");
    c.good("blixard volume grow data 64M");
    c.until("blixard exec db fill /data 40 4 1");
    let digest = c.good("blixard exec db digest /data 40 4");
    c.good(
        "blixard exec db put /a one + put /data/a one; blixard volume snapshot data s; blixard snapshot db s",
    );
    c.good("blixard exec db put /a two + put /data/a two + fill /data 40 4 2");
    c.good("blixard volume clone data@s old; blixard volume clone data new");
    c.good("blixard volume clone --storage local data@s here; blixard volume clone vm:db disk");
    assert_eq!(c.starts("db"), 1);
    c.run("--name check -v old:/old -v new:/new -v here:/here img serve");
    c.has("check", "/old/a /new/a /here/a", "one\ntwo\none");
    assert_eq!(c.good("blixard exec check digest /here 40 4"), digest);
    assert_eq!(
        ["old", "disk", "here"].map(|it| storage_of(c, &format!("volumes/{it}"))),
        ["fast", "fast", "local"]
    );
    c.good("blixard exec check put /old/a changed; blixard rm -f check");

    // A restore keeps what it replaces.
    c.fails("blixard volume restore data s", "db");
    c.good("blixard stop db; blixard restore db s; blixard start db");
    c.has("db", "/a /data/a", "one\none");
    assert_eq!(c.good("blixard exec db digest /data 40 4"), digest);
    let before = replaced(c);
    assert_eq!(before.len(), 2, "{before:?}");
    let disk = before.iter().find_map(|name| name.strip_prefix("db@")).unwrap();
    c.good(format!("blixard restore --stop --disk-only db {disk}"));
    c.has("db", "/a /data/a", "two\none");
    c.good("blixard update --now --disk 96M db");
    // The stand-in's devices are files, and raising the VMM's limit for files needs CAP_SYS_RESOURCE.
    c.until("blixard exec db digest / 90 1");

    // Snapshots outlive their originals.
    c.good("blixard rm -f db; blixard volume rm data old new");
    c.good("blixard volume export data@s -o out.img");
    // An import ends with the file system, which the stand-in's guest has not enlarged.
    c.good("blixard volume import --storage slow copy out.img; blixard volume export copy -o copy.img");
    c.good("cmp -n 32M copy.img out.img");
    until("the copy for the export is gone", || ceph.images(POOLS[1]).len() == 1);
    c.good("blixard volume clone data@s late");
    c.run("--name later --storage fast -v late:/late -v copy:/copy img serve");
    c.good("blixard restore --stop --disk-only later db@s");
    c.has("later", "/a /late/a /copy/a", "one\none\none");
    assert_eq!(c.good("blixard exec later digest /late 40 4"), digest);
    remove_all(c);
    ceph.until_unused();
}

/// The kernel maps no image with more than 16 ancestors.
fn a_volume_outlasts_the_longest_chain_of_clones(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 1) else { return };
    c.run("--name db -v data:/data:size=32M,storage=fast img serve");
    c.good("blixard exec db put /data/a first + fill /data 8 4 1");
    let digest = c.good("blixard exec db digest /data 8 4");
    c.good("blixard stop db");
    // Each round adds two generations.
    for round in 0..9 {
        c.good(format!("blixard volume snapshot data s{round}; blixard volume restore data s{round}"));
    }
    assert!(ceph.ancestors(POOLS[0], c.get("volumes/data")["id"].as_str().unwrap()) <= 16);
    c.good(format!("blixard snapshot rm {}", names(c, "snapshot ls").join(" ")));
    until("only the volume is left", || ceph.images(POOLS[0]).len() == 1);
    c.good("blixard start db");
    c.has("db", "/data/a", "first");
    assert_eq!(c.good("blixard exec db digest /data 8 4"), digest);
    remove_all(c);
    ceph.until_unused();
}
