//! Adding storages, choosing one, and what cannot be on one.

use super::ceph::{Ceph, POOLS};
use super::{names, remove_all, storage_of};
use crate::compose_data::{DB, UP, VOLUMES, WRITE, sees, write};
use crate::harness::{Case, Cluster, case, until};

pub const ALL: &[Case] = &[
    case!(0, a_storage_is_checked_when_it_is_added_and_stays_while_it_is_used).long(),
    case!(0, projects_have_their_own_default_quota_and_images).long(),
    case!(0, a_compose_file_keeps_its_data_on_the_default_storage).long(),
];

fn a_storage_is_checked_when_it_is_added_and_stays_while_it_is_used(c: &Cluster) {
    let Some(ceph) = Ceph::start(c, 2) else { return };
    let [pool, _] = POOLS;
    let stored = || c.get("/v1/storages")["items"].as_array().unwrap().len();
    for (words, reason) in [
        ("fast --pool missing".into(), "has no pool missing"),
        (format!("fast --pool {pool} --user nobody"), "nobody.keyring is missing"),
        (format!("fast --pool {pool} --cluster other"), "other.conf is missing"),
        (format!("local --pool {pool}"), "choose another name"),
        ("fast --pool a/b".into(), "letters"),
    ] {
        c.fails(format!("blixard storage add {words}"), reason);
        assert_eq!(stored(), 0);
    }
    c.fails("blixard volume create --storage fast data", "there is no storage");
    c.member("default", "operator").fails(format!("blixard storage add fast --pool {pool}"), "storage:put");
    ceph.stop_monitor();
    c.fails(format!("blixard storage add fast --pool {pool}"), "monitors do not answer");
    assert_eq!(stored(), 0);
    ceph.start_monitor();

    for _ in 0..2 {
        c.good(format!("blixard storage add fast --pool {pool}"));
    }
    c.good(format!(
        "blixard storage ls | grep fast | grep {pool} | grep ready; blixard storage inspect fast"
    ));
    c.run("--name plain -v here:/here:size=32M img serve");
    c.run("--name mixed -v data:/data:size=32M,storage=fast img serve");
    c.run("--name db --storage fast -v rows:/rows:size=32M -v logs:/logs:size=32M,storage=local img serve");
    let paths =
        ["vms/plain", "volumes/here", "vms/mixed", "volumes/data", "vms/db", "volumes/rows", "volumes/logs"];
    assert_eq!(paths.map(|it| storage_of(c, it)).join(" "), "local local local fast fast fast local");
    assert_eq!(ceph.images(pool).len(), 3);
    c.good("blixard volume ls | grep '^rows .*fast'");
    c.good("blixard exec db put /a own + put /rows/a rows + put /logs/a logs; blixard restart db");
    c.has("db", "/a /rows/a /logs/a", "own\nrows\nlogs");
    assert_eq!(["own", "rows", "logs"].map(|word| c.is_stored(word)), [false, false, true]);

    c.fails("blixard volume create --shared --storage fast both", "cannot be on a storage");
    c.fails("blixard fork db twin", "had a disk on a storage");
    c.fails("blixard snapshot --memory mixed all", "had a disk on a storage");
    c.fails("blixard storage rm fast", "needs the storage");
    c.good("blixard rm -f db");
    until("only the disk of the VM is deleted", || ceph.images(pool).len() == 2);
    c.run("--name next -v rows:/rows img serve");
    c.has("next", "/rows/a", "rows");
    remove_all(c);
    ceph.until_unused();
    c.until("blixard storage rm fast");
    assert_eq!(stored(), 0);
}

fn projects_have_their_own_default_quota_and_images(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 1) else { return };
    let (shop, bank) = (c.member("shop", "user"), c.member("bank", "user"));
    c.good("blixard defaults set --cluster --storage fast; blixard defaults set -p bank --storage slow");
    c.good("blixard quota set -p shop --disk 160M");
    shop.says("blixard defaults show", "fast");
    c.fails("blixard storage rm slow", "default");
    for (user, word) in [(&shop, "shop"), (&bank, "bank")] {
        user.run("--name db -v data:/data:size=64M img serve");
        user.good(format!("blixard exec db put /a {word} + put /data/a {word}; blixard restart db"));
    }
    shop.has("db", "/a /data/a", "shop\nshop");
    bank.has("db", "/a /data/a", "bank\nbank");
    for (pool, project) in POOLS.into_iter().zip(["shop", "bank"]) {
        let images = ceph.images(pool);
        assert!(images.len() == 2 && images.iter().all(|image| image.contains(project)), "{images:?}");
    }

    assert_eq!(shop.get("quota")["used"]["disk_mib"], 128);
    for words in ["create --size 64M more", "snapshot data s", "grow data 128M"] {
        shop.fails(format!("blixard volume {words}"), "quota");
    }
    shop.good("blixard volume grow data 96M");
    bank.run("--name scratch --storage local -v cache:/cache img serve");
    assert_eq!(["vms/scratch", "volumes/cache"].map(|it| storage_of(&bank, it)), ["local"; 2]);
    bank.good("blixard volume clone --storage fast data copy");
    bank.run("--name reader -v copy:/copy img serve");
    bank.has("reader", "/copy/a", "bank");
    until("temporary copies are gone", || POOLS.map(|pool| ceph.images(pool).len()) == [3, 3]);

    // A new default changes nothing that exists.
    c.good("blixard defaults set --cluster --storage none");
    shop.good("blixard update --now -e MODE=new db");
    shop.has("db", "/a /data/a", "shop\nshop");
    assert_eq!(storage_of(&shop, "vms/db"), "fast");
    remove_all(&shop);
    bank.has("db", "/a /data/a", "bank\nbank");
    remove_all(&bank);
    ceph.until_unused();
}

fn a_compose_file_keeps_its_data_on_the_default_storage(c: &Cluster) {
    let Some(ceph) = Ceph::with_storages(c, 3) else { return };
    c.good("blixard defaults set --storage fast --disk 64M");
    write(c, "db", VOLUMES);
    c.good(format!("{UP}; {WRITE}"));
    c.says(UP, "up to date");
    assert_eq!(storage_of(c, &format!("vms/{DB}")), "fast");
    c.good("blixard compose restart");
    sees(c, DB, "root rows cache");
    assert!(!["root", "rows", "cache"].into_iter().any(|word| c.is_stored(word)));
    c.image("img", "second");
    for (command, words) in
        [("up -d", "- rows cache"), ("up -d --force-recreate", "- rows cache"), ("down", "- rows -")]
    {
        c.good(format!("blixard compose {command}; {UP}"));
        sees(c, DB, words);
    }
    c.good(WRITE);
    c.fails(format!("RUN=sick {UP}"), "earlier configuration again");
    sees(c, DB, "root rows cache");
    c.good("blixard compose down -v");

    let file = "name: blog
services:
  db: {image: img, command: serve, mem_limit: 128m, volumes: ['pg:/pg', 'logs:/logs'], x-blixard: {storage: slow}}
volumes: {pg: , logs: {x-blixard: {storage: local}}}";
    c.write("compose.yaml", file);
    c.good(format!("{UP}; blixard exec blog-db-1 put /pg/a rows; blixard compose down; {UP}"));
    c.has("blog-db-1", "/pg/a", "rows");
    let paths = ["vms/blog-db-1", "volumes/blog-pg", "volumes/blog-logs"];
    assert_eq!(paths.map(|it| storage_of(c, it)), ["slow", "slow", "local"]);
    c.good("blixard compose down -v");
    assert!(names(c, "ps -a").is_empty());
    remove_all(c);
    ceph.until_unused();
}
