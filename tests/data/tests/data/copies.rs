//! Snapshots, exports and imports are complete, and only a command that names data deletes it.

use crate::harness::{Case, Cluster, case, stays};

pub const ALL: &[Case] = &[
    case!(1, an_export_that_was_cut_off_is_not_imported),
    case!(1, a_missing_external_volume_is_an_error),
    case!(0, a_failed_snapshot_is_not_taken_later).long(),
    case!(0, restores_of_one_project_do_not_evict_the_kept_disks_of_another).long(),
    case!(1, a_forced_removal_flushes_the_volumes),
];

fn an_export_that_was_cut_off_is_not_imported(c: &Cluster) {
    c.good("mkdir files; head -c 3M /dev/urandom >files/table; mkfs.ext4 -q -d files whole.img 64M");
    c.good("blixard volume import data whole.img");
    c.good("blixard volume export data | head -c 20M | gzip -1 >backup.img.gz; gzip -t backup.img.gz");
    c.fails("blixard volume import copy backup.img.gz", "file system");
    c.fails("blixard volume inspect copy", "copy");
}

fn a_missing_external_volume_is_an_error(c: &Cluster) {
    c.write(
        "compose.yaml",
        "name: shop
services: {db: {image: img, command: serve, volumes: ['pg:/data']}}
volumes: {pg: {external: true}}",
    );
    c.fails("blixard compose up -d", "pg");
    assert!(c.list("volume ls").is_empty() && c.list("ps -a").is_empty());
}

fn a_failed_snapshot_is_not_taken_later(c: &Cluster) {
    c.good("mkdir -p 1/agent; mount -t tmpfs -o size=900M none 1/agent");
    c.form(1);
    c.run("--name db -v data:/data:size=128M img serve");
    c.good("blixard exec db put /data/file before; blixard stop db");
    c.good(format!(
        "dd if=/dev/urandom of={} bs=1M seek=20 count=60 conv=notrunc",
        c.file_of("volumes/data")
    ));
    c.good("fallocate -l $(($(df --output=avail -B1 1/agent | tail -n 1) - (20 << 20))) 1/agent/filler");
    c.fails("blixard volume snapshot data before", "before");
    c.good("blixard start db; blixard exec db put /data/file after; rm 1/agent/filler");
    stays(70, "there is no snapshot", || c.list("snapshot ls").iter().all(|it| it["exists"] != true));
}

fn restores_of_one_project_do_not_evict_the_kept_disks_of_another(c: &Cluster) {
    c.good("mkdir -p 1/agent; mount -t tmpfs -o size=900M none 1/agent");
    c.form(1);
    c.run("--name db img serve");
    c.good("blixard snapshot db s; blixard exec db put /file orders; blixard restore --stop db s");
    let tester = c.member("test", "user");
    c.good("blixard quota set -p test --disk 128M");
    c.good("mkdir files; head -c 45M /dev/urandom >files/table; mkfs.ext4 -q -d files data.img 64M");
    tester.good("blixard volume import data data.img; blixard volume snapshot data clean");
    tester.fails("for round in $(seq 17); do blixard volume restore data clean; done", "quota");
    tester.good("blixard volume ls --kept");
    stays(70, "the kept disk of db exists", || c.is_stored("orders"));
}

fn a_forced_removal_flushes_the_volumes(c: &Cluster) {
    c.run("--name db -v data:/data img stubborn");
    c.good("blixard exec db put /data/file orders; blixard rm -f db");
    c.run("--name next -v data:/mnt img serve");
    c.has("next", "/mnt/file", "orders");
}
